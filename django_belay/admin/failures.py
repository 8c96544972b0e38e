"""The failures page, which groups failed and retrying jobs by their cause."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.utils.http import urlencode
from django.utils.translation import gettext as _

from django_belay.contract.wait_record import parse_utc_timestamp
from django_belay.failures import MAX_JOBS, FailureGroup, Failures, group_failures
from django_belay.inspection.last_error import LastError
from django_belay.models import Job

from .actions.definitions import ACTIONS
from .base import PageAdmin, has_perm
from .changelist.filters import FailureFilter
from .error_display import describe_exception, get_error_message, get_traceback
from .formatting import DisplayCount, format_number, format_relative, get_now, time_tag
from .payload import sanitize
from .urls import jobs_url, page_url

MAX_GROUPS: Final = 50
_SAMPLE_KEYS: Final = ("error", "detail", "traceback")


class FailureAdmin(PageAdmin):
    """Admin for the failures page. Without the payload permission, jobs are grouped only by kind."""

    def page_view(self, request: HttpRequest) -> HttpResponse:
        self.require_view_permission(request)
        filters = {name: text for name in ("queue", "kind") if (text := _get_text(request, name))}
        before = parse_utc_timestamp(request.GET.get("before"))
        with_payloads = has_perm(request, "view_job_payload")
        failures = group_failures(
            queue=filters.get("queue"), kind=filters.get("kind"), before=before, by_error=with_payloads
        )
        older = failures.older and page_url(
            "failure_changelist", **filters, before=failures.older.isoformat()
        )
        return self.render_page(
            request,
            "failures",
            _("Failures"),
            groups=list(_describe_groups(failures, filters, before, with_payloads=with_payloads)),
            hidden_groups=max(len(failures.groups) - MAX_GROUPS, 0),
            filters={name: sanitize(text) for name, text in filters.items()},
            is_filtered=bool(filters or before),
            is_partial=bool(older or before or failures.more_retrying),
            limit=format_number(MAX_JOBS),
            older_url=older,
            with_payloads=with_payloads,
            buttons=[
                (ACTIONS[name].label, page_url("job_act", name), states)
                for name, states in (("retry", "failing"), ("cancel", "retrying"))
                if ACTIONS[name].is_allowed(request)
            ],
        )


def _get_text(request: HttpRequest, name: str) -> str:
    return request.GET.get(name, "").replace("\0", "").strip()


def _describe_groups(
    failures: Failures, filters: dict[str, str], before: datetime | None, *, with_payloads: bool
) -> Iterator[dict[str, Any]]:
    groups, now = failures.groups[:MAX_GROUPS], get_now()
    samples = _load_samples(groups) if with_payloads else {}
    for group in groups:
        query = {**filters, "kind": group.kind}
        if with_payloads:
            query["failure"] = FailureFilter.format_value(group.exception, group.location)
        sample = samples.get(group.sample_id, {})
        message = get_error_message(sample)
        yield {
            "kind": sanitize(group.kind),
            "kind_url": page_url("failure_changelist", **{**filters, "kind": group.kind}),
            "exception": describe_exception(group.exception) if with_payloads else "",
            "location": sanitize(group.location),
            "message": message.line if message else "",
            "traceback": get_traceback(sample),
            "failed": DisplayCount(group.failed, has_more=bool(failures.older or before)),
            "failed_url": jobs_url(state="failed", **query),
            "retrying": DisplayCount(group.retrying, has_more=failures.more_retrying),
            "retrying_url": jobs_url(state="retrying", **query),
            "first_seen": time_tag(format_relative(group.first_seen, now), group.first_seen),
            "last_seen": time_tag(format_relative(group.last_seen, now), group.last_seen),
            "sample_id": str(group.sample_id),
            "sample_url": page_url("job_change", group.sample_id),
            "is_over_budget": group.exception == "budget_exceeded",
            "query": urlencode(query),
        }


def _load_samples(groups: Sequence[FailureGroup]) -> dict[int, dict[str, Any]]:
    """Return the last error of each group's sample job, by job ID."""
    jobs = Job.objects.filter(pk__in=[group.sample_id for group in groups]).order_by()
    rows = jobs.values("pk", **{key: LastError("errors", part=key) for key in _SAMPLE_KEYS})
    return {row["pk"]: row for row in rows}
