"""Record the outcomes of job attempts, fenced by their leases (§7)."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import cast

from django_belay.contract.envelope import MAX_JOURNAL_RESULT_BYTES
from django_belay.contract.fence import Fence, is_held
from django_belay.contract.job import JSON, Lease
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import (
    Awaiting,
    Cancelled,
    Continued,
    Failed,
    Outcome,
    Snoozed,
    Succeeded,
    apply_outcome,
)
from django_belay.exceptions import PayloadTooLarge
from django_belay.records.reserved import LOG_SIGNAL
from django_belay.records.unread_signals import find_unread
from django_belay.storage.base import Ack, AckGroupError, AckResult, Applied, Stale, Storage

from . import transitions
from .insert import Inserter
from .operations import Operations
from .row import Row
from .steps import to_run_status
from .transaction import Transaction


@dataclass(slots=True)
class Success:
    """The ack of an independent success, in a form that is faster to send and decode than an ``Ack``."""

    job_id: int
    attempt: int
    leased_by: str
    result: bytes | None
    log: JSON = None


class AckOperations(Operations):
    def ack(self, ack: Ack, *, now: datetime) -> AckResult:
        return self._write("ack", now, partial(self._apply_ack, ack=ack))

    def ack_group(self, acks: Sequence[Ack], *, now: datetime) -> list[AckResult]:
        results: list[AckResult | None] = [None] * len(acks)
        failures: dict[int, Exception] = {}
        if len(indexes := _find_successes(acks)) > 1:
            # If the shared transaction fails, each ack is applied separately below.
            with suppress(Exception):
                apply = partial(self._apply_acks, acks=[acks[index] for index in indexes])
                for index, result in zip(indexes, self._transact("ack", now, apply), strict=True):
                    results[index] = result
        for index, ack in enumerate(acks):
            if results[index] is not None:
                continue
            try:
                results[index] = self._apply("ack", now, partial(self._apply_ack, ack=ack), part=index + 1)
            except Exception as error:
                failures[index] = error
        self._wait()
        if failures:
            raise AckGroupError(results, failures)
        return [result for result in results if result is not None]

    def release(self, leases: Sequence[Lease], *, now: datetime) -> list[AckResult]:
        return self.ack_group([Ack(lease=lease, outcome=Snoozed(until=now)) for lease in leases], now=now)

    def _apply_ack(self, txn: Transaction, ack: Ack) -> AckResult:
        """Apply an ack and insert its follow-up jobs."""
        [result] = self._apply_acks(txn, [ack])
        if ack.enqueue and (row := txn.rows.get(ack.lease.job_id)):
            inserted = Inserter(txn).insert(ack.get_follow_ups(lambda: to_run_status(row)))
            if inserted and isinstance(ack.outcome, Continued):
                self._carry_signals(txn, row["id"], job_scope(inserted[0].job_id))
        return result

    def _carry_signals(self, txn: Transaction, job_id: int, scope: str) -> None:
        """Move a job's unread signals to its continuation's scope, with their timestamps."""
        storage = cast(Storage, self)
        for signal in find_unread(
            storage.list_signals(job_scope(job_id)), partial(storage.get_steps, job_id)
        ):
            key = transitions.signal_key(signal.scope, signal.name)
            moved = {**txn.memory.state.signals[key], "scope": scope}
            txn.put("signals", transitions.signal_key(scope, signal.name), moved)
            txn.drop("signals", key)

    def _apply_acks(self, txn: Transaction, acks: Sequence[Ack]) -> list[AckResult]:
        """Apply the outcomes of different jobs, then settle their workflows and signal their parents."""
        results = [self._apply_outcome(txn, ack) for ack in acks]
        transitions.propagate(txn)
        return results

    def _apply_outcome(self, txn: Transaction, ack: Ack) -> AckResult:
        """Apply an attempt's outcome if its lease is still held (§7).

        A resent ack that a previous owner recorded is reported as applied, not stale.

        Raises:
            PayloadTooLarge: The result is too large. The job is still running.
        """
        job_id = ack.lease.job_id
        row = txn.indexes.open.get(job_id)
        if row is None or not is_lease_held(row, ack.lease):
            return (self._is_resent and _find_applied(txn, ack)) or Stale(job_id)
        outcome = _get_outcome(txn, row, ack)
        if type(outcome) is Succeeded:
            _check_result(job_id, outcome.result or b"")
        signal_present = isinstance(outcome, Awaiting) and transitions.has_signal(txn, outcome)
        cancel = row["cancel_requested"]
        changes = apply_outcome(outcome, now=txn.now, cancel_requested=cancel, signal_present=signal_present)
        transitions.change(txn, row, changes)
        return Applied(job_id, changes.state)


def apply_successes(txn: Transaction, successes: Sequence[Success], *, is_resent: bool) -> list[int]:
    """Apply the successes whose leases are still held, and return their job IDs.

    If the request was resent, include the successes that a previous owner applied.
    """
    acked = []
    changes = apply_outcome(Succeeded(), now=txn.now, cancel_requested=False)  # A success ignores the flag.
    for success in successes:
        job_id = success.job_id
        row = txn.indexes.open.get(job_id)
        if row is None:
            row = txn.find(job_id) if is_resent else None
            if row is not None and row["state"] == changes.state and row["attempt"] == success.attempt:
                acked.append(job_id)
        elif is_lease_held(row, success) and row["workflow_id"] is None and row["parent_id"] is None:
            _check_result(job_id, success.result or b"")
            if success.log is not None:
                transitions.write_signal(txn, job_scope(job_id), LOG_SIGNAL, success.log)
            changes.result = success.result
            transitions.change(txn, row, changes)
            acked.append(job_id)
    return acked


def find_independent_successes(acks: Sequence[Ack]) -> list[int]:
    """Return the indexes of the successes that affect only their own job."""
    return [index for index in _find_successes(acks) if acks[index].is_simple]


def _find_successes(acks: Sequence[Ack]) -> list[int]:
    """Return the indexes of the successful acks without follow-up jobs, which can share a transaction.

    The result depends only on the request, so a resent request is split the same way. These acks need no
    stored response, because :func:`_find_applied` recognizes them by their attempt number.
    """
    seen: set[int] = set()
    indexes = []
    for index, job_ack in enumerate(acks):
        if type(job_ack.outcome) is Succeeded and not job_ack.enqueue and job_ack.lease.job_id not in seen:
            indexes.append(index)
        seen.add(job_ack.lease.job_id)
    return indexes


def _check_result(job_id: int, result: bytes) -> None:
    limit = MAX_JOURNAL_RESULT_BYTES
    if len(result) > limit:
        subject, limit_name = f"The result of job {job_id}", "the journal backend's maximum"
        raise PayloadTooLarge(subject, size=len(result), limit=limit, setting=limit_name)


def _get_outcome(txn: Transaction, row: Row, ack: Ack) -> Outcome:
    """Return the outcome to store. Standard records can end a job that has attempts left only by cancelling it."""
    is_early = type(ack.outcome) is Failed and ack.lease.attempt < row["max_attempts"]
    return Cancelled(reason="cancelled") if is_early and txn.memory.profile == "strict" else ack.outcome


def _find_applied(txn: Transaction, ack: Ack) -> Applied | None:
    """Return the result of an ack that has already been applied, or ``None`` if it hasn't been.

    A matching state and attempt number identify the ack, because only the lease holder could have set them.
    """
    row = txn.find(ack.lease.job_id)
    if row is None or isinstance(ack.outcome, Awaiting):
        return None
    outcome = _get_outcome(txn, row, ack)
    changes = apply_outcome(outcome, now=txn.now, cancel_requested=row["cancel_requested"])
    is_applied = row["state"] == changes.state and row["attempt"] == ack.lease.attempt + changes.attempt_delta
    return Applied(row["id"], row["state"]) if is_applied else None


def is_lease_held(row: Row, lease: Fence) -> bool:
    """Return whether the job is still running under this lease (§7)."""
    return is_held(lease, state=row["state"], attempt=row["attempt"], leased_by=row["leased_by"])
