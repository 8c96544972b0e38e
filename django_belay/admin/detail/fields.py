"""What a job is and belongs to, as a list of facts with links."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Final

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import badge, clock_time, number, spent, with_distance
from django_belay.admin.payload import legible
from django_belay.admin.urls import Address
from django_belay.contract.names import is_reserved
from django_belay.models import Job

from .queries import ATTENTION, Children
from .status import cost

#: Items of a column that is a list.
NAMED: Final = 100
PAYLOADS: Final = frozenset({"input", "meta", "result", "errors"})


def facts(job: Job, children: Children, now: datetime, address: Address) -> list[tuple[str, str]]:
    """Labels and values; what a job does not have is left out."""
    link = address.link
    found: list[tuple[str, str]] = [
        (_("Queue"), link(job.queue, "queue_change", job.queue)),
        (_("Attempts"), _("%(attempt)s of %(most)s") % {"attempt": job.attempt, "most": job.max_attempts}),
    ]
    if job.priority:
        found.append((_("Priority"), str(job.priority)))
    if spent := cost(job):
        found.append((_("Cost"), " · ".join(spent)))
    found.append((_("Inserted"), with_distance(job.inserted_at, now)))
    if job.parent_id is not None:
        found.append((_("Parent"), _parent(job, address)))
    if children.total:
        found.append((_("Children"), _children(job, children, address)))
    if job.workflow_id:
        name = format_html("{} · ", legible(job.wf_name)) if job.wf_name else ""
        workflow = link(job.workflow_id, "job_workflow", id=job.workflow_id)
        found.append((_("Workflow"), format_html("{}{}", name, workflow)))
    if job.cron_name:
        schedule = link(job.cron_name, "cron_change", job.cron_name)
        found.append((_("Schedule"), format_html("{} {}", schedule, clock_time(job.cron_slot, now))))
    if job.unique_key and not is_reserved(job.unique_key):  # a child's says no more than its parent
        found.append((_("Unique key"), legible(job.unique_key)))
    if job.partition_key:
        found.append((_("Partition"), legible(job.partition_key)))
    return found


def _parent(job: Job, address: Address) -> str:
    if job.parent is None:
        return format_html(_("{id}, which is not there any more"), id=job.parent_id)
    parent = address.job_link(job.parent, f"{job.parent.kind} {job.parent_id}")
    return format_html("{} · {}", parent, address.link(_("all its children"), "job_tree", job.parent_id))


def _children(job: Job, children: Children, address: Address) -> str:
    text = ngettext("%(count)s child", "%(count)s children", children.total)
    tree = address.link(text % {"count": number(children.total)}, "job_tree", job.pk)
    return format_html("{} {} {}", tree, tally(children.counts), spent(children.spent_usd_micros))


def tally(counts: Mapping[str, int]) -> SafeString:
    """How many jobs are in which state, what asks for a look first."""
    ranks = {state: rank for rank, state in enumerate(ATTENTION)}
    ordered = sorted(counts.items(), key=lambda item: ranks.get(item[0], -1))
    return format_html_join(" ", "{} {}", ((number(count), badge(state)) for state, count in ordered))


def columns(job: Job) -> list[tuple[str, str]]:
    """Every column but the payloads, as it is stored; the job on completion of a batch names each of its jobs."""
    found = []
    for field in Job._meta.concrete_fields:
        if field.name not in PAYLOADS:
            value = getattr(job, field.attname)
            text = "–" if value is None else legible(str(value[:NAMED] if isinstance(value, list) else value))
            found.append((field.name, text))
    return found
