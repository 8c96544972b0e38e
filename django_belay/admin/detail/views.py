"""The page of one job: what it is, why it stands as it does, and what happened to it."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

from django.contrib.admin.models import LogEntry
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied, SuspiciousOperation
from django.db.models import BinaryField, Case, F, When
from django.db.models.functions import Length
from django.http import Http404, HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.translation import gettext as _

from django_belay import queues
from django_belay.admin.actions.views import actions_for
from django_belay.admin.base import may
from django_belay.admin.changelist.views import JobList
from django_belay.admin.error_display import last_words
from django_belay.admin.formatting import badge, current, number
from django_belay.admin.history import entries_since
from django_belay.admin.job_query import ListedJobs, neighbours
from django_belay.admin.payload import Payload, decode, legible, payload
from django_belay.admin.urls import Address
from django_belay.exceptions import BelayError
from django_belay.models import Job

from .fields import columns, facts
from .payload_view import stored_value
from .queries import EVENTS, STEPS, Excerpt, read_events, read_excerpt
from .status import Standing, read_dependencies
from .timeline import Moment, Telling, event_moments, stored, timed

#: A result of at most so many bytes is read with the page.
MAX_RESULT: Final = 65_536
#: How often the page of a job that has not ended asks for news.
FOLLOW_S: Final = 3

_PARENTS = tuple(f"parent__{name}" for name in ("input", "meta", "result", "errors"))


class JobPage(JobList):
    """A job with all that is known of it; payloads by permission."""

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view
        return [
            path("<int:job_id>/progress/", view(self.progress_view), name="belay_job_progress"),
            path("<int:job_id>/value/", view(self.value_view), name="belay_job_value"),
            *super().get_urls(),
        ]

    def change_view(
        self,
        request: HttpRequest,
        object_id: str,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        """The page; nothing is changed here."""
        if request.method not in ("GET", "HEAD"):
            raise PermissionDenied
        self._require_view(request)
        key = unquote(object_id)
        is_id = key.isascii() and key.isdigit() and len(key) < 20
        job = _find(int(key), may(request, "view_job_payload")) if is_id else None
        if job is None:
            gone: HttpResponse = self._get_obj_does_not_exist_redirect(request, self.opts, object_id)  # type: ignore[attr-defined]
            return gone
        context = self.framed(
            request,
            f"{legible(job.kind)} {job.pk}",
            kind=legible(job.kind),
            **self._context(request, job),
            preserved_filters=self.get_preserved_filters(request),
            neighbours=neighbours(self._listed(request), job.pk),
            **(extra_context or {}),
        )
        return TemplateResponse(request, "django_belay/admin/job_page.html", context)

    def get_paginator(self, request: HttpRequest, queryset: Any, *args: Any, **kwargs: Any) -> Any:
        """Pages of a job's history, which Django looks for among all entries there are."""
        if queryset.model is LogEntry:
            assert request.resolver_match is not None
            job = Job.objects.only("inserted_at").get(pk=request.resolver_match.kwargs["object_id"])
            queryset = entries_since(queryset, job.inserted_at)
        return super().get_paginator(request, queryset, *args, **kwargs)

    def progress_view(self, request: HttpRequest, job_id: int) -> HttpResponse:
        """What of the page changes while the job goes on, alone."""
        self._require_view(request)
        job = _find(job_id, may(request, "view_job_payload"))
        if job is None:
            raise Http404
        request.current_app = self.admin_site.name
        return TemplateResponse(request, "django_belay/admin/job_page_body.html", self._context(request, job))

    def value_view(self, request: HttpRequest, job_id: int) -> HttpResponse:
        """One payload as plain text, as long as it is."""
        self._require_view(request)
        if not may(request, "view_job_payload"):
            raise PermissionDenied
        text = stored_value(job_id, request.GET.get("of", ""), request.GET.get("name", ""))
        if text is None:
            raise Http404
        # Not to be taken for a page, whatever it looks like and whichever middleware there is.
        headers = {"X-Content-Type-Options": "nosniff"}
        return HttpResponse(text, content_type="text/plain; charset=utf-8", headers=headers)

    def _listed(self, request: HttpRequest) -> ListedJobs:
        """The list that the reader came from, as its address says."""
        try:
            return self.selection(request, request.GET.get("_changelist_filters", "")).queryset
        except (IncorrectLookupParameters, SuspiciousOperation):  # somebody wrote it by hand
            return self.get_queryset(request)

    def _require_view(self, request: HttpRequest) -> None:
        if not self.has_view_permission(request):
            raise PermissionDenied

    # -- what stands on it -----------------------------------------------------------

    def _context(self, request: HttpRequest, job: Job) -> dict[str, Any]:
        with_payloads = may(request, "view_job_payload")
        seen = frozenset(model for model in ("job", "queue", "cron") if may(request, f"view_{model}"))
        address = Address(request.GET.get("_changelist_filters", ""), seen)
        now = current()
        excerpt = read_excerpt(job, back=_number(request, "back") or 0, with_payloads=with_payloads)
        needed = read_dependencies(job)
        standing = Standing(
            job=job, excerpt=excerpt, now=now, queue_is_paused=_is_paused(job), dependencies=needed
        )
        before = _number(request, "events")
        if before is None:
            telling = Telling(job=job, excerpt=excerpt, now=now, with_payloads=with_payloads, address=address)
            moments, pages = telling.moments(), _step_pages(job, excerpt, address)
        else:
            moments, pages = _events(job, before, now, with_payloads, address)
        is_newest = before is None and not excerpt.back
        return {
            "job": job,
            "badge": badge(job.state),
            "standing": standing.sentences(),
            "needed": [address.job_link(member, member.wf_name or member.kind) for member in needed.open],
            "last_error": last_words(job, with_payloads=with_payloads),
            "actions": [offer for offer in actions_for(request, job) if offer.is_allowed_in_state],
            "facts": facts(job, excerpt.children, now, address),
            "with_payloads": with_payloads,
            "payloads": _payloads(job, address) if with_payloads else (),
            "moments": moments,
            "pages": pages,
            "columns": columns(job),
            "follow_url": address.job(job.pk, "job_progress") if is_newest and not job.is_finished else "",
            "follow_s": FOLLOW_S,
        }


def _find(job_id: int, with_payloads: bool) -> Job | None:
    """The row with ``result_size``, and ``result_shown`` where it is short."""
    if job_id >= 2**63:
        return None
    found = Job.objects.select_related("parent").defer("result", *_PARENTS)
    if with_payloads:
        is_short = When(result_size__lte=MAX_RESULT, then=F("result"))
        found = found.annotate(result_size=Length("result"))
        found = found.annotate(result_shown=Case(is_short, default=None, output_field=BinaryField()))
    else:
        found = found.defer("result", "input", "meta", *_PARENTS)
    job: Job | None = found.filter(pk=job_id).first()
    return job


def _payloads(job: Any, address: Address) -> list[tuple[str, Payload]]:
    found = []
    row = {"size": job.result_size, "shown": job.result_shown}
    result = stored(row, address.value(job.pk, "result"), decode)
    if result is not None:
        found.append((_("Result"), result))
    found.append((_("Input"), payload(job.input, url=address.value(job.pk, "input"))))
    if job.meta != {}:
        found.append((_("Meta"), payload(job.meta, url=address.value(job.pk, "meta"))))
    return found


def _is_paused(job: Job) -> bool:
    if job.state != "ready":
        return False
    try:
        return queues.get(job.queue).is_paused
    except BelayError:  # a name that no queue of ours can have, or a storage that does not answer
        return False


def _step_pages(job: Job, excerpt: Excerpt, address: Address) -> dict[str, Any]:
    """Where this page of steps stands among the others, and the ways to them."""
    last = excerpt.total - excerpt.back * STEPS
    return {
        "first": number(max(1, last - STEPS + 1)),
        "last": number(last),
        "total": number(excerpt.total) if excerpt.total > STEPS else None,
        "older": address.job(job.pk, back=excerpt.back + 1) if excerpt.before is not None else None,
        "newer": address.job(job.pk, back=excerpt.back - 1 or None) if excerpt.back else None,
    }


def _events(
    job: Job, before: int, now: datetime, with_payloads: bool, address: Address
) -> tuple[list[Moment], dict[str, Any]]:
    """A page of events alone, and the ways on from there."""
    rows = read_events(job.pk, before=before or None, with_payloads=with_payloads)
    shown = rows[-2 * EVENTS :]
    older = address.job(job.pk, events=shown[0]["seq"]) if len(rows) > len(shown) else None
    moments = timed(event_moments(job.pk, shown, with_payloads, address), now)
    return moments, {"steps": address.job(job.pk), "older_events": older}


def _number(request: HttpRequest, name: str) -> int | None:
    text = request.GET.get(name, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else None
