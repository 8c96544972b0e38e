"""Change the state of jobs and apply all side effects in one transaction.

Every operation that can finish a job, hold it or settle its workflow uses :func:`apply_transition`, except
the simple acks that :mod:`~django_belay.storage.postgres.acks` writes in a single statement.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime

from psycopg import errors as pg

from django_belay.contract import names
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Awaiting, Changes
from django_belay.contract.state import is_terminal
from django_belay.storage.postgres import notify, settlement
from django_belay.storage.postgres.changes import JobRow, apply, lock_rows, read_rows
from django_belay.storage.postgres.grouping import GroupContended
from django_belay.storage.postgres.locks import lock
from django_belay.storage.postgres.session import Transaction
from django_belay.storage.postgres.waits import store_waits

# The server's lock table is shared, so a transaction locks at most about this many scopes for parking jobs.
MAX_SCOPE_LOCKS = 750

Decide = Callable[[JobRow, bool], Changes | None]


@dataclass(slots=True, kw_only=True, frozen=True)
class Intent:
    """A requested change to one job.

    ``workflow_id`` and ``parent_id`` never change, so their locks can be taken before the row is locked.
    ``decide`` receives the row and whether the signal in ``park`` exists. It returns the changes, or ``None``
    to leave the row unchanged, and may be called both before and after the row is locked.
    """

    job_id: int
    workflow_id: str | None
    parent_id: int | None
    decide: Decide
    park: Awaiting | None = None


@dataclass(slots=True)
class TransitionResult:
    """The rows that a transition locked and the changes that it wrote.

    ``changes`` comes from the intents. ``settled`` comes from workflow settlement and takes precedence.
    """

    rows: Mapping[int, JobRow]
    changes: dict[int, Changes]
    settled: dict[int, Changes] = field(default_factory=dict)

    def get_change(self, job_id: int) -> Changes | None:
        """Return the final change written to a job, or ``None`` if it was not changed."""
        return self.settled.get(job_id) or self.changes.get(job_id)


def apply_transition(
    transaction: Transaction,
    intents: Sequence[Intent],
    *,
    workflows: Collection[str] = (),
    wait_ms: int | None = None,
    poke: PokePolicy,
    now: datetime,
) -> TransitionResult:
    """Lock and update jobs, settle their workflows, signal their parents and send notifications (§7).

    Args:
        workflows: Workflows to settle even if no intent affects them.
        wait_ms: The lock timeout. With ``None``, only the statement timeout applies.
    """
    plan = _lock_and_plan(transaction, intents, workflows, wait_ms=wait_ms)
    parents = {intent.parent_id for intent in intents if intent.parent_id is not None}
    parents |= plan.moved_parents
    parent_scopes = [names.job_scope(parent) for parent in parents]
    parks = {intent.job_id: intent.park for intent in intents if intent.park is not None}
    with _group_contention(not parks and len({intent.parent_id for intent in intents} | parents) == 1):
        _lock_scopes(transaction, parent_scopes, parks, wait_ms=wait_ms)
    present = find_present_signals(transaction, parks)
    rows = lock_rows(
        transaction,
        [*(intent.job_id for intent in intents), *plan.moved],
        parents=list(parents),
        scopes=parent_scopes,
        wait_ms=wait_ms,
    )
    changes = _decide(intents, rows, present)
    result = TransitionResult(rows, changes, settlement.confirm_settlement(plan, rows, changes, now=now))
    apply(transaction, {**result.changes, **result.settled})
    store_waits(transaction.run, rows, changes, now)
    _signal_and_notify(transaction, result, poke=poke, now=now)
    return result


def find_present_signals(transaction: Transaction, parks: Mapping[int, Awaiting]) -> frozenset[int]:
    """Return the IDs of the jobs whose awaited signal exists. The caller must hold the scope locks."""
    lookups = [(job_id, *signal) for job_id, park in parks.items() for signal in park.list_signals()]
    if not lookups:
        return frozenset()
    columns = map(list, zip(*lookups, strict=True))
    params = dict(zip(("job_ids", "scopes", "names", "newer_thans"), columns, strict=True))
    return frozenset(job_id for (job_id,) in transaction.run("find_present_signals", params))


def _lock_scopes(
    transaction: Transaction, scopes: Iterable[str], parks: Mapping[int, Awaiting], *, wait_ms: int | None
) -> None:
    """Lock the given scopes, and those in which a signal would wake one of the parking jobs."""
    read = _read_scopes(parks.values())
    if is_too_many := len(read) > MAX_SCOPE_LOCKS:
        # A job's own scope is still needed, because a finishing child job takes only that lock.
        read = _read_scopes(park for park in parks.values() if not park.others)
        read.update(map(names.job_scope, parks))
    lock(transaction, scopes=[*scopes, *read], all_scopes=is_too_many, wait_ms=wait_ms)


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
    with _group_contention(len(touched) == 1 and len(members) == len(intents)):
        lock(transaction, workflows=touched, wait_ms=wait_ms)
    rows = read_rows(transaction, [intent.job_id for intent in members]) if members else {}
    changes = _decide(members, rows, frozenset())
    return settlement.plan_settlement(transaction, rows, changes, workflows=workflows)


@contextmanager
def _group_contention(needed_by_all: bool) -> Iterator[None]:
    """Convert a lock timeout to ``GroupContended`` if every intent needs the lock."""
    try:
        yield
    except pg.LockNotAvailable as error:
        if not needed_by_all:
            raise
        raise GroupContended("Another transaction holds the lock on the workflow or parent job.") from error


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
    transaction: Transaction, result: TransitionResult, *, poke: PokePolicy, now: datetime
) -> None:
    """Deliver one ``$children`` signal to each parent of a finished job, and send notifications."""
    written = {**result.changes, **result.settled}
    finished = [job_id for job_id, change in written.items() if is_terminal(change.state)]
    queues = {
        result.rows[job_id].queue
        for job_id, change in written.items()
        if is_due(result.rows[job_id], change, now)
    }
    parents = {parent for job_id in finished if (parent := result.rows[job_id].parent_id) is not None}
    if parents:
        ids = sorted(parents)
        params = {
            "scopes": [names.job_scope(parent) for parent in ids],
            "names": [names.CHILDREN_SIGNAL] * len(ids),
            "payloads": ["{}"] * len(ids),
            "job_ids": ids,
            "workflow_ids": [None] * len(ids),
            "now": now,
        }
        queues |= {queue for _, queue in transaction.run("deliver_signals", params)}
    notify.send(transaction.run, poke=poke, queues=queues, finished=finished, now=now)


def is_due(row: JobRow, change: Changes, now: datetime) -> bool:
    """Return whether the job can be claimed immediately after the change."""
    if change.state != "ready":
        return False
    ready_at = row.ready_at if change.keep_ready_at else change.ready_at
    return ready_at is None or ready_at <= now


def _read_scopes(parks: Iterable[Awaiting]) -> set[str]:
    return {scope for park in parks for scope, _, _ in park.list_signals()}
