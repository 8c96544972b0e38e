"""A job's step history and event stream (§8.2, §3)."""

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from datetime import datetime
from operator import itemgetter
from typing import Any, Final

from django_belay.contract.job import JSON, Event, RunStatus, Step
from django_belay.contract.names import is_reserved
from django_belay.exceptions import JobNotFound
from django_belay.records.messages import Inbox, has_continued
from django_belay.records.quotas import LimitKey
from django_belay.storage.base import SHORT_HISTORY_STEPS, SHORT_STEP_BYTES, NewStep, StepWritten

from . import caps
from .inboxes import find_last_job
from .operations import Operations, atomic, locked
from .row import Row, check_numbers, pack, row_to_job, unpack
from .timestamps import to_datetime
from .transaction import Transaction

_get_status_columns: Final = itemgetter(*(field.name for field in fields(RunStatus)))


class StepOperations(Operations):
    @locked
    def get_run_status(self, txn: Transaction, job_id: int) -> RunStatus:
        return to_run_status(txn.get(job_id))

    @locked
    def get_run_statuses(self, txn: Transaction, job_ids: Sequence[int]) -> Mapping[int, RunStatus]:
        return {job_id: to_run_status(row) for job_id in job_ids if (row := txn.find(job_id))}

    @locked
    def get_steps(self, txn: Transaction, job_id: int) -> list[Step]:
        steps = (to_step(row) for _, row in txn.memory.list_steps(job_id))
        return sorted(steps, key=lambda step: step.seq)

    @locked
    def get_short_histories(self, txn: Transaction, job_ids: Sequence[int]) -> Mapping[int, list[Step]]:
        histories: dict[int, list[Step]] = {}
        for job_id in job_ids:
            if len(txn.memory.get_step_keys(job_id)) > SHORT_HISTORY_STEPS:
                continue
            steps = self.get_steps(job_id)
            if all(len(step.value or b"") <= SHORT_STEP_BYTES for step in steps):
                histories[job_id] = steps
        return histories

    def get_outlines(self, job_ids: Sequence[int]) -> Mapping[int, list[Step]]:
        """Read one job at a time, so that the owner's other threads can run in between."""
        return {job_id: list(map(_outline, self.get_steps(job_id))) for job_id in job_ids}

    @locked
    def find_step(self, txn: Transaction, job_id: int, name: str) -> Step | None:
        return _find_step(txn, job_id, name)

    def put_step(
        self,
        job_id: int,
        step: NewStep,
        *,
        ancestor_ids: Sequence[int] = (),
        charges: Sequence[tuple[LimitKey, str]] = (),
        now: datetime,
    ) -> StepWritten:
        written = self._put_step(job_id, step, ancestor_ids, charges, now=now)
        if written.value is None and self._is_resent:  # Stored responses omit values.
            recorded: Any = step if written.inserted else self.find_step(job_id, step.name)
            return replace(written, value=recorded.value)
        return written

    @atomic("put_step")
    def _put_step(
        self,
        txn: Transaction,
        job_id: int,
        step: NewStep,
        ancestor_ids: Sequence[int],
        charges: Sequence[tuple[LimitKey, str]],
        *,
        now: datetime,
    ) -> StepWritten:
        """Record a step and add its cost to the spending of the job and the given ancestors (§8.2).

        If the step is already recorded, the first value is kept but the cost is charged again.

        Raises:
            JobNotFound: The job doesn't exist. Nothing was written.
            StorageError: The job's total spending would overflow its column.
        """
        row = txn.get(job_id)
        if step.has_cost:
            row = txn.edit(row)
            holders = {_find_last_link(txn, other) for other in ancestor_ids if txn.has(other)}
            for charged in (row, *(txn.edit(txn.get(other)) for other in holders)):
                charged["spent_usd_micros"] += step.usd_micros
                charged["spent_tokens"] += step.tokens
                check_numbers(charged)
            caps.charge(txn, charges, step.usd_micros, step.tokens)
        existing = _find_step(txn, job_id, step.name)
        if existing is not None:
            return StepWritten(value=existing.value, inserted=False, status=to_run_status(row))
        add_steps(txn, job_id, [step])
        return StepWritten(value=step.value, inserted=True, status=to_run_status(row))

    @atomic("put_step")
    def put_steps(
        self, txn: Transaction, job_ids: Sequence[int], steps: Sequence[NewStep], *, now: datetime
    ) -> None:
        for job_id, step in zip(job_ids, steps, strict=True):
            if txn.has(job_id) and _find_step(txn, job_id, step.name) is None:
                add_steps(txn, job_id, [step])

    @atomic("append_event")
    def append_event(self, txn: Transaction, job_id: int, payload: JSON, *, now: datetime) -> int:
        if not txn.has(job_id):
            raise JobNotFound(job_id)
        seq = txn.memory.get_last_event(job_id) + 1
        row = {"job_id": job_id, "seq": seq, "payload": payload, "inserted_at": txn.now_ms}
        txn.put("events", f"{job_id}/{seq}", row)
        return seq

    @locked
    def list_events(self, txn: Transaction, job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]:
        last = txn.memory.get_last_event(job_id)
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


def to_run_status(row: Row) -> RunStatus:
    """Return the job fields that a worker checks before running each step (§8.2)."""
    return RunStatus(*_get_status_columns(row))


def add_steps(txn: Transaction, job_id: int, steps: Sequence[NewStep]) -> None:
    """Append steps to a job's history. Call this at most once per job and transaction."""
    # A job's steps are only pruned together, so their count equals the highest sequence number.
    for seq, step in enumerate(steps, len(txn.memory.get_step_keys(job_id)) + 1):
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


def _outline(step: Step) -> Step:
    return step if is_reserved(step.name) else replace(step, value=None)


def _find_last_link(txn: Transaction, job_id: int) -> int:
    """Return the ID of the link that has what is left of a job's budget."""
    job = row_to_job(txn.get(job_id)) if txn.get_state(job_id) == "succeeded" else None
    last = find_last_job(txn, Inbox.of(job)) if job and has_continued(job) else None
    return last.id if last else job_id


def _find_step(txn: Transaction, job_id: int, name: str) -> Step | None:
    key = txn.memory.get_step_keys(job_id).get(name)
    row = None if key is None else txn.table_row("steps", key)
    return None if row is None else to_step(row)


def to_step(row: dict[str, Any]) -> Step:
    return Step(
        job_id=row["job_id"],
        seq=row["seq"],
        name=row["name"],
        value=unpack(row["value"]),
        usd_micros=row["usd_micros"],
        tokens=row["tokens"],
        inserted_at=to_datetime(row["inserted_at"]),
    )
