"""The page that lists workflows and batches."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from django.core.exceptions import BadRequest
from django.http import HttpRequest, HttpResponse
from django.utils.text import capfirst
from django.utils.translation import pgettext_lazy

from django_belay import conf
from django_belay._api.formatting import DisplayCount
from django_belay._api.timezones import to_utc
from django_belay.admin.base import has_perm
from django_belay.admin.formatting import HTML, get_member_name, state_badge, time_tag
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import jobs_url, link, page_url
from django_belay.contract.state import TERMINAL
from django_belay.explanation.headlines import Headline, read_headlines
from django_belay.explanation.states import get_urgency
from django_belay.explanation.times import format_relative
from django_belay.fields import EARLIEST, LATEST
from django_belay.models import Job

from .query import FILTERS, ListedWorkflow, Position, read_page, split_ready

if TYPE_CHECKING:
    from django_belay.admin.single_pages import WorkflowListAdmin

_FILTER_LABELS: Final = {
    "": pgettext_lazy("workflows", "All"),
    "unfinished": pgettext_lazy("workflows", "Unfinished"),
    "failed": pgettext_lazy("workflows", "With failed jobs"),
}
#: The job list's filter for each display state that has another name there.
_JOB_FILTERS: Final = {"ready": "due", "sleeping": "scheduled"}


def page_view(model_admin: WorkflowListAdmin, request: HttpRequest) -> HttpResponse:
    model_admin.require_view_permission(request)
    state, before, now = request.GET.get("state", ""), _parse_position(request), conf.clock().now()
    if state not in FILTERS:
        raise BadRequest("The state must be 'unfinished' or 'failed'.")
    jobs = model_admin.admin_site.get_model_admin(Job).get_queryset(request)
    workflows, older = read_page(jobs, state=state, before=before, size=model_admin.list_per_page)
    split_ready(jobs, workflows, now)
    awaited = [job_id for workflow in workflows for job_id in _get_awaited_ids(workflow)]
    headlines = read_headlines(
        awaited, using=jobs.db, now=now, style=HTML, with_payloads=has_perm(request, "view_job_payload")
    )
    return model_admin.render_page(
        request,
        "workflow_list",
        capfirst(str(model_admin.opts.verbose_name_plural)),
        rows=[_build_row(workflow, headlines, now) for workflow in workflows],
        filters=[(label, _list_url(name), name == state) for name, label in _FILTER_LABELS.items()],
        first_url=_list_url(state) if before != Position() else "",
        next_url=_list_url(state, before=older.inserted_at.isoformat(), id=older.workflow_id)
        if older
        else "",
    )


def _list_url(state: str, **query: str) -> str:
    return page_url("workflowlist_changelist", state=state or None, **query)


def _parse_position(request: HttpRequest) -> Position:
    if "before" not in request.GET:
        return Position()
    workflow_id = request.GET.get("id", "")
    try:
        before = to_utc(datetime.fromisoformat(request.GET["before"]))
    except ValueError:
        raise BadRequest("The page is invalid.") from None
    if "\0" in workflow_id or not EARLIEST <= before <= LATEST:
        raise BadRequest("The page is invalid.")
    return Position(before, workflow_id)


def _get_awaited_ids(workflow: ListedWorkflow) -> list[int]:
    """Return one member per unfinished state. Held members wait for the others, so they matter only on their own."""
    examples = workflow.examples
    states: list[str] = [state for state in ("awaiting", "paused", "running", "ready") if state in examples]
    return [examples[state] for state in states or ["held"] if state in examples]


def _build_row(workflow: ListedWorkflow, headlines: Mapping[int, Headline], now: datetime) -> dict[str, Any]:
    (inserted_at, workflow_id), counts = workflow.position, workflow.counts
    awaited = [headlines[job_id] for job_id in _get_awaited_ids(workflow) if job_id in headlines]
    return {
        "id": sanitize(workflow_id),
        "workflow": link(workflow_id, page_url("job_workflow", id=workflow_id)),
        "enqueued": time_tag(format_relative(inserted_at, now), inserted_at),
        "is_finished": workflow.is_finished,
        "done": DisplayCount.add_up(count for state, count in counts.items() if state in TERMINAL),
        "total": DisplayCount.add_up(counts.values()),
        "states": [
            (
                str(counts[state]),
                state_badge(state),
                jobs_url(workflow=workflow_id, state=_JOB_FILTERS.get(state, state)),
            )
            for state in sorted(counts, key=get_urgency)
        ],
        "awaited": [
            (link(get_member_name(job), page_url("job_change", job.pk)), sentence)
            for job, sentence in awaited
        ],
    }
