"""Record the outcomes of job attempts, fenced by their leases (§7)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

from django_belay.contract.envelope import MAX_JOURNAL_RESULT_BYTES
from django_belay.contract.fence import Fence, is_held
from django_belay.contract.outcome import Awaiting, Succeeded, apply_outcome
from django_belay.exceptions import PayloadTooLarge
from django_belay.storage.base import Ack, AckResult, Applied, Claimed, Stale

from . import transitions
from .insert import Inserter
from .row import Row, row_to_job
from .transaction import Transaction

#: The IDs of the acked jobs, the rows of the claimed jobs, and the limited queues that have due jobs.
#: Rows must not be nested more deeply in a response than ``check_payloads()`` allows for.
RoundResult: TypeAlias = tuple[list[int], list[Any], tuple[str, ...]]


@dataclass(slots=True)
class Success:
    """The ack of an independent success, in a form that is faster to send and decode than an ``Ack``."""

    job_id: int
    attempt: int
    leased_by: str
    result: bytes | None


def ack_and_claim(
    succeed_and_claim: Callable[[list[Success]], RoundResult], acks: Sequence[Ack]
) -> tuple[list[AckResult | None], Claimed]:
    """Write the independent successes with a claim. Other acks need the stored responses of ``ack_group()``."""
    successes, indexes = [], {}
    for index in find_independent_successes(acks):
        lease, outcome = acks[index].lease, acks[index].outcome
        assert isinstance(outcome, Succeeded)
        successes.append(Success(lease.job_id, lease.attempt, lease.leased_by, outcome.result))
        indexes[lease.job_id] = index
    acked, rows, claimable = succeed_and_claim(successes)
    results: list[AckResult | None] = [None] * len(acks)
    for job_id in acked:
        results[indexes[job_id]] = Applied(job_id, "succeeded")
    return results, Claimed(jobs=[row_to_job(row) for row in rows], claimable=claimable)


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
            changes.result = success.result
            transitions.change(txn, row, changes)
            acked.append(job_id)
    return acked


def find_independent_successes(acks: Sequence[Ack]) -> list[int]:
    """Return the indexes of successful acks that affect only their own job and can share a transaction.

    The result depends only on the request, so a resent request is split the same way. These acks need no
    stored response, because :func:`find_applied` recognizes them by their attempt number.
    """
    seen: set[int] = set()
    indexes = []
    for index, job_ack in enumerate(acks):
        if job_ack.is_simple and type(job_ack.outcome) is Succeeded and job_ack.lease.job_id not in seen:
            indexes.append(index)
        seen.add(job_ack.lease.job_id)
    return indexes


def apply_ack(txn: Transaction, ack: Ack) -> AckResult:
    """Apply an attempt's outcome if its lease is still held (§7).

    The same transaction settles the job's workflow, signals its parent and inserts any follow-up jobs.

    Raises:
        PayloadTooLarge: The result is too large. The job is still running.
    """
    job_id = ack.lease.job_id
    row = txn.indexes.open.get(job_id)
    if row is None or not is_lease_held(row, ack.lease):
        return Stale(job_id)
    outcome = ack.outcome
    if type(outcome) is Succeeded:
        _check_result(job_id, outcome.result or b"")
    signal_present = isinstance(outcome, Awaiting) and transitions.has_signal(txn, outcome)
    cancel = row["cancel_requested"]
    changes = apply_outcome(outcome, now=txn.now, cancel_requested=cancel, signal_present=signal_present)
    transitions.change(txn, row, changes)
    if row["workflow_id"] is not None or row["parent_id"] is not None:
        transitions.propagate(txn)
    if ack.enqueue:
        Inserter(txn).insert(ack.enqueue)
    return Applied(job_id, txn.rows[job_id]["state"])


def _check_result(job_id: int, result: bytes) -> None:
    limit = MAX_JOURNAL_RESULT_BYTES
    if len(result) > limit:
        subject, limit_name = f"The result of job {job_id}", "the journal backend's maximum"
        raise PayloadTooLarge(subject, size=len(result), limit=limit, setting=limit_name)


def find_applied(txn: Transaction, ack: Ack) -> Applied | None:
    """Return the result of an ack that has already been applied, or ``None`` if it hasn't been.

    A matching state and attempt number identify the ack, because only the lease holder could have set them.
    """
    row = txn.find(ack.lease.job_id)
    if row is None or isinstance(ack.outcome, Awaiting):
        return None
    changes = apply_outcome(ack.outcome, now=txn.now, cancel_requested=row["cancel_requested"])
    is_applied = row["state"] == changes.state and row["attempt"] == ack.lease.attempt + changes.attempt_delta
    return Applied(row["id"], row["state"]) if is_applied else None


def is_lease_held(row: Row, lease: Fence) -> bool:
    """Return whether the job is still running under this lease (§7)."""
    return is_held(lease, state=row["state"], attempt=row["attempt"], leased_by=row["leased_by"])
