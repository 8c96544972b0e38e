"""Repair jobs left waiting by a lost wake-up or by another SDK (§8.4, §11).

The work is done in bounded batches. A job or workflow that fails is logged and does not block the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from typing import TypeVar

from django_belay.contract import names, transition
from django_belay.contract.outcome import Awaiting, Changes
from django_belay.records.reserved import IN_TRANSIT
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.changes import JobRow, apply, lock_rows
from django_belay.storage.postgres.grouping import chunks, create_wait_budget, is_outage, send_grouped
from django_belay.storage.postgres.locks import lock
from django_belay.storage.postgres.session import Session, StoreMixin, Transaction, atomically
from django_belay.storage.postgres.settlement import find_unsettled
from django_belay.storage.postgres.signals import deliver
from django_belay.storage.postgres.transitions import Intent, apply_transition
from django_belay.storage.postgres.waits import read_waits
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.sweeper")

T = TypeVar("T")

# Jobs woken per transaction. Most jobs lock up to three signal scopes.
WAKE_BATCH_SIZE = 100
# Workflows read per statement. A workflow may have tens of thousands of members.
WORKFLOW_BATCH_SIZE = 20
# Signals read per statement among those sent since the last sweep, and per sweep among all the others.
NEW_SIGNALS_BATCH_SIZE = 5_000
OLD_SIGNALS_BATCH_SIZE = 100
# How far a signal's timestamp, which comes from its sender's clock, is expected to be from its commit.
SIGNAL_MARGIN = timedelta(seconds=10)


class ReconcileMixin(StoreMixin):
    _workflow_cursor: str | None
    _signal_cursor: datetime | None
    _signals_read_at: datetime | None

    def resettle_parents(self, *, now: datetime, limit: int = 500) -> int:
        def wake(transaction: Transaction, ids: Sequence[int], wait_ms: int | None) -> int:
            lock(transaction, scopes=[names.job_scope(job_id) for job_id in ids], wait_ms=wait_ms)
            rows = lock_rows(transaction, ids, wait_ms=wait_ms)
            still_waiting = transaction.run("find_unblocked_parents", {"ids": list(ids), "limit": len(ids)})
            woken = [row[0] for row in still_waiting if row[0] in rows]
            apply(transaction, rows, {job_id: transition.wake(now) for job_id in woken})
            notify.send(
                transaction.send, poke=self.poke, queues={rows[job_id].queue for job_id in woken}, now=now
            )
            return len(woken)

        ids = [row[0] for row in self.session.run("find_unblocked_parents", {"ids": None, "limit": limit})]
        return self._repair(ids, wake, create_wait_budget(self.session), action="wake parent job")

    def resettle_signals(self, *, now: datetime, limit: int = 500) -> int:
        def wake(transaction: Transaction, ids: Sequence[int], wait_ms: int | None) -> int:
            chosen = [intents[job_id] for job_id in ids]
            return len(
                apply_transition(transaction, chosen, wait_ms=wait_ms, poke=self.poke, now=now).changes
            )

        def forward(transaction: Transaction, ids: Sequence[int], wait_ms: int | None) -> int:
            lock(transaction, scopes=[scope := names.job_scope(ids[0])], wait_ms=wait_ms)
            return len(deliver(transaction, scope, "", poke=self.poke, now=now))

        self._mark_late_signals(now)
        next_wait_ms = create_wait_budget(self.session)
        targets = sorted({row[2] for row in self.session.run("list_signals", {"scope": IN_TRANSIT})})[:limit]
        woken = self._repair(targets, forward, next_wait_ms, action="pass on the signals of job", size=1)
        intents: dict[int, Intent]
        # A job waiting for a newer payload matches the query but is not woken, so paginate past it.
        after, after_id = "", 0
        while woken < limit:
            rows = self.session.run("find_signalled", {"after": after, "after_id": after_id, "limit": limit})
            jobs = [JobRow(*row) for row in rows]
            if not jobs:
                break
            waits = read_waits(self.session.run, jobs)
            intents = {job.id: _wake_intent(job, waits[job.id], now) for job in jobs}
            woken += self._repair(list(intents), wake, next_wait_ms, action="deliver a pending signal to job")
            after, after_id = str(jobs[-1].await_name), jobs[-1].id
        return woken

    def resettle_workflows(self, *, now: datetime, limit: int = 100) -> int:
        workflows = [
            workflow_id
            for chunk in chunks(self._next_workflows(limit), WORKFLOW_BATCH_SIZE)
            for workflow_id in find_unsettled(self.session.run, chunk)
        ]

        def settle(transaction: Transaction, ids: Sequence[str], wait_ms: int | None) -> int:
            applied = apply_transition(
                transaction, [], workflows=ids, wait_ms=wait_ms, poke=self.poke, now=now
            )
            return len(applied.settled)

        next_wait_ms = create_wait_budget(self.session)
        return self._repair(
            workflows, settle, next_wait_ms, action="update the held jobs of workflow", size=1
        )

    def _mark_late_signals(self, now: datetime) -> None:
        """Mark as in transit the signals that another SDK sent to a job's earlier link.

        Read the signals sent since the last call, or all of them in the first. Then read the next few of a
        rotation through all signals, which finds those that were committed long after their timestamp.
        """

        def mark(after: datetime | None, limit: int) -> datetime | None:
            params = {"after": after, "until": now + SIGNAL_MARGIN, "limit": limit, "now": now}
            last: datetime | None = self.session.run("mark_late_signals", params)[0][0]
            return last

        after = self._signals_read_at and self._signals_read_at - SIGNAL_MARGIN
        while after := mark(after, NEW_SIGNALS_BATCH_SIZE):
            pass
        self._signals_read_at = now
        self._signal_cursor = mark(self._signal_cursor, OLD_SIGNALS_BATCH_SIZE)

    def _repair(
        self,
        items: Sequence[T],
        operation: Callable[[Transaction, Sequence[T], int | None], int],
        next_wait_ms: Callable[[], int | None],
        *,
        action: str,
        size: int = WAKE_BATCH_SIZE,
    ) -> int:
        """Run ``operation`` on ``size`` items per transaction, log failures and return the jobs changed."""
        changed = 0

        def send(indices: Sequence[int]) -> dict[int, bool]:
            nonlocal changed
            group, wait_ms = [items[index] for index in indices], next_wait_ms()
            changed += atomically(
                self.session, lambda opened: operation(opened, group, wait_ms), retry_lock_timeout=False
            )
            return dict.fromkeys(indices, True)

        succeeded, failures = send_grouped(chunks(range(len(items)), size), send)
        for index, error in failures.items():
            if is_outage(error) and not succeeded:
                raise error
            logger.warning("Could not %s %s: %s", action, items[index], error)
        return changed

    def _next_workflows(self, limit: int) -> list[str]:
        """Return the next workflows that have held members, wrapping around after the last workflow."""
        start = self._workflow_cursor
        ids = _find_held_workflows(self.session, start, limit)
        if len(ids) < limit and start is not None:
            missing = limit - len(ids)
            ids += [id_ for id_ in _find_held_workflows(self.session, None, missing) if id_ not in ids]
        self._workflow_cursor = ids[-1] if len(ids) == limit else None
        return ids


def _wake_intent(job: JobRow, park: Awaiting | None, now: datetime) -> Intent:
    def decide(row: JobRow, signal_present: bool) -> Changes | None:
        still_waits = row.state == "awaiting" and row.await_name == job.await_name
        return transition.wake(now) if still_waits and (signal_present or park is None) else None

    return Intent(job_id=job.id, workflow_id=None, parent_id=None, decide=decide, park=park)


def _find_held_workflows(session: Session, after: str | None, limit: int) -> list[str]:
    return [row[0] for row in session.run("find_held_workflows", {"after": after, "limit": limit})]
