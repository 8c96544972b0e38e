"""The job detail page."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied, SuspiciousOperation
from django.db.models import BinaryField, Case, Exists, F, Q, When
from django.db.models.fields.json import KeyTransform
from django.db.models.functions import Length
from django.http import Http404, HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api.formatting import format_number
from django_belay._api.privacy import mask_exceptions, mask_input
from django_belay._compat.django import redirect_for_missing_object
from django_belay.admin.actions.definitions import ACTIONS
from django_belay.admin.base import has_perm
from django_belay.admin.detail.job_urls import JobUrls
from django_belay.admin.error_display import get_cause
from django_belay.admin.formatting import HTML, get_member_name, job_badge
from django_belay.admin.job_query import JobListQuerySet
from django_belay.admin.payload import Payload, build_payload, get_arguments, sanitize
from django_belay.admin.urls import parse_digits
from django_belay.contract.names import job_scope
from django_belay.db import describe_absent_owner
from django_belay.exceptions import BelayError, Unavailable
from django_belay.explanation.errors import get_last_error, reveal_errors
from django_belay.explanation.facts import JobFacts, get_running_storage, starts_with
from django_belay.explanation.states import get_label, with_display_state
from django_belay.explanation.status import StatusSummary
from django_belay.explanation.suggestions import has_effect
from django_belay.explanation.values import decode
from django_belay.models import Job, Signal, Step
from django_belay.queries.retrying import step_errors
from django_belay.records.encrypted_data import reveal_value
from django_belay.records.erasure import ERASED
from django_belay.records.messages import CONTINUED
from django_belay.records.reports import decode_reports
from django_belay.records.reserved import (
    DEADLINE_KEY,
    DIVERGED,
    ENQUEUED_JOBS,
    FIRST_KEY,
    HIDDEN_STEPS,
    LOG_SIGNAL,
    RETENTION_KEY,
    STATE_SIGNAL,
    get_visible_meta,
)

from .buttons import JobButtons
from .job_log import build_log
from .queries import HistoryPage, load_payload_text, read_history_page, signal_key
from .summary import get_columns, get_summary
from .timeline import Timeline, build_row_payload

if TYPE_CHECKING:
    from django_belay.admin.job import JobAdmin

#: Larger results are linked instead of being loaded with the page.
MAX_RESULT_BYTES: Final = 65_536
#: Refresh interval for the page of an unfinished job.
REFRESH_S: Final = 3


def change_view(
    model_admin: JobAdmin,
    request: HttpRequest,
    object_id: str,
    form_url: str = "",
    extra_context: dict[str, Any] | None = None,
) -> HttpResponse:
    """Display the read-only detail page."""
    if request.method not in ("GET", "HEAD"):
        raise PermissionDenied
    model_admin.require_view_permission(request)
    job_id = parse_digits(unquote(object_id), max_digits=19)
    job = None if job_id is None else _load_job(job_id, has_perm(request, "view_job_payload"))
    if job is None:
        if reason := describe_absent_owner():  # The job may be missing only from the index.
            raise Unavailable(reason)
        return redirect_for_missing_object(model_admin, request, object_id)
    return model_admin.render_page(
        request,
        "job_page",
        f"{sanitize(job.kind)} {job.pk}",
        kind=sanitize(job.kind),
        **_context(request, job),
        preserved_filters=model_admin.get_preserved_filters(request),
        adjacent=_filtered_jobs(model_admin, request).adjacent_ids(job.pk),
        **(extra_context or {}),
    )


def progress_view(model_admin: JobAdmin, request: HttpRequest, job_id: int) -> HttpResponse:
    """Return the fragment of the detail page that follow.js refreshes."""
    model_admin.require_view_permission(request)
    job = _load_job(job_id, has_perm(request, "view_job_payload"))
    if job is None:
        raise Http404
    return TemplateResponse(request, "django_belay/admin/job_page_body.html", _context(request, job))


def value_view(model_admin: JobAdmin, request: HttpRequest, job_id: int) -> HttpResponse:
    """Return a single payload in full as plain text."""
    model_admin.require_view_permission(request)
    if not has_perm(request, "view_job_payload"):
        raise PermissionDenied
    text = load_payload_text(job_id, request.GET.get("of", ""), request.GET.get("name", ""))
    if text is None:
        raise Http404
    # Browsers must never render the payload as HTML, even without SecurityMiddleware.
    headers = {"X-Content-Type-Options": "nosniff"}
    return HttpResponse(text, content_type="text/plain; charset=utf-8", headers=headers)


def _filtered_jobs(model_admin: JobAdmin, request: HttpRequest) -> JobListQuerySet:
    """Return the jobs that match the preserved changelist filters."""
    try:
        return model_admin.get_selection(request, request.GET.get("_changelist_filters", "")).queryset
    except IncorrectLookupParameters, SuspiciousOperation:  # The URL was edited by hand.
        return model_admin.get_queryset(request)


def _context(request: HttpRequest, job: Any) -> dict[str, Any]:
    with_payloads = has_perm(request, "view_job_payload")
    viewable = frozenset(model for model in ("job", "queue", "cron") if has_perm(request, f"view_{model}"))
    urls = JobUrls(request.GET.get("_changelist_filters", ""), viewable)
    numbers = {
        name: parse_digits(request.GET.get(name, ""), max_digits=9) for name in ("back", "events", "p")
    }
    query = {name: value for name, value in {**numbers, "row": request.GET.get("row")}.items() if value}
    back, before = numbers["back"] or 0, numbers["events"]
    facts = JobFacts(job=job, now=conf.clock().now(), with_payloads=with_payloads)
    history = read_history_page(facts, back=back, events_before=before)
    timeline = Timeline(facts=facts, history=history, urls=urls, query=query)
    entries, pages = timeline.build()
    links, latest_id = _link_continuations(job, urls)
    status = StatusSummary(facts, HTML)
    leading, other = JobButtons(
        request=request, facts=facts, advice=status.advice, history=history, latest_id=latest_id
    ).build()
    error = facts.step_error or get_last_error(job)
    cause = get_cause(error, with_payloads=with_payloads) if error else None
    progress, published = _published(job, history, urls) if with_payloads else (None, None)
    return {
        "job": job,
        "badge": job_badge(job),
        "state_label": get_label(job.display_state),
        "status": status.get_messages(),
        "dependencies": _list_dependencies(facts, urls),
        "cause": cause,
        "last_error": cause and cause.message,  # For templates that override the page.
        "progress": progress,
        "divergences": [
            one._replace(text=sanitize(mask_exceptions(one.text, with_payloads=with_payloads)))
            for one in decode_reports(job.divergences)
        ],
        "leading_buttons": leading,
        "is_choice": status.advice.is_choice,
        "other_buttons": other,
        "can_fork": ACTIONS["fork"].is_allowed(request) and has_effect(facts, "fork"),
        "summary": get_summary(facts, history, urls) + links,
        "with_payloads": with_payloads,
        "payloads": _payloads(job, published, urls) if with_payloads else (),
        "log": build_log(job) if with_payloads else None,
        "unread": timeline.build_unread(),
        "entries": entries,
        "pages": pages,
        "columns": list(get_columns(facts)),
        "follow_url": "" if back or job.is_finished else urls.job(job.pk, "job_progress", **query),
        "follow_s": REFRESH_S,
    }


def _list_dependencies(facts: JobFacts, urls: JobUrls) -> list[str]:
    """Return links to the most urgent of the dependencies that have not succeeded, and the number of the others."""
    items: list[str] = [urls.job_link(one, get_member_name(one)) for one in facts.pending_dependencies]
    if more := len(facts.unmet_dependencies) - len(items):
        items.append(_("and %(count)s more") % {"count": format_number(more)})
    return items


def _link_continuations(job: Any, urls: JobUrls) -> tuple[list[tuple[str, str]], int | None]:
    """Return links to the previous, next and latest jobs of a series, and the ID of a later, latest one."""
    ids: list[int] = []
    if job.has_continued or job.is_continuation:
        with suppress(BelayError):  # The storage backend is unavailable.
            ids = get_running_storage().list_links(job.pk)
    earlier, later = [pk for pk in ids if pk < job.pk], [pk for pk in ids if pk > job.pk]
    links: list[tuple[str, str]] = [
        (_("Continuation of"), urls.link(str(pk), "job_change", pk)) for pk in earlier[-1:]
    ]
    links += [(_("Next continuation"), urls.link(str(pk), "job_change", pk)) for pk in later[:-1][:1]]
    for latest in with_display_state(Job.objects.filter(pk__in=later[-1:]).only("state")):
        return [*links, (_("Latest continuation"), urls.job_link(latest, str(latest.pk)))], latest.pk
    return links, None


def _load_job(job_id: int, with_payloads: bool) -> Job | None:
    """Load the job. If payloads are allowed, annotate ``result_size`` and, if small, ``result_content``."""
    if job_id >= 2**63:
        return None
    queryset = with_display_state(Job.objects.defer("result"))
    queryset = queryset.annotate(
        step_errors=step_errors(),
        has_steps=Exists(Step.objects.filter(job_id=job_id).exclude(starts_with(HIDDEN_STEPS))),
        is_erased=Q(input=ERASED),
        has_continued=Q(result=CONTINUED),
        divergences=Signal.objects.filter(scope=job_scope(job_id), name=DIVERGED).values("payload"),
        enqueued_ids=Signal.objects.filter(scope=job_scope(job_id), name=ENQUEUED_JOBS).values("payload"),
        is_continuation=Q(meta__has_key=FIRST_KEY),
        retention=KeyTransform(RETENTION_KEY, "meta"),
    )
    if with_payloads:
        log = Signal.objects.filter(scope=job_scope(job_id), name=LOG_SIGNAL).values("payload")
        is_short = When(result_size__lte=MAX_RESULT_BYTES, then=F("result"))
        queryset = queryset.annotate(result_size=Length("result"), log=log)
        queryset = queryset.annotate(result_content=Case(is_short, default=None, output_field=BinaryField()))
    else:
        queryset = queryset.defer("input", "meta").annotate(
            stored_deadline=KeyTransform(DEADLINE_KEY, "meta")
        )
    job: Job | None = queryset.filter(pk=job_id).first()
    if job and with_payloads:
        reveal_errors(job)
    return job


def _payloads(job: Any, published: Payload | None, urls: JobUrls) -> list[tuple[str, Payload]]:
    payloads = []
    row = {"size": job.result_size, "content": job.result_content}
    if not job.has_continued and (
        result := build_row_payload(row, urls.value(job.pk, "result"), _decode_result)
    ):
        payloads.append((_("Result"), result))
    if published:
        payloads.append((_("Published value"), published))
    url, input = urls.value(job.pk, "input"), mask_input(job.kind, job.input)
    if (call := get_arguments(job.kind, input)) is not None:
        payloads.append((_("Arguments"), Payload(line=sanitize(call["args"]))))
        payloads.append((_("Keyword arguments"), Payload(line=sanitize(call["kwargs"]))))
        payloads.append((_("Stored message"), Payload(url=url)))
    else:
        payloads.append((_("Input"), build_payload(input, url=url)))
    meta = get_visible_meta(job.meta)
    if meta != {}:
        payloads.append((_("Meta"), build_payload(meta, url=urls.value(job.pk, "meta"))))
    return payloads


def _decode_result(data: bytes) -> Any:
    return reveal_value(decode(data), conf.get().encryption_keys)


def _published(job: Any, history: HistoryPage, urls: JobUrls) -> tuple[dict[str, str] | None, Payload | None]:
    """Return the progress in the value that the job published or inherited, and the rest of that value."""
    own = (row for row in history.signals if (row["scope"], row["name"]) == (job_scope(job.pk), STATE_SIGNAL))
    if row := next(own, None):
        value, url = row["content"], urls.value(job.pk, "signal", signal_key(row["scope"], row["name"]))
        if value is None:
            return None, build_row_payload(row, url)
    elif isinstance(job.meta, dict) and STATE_SIGNAL in job.meta:
        value = reveal_value(job.meta[STATE_SIGNAL], conf.get().encryption_keys)
        url = urls.value(job.pk, "meta")
    else:
        return None, None
    match value:
        case {"done": int() | float() as done, "total": int() | float() as total, **rest} if (
            0 <= done <= total < 1e18 and total
        ):
            numbers = {"done": done, "total": total, "percent": int(100 * done / total)}
            progress = {key: format_number(n, places=0 if n == int(n) else 1) for key, n in numbers.items()}
            return progress, build_payload(rest, url=url) if rest else None
    return None, build_payload(value, url=url)
