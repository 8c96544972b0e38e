"""Record the outcomes of attempts, individually or in groups (§7)."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime

from django_belay.contract.envelope import MAX_RESULT_BYTES
from django_belay.contract.fence import is_held
from django_belay.contract.job import JSON, Lease, NewJob, RunStatus
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Awaiting, Changes, Continued, Snoozed, Succeeded, apply_outcome
from django_belay.contract.state import State, is_terminal
from django_belay.exceptions import Contended
from django_belay.records.lines import get_line, successor_key
from django_belay.storage.base import Ack, AckGroupError, AckResult, Applied, Stale
from django_belay.storage.postgres.bookmark import BookmarkMixin
from django_belay.storage.postgres.changes import JobRow, encode_changes
from django_belay.storage.postgres.grouping import (
    MIXED_WAIT_SHARE,
    chunks,
    create_wait_budget,
    send_grouped,
)
from django_belay.storage.postgres.insert import insert_follow_ups
from django_belay.storage.postgres.lines import advance, list_lines
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.rows import from_row
from django_belay.storage.postgres.session import (
    Params,
    Reply,
    Rows,
    Session,
    Transaction,
    atomically,
    run_with_retries,
)
from django_belay.storage.postgres.signals import carry_signals
from django_belay.storage.postgres.transitions import Intent, TransitionResult, apply_transition

# Acks per transition. Each locks its workflow, its parent and the signal scopes that it parks on, until commit.
# The server's lock table is shared and by default has room for 64 locks per connection.
MAX_GROUP = 100
# The longest that a claim waits for a lock that the logs of its acks need. It is then repeated without the acks.
CLAIM_LOG_WAIT_MS = 20


class AckMixin(BookmarkMixin):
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
            group, wait_ms = [acks[index] for index in indices], next_wait_ms()
            if wait_ms is not None and not group[0].is_simple and len(set(map(get_locks, indices))) > 1:
                wait_ms = int(wait_ms * MIXED_WAIT_SHARE)
            sent = self._send_acks(group, wait_ms=wait_ms, now=now)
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
        """Write acks that are either all simple or all not."""
        if acks[0].is_simple:
            return _send_simple(self.session, acks, poke=self.poke, now=now)

        def operation(transaction: Transaction) -> TransitionResult:
            intents = [_build_intent(ack, now) for ack in acks]
            applied = apply_transition(transaction, intents, wait_ms=wait_ms, poke=self.poke, now=now)
            written = (ack for ack in acks if ack.lease.job_id in applied.changes)
            follow_ups = [(ack, job) for ack in written for job in _get_follow_ups(transaction, ack)]
            inserted = insert_follow_ups(transaction, [job for _, job in follow_ups], poke=self.poke, now=now)
            for (ack, _), new in zip(follow_ups, inserted, strict=True):
                if isinstance(ack.outcome, Continued):
                    carry_signals(transaction, ack.lease.job_id, new.job_id)
            return applied

        applied = atomically(self.session, operation, retry_lock_timeout=False)
        finished = [applied.rows[pk] for pk, change in applied.changes.items() if is_terminal(change.state)]
        lines = [*(row.line for row in finished), *list_lines(job for ack in acks for job in ack.enqueue)]
        lines += [
            successor_key(key) for row in finished if row.cancel_requested and (key := row.released_key)
        ]
        advance(self.session, lines, poke=self.poke, now=now)
        for job_id, change in applied.settled.items():
            row = applied.rows[job_id]
            if change.state == "ready" and row.ready_at and row.queue in self._bookmarks:
                self._bookmarks[row.queue].go_back(row.priority, (row.ready_at, job_id))
        changes = ((ack.lease.job_id, applied.changes.get(ack.lease.job_id)) for ack in acks)
        return [Applied(job_id, change.state) if change else Stale(job_id) for job_id, change in changes]


def _get_follow_ups(transaction: Transaction, ack: Ack) -> Sequence[NewJob]:
    params = {"job_id": ack.lease.job_id}
    return ack.get_follow_ups(lambda: from_row(RunStatus, transaction.run("get_run_status", params)[0]))


def _group_acks(acks: Sequence[Ack]) -> list[Sequence[int]]:
    """Group the indices of acks that can share a transaction, with each job at most once per group.

    Simple acks have their own groups. Those come first, because they never wait for a lock.
    """
    seen: dict[int, int] = {}
    simple: defaultdict[int, list[int]] = defaultdict(list)
    others: defaultdict[int, list[int]] = defaultdict(list)
    for index, ack in enumerate(acks):
        occurrence = seen[ack.lease.job_id] = seen.get(ack.lease.job_id, 0) + 1
        (simple if ack.is_simple else others)[occurrence].append(index)
    groups = [*simple.values(), *(chunk for group in others.values() for chunk in chunks(group, MAX_GROUP))]
    return [part for group in groups for part in _split_by_size(group, acks)]


def _split_by_size(group: Sequence[int], acks: Sequence[Ack]) -> list[Sequence[int]]:
    """Split a group until its results are no larger than one can be. PostgreSQL drops a client that sends 1 GB."""
    size = 0
    for index in group:
        if type(outcome := acks[index].outcome) is Succeeded and outcome.result:
            size += len(outcome.result)
    if size <= MAX_RESULT_BYTES or len(group) == 1:
        return [group]
    half = len(group) // 2
    return [*_split_by_size(group[:half], acks), *_split_by_size(group[half:], acks)]


def _send_simple(
    session: Session, acks: Sequence[Ack], *, poke: PokePolicy, now: datetime
) -> list[AckResult | Contended]:
    """Write simple acks, which need no lock or read before the write.

    An unwritten ack is either stale or blocked by a row lock, held for example by a lease renewal or an
    operator's transaction. Return ``Contended`` for blocked acks so that the caller retries them.
    """
    params = _encode_simple(acks, now=now)
    results: dict[int, AckResult | Contended]
    written = session.run("apply_changes", params)
    results = {**read_simple_acks(session, written, poke=poke, now=now)}
    for (job_id,) in session.run("find_current_leases", params) if len(results) < len(acks) else []:
        error = Contended(f"Job {job_id} is locked by another transaction. The ack will be retried.")
        results.setdefault(job_id, error)
    return [results.get(ack.lease.job_id) or Stale(ack.lease.job_id) for ack in acks]


def read_simple_acks(
    session: Session, written: Rows, *, poke: PokePolicy | None, now: datetime
) -> dict[int, Applied]:
    """Return the results of committed simple acks by job ID, after advancing the lines of their jobs."""
    if lines := [get_line(key, serial_key) for _, _, key, serial_key, _ in written if key or serial_key]:
        lines += [successor_key(key) for _, _, key, _, may_have_successor in written if may_have_successor]
        advance(session, lines, poke=poke, now=now)
    return {job_id: Applied(job_id, state) for job_id, state, _, _, _ in written}


def send_simple_acks(
    transaction: Transaction, acks: Sequence[Ack], logs: Mapping[Lease, JSON] | None, *, now: datetime
) -> Reply:
    """Queue simple acks and their logs. Pass the reply to ``read_simple_acks()``."""
    if not logs:
        return transaction.send("apply_changes", _encode_simple(acks, now=now))
    transaction.send("set_timeouts", timeout_params(CLAIM_LOG_WAIT_MS))
    by_id = {ack.lease.job_id: logs.get(ack.lease) for ack in acks}
    return transaction.send("apply_changes_with_logs", _encode_simple(acks, by_id, now=now))


def _encode_simple(acks: Sequence[Ack], logs: Mapping[int, JSON] | None = None, *, now: datetime) -> Params:
    """Return the parameters of ``apply_changes``."""
    fenced: list[tuple[int, State, Lease, Changes]] = []
    outcome = None
    for ack in acks:
        if ack.outcome is not outcome:  # The jobs that return None share theirs.
            outcome = ack.outcome
            changes = apply_outcome(outcome, now=now, cancel_requested=False)
        fenced.append((ack.lease.job_id, "running", ack.lease, changes))
    return encode_changes(fenced, logs)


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
        locks_scope=isinstance(outcome, Continued),
        likely_state=apply_outcome(outcome, now=now, cancel_requested=False).state,
    )


def holds_lease(row: JobRow, lease: Lease) -> bool:
    """Return whether the job is still running under the given lease (§7)."""
    return is_held(lease, state=row.state, attempt=row.attempt, leased_by=row.leased_by)
