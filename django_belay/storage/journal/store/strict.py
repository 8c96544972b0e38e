"""The ``strict`` profile, which writes only standard Store-v2 records.

Unsupported changes are rejected before anything is written. A failed attempt keeps a diagnostic code instead
of its error message, and the store's retry policy determines when the job runs again.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NoReturn

from django_belay.contract.state import is_terminal
from django_belay.exceptions import NotSupportedByProfile
from django_belay.storage.journal.format.event_v1 import (
    DISCARDED,
    FAILURE,
    INTERRUPTED,
    RETRYABLE,
    TIMEOUT,
    Finished,
    Retried,
)
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.format.snapshot import CoreJob
from django_belay.storage.journal.state.retry import due_window
from django_belay.storage.journal.state.store_state import StoreState

from . import core
from .row import Row, is_due

#: The unsupported feature that each column represents, for error messages.
_FEATURES: Final[Mapping[str, str]] = {
    "priority": "priorities",
    "meta": "job metadata (meta)",
    "partition_key": "partition keys",
    "workflow_id": "workflows",
    "wf_name": "workflows",
    "wf_deps": "dependencies",
    "wf_ignore": "dependencies",
    "cron_name": "schedules",
    "cron_slot": "schedules",
    "unique_key": "unique keys",
    "unique_mode": "unique keys",
    "parent_id": "child jobs",
    "budget_usd_micros": "budgets",
    "budget_tokens": "budgets",
    "spent_usd_micros": "budgets",
    "spent_tokens": "budgets",
    "queue": "moving a job",
    "ready_at": "rescheduling a job",
    "input": "erasing a payload",
    "errors": "erasing a payload",
    "result": "erasing a payload",
}
_TABLES: Final[Mapping[str, str]] = {
    "steps": "steps",
    "events": "events",
    "signals": "signals",
    "rate": "rate limits",
    "usage": "caps",
    "queues": "configuring or pausing queues at runtime",
    "crons": "schedules",
    "slots": "schedules",
}
_TIMEOUTS: Final = frozenset({"django_belay.exceptions.Timeout", "timeout"})
_RAISED, _DIED, _TIMED_OUT, _INTERRUPTED = 2, 4, 5, 7


def reject(feature: str) -> NoReturn:
    raise NotSupportedByProfile(
        f"The journal's 'strict' profile does not support {feature}. Nothing was written. "
        "Use the 'belay' profile if you need this."
    )


def reject_tables(tables: Mapping[str, Mapping[str, Any]]) -> None:
    """Reject any change to an extension table, since standard Store-v2 has no such tables."""
    for table, rows in tables.items():
        if rows:
            reject(_TABLES.get(table, table))


def reject_insertion(row: Row) -> NoReturn:
    """Raise ``NotSupportedByProfile``, naming the feature that prevents a new job from being stored."""
    if feature := core.find_extended_feature(row, _FEATURES):
        reject(feature)
    if row["state"] != "ready":
        reject("held jobs")
    reject(
        f"this job of kind {row['kind']!r:.80}. The input must be an object of at most 262,144 bytes, and "
        "the kind, queue, input, max attempts, timeout and scheduled time must be valid in Store-v2"
    )


def build_events(job: CoreJob, before: Row, after: Row, *, at: int, orders: Iterator[int]) -> list[Payload]:
    """Return the standard records for a change to a job, or raise ``NotSupportedByProfile``."""
    match before["state"], after["state"]:
        case "ready", "running":
            return core.build_start_events(job, at, orders) or reject("running a job beyond its max attempts")
        case "running", "succeeded":
            reject("results that are too large, too deeply nested or not JSON")
        case "running", "ready" if after["errors"] != before["errors"]:
            return [_build_failed(job, after, at, final=False)]
        case "running", "failed":
            return [_build_failed(job, after, at, final=True)]
        case "running", "ready" if after["ready_at"] is not None and after["ready_at"] <= at:
            # A stopping worker released the job. This doesn't consume an attempt.
            return [_build_finished(job, at, INTERRUPTED, _INTERRUPTED, job.attempt, at)]
        case "running", "ready":
            reject("snoozing a job")
        case "running", "awaiting":
            reject("waiting for a signal")
        case (("ready" | "running"), "cancelled"):
            return [core.build_cancelled(job, at)]
        case "failed", "ready":
            return [_build_retried(job, at, orders, mode=1)]
        case "cancelled", "ready":
            reject("retrying a cancelled job")
        case "ready", "ready" if job.state == "retryable" and is_due(after, at):
            return [_build_retried(job, at, orders, mode=0)]
        case "failed", "failed" if after["input"] == before["input"]:
            reject("dismissing a job")
        case _, "paused":
            reject("freezing a job")
    changed = (name for name in sorted(_FEATURES) if before[name] != after[name])  # type: ignore[literal-required]
    reject(next((_FEATURES[name] for name in changed), "this change to a job"))


def reload_row(state: StoreState, key: bytes, row: Row) -> Row:
    """Rebuild an unfinished job's row from its records, so that it matches what a new owner would load."""
    if is_terminal(row["state"]):
        return row
    job = state.find_job(key)
    assert job is not None
    stored = core.build_row(row["id"], job)
    stored["lease_until"], stored["leased_by"] = row["lease_until"], row["leased_by"]
    return stored


def _build_failed(job: CoreJob, after: Row, at: int, *, final: bool) -> Finished:
    """Build the record for a failed attempt. Store-v2 retries if and only if attempts remain."""
    is_last = job.attempt >= job.definition.max_attempts
    if final and not is_last:
        reject("failing a job permanently while it has attempts left")
    if is_last and not final:
        reject("retrying a job after its last attempt")
    errors = after["errors"]
    outcome, code = _classify_error(errors[-1] if isinstance(errors, list) and errors else None)
    return _build_finished(job, at, outcome, code, None if final else job.attempt + 1, after["ready_at"])


def _build_finished(
    job: CoreJob, at: int, outcome: int, code: int, attempt: int | None, due_at: int | None
) -> Finished:
    assert job.execution is not None
    return Finished(
        job_id=job.job_id,
        expected_revision=job.revision,
        at=at,
        diagnostic=code,
        disposition=DISCARDED if attempt is None else RETRYABLE,
        execution_token=job.execution,
        next_attempt=attempt,
        next_due_at=None if attempt is None else _clamp_retry_time(job, due_at, at),
        outcome=outcome,
    )


def _build_retried(job: CoreJob, at: int, orders: Iterator[int], *, mode: int) -> Retried:
    return Retried(
        job_id=job.job_id,
        expected_revision=job.revision,
        at=at,
        mode=mode,
        new_due_at=at,
        availability_order=next(orders),
    )


def _classify_error(error: Any) -> tuple[int, int]:
    """Return the Store-v2 outcome and diagnostic code for an entry in a job's ``errors``."""
    entry = error if isinstance(error, dict) else {}
    if entry.get("error") == "lease_expired":
        return FAILURE, _DIED
    if entry.get("type") in _TIMEOUTS or entry.get("error") in _TIMEOUTS:
        return TIMEOUT, _TIMED_OUT
    return FAILURE, _RAISED


def _clamp_retry_time(job: CoreJob, requested: int | None, at: int) -> int:
    """Return the requested retry time, clamped to the range that the store's retry policy allows."""
    first, last = due_window(job.attempt, at)
    return min(max(first if requested is None else requested, first), last)
