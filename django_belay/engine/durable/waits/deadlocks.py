"""Cancel the child jobs that a parent would wait for forever, because they wait for its turn to end."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime

from django_belay.contract.actions import Cancel
from django_belay.contract.job import Job
from django_belay.contract.state import INCOMPLETE
from django_belay.engine.durable.calls.child_jobs import MAX_CHILDREN
from django_belay.engine.telemetry import format_count, job_log_fields, worker_log
from django_belay.records.lines import get_serial_key
from django_belay.records.messages import get_first_id
from django_belay.storage.base import JobFilter, Storage


def cancel_deadlocked_children(
    storage: Storage, parent: Job, awaited: Collection[int], *, now: datetime
) -> None:
    """Cancel those of the awaited child jobs that cannot start before their parent has finished."""
    lines: dict[str | None, list[int]] = {}
    for child in _list_open_children(storage, parent.id):
        if child.state == "held" and get_first_id(child) in awaited:
            lines.setdefault(get_serial_key(child.meta), []).append(child.id)
    for ids in lines.values():
        if _leads_to(storage, holder_id := storage.find_turn_holder(ids[0]), parent.id):
            reason = (
                f"deadlock: job {holder_id} has the turn for its serial key, and cannot finish while job "
                f"{parent.id} waits for it. Use job.using(serial=None), or enqueue() instead of waiting"
            )
            count, fields = format_count(len(ids), "child job"), job_log_fields(parent)
            worker_log.error("Cancelling %s of job %s. Reason: %s.", count, parent.id, reason, extra=fields)
            storage.control(Cancel(reason=reason), ids, now=now)


def _leads_to(storage: Storage, start_id: int | None, goal_id: int) -> bool:
    """Return whether a job is the goal or waits for it, assuming that jobs wait for their unfinished children."""
    pending, seen = [start_id], set[int]()
    while pending and goal_id not in pending:
        if (job_id := pending.pop()) is not None and job_id not in seen:
            seen.add(job_id)
            children = _list_open_children(storage, job_id)
            held = {get_serial_key(child.meta): child.id for child in children if child.state == "held"}
            pending += map(storage.find_turn_holder, held.values())
            pending += (child.id for child in children if child.state != "held")
    return bool(pending)


def _list_open_children(storage: Storage, parent_id: int) -> list[Job]:
    return storage.list_jobs(JobFilter(parent_id=parent_id, states=list(INCOMPLETE)), limit=MAX_CHILDREN)
