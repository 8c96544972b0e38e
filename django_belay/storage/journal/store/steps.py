"""A job's step history and event stream (§8.2, §3)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django_belay.contract.job import JSON, Event, RunStatus, Step
from django_belay.exceptions import JobNotFound
from django_belay.storage.base import SHORT_HISTORY_STEPS, SHORT_STEP_BYTES, NewStep, StepWritten

from .row import Row, check_numbers, pack, unpack
from .timestamps import to_datetime
from .transaction import Transaction


def to_run_status(row: Row) -> RunStatus:
    """Return the job fields that a worker checks before running each step (§8.2)."""
    return RunStatus(
        state=row["state"],
        leased_by=row["leased_by"],
        cancel_requested=row["cancel_requested"],
        budget_usd_micros=row["budget_usd_micros"],
        budget_tokens=row["budget_tokens"],
        spent_usd_micros=row["spent_usd_micros"],
        spent_tokens=row["spent_tokens"],
    )


def get_steps(txn: Transaction, job_id: int) -> list[Step]:
    """Return a job's recorded steps in order."""
    rows = (txn.table_row("steps", key) for key in txn.indexes.steps.get(job_id, {}).values())
    return sorted((_to_step(row) for row in rows if row is not None), key=lambda step: step.seq)


def get_short_histories(txn: Transaction, job_ids: Sequence[int]) -> dict[int, list[Step]]:
    """Return the step histories of several jobs, omitting jobs with many steps or a large step value."""
    histories: dict[int, list[Step]] = {}
    for job_id in job_ids:
        if len(txn.indexes.steps.get(job_id, {})) > SHORT_HISTORY_STEPS:
            continue
        steps = get_steps(txn, job_id)
        if all(len(step.value or b"") <= SHORT_STEP_BYTES for step in steps):
            histories[job_id] = steps
    return histories


def find_step(txn: Transaction, job_id: int, name: str) -> Step | None:
    key = txn.indexes.steps.get(job_id, {}).get(name)
    row = None if key is None else txn.table_row("steps", key)
    return None if row is None else _to_step(row)


def put_step(txn: Transaction, job_id: int, step: NewStep, ancestor_ids: Sequence[int] = ()) -> StepWritten:
    """Record a step and add its cost to the spending of the job and the given ancestors (§8.2).

    If the step is already recorded, the first value is kept but the cost is charged again.

    Raises:
        JobNotFound: The job doesn't exist. Nothing was written.
        StorageError: The job's total spending would overflow its column.
    """
    row = txn.get(job_id)
    if step.usd_micros or step.tokens:
        row = txn.edit(row)
        for charged in (row, *(txn.edit(txn.get(other)) for other in set(ancestor_ids) if txn.has(other))):
            charged["spent_usd_micros"] += step.usd_micros
            charged["spent_tokens"] += step.tokens
            check_numbers(charged)
    existing = find_step(txn, job_id, step.name)
    if existing is not None:
        return StepWritten(value=existing.value, inserted=False, status=to_run_status(row))
    add_steps(txn, job_id, [step])
    return StepWritten(value=step.value, inserted=True, status=to_run_status(row))


def add_steps(txn: Transaction, job_id: int, steps: Sequence[NewStep]) -> None:
    """Append steps to a job's history. Call this at most once per job and transaction."""
    # A job's steps are only pruned together, so their count equals the highest sequence number.
    for seq, step in enumerate(steps, len(txn.indexes.steps.get(job_id, {})) + 1):
        row = {
            "job_id": job_id,
            "seq": seq,
            "name": step.name,
            "value": pack(step.value),
            "usd_micros": step.usd_micros,
            "tokens": step.tokens,
            "inserted_at": txn.now_ms,
        }
        txn.put("steps", f"{job_id}/{seq}", row)


def append_event(txn: Transaction, job_id: int, payload: JSON) -> int:
    """Append an event to a job's stream and return its sequence number, or raise ``JobNotFound``."""
    if not txn.has(job_id):
        raise JobNotFound(job_id)
    seq = txn.indexes.events.get(job_id, 0) + 1
    row = {"job_id": job_id, "seq": seq, "payload": payload, "inserted_at": txn.now_ms}
    txn.put("events", f"{job_id}/{seq}", row)
    return seq


def list_events(txn: Transaction, job_id: int, *, after: int, limit: int) -> list[Event]:
    """Return up to ``limit`` of a job's events with sequence numbers above ``after``, in order."""
    last = txn.indexes.events.get(job_id, 0)
    numbers = range(max(after, 0) + 1, min(last, max(after, 0) + limit) + 1)
    rows = (txn.table_row("events", f"{job_id}/{seq}") for seq in numbers)
    return [
        Event(
            job_id=job_id,
            seq=row["seq"],
            payload=row["payload"],
            inserted_at=to_datetime(row["inserted_at"]),
        )
        for row in rows
        if row is not None
    ]


def _to_step(row: dict[str, Any]) -> Step:
    return Step(
        job_id=row["job_id"],
        seq=row["seq"],
        name=row["name"],
        value=unpack(row["value"]),
        usd_micros=row["usd_micros"],
        tokens=row["tokens"],
        inserted_at=to_datetime(row["inserted_at"]),
    )
