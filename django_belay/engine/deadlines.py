"""Decide whether an overdue job is cancelled now, and begin to cancel it. ``records/deadlines.py`` has the format.

Three places notice that a deadline has passed: a sweep, the start of a run, and the start of a step. Each first
writes the job's signal in ``OVERDUE_SCOPE``. Until the job has ended, that signal has every sweep cancel the job and its
descendants again, and the last of them enqueues ``on_failure``. See ``supervisor/overdue.py``.

A job whose awaited event came in time gets one more run, however late a worker claims it. Waking a job clears its
wait, so a job with a deadline also keeps that in its ``LAST_RUN`` signal. For a deadline at 12:00::

    11:00  The job parks on "shipped".  LAST_RUN lists that signal.
    11:59  The signal wakes it.         All workers are busy.
    12:00  A sweep finds the job.       The event came in time, so the sweep leaves it.
    12:10  A worker claims it.          LAST_RUN names this run, which sweeps also leave.

The job is cancelled if that run doesn't finish it. A run that starts before the deadline deletes ``LAST_RUN``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING, Final

from django_belay.contract.actions import Cancel
from django_belay.contract.error_entry import list_entries
from django_belay.contract.job import JSON, Job, Step
from django_belay.contract.names import job_scope, spawn_key_prefix
from django_belay.contract.outcome import Awaiting
from django_belay.records.deadlines import DEADLINE, get_deadline, get_deadline_ms
from django_belay.records.reserved import FAILED, GAVE_UP_SCOPE, LAST_RUN, OVERDUE_SCOPE, RETRY
from django_belay.records.step_history import has_progressed
from django_belay.records.tenancy import get_schema
from django_belay.records.wait_record import decode_wait_list, encode_wait_list, parse_utc_timestamp
from django_belay.storage.base.reads import read_outlines

if TYPE_CHECKING:
    from django_belay.engine.run import Run
    from django_belay.storage.base import Storage

CANCEL: Final = Cancel.automatically(DEADLINE, interrupt=True)

type _Record = tuple[Job, dict[str, JSON]]


def request_cancel(storage: Storage, job: Job, now: datetime) -> None:
    """Set the cancel flag of a running job, and leave its descendants to the next sweep."""
    storage.put_marks(OVERDUE_SCOPE, [job.id], now=now)
    storage.control(replace(CANCEL, tree=False), [job.id], now=now)


def note_wait(
    storage: Storage, job: Job, signals: Sequence[Awaiting], spawns: Sequence[Sequence[str]], now: datetime
) -> None:
    """Store the events for which a job parks: any of the signals, or the end of all children of a group of spawns."""
    waits = encode_wait_list(replace(signals[0], others=tuple(signals))) if signals else {}
    _write(storage, job, {"signals": waits, "spawns": [list(group) for group in spawns]}, now)


def admit(storage: Storage, run: Run, now: datetime) -> bool:
    """Return whether the code of a job that has a deadline may start. If not, the caller must cancel the job."""
    job = run.job
    if run.deadline is not None and run.deadline > now:
        return True
    records = _read(storage, [job])
    if not (any(_is_last_run(*record) for record in records) or _find_in_time(storage, records)):
        request_cancel(storage, job, now)
        return False
    _write(storage, job, {"run": job.leased_by}, now)
    run.deadline = None
    return True


def forget_wait(storage: Storage, job: Job) -> None:
    """Note that a job has resumed in time."""
    storage.clear_signal(job_scope(job.id), LAST_RUN)


def find_last_runs(storage: Storage, jobs: Sequence[Job]) -> set[int]:
    """Return the IDs of the overdue jobs that are waiting for their last run, or are in it."""
    records = _read(storage, [job for job in jobs if job.started_at])
    in_time = _find_in_time(storage, records)
    # A run may have begun since its row was read, and have consumed its event.
    records = _read(storage, [job for job, _ in records if job.id not in in_time])
    return in_time | {
        job.id for job, stored in records if "run" in stored and _is_last_run(storage.get_job(job.id), stored)
    }


def mark_failing(storage: Storage, jobs: Sequence[Job], now: datetime) -> None:
    """Mark those of the jobs that a deadline cancels which were being retried, so that they count as failures."""
    started = {job.id: job for job in jobs if job.started_at}
    failing = {pk for pk, steps in read_outlines(storage, started) if _was_retrying(started[pk], steps)}
    if failing:
        storage.put_marks(GAVE_UP_SCOPE, sorted(failing), now=now)
    # A job that was retried with a new deadline may still have its earlier mark.
    if others := [pk for pk, job in started.items() if pk not in failing and list_entries(job.errors)[1:]]:
        storage.clear_marks(GAVE_UP_SCOPE, others)


def _was_retrying(job: Job, steps: Sequence[Step]) -> bool:
    """Return whether a step has had only failed attempts, or the job has not advanced since its last error."""
    ended = {step.name.removeprefix(FAILED) for step in steps}
    if any(
        one.name.startswith(RETRY) and one.name[len(RETRY) :].rpartition(":")[0] not in ended for one in steps
    ):
        return True
    failed_at = find_failure_time(job)
    return failed_at is not None and job.await_name is None and not has_progressed(steps, since=failed_at)


def find_failure_time(job: Job) -> datetime | None:
    """Return the time of a job's last error, unless that was expected."""
    entries = list_entries(job.errors)[-2 if job.state == "cancelled" else -1 :]
    error = next((entry for entry in reversed(entries) if "error" in entry), {})
    return None if error.get("expected") is True else parse_utc_timestamp(error.get("at"))


def _is_last_run(job: Job, stored: dict[str, JSON]) -> bool:
    # A journal's new owner may not know who has the lease.
    return "run" in stored and job.state == "running" and job.leased_by in (stored["run"], None)


def _find_in_time(storage: Storage, records: Sequence[_Record]) -> set[int]:
    """Return the IDs of the jobs for which an awaited event came before the deadline."""
    found: set[int] = set()
    awaited: list[tuple[int, datetime, str, str, datetime | None]] = []
    for job, stored in records:
        deadline = get_deadline(job.meta)
        if deadline is None or "signals" not in stored:
            continue
        # A later signal replaces the one that woke the job. Any child also wakes it, so that proves nothing.
        is_woken = job.state != "awaiting" and job.await_name is None and not stored["spawns"]
        has_results = any(_have_finished(storage, job, group, deadline) for group in stored["spawns"])
        if has_results or (is_woken and job.ready_at is not None and job.ready_at <= deadline):
            found.add(job.id)
        elif wait := decode_wait_list(stored["signals"], get_schema(job.meta)):
            awaited += [(job.id, deadline, *one) for one in wait.list_signals()]
    scopes, names = [scope for _, _, scope, _, _ in awaited], [name for *_, name, _ in awaited]
    signals = storage.find_signals(scopes, names) if awaited else []
    for (job_id, deadline, _, _, newer_than), signal in zip(awaited, signals, strict=True):
        sent_at = signal.inserted_at if signal else None
        if sent_at and sent_at <= deadline and (newer_than is None or sent_at > newer_than):
            found.add(job_id)
    return found


def _have_finished(storage: Storage, job: Job, spawns: Sequence[str], deadline: datetime) -> bool:
    if storage.has_incomplete_child(job.id, spawns=spawns):
        return False
    stems = {spawn_key_prefix(job.id, name) for name in spawns}
    children = (one for one in storage.children(job.id) if (one.unique_key or "").rpartition(":")[0] in stems)
    return all(child.finished_at is not None and child.finished_at <= deadline for child in children)


def _read(storage: Storage, jobs: Sequence[Job]) -> list[_Record]:
    """Return the jobs that have a ``LAST_RUN`` for their current deadline, each with its payload."""
    signals = (
        storage.find_signals([job_scope(job.id) for job in jobs], [LAST_RUN] * len(jobs)) if jobs else []
    )
    return [
        (job, signal.payload)
        for job, signal in zip(jobs, signals, strict=True)
        if signal
        and isinstance(signal.payload, dict)
        and signal.payload.get("at") == get_deadline_ms(job.meta)
    ]


def _write(storage: Storage, job: Job, payload: dict[str, JSON], now: datetime) -> None:
    storage.write_signal(job_scope(job.id), LAST_RUN, {**payload, "at": get_deadline_ms(job.meta)}, now=now)
