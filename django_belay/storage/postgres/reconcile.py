"""Reconcilers: what a lost wake or a foreign writer left behind is set right (§8.4, §11 R2).

Each works in bounded batches and handles every job or workflow in a transaction of its
own, so that one that fails is logged and stops no other (rule 4).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime

from django_belay.contract import names, transition
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Changes
from django_belay.contract.wait_record import recorded_wait
from django_belay.exceptions import Contended, Unavailable
from django_belay.logs import get_logger
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.changes import JobRow, apply, lock_rows
from django_belay.storage.postgres.grouping import chunks, send_grouped, shared_wait
from django_belay.storage.postgres.locks import lock
from django_belay.storage.postgres.session import Session, Transaction, atomically
from django_belay.storage.postgres.settlement import find_unsettled
from django_belay.storage.postgres.transitions import Intent, carry_out
from django_belay.storage.postgres.waits import newer_thans

logger = get_logger("django_belay.sweeper")

# Jobs that wake in one transaction; each holds the locks of up to three scopes.
GROUP = 100
# Workflows whose members are read at once: one may have tens of thousands.
WORKFLOWS_READ = 20


# -- children ------------------------------------------------------------------------


def resettle_parents(session: Session, *, poke: PokePolicy, now: datetime, limit: int) -> int:
    """Wake jobs that wait for ``$children`` though no unfinished child is left (§8.4, R2)."""
    found = [row[0] for row in session.run("find_finished_parents", {"ids": None, "limit": limit})]

    wait = shared_wait(session)

    def wake(ids: Sequence[int]) -> int:
        wait_ms = wait()
        return atomically(
            session,
            lambda transaction: _wake_parents(transaction, ids, wait_ms=wait_ms, poke=poke, now=now),
            waits_again=False,
        )

    return _in_groups(found, wake, what="waking parents")


def _wake_parents(
    transaction: Transaction, ids: Sequence[int], *, wait_ms: int | None, poke: PokePolicy, now: datetime
) -> int:
    lock(transaction, scopes=[names.job_scope(job_id) for job_id in ids], wait_ms=wait_ms)
    rows = lock_rows(transaction, ids, wait_ms=wait_ms)
    still = transaction.run("find_finished_parents", {"ids": list(ids), "limit": len(ids)})
    woken = [row[0] for row in still if row[0] in rows]
    apply(transaction, {job_id: transition.wake(now) for job_id in woken})
    notify.send(transaction.run, poke=poke, queues={rows[job_id].queue for job_id in woken}, now=now)
    return len(woken)


# -- signals -------------------------------------------------------------------------


@dataclass(slots=True, frozen=True)
class _Waiting:
    id: int
    workflow_id: str | None
    await_scope: str | None
    await_name: str


def resettle_signals(session: Session, *, poke: PokePolicy, now: datetime, limit: int) -> int:
    """Wake jobs whose signal is there: lost wakes, and parks of a foreign SDK on another scope.

    A wait for a newer payload is left alone until there is one (rule 27), so the pages go
    on past such jobs.
    """
    woken, after, after_id = 0, "", 0
    wait = shared_wait(session)
    while woken < limit:
        rows = session.run("find_signalled", {"after": after, "after_id": after_id, "limit": limit})
        found = [_Waiting(*row) for row in rows]
        if not found:
            break
        newer = newer_thans(session.run, {one.id: one.await_name for one in found})
        intents = {one.id: _wake_intent(one, newer.get(one.id), now) for one in found}

        def wake(ids: Sequence[int], intents: dict[int, Intent] = intents) -> int:
            chosen, wait_ms = [intents[job_id] for job_id in ids], wait()
            return atomically(
                session,
                lambda transaction: len(
                    carry_out(transaction, chosen, wait_ms=wait_ms, poke=poke, now=now).changes
                ),
                waits_again=False,
            )

        woken += _in_groups([one.id for one in found], wake, what="waking for signals")
        after, after_id = found[-1].await_name, found[-1].id
    return woken


def _wake_intent(one: _Waiting, newer_than: datetime | None, now: datetime) -> Intent:
    def decide(row: JobRow, signal_present: bool) -> Changes | None:
        still_waits = row.state == "awaiting" and row.await_name == one.await_name
        return transition.wake(now) if still_waits and signal_present else None

    park = recorded_wait(
        one.id, one.workflow_id, scope=one.await_scope, name=one.await_name, newer_than=newer_than
    )
    return Intent(job_id=one.id, workflow_id=None, parent_id=None, decide=decide, park=park)


# -- workflows -----------------------------------------------------------------------


@dataclass(slots=True)
class Rotation:
    """Where the last look ended: a bounded look each time sees everything in turn."""

    after: str | None = None


def resettle_workflows(
    session: Session, rotation: Rotation, *, poke: PokePolicy, now: datetime, limit: int
) -> int:
    """Settle the next ``limit`` workflows that have held members; members changed (§8.3)."""
    workflows = [
        workflow_id
        for some in chunks(_next_workflows(session, rotation, limit), WORKFLOWS_READ)
        for workflow_id in find_unsettled(session.run, some)
    ]

    wait = shared_wait(session)

    def settle(indices: Sequence[int]) -> int:
        chosen, wait_ms = [workflows[index] for index in indices], wait()
        return atomically(
            session,
            lambda transaction: len(
                carry_out(transaction, [], workflows=chosen, wait_ms=wait_ms, poke=poke, now=now).settled
            ),
            waits_again=False,
        )

    return _in_groups(range(len(workflows)), settle, what="settling workflows", size=1)


def _next_workflows(session: Session, rotation: Rotation, limit: int) -> list[str]:
    start = rotation.after
    found = _held_workflows(session, start, limit)
    if len(found) < limit and start is not None:
        missing = limit - len(found)
        found += [one for one in _held_workflows(session, None, missing) if one not in found]
    rotation.after = found[-1] if len(found) == limit else None
    return found


def _held_workflows(session: Session, after: str | None, limit: int) -> list[str]:
    return [row[0] for row in session.run("find_held_workflows", {"after": after, "limit": limit})]


# -- groups --------------------------------------------------------------------------


def _in_groups(
    items: Sequence[int], operation: Callable[[Sequence[int]], int], *, what: str, size: int = GROUP
) -> int:
    """Run ``operation`` on groups; how much it changed. Failures are logged."""
    groups = chunks(items, size)
    changed = 0

    def send(group: Sequence[int]) -> dict[int, bool]:
        nonlocal changed
        changed += operation(group)
        return dict.fromkeys(group, True)

    done, failures = send_grouped(groups, send)
    for item, error in failures.items():
        if isinstance(error, Unavailable) and not isinstance(error, Contended) and not done:
            raise error
        logger.warning("%s: item %s failed: %s", what, item, error)
    return changed
