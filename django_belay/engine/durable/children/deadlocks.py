"""Find the serial jobs that a job would wait for forever, because their turn comes only after it has finished.

A held job waits for the job that has its turn, and a parent waits for the children in its ``AWAITED`` signal. Each
parent writes that signal before it reads the others, so the last one to join a cycle sees all of it.
"""

from collections.abc import Collection, Sequence
from datetime import datetime

from django_belay.contract.actions import Cancel
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.state import INCOMPLETE
from django_belay.engine.durable.children.child_jobs import MAX_CHILDREN
from django_belay.engine.telemetry import format_count, job_log_fields, worker_log
from django_belay.records.lines import get_serial_key
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import AWAITED
from django_belay.storage.base import JobFilter, Storage


def cancel_deadlocked(
    storage: Storage, waiter: Job, parent_id: int, child_ids: Collection[int], *, now: datetime
) -> None:
    """Note that a job waits for these children, and cancel the descendants that it would wait for forever.

    ``parent_id`` is the waiter's own ID, unless it is a cleanup job.
    """
    children = _list_unfinished(storage, parent_id, child_ids)
    payload = {"parent": parent_id, "children": list(map(get_first_id, children))}
    storage.write_signal(job_scope(waiter.id), AWAITED, payload, now=now)
    blocked = list_blocked(storage, waiter.id, children)
    if blocked:
        reason = (
            f"deadlock: job {waiter.id} waits for this job, which gets the turn for its serial key only after "
            f"job {waiter.id} has finished. Use job.using(serial=None), or enqueue() instead of waiting"
        )
        count = format_count(len(blocked), "serial job")
        worker_log.error("Cancelling %s. Reason: %s.", count, reason, extra=job_log_fields(waiter))
        storage.control(Cancel(reason=reason), blocked, now=now)


def list_blocked(storage: Storage, waiter_id: int, awaited: Sequence[Job]) -> list[int]:
    """Return the ID of the first held job on each path of waits that leads from ``awaited`` back to the waiter."""
    blocked: list[int] = []
    pending: list[tuple[Sequence[Job], tuple[int, ...]]] = [(awaited, ())]
    seen: set[tuple[int | None, tuple[int, ...]]] = set()
    while pending:
        jobs, held_ids = pending.pop()
        lines: dict[str | None, list[int]] = {}
        for job in (job for job in jobs if job.state == "held"):
            lines.setdefault(get_serial_key(job.meta), []).append(job.id)
        # The jobs that these wait for or are, each with the first held jobs on the path that led to it.
        next_jobs = {(storage.find_turn_holder(ids[0]), held_ids or tuple(ids)) for ids in lines.values()}
        next_jobs |= {(job.id, held_ids) for job in jobs if job.state != "held" and job.started_at}
        for job_id, first_held in next_jobs - seen:
            if job_id == waiter_id:
                blocked += first_held
                continue
            signal = storage.find_signal([job_scope(job_id)], AWAITED) if job_id else None
            if signal:
                parent_id, child_ids = signal.payload["parent"], set(signal.payload["children"])
                pending.append((_list_unfinished(storage, parent_id, child_ids), first_held))
        seen |= next_jobs
    return blocked


def _list_unfinished(storage: Storage, parent_id: int, child_ids: Collection[int]) -> list[Job]:
    children = storage.list_jobs(JobFilter(parent_id=parent_id, states=INCOMPLETE), limit=MAX_CHILDREN)
    return [child for child in children if get_first_id(child) in child_ids]
