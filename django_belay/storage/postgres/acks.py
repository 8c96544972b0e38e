"""Record the outcomes of attempts, individually or in groups (§7)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from django_belay.contract.fence import is_held
from django_belay.contract.job import Lease, NewJob, RunStatus
from django_belay.contract.outcome import (
    Awaiting,
    Changes,
    Snoozed,
    apply_outcome,
)
from django_belay.contract.state import State
from django_belay.exceptions import Contended
from django_belay.storage.base import Ack, AckGroupError, AckResult, Applied, Stale
from django_belay.storage.postgres.changes import JobRow, encode_changes
from django_belay.storage.postgres.grouping import MIXED_WAIT_SHARE, create_wait_budget, send_grouped
from django_belay.storage.postgres.insert import insert_follow_ups
from django_belay.storage.postgres.rows import from_row
from django_belay.storage.postgres.session import (
    Session,
    StoreMixin,
    Transaction,
    atomically,
    run_with_retries,
)
from django_belay.storage.postgres.transitions import Intent, apply_transition

# Parking a job holds one lock per signal scope until commit. The server's lock table is shared and by
# default has room for 64 locks per connection.
MAX_GROUP = 250
# The most workflows and parents that a group locks.
MAX_GROUP_LOCKS = 100


class AckMixin(StoreMixin):
    def ack(self, ack: Ack, *, now: datetime) -> AckResult:
        def send() -> AckResult:
            [result] = self._send_acks([ack], wait_ms=create_wait_budget(self.session)(), now=now)
            if isinstance(result, Contended):
                raise result
            return result

        return run_with_retries(self.session, send, retry_lock_timeout=False)

    def ack_group(self, acks: Sequence[Ack], *, now: datetime) -> list[AckResult]:
        next_wait_ms = create_wait_budget(self.session)

        def get_locks(index: int) -> tuple[str | None, int | None]:
            return acks[index].lease.workflow_id, acks[index].lease.parent_id

        def send(indices: Sequence[int]) -> Mapping[int, AckResult | Exception]:
            wait_ms = next_wait_ms()
            if wait_ms is not None and len(set(map(get_locks, indices))) > 1:
                wait_ms = int(wait_ms * MIXED_WAIT_SHARE)
            sent = self._send_acks([acks[index] for index in indices], wait_ms=wait_ms, now=now)
            return dict(zip(indices, sent, strict=True))

        results: dict[int, AckResult]
        results, failures = send_grouped(_group_acks(acks), send, get_locks)
        if failures:
            raise AckGroupError([results.get(index) for index in range(len(acks))], failures)
        return [results[index] for index in range(len(acks))]

    def release(self, leases: Sequence[Lease], *, now: datetime) -> list[AckResult]:
        return self.ack_group([Ack(lease=lease, outcome=Snoozed(until=now)) for lease in leases], now=now)

    def _send_acks(
        self, acks: Sequence[Ack], *, wait_ms: int | None, now: datetime
    ) -> Sequence[AckResult | Contended]:
        if all(ack.is_simple for ack in acks):
            return _send_simple(self.session, acks, now=now)

        def operation(transaction: Transaction) -> list[AckResult]:
            intents = [_build_intent(ack, now) for ack in acks]
            applied = apply_transition(transaction, intents, wait_ms=wait_ms, poke=self.poke, now=now)
            written = (ack for ack in acks if ack.lease.job_id in applied.changes)
            follow_ups = [job for ack in written for job in _get_follow_ups(transaction, ack)]
            insert_follow_ups(transaction, follow_ups, poke=self.poke, now=now)
            changes = ((ack.lease.job_id, applied.changes.get(ack.lease.job_id)) for ack in acks)
            return [Applied(job_id, change.state) if change else Stale(job_id) for job_id, change in changes]

        return atomically(self.session, operation, retry_lock_timeout=False)


def _get_follow_ups(transaction: Transaction, ack: Ack) -> Sequence[NewJob]:
    params = {"job_id": ack.lease.job_id}
    return ack.get_follow_ups(lambda: from_row(RunStatus, transaction.run("get_run_status", params)[0]))


def _group_acks(acks: Sequence[Ack]) -> list[list[int]]:
    """Group the indices of acks that can share a transaction, with each job at most once per group.

    Simple acks have their own groups. Those come first, because they never wait for a lock.
    """
    groups: dict[bool, list[dict[int, int]]] = {True: [{}], False: [{}]}  # Each maps job IDs to indices.
    locks: set[str | int] = set()
    for index, ack in enumerate(acks):
        lease, is_simple = ack.lease, ack.is_simple
        needed = {lock for lock in (lease.workflow_id, lease.parent_id) if lock is not None}
        group = groups[is_simple][-1]
        if (
            len(group) >= MAX_GROUP
            or lease.job_id in group
            or len(locks) + len(needed - locks) > MAX_GROUP_LOCKS
        ):
            groups[is_simple].append(group := {})
            locks = locks if is_simple else set()
        group[lease.job_id] = index
        locks |= needed
    return [list(group.values()) for group in (*groups[True], *groups[False]) if group]


def _send_simple(session: Session, acks: Sequence[Ack], *, now: datetime) -> list[AckResult | Contended]:
    """Write simple acks, which need no lock or read before the write.

    An unwritten ack is either stale or blocked by a row lock, held for example by a lease renewal or an
    operator's transaction. Return ``Contended`` for blocked acks so that the caller retries them.
    """
    params = simple_ack_params(acks, now=now)
    written = {row[0] for row in session.run("apply_changes", params)}
    current = session.run("find_current_leases", params) if len(written) < len(acks) else []
    results: list[AckResult | Contended] = []
    for job_id, state in zip(params["ids"], params["states"], strict=True):
        if job_id in written:
            results.append(Applied(job_id, state))
        elif (job_id,) in current:
            results.append(
                Contended(f"Job {job_id} is locked by another transaction. The ack will be retried.")
            )
        else:
            results.append(Stale(job_id))
    return results


def simple_ack_params(acks: Sequence[Ack], *, now: datetime) -> dict[str, Any]:
    """Return the parameter of ``sql/_ack.sql``, with the jobs' ``ids`` and new ``states``."""
    changes: list[tuple[int, State, Lease, Changes]] = [
        (ack.lease.job_id, "running", ack.lease, apply_outcome(ack.outcome, now=now, cancel_requested=False))
        for ack in acks
    ]
    return {
        "changes": encode_changes(changes),
        "ids": [ack.lease.job_id for ack in acks],
        "states": [change.state for _, _, _, change in changes],
    }


def _build_intent(ack: Ack, now: datetime) -> Intent:
    lease, outcome = ack.lease, ack.outcome

    def decide(row: JobRow, signal_present: bool) -> Changes | None:
        if not holds_lease(row, lease):
            return None
        return apply_outcome(
            outcome, now=now, cancel_requested=row.cancel_requested, signal_present=signal_present
        )

    return Intent(
        job_id=lease.job_id,
        workflow_id=lease.workflow_id,
        parent_id=lease.parent_id,
        decide=decide,
        park=outcome if isinstance(outcome, Awaiting) else None,
        likely_state=apply_outcome(outcome, now=now, cancel_requested=False).state,
    )


def holds_lease(row: JobRow, lease: Lease) -> bool:
    """Return whether the job is still running under the given lease (§7)."""
    return is_held(lease, state=row.state, attempt=row.attempt, leased_by=row.leased_by)
