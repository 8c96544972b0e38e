"""The summary fields and raw columns on the job detail page."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Final

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.arguments import is_celery_task
from django_belay.admin.formatting import (
    format_cost,
    format_number,
    format_time,
    format_timestamp,
    state_badge,
)
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import JobUrls
from django_belay.contract import fork
from django_belay.contract.names import is_reserved
from django_belay.models import Job

from .queries import STATES_BY_URGENCY, ChildSummary
from .status import describe_cost

#: Maximum number of items shown for an array column. A batch's completion job depends on all of its jobs.
MAX_ARRAY_ITEMS: Final = 100
PAYLOADS: Final = frozenset({"input", "meta", "result", "errors"})


def get_summary(job: Job, children: ChildSummary, now: datetime, urls: JobUrls) -> list[tuple[str, str]]:
    """Return (label, value) pairs that summarize the job, omitting fields that are not set."""
    link = urls.link
    attempts = _("%(attempt)s of %(max)s") % {"attempt": job.attempt, "max": job.max_attempts}
    rows: list[tuple[str, str]] = [
        (_("Queue"), link(job.queue, "queue_change", job.queue)),
        # A Celery task decides on its own retries, so its limit has no meaning to an operator.
        (_("Attempts"), str(job.attempt) if is_celery_task(job.kind) else attempts),
    ]
    if job.priority:
        rows.append((_("Priority"), str(job.priority)))
    if costs := describe_cost(job):
        rows.append((_("Cost"), " · ".join(costs)))
    rows.append((_("Enqueued"), format_timestamp(job.inserted_at, now)))
    if job.parent_id is not None:
        rows.append((_("Parent"), _parent(job, urls)))
    match None if "meta" in job.get_deferred_fields() else job.meta:
        case {fork.ORIGIN_KEY: {"job": int(origin)}}:
            rows.append((_("Forked from"), link(str(origin), "job_change", origin)))
    if children.total:
        rows.append((_("Child jobs"), _children(job, children, urls)))
    if job.workflow_id:
        name = format_html("{} · ", sanitize(job.wf_name)) if job.wf_name else ""
        workflow = link(job.workflow_id, "job_workflow", id=job.workflow_id)
        rows.append((_("Workflow"), format_html("{}{}", name, workflow)))
    if job.cron_name:
        schedule = link(job.cron_name, "cron_change", job.cron_name)
        rows.append((_("Schedule"), format_html("{} {}", schedule, format_time(job.cron_slot, now))))
    if job.unique_key and not is_reserved(job.unique_key):  # A child's generated key only repeats its parent.
        rows.append((_("Unique key"), sanitize(job.unique_key)))
    if job.partition_key:
        rows.append((_("Partition"), sanitize(job.partition_key)))
    return rows


def _parent(job: Job, urls: JobUrls) -> str:
    if job.parent is None:
        return format_html(_("{id} (no longer exists)"), id=job.parent_id)
    parent = urls.job_link(job.parent, f"{job.parent.kind} {job.parent_id}")
    return format_html("{} · {}", parent, urls.link(_("view job tree"), "job_tree", job.parent_id))


def _children(job: Job, children: ChildSummary, urls: JobUrls) -> str:
    text = ngettext("%(count)s child job", "%(count)s child jobs", children.total)
    tree = urls.link(text % {"count": format_number(children.total)}, "job_tree", job.pk)
    return format_html(
        "{} {} {}", tree, format_state_counts(children.counts), format_cost(children.spent_usd_micros)
    )


def format_state_counts(counts: Mapping[str, int]) -> SafeString:
    """Render the number of jobs in each state, most urgent state first."""
    ranks = {state: rank for rank, state in enumerate(STATES_BY_URGENCY)}
    ordered = sorted(counts.items(), key=lambda item: ranks.get(item[0], -1))
    return format_html_join(
        " ", "{} {}", ((format_number(count), state_badge(state)) for state, count in ordered)
    )


def get_columns(job: Job) -> list[tuple[str, str]]:
    """Return the name and stored value of every column except the payloads."""
    rows = []
    for field in Job._meta.concrete_fields:
        if field.name not in PAYLOADS:
            value = getattr(job, field.attname)
            text = (
                "–"
                if value is None
                else sanitize(str(value[:MAX_ARRAY_ITEMS] if isinstance(value, list) else value))
            )
            rows.append((field.name, text))
    return rows
