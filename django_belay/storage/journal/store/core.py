"""Convert between job rows and standard Store-v2 records.

A core job is fully described by standard records. Any other job is an extended job and is stored in extension
records. A core job is promoted to an extended job by the first change that standard records can't represent.
"""

from collections.abc import Callable, Iterator, Mapping
from operator import itemgetter
from typing import Any, Final

from django_belay.contract import envelope
from django_belay.contract.json_value import JsonError, loads
from django_belay.contract.state import State
from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.definition import JobDefinition, define_job
from django_belay.storage.journal.format.event_v1 import (
    COMPLETED,
    SUCCESS,
    Available,
    Cancelled,
    Finished,
    Inserted,
    Started,
)
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.limits import MAX_TIMEOUT_MS, ValueLimits
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.format.snapshot import CoreJob
from django_belay.storage.journal.format.value import Value, encode_value

from .row import BLANK, COLUMNS, Row, pack, unpack

#: A larger result promotes its job, because a record over the read limits would stop the store from opening.
RESULT_LIMITS: Final = ValueLimits(depth=32, nodes=50_000, encoded_bytes=8_388_608)
#: The ``errors`` value of a cancelled core job. Any other cancel reason requires an extended job.
CANCELLED: Final = [{"reason": "cancelled"}]

_STATES: Final[dict[str, State]] = {
    "scheduled": "ready",
    "available": "ready",
    "retryable": "ready",
    "executing": "running",
    "completed": "succeeded",
    "discarded": "failed",
    "cancelled": "cancelled",
}
_DIAGNOSTIC_ERRORS: Final = {4: "lease_expired", 5: "timeout", 7: "interrupted"}
# The values that these columns must have in a core job.
_CORE_VALUES: Final[dict[str, Any]] = {
    "priority": 0, "meta": {}, "partition_key": None, "await_scope": None, "await_name": None,
    "workflow_id": None, "wf_name": None, "wf_deps": [], "wf_ignore": [], "cron_name": None,
    "cron_slot": None, "unique_key": None, "unique_mode": None, "parent_id": None,
    "budget_usd_micros": None, "budget_tokens": None, "spent_usd_micros": 0, "spent_tokens": 0,
    "cancel_requested": False,
}  # fmt: skip
_WAITING: Final = frozenset({"scheduled", "available", "retryable"})


def _all_but(*names: str) -> Callable[[Row], tuple[Any, ...]]:
    return itemgetter(*(name for name in COLUMNS if name not in names))


# Getters for the columns that must not change when a core job starts, succeeds or is cancelled.
_unchanged_by_start: Final = _all_but("state", "attempt", "lease_until", "leased_by", "started_at", "order")
_unchanged_by_success: Final = _all_but("state", "result", "finished_at", "lease_until", "leased_by")
_unchanged_by_cancel: Final = _all_but("state", "errors", "finished_at", "order")


def build_row(number: int, job: CoreJob, recorded: ResultRecorded | None = None) -> Row:
    """Build the job row for a core job."""
    definition = job.definition
    scheduled_at = definition.scheduled_at if definition.scheduled_at is not None else job.inserted_at
    return {
        **BLANK,
        "id": number,
        "kind": definition.worker_key,
        "queue": definition.queue_key,
        "state": _STATES[job.state],
        "input": definition.args,
        "meta": {},
        # Store-v2 reuses the number of an interrupted attempt when the job runs again.
        "attempt": job.attempt if job.state not in _WAITING else (job.next_attempt or 1) - 1,
        "max_attempts": definition.max_attempts,
        "ready_at": scheduled_at if job.eligible_at is None else job.eligible_at,
        "wf_deps": [],
        "wf_ignore": [],
        "result": None if recorded is None else pack(envelope.encode(recorded.result)),
        "errors": _build_errors(job),
        "inserted_at": job.inserted_at,
        "started_at": job.attempted_at,
        "finished_at": job.terminal_at,
        "order": job.availability_order,
    }


def _build_errors(job: CoreJob) -> list[dict[str, Any]]:
    if job.state == "cancelled":
        return list(CANCELLED)
    if job.diagnostic is None:
        return []
    return [{"error": _DIAGNOSTIC_ERRORS.get(job.diagnostic, "failure"), "attempt": job.attempt}]


def build_definition(row: Row) -> JobDefinition | None:
    """Return the Store-v2 definition of a new job, or ``None`` if it must be stored as an extended job."""
    if row["state"] != "ready" or any(row[name] != expected for name, expected in _CORE_VALUES.items()):  # type: ignore[literal-required]
        return None
    ready_at, inserted_at = row["ready_at"], row["inserted_at"]
    if ready_at is None or not isinstance(row["input"], dict):
        return None
    try:
        return define_job(
            worker_key=row["kind"],
            args=row["input"],
            queue_key=row["queue"],
            max_attempts=row["max_attempts"],
            timeout_ms=MAX_TIMEOUT_MS,
            scheduled_at=None if ready_at == inserted_at else ready_at,
        )
    except JournalError, UnicodeEncodeError:
        return None


def find_extended_feature(row: Row, names: Mapping[str, str]) -> str | None:
    """Return the label in ``names`` of the first column whose value a core job can't have, if any."""
    extended = (name for name, expected in _CORE_VALUES.items() if row[name] != expected and name in names)  # type: ignore[literal-required]
    return next((names[name] for name in extended), None)


def build_inserted(key: bytes, row: Row, definition: JobDefinition, order: int | None) -> Inserted:
    """Build the record that inserts a core job. ``order`` is set only if the job is due immediately."""
    due_at = row["ready_at"]
    assert due_at is not None
    return Inserted(
        job_id=key,
        at=row["inserted_at"],
        definition=definition,
        eligible_at=due_at,
        availability_order=order,
    )


def build_events(
    job: CoreJob, before: Row, after: Row, *, at: int, orders: Iterator[int]
) -> list[Payload] | None:
    """Return the standard records for a change to a core job, or ``None`` if they can't represent it."""
    states = (before["state"], after["state"])
    if states == ("ready", "running") and _unchanged_by_start(before) == _unchanged_by_start(after):
        due_at = job.eligible_at
        if due_at is None or due_at > at or after["attempt"] != job.next_attempt or after["started_at"] != at:
            return None
        return build_start_events(job, at, orders)
    if states == ("running", "succeeded") and _unchanged_by_success(before) == _unchanged_by_success(after):
        return _build_success_events(job, after, at)
    if states == ("ready", "cancelled") and after["errors"] == CANCELLED:
        if _unchanged_by_cancel(before) != _unchanged_by_cancel(after):
            return None
        return [build_cancelled(job, at)]
    return None


def build_cancelled(job: CoreJob, at: int) -> Cancelled:
    return Cancelled(job_id=job.job_id, expected_revision=job.revision, at=at, execution_token=job.execution)


def build_start_events(job: CoreJob, at: int, orders: Iterator[int]) -> list[Payload] | None:
    """Return the records that start a job's next attempt, or ``None`` if it has no attempts left."""
    due_at = job.eligible_at
    if due_at is None or job.next_attempt is None or job.next_attempt > job.definition.max_attempts:
        return None
    events: list[Payload] = []
    revision = job.revision
    if job.state != "available":
        events.append(
            Available(
                job_id=job.job_id,
                expected_revision=revision,
                at=at,
                due_at=due_at,
                availability_order=next(orders),
            )
        )
        revision += 1
    events.append(Started(job.job_id, revision, at, job.next_attempt, job.cycle))
    return events


def _build_success_events(job: CoreJob, after: Row, at: int) -> list[Payload] | None:
    assert job.execution is not None
    events: list[Payload] = [
        Finished(job.job_id, job.revision, at, None, COMPLETED, job.execution, None, None, SUCCESS)
    ]
    if (data := unpack(after["result"])) is not None:
        if envelope.is_etf(data):
            return None
        try:
            value: Value = loads(data)
            encode_value(value, RESULT_LIMITS)
        except JsonError, JournalError, UnicodeEncodeError:  # The result is not a valid Store-v2 value.
            return None
        events.append(
            ResultRecorded(at=at, expected_revision=job.revision + 1, job_id=job.job_id, result=value)
        )
    return events
