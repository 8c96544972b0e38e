"""Change the state of jobs and apply all side effects in one transaction.

Every operation that can finish a job, hold it or settle its workflow uses :func:`apply_transition`. Only a
simple ack, which has no side effects, goes directly to the write.

A transition usually takes three round trips, however many jobs it changes. The first locks the workflows and
reads their members, and is omitted if there are none. The second locks signal scopes and rows. The writes are
left queued, so the third is the caller's commit.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime

from psycopg import errors as pg

from django_belay.contract import names
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Awaiting, Changes
from django_belay.contract.state import TERMINAL, State, is_terminal
from django_belay.records.reserved import SIGNAL_POKE
from django_belay.storage.postgres import notify, settlement
from django_belay.storage.postgres.changes import JobRow, apply, lock_rows, read_rows
from django_belay.storage.postgres.grouping import GroupContended
from django_belay.storage.postgres.locks import lock
from django_belay.storage.postgres.session import Reply, Transaction
from django_belay.storage.postgres.waits import find_present_signals, store_waits

# The server's lock table is shared, so a transaction locks at most about this many scopes for parking jobs.
MAX_SCOPE_LOCKS = 750

Decide = Callable[[JobRow, bool], Changes | None]


@dataclass(slots=True, kw_only=True, frozen=True)
class Intent:
    """A requested change to one job.

    ``workflow_id`` and ``parent_id`` never change, so their locks can be taken before the row is locked.
    ``decide`` receives the row and whether the signal in ``park`` exists. It returns the changes, or ``None``
    to leave the row unchanged, and may be called both before and after the row is locked. A correct
    ``likely_state`` saves a round trip. ``locks_scope`` keeps signals from being sent to the job meanwhile.
    """

    job_id: int
    workflow_id: str | None
    parent_id: int | None
    decide: Decide
    park: Awaiting | None = None
    likely_state: State | None = None
    locks_scope: bool = False


@dataclass(slots=True)
class TransitionResult:
    """The rows that a transition locked and the changes that it wrote.

    ``changes`` comes from the intents. ``settled`` comes from workflow settlement and takes precedence.
    """

    rows: Mapping[int, JobRow]
    changes: dict[int, Changes]
    settled: dict[int, Changes]

    def get_change(self, job_id: int) -> Changes | None:
        """Return the final change written to a job, or ``None`` if it was not changed."""
        return self.settled.get(job_id) or self.changes.get(job_id)


def apply_transition(
    transaction: Transaction,
    intents: Sequence[Intent],
    *,
    workflows: Collection[str] = (),
    wait_ms: int | None = None,
    check: Callable[[Transaction, list[int]], None] | None = None,
    poke: PokePolicy,
    now: datetime,
) -> TransitionResult:
    """Lock and update jobs, settle their workflows, signal their parents and send notifications (§7).

    Args:
        workflows: Workflows to settle even if no intent affects them.
        wait_ms: The lock timeout. With ``None``, only the statement timeout applies.
        check: Called with the IDs of the jobs to change, after they are locked and before anything is written.
    """
    plan = _lock_and_plan(transaction, intents, workflows, wait_ms=wait_ms)
    parents = {intent.parent_id for intent in intents if intent.parent_id is not None}
    parents |= plan.moved_parents
    parent_scopes = [names.job_scope(parent) for parent in parents]
    parks = {intent.job_id: intent.park for intent in intents if intent.park is not None}
    own_scopes = [names.job_scope(intent.job_id) for intent in intents if intent.locks_scope]
    is_shared = not (parks or own_scopes) and len({intent.parent_id for intent in intents} | parents) == 1
    with _group_contention(is_shared):
        scopes_locked = _lock_scopes(transaction, parent_scopes + own_scopes, parks, wait_ms=wait_ms)
    present = find_present_signals(transaction, parks)
    ids = [*(intent.job_id for intent in intents), *plan.moved]
    with _group_contention(is_shared, unless=scopes_locked):
        rows = lock_rows(transaction, ids, parents=list(parents), scopes=parent_scopes, wait_ms=wait_ms)
    changes = _decide(intents, rows, {job_id for (job_id,) in present()})
    if check and changes:
        check(transaction, list(changes))
    settled = settlement.confirm_settlement(plan, rows, changes, now=now)
    written = changes | settled
    apply(transaction, rows, written)
    store_waits(transaction, rows, changes, now)
    _signal_and_notify(transaction, rows, written, poke=poke, now=now)
    return TransitionResult(rows, changes, settled)


def _lock_scopes(
    transaction: Transaction, scopes: Iterable[str], parks: Mapping[int, Awaiting], *, wait_ms: int | None
) -> Reply:
    """Lock the given scopes, and those in which a signal would wake one of the parking jobs."""
    read = _read_scopes(parks.values())
    if is_too_many := len(read) > MAX_SCOPE_LOCKS:
        # A job's own scope is still needed, because a finishing child job takes only that lock.
        read = _read_scopes(park for park in parks.values() if not park.others)
        read.update(map(names.job_scope, parks))
    return lock(transaction, scopes=[*scopes, *read], all_scopes=is_too_many, wait_ms=wait_ms)


def _lock_and_plan(
    transaction: Transaction,
    intents: Sequence[Intent],
    workflows: Collection[str],
    *,
    wait_ms: int | None,
) -> settlement.SettlementPlan:
    members = [intent for intent in intents if intent.workflow_id is not None]
    if not members and not workflows:
        return settlement.SettlementPlan()
    touched = {*(str(intent.workflow_id) for intent in members), *workflows}
    likely = {intent.job_id: state for intent in members if (state := intent.likely_state) in TERMINAL}
    with _group_contention(len(touched) == 1 and len(members) == len(intents)):
        lock(transaction, workflows=touched, wait_ms=wait_ms)
        affected = settlement.send_affected(transaction, likely, touched)
        rows = read_rows(transaction, [intent.job_id for intent in members])
    changes = _decide(members, rows, frozenset())
    return settlement.plan_settlement(
        transaction, rows, changes, workflows=workflows, read_ahead=(likely, affected)
    )


@contextmanager
def _group_contention(needed_by_all: bool, *, unless: Reply | None = None) -> Iterator[None]:
    """Convert a lock timeout to ``GroupContended`` if every intent needs the lock.

    Args:
        unless: The reply of that lock's statement, if a later one in the round trip can time out too.
    """
    try:
        yield
    except pg.LockNotAvailable as error:
        if not needed_by_all or (unless is not None and _has_succeeded(unless)):
            raise
        raise GroupContended("Another transaction holds the lock on the workflow or parent job.") from error


def _has_succeeded(reply: Reply) -> bool:
    try:
        reply()
    except pg.Error:
        return False
    return True


def _decide(
    intents: Iterable[Intent], rows: Mapping[int, JobRow], present: Collection[int]
) -> dict[int, Changes]:
    changes: dict[int, Changes] = {}
    for intent in intents:
        row = rows.get(intent.job_id)
        if row is None:
            continue
        change = intent.decide(row, intent.job_id in present)
        if change is not None:
            changes[intent.job_id] = change
    return changes


def _signal_and_notify(
    transaction: Transaction,
    rows: Mapping[int, JobRow],
    written: Mapping[int, Changes],
    *,
    poke: PokePolicy,
    now: datetime,
) -> None:
    """Deliver one ``$children`` signal to each parent of a finished job, and notify the queues of due jobs."""
    queues = {rows[job_id].queue for job_id, change in written.items() if is_due(rows[job_id], change, now)}
    finished = (rows[job_id] for job_id, change in written.items() if is_terminal(change.state))
    if parents := {row.parent_id for row in finished if row.parent_id is not None}:
        scopes = set(map(names.job_scope, parents))
        # Every job that the signals can wake is among the locked rows. Some may have just parked.
        waiting = [
            job_id
            for job_id, row in rows.items()
            if (latest := written.get(job_id, row)).state == "awaiting"
            and (job_id in parents or latest.await_scope in scopes)
        ]
        transaction.send("signal_parents", {"scopes": list(scopes), "ids": waiting, "now": now})
        queues.update(rows[job_id].queue for job_id in waiting)
        if parents.difference(waiting):  # Such a parent may be waiting in place.
            queues.add(SIGNAL_POKE)
    notify.send(transaction.send, poke=poke, queues=queues, now=now)


def is_due(row: JobRow, change: Changes, now: datetime) -> bool:
    """Return whether the job can be claimed immediately after the change."""
    if change.state != "ready":
        return False
    ready_at = row.ready_at if change.keep_ready_at else change.ready_at
    return ready_at is None or ready_at <= now


def _read_scopes(parks: Iterable[Awaiting]) -> set[str]:
    return {scope for park in parks for scope, _, _ in park.list_signals()}
