"""Repair jobs left waiting by a lost wake-up or by another SDK (§8.4, §11).

The work is done in bounded batches. A job or workflow that fails is logged and does not block the others.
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
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.changes import JobRow, apply, lock_rows
from django_belay.storage.postgres.grouping import chunks, create_wait_budget, send_grouped
from django_belay.storage.postgres.locks import lock
from django_belay.storage.postgres.session import Session, StoreMixin, Transaction, atomically
from django_belay.storage.postgres.settlement import find_unsettled
from django_belay.storage.postgres.transitions import Intent, apply_transition
from django_belay.storage.postgres.waits import read_wait_thresholds
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.sweeper")

# Jobs woken per transaction. Each job locks up to three signal scopes.
WAKE_BATCH_SIZE = 100
# Workflows read per statement. A workflow may have tens of thousands of members.
WORKFLOW_BATCH_SIZE = 20


@dataclass(slots=True, frozen=True)
class _WaitingJob:
    id: int
    workflow_id: str | None
    await_scope: str | None
    await_name: str


class ReconcileMixin(StoreMixin):
    _workflow_cursor: str | None

    def resettle_parents(self, *, now: datetime, limit: int = 500) -> int:
        parent_ids = [
            row[0] for row in self.session.run("find_unblocked_parents", {"ids": None, "limit": limit})
        ]

        next_wait_ms = create_wait_budget(self.session)

        def wake(ids: Sequence[int]) -> int:
            wait_ms = next_wait_ms()
            return atomically(
                self.session,
                lambda transaction: _wake_parents(transaction, ids, wait_ms=wait_ms, poke=self.poke, now=now),
                retry_lock_timeout=False,
            )

        return _run_in_groups(parent_ids, wake, action="wake parent job")

    def resettle_signals(self, *, now: datetime, limit: int = 500) -> int:
        # A job waiting for a newer payload matches the query but is not woken, so paginate past it.
        woken, after, after_id = 0, "", 0
        next_wait_ms = create_wait_budget(self.session)
        while woken < limit:
            rows = self.session.run("find_signalled", {"after": after, "after_id": after_id, "limit": limit})
            jobs = [_WaitingJob(*row) for row in rows]
            if not jobs:
                break
            newer = read_wait_thresholds(self.session.run, {job.id: job.await_name for job in jobs})
            intents = {job.id: _wake_intent(job, newer.get(job.id), now) for job in jobs}

            def wake(ids: Sequence[int], intents: dict[int, Intent] = intents) -> int:
                chosen, wait_ms = [intents[job_id] for job_id in ids], next_wait_ms()
                return atomically(
                    self.session,
                    lambda transaction: len(
                        apply_transition(
                            transaction, chosen, wait_ms=wait_ms, poke=self.poke, now=now
                        ).changes
                    ),
                    retry_lock_timeout=False,
                )

            woken += _run_in_groups([job.id for job in jobs], wake, action="deliver a pending signal to job")
            after, after_id = jobs[-1].await_name, jobs[-1].id
        return woken

    def resettle_workflows(self, *, now: datetime, limit: int = 100) -> int:
        workflows = [
            workflow_id
            for chunk in chunks(self._next_workflows(limit), WORKFLOW_BATCH_SIZE)
            for workflow_id in find_unsettled(self.session.run, chunk)
        ]

        next_wait_ms = create_wait_budget(self.session)

        def settle(indices: Sequence[int]) -> int:
            chosen, wait_ms = [workflows[index] for index in indices], next_wait_ms()
            return atomically(
                self.session,
                lambda transaction: len(
                    apply_transition(
                        transaction, [], workflows=chosen, wait_ms=wait_ms, poke=self.poke, now=now
                    ).settled
                ),
                retry_lock_timeout=False,
            )

        return _run_in_groups(
            range(len(workflows)),
            settle,
            action="update the held jobs of workflow",
            label=workflows.__getitem__,
            size=1,
        )

    def _next_workflows(self, limit: int) -> list[str]:
        """Return the next workflows that have held members, wrapping around after the last workflow."""
        start = self._workflow_cursor
        ids = _find_held_workflows(self.session, start, limit)
        if len(ids) < limit and start is not None:
            missing = limit - len(ids)
            ids += [id_ for id_ in _find_held_workflows(self.session, None, missing) if id_ not in ids]
        self._workflow_cursor = ids[-1] if len(ids) == limit else None
        return ids


def _wake_parents(
    transaction: Transaction, ids: Sequence[int], *, wait_ms: int | None, poke: PokePolicy, now: datetime
) -> int:
    lock(transaction, scopes=[names.job_scope(job_id) for job_id in ids], wait_ms=wait_ms)
    rows = lock_rows(transaction, ids, wait_ms=wait_ms)
    still_waiting = transaction.run("find_unblocked_parents", {"ids": list(ids), "limit": len(ids)})
    woken = [row[0] for row in still_waiting if row[0] in rows]
    apply(transaction, {job_id: transition.wake(now) for job_id in woken})
    notify.send(transaction.run, poke=poke, queues={rows[job_id].queue for job_id in woken}, now=now)
    return len(woken)


def _wake_intent(job: _WaitingJob, newer_than: datetime | None, now: datetime) -> Intent:
    def decide(row: JobRow, signal_present: bool) -> Changes | None:
        still_waits = row.state == "awaiting" and row.await_name == job.await_name
        return transition.wake(now) if still_waits and signal_present else None

    park = recorded_wait(
        job.id, job.workflow_id, scope=job.await_scope, name=job.await_name, newer_than=newer_than
    )
    return Intent(job_id=job.id, workflow_id=None, parent_id=None, decide=decide, park=park)


def _find_held_workflows(session: Session, after: str | None, limit: int) -> list[str]:
    return [row[0] for row in session.run("find_held_workflows", {"after": after, "limit": limit})]


def _run_in_groups(
    items: Sequence[int],
    operation: Callable[[Sequence[int]], int],
    *,
    action: str,
    label: Callable[[int], str] = str,
    size: int = WAKE_BATCH_SIZE,
) -> int:
    """Run ``operation`` on groups of items, log failures and return the number of jobs changed."""
    groups = chunks(items, size)
    changed = 0

    def send(group: Sequence[int]) -> dict[int, bool]:
        nonlocal changed
        changed += operation(group)
        return dict.fromkeys(group, True)

    succeeded, failures = send_grouped(groups, send)
    for item, error in failures.items():
        if isinstance(error, Unavailable) and not isinstance(error, Contended) and not succeeded:
            raise error
        logger.warning("Could not %s %s: %s", action, label(item), error)
    return changed
