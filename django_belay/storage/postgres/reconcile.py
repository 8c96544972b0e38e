"""Repair jobs left waiting by a lost wake-up or by another SDK (§8.4, §11).

:mod:`.sweeps` chooses the candidates. A job or workflow that fails is logged and does not block the others.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from datetime import datetime
from itertools import chain
from typing import Self

from django_belay.contract import names, transition
from django_belay.contract.job import Signal
from django_belay.contract.names import parse_job_scope
from django_belay.contract.outcome import ANY_SIGNAL, Awaiting, Changes
from django_belay.records.reserved import IN_TRANSIT, SWEEP_SCOPE
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.changes import JobRow, apply, lock_rows
from django_belay.storage.postgres.grouping import chunks, create_wait_budget, is_outage, send_grouped
from django_belay.storage.postgres.locks import lock
from django_belay.storage.postgres.pins import array_params
from django_belay.storage.postgres.rows import from_row
from django_belay.storage.postgres.session import Run, Transaction, atomically
from django_belay.storage.postgres.signals import SignalMixin, deliver
from django_belay.storage.postgres.sweeps import PartialSweep
from django_belay.storage.postgres.transitions import Intent, apply_transition
from django_belay.storage.postgres.waits import read_waits
from django_belay.utils.boundary import Real
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.sweeper")


# Jobs woken per transaction. Most jobs lock up to three signal scopes.
WAKE_BATCH_SIZE = 100


class ReconcileMixin(SignalMixin):
    #: Identifies the last shared sweep that this store has made or noticed.
    _last_sweep_id: str | None = None

    @contextmanager
    def share_sweep(self, *, now: datetime) -> Iterator[Self | None]:
        stored = self.find_signal([SWEEP_SCOPE], "last")
        previous = stored.payload if stored else {"id": None, "cursors": {}}
        if stored and self._last_sweep_id not in (None, previous["id"]):
            self._last_sweep_id = previous["id"]
            yield None
            return
        view = copy(self)
        view.sweep = sweep = PartialSweep(self.session.run, previous["cursors"], now)
        yield view
        self._last_sweep_id = Real.uuid4().hex
        self.write_signal(
            SWEEP_SCOPE, "last", {"id": self._last_sweep_id, "cursors": sweep.next_cursors}, now=now
        )

    def find_signals(self, scopes: Sequence[str], names: Sequence[str]) -> list[Signal | None]:
        numbers = list(range(len(scopes)))
        params = array_params(self._find_pin([parse_job_scope(scope)]) for scope in scopes)
        params |= {"ns": numbers, "scopes": list(scopes), "names": list(names), "newer_thans": []}
        signals = {row[0]: from_row(Signal, row[1:]) for row in self.session.run("find_signals", params)}
        return list(map(signals.get, numbers))

    def put_marks(self, scope: str, job_ids: Sequence[int], *, now: datetime) -> None:
        self.session.run("put_marks", {"scope": scope, "ids": list(job_ids), "now": now})

    def clear_marks(self, scope: str, job_ids: Sequence[int]) -> list[int]:
        cleared = {
            name for (name,) in self.session.run("clear_marks", {"scope": scope, "ids": list(job_ids)})
        }
        return [job_id for job_id in job_ids if str(job_id) in cleared]

    def resettle_parents(self, *, now: datetime) -> int:
        def find(run: Run, ids: Sequence[int]) -> list[int]:
            return [job_id for (job_id,) in run("find_unblocked_parents", {"ids": list(ids)})]

        def wake(transaction: Transaction, ids: Sequence[int], wait_ms: int | None) -> int:
            lock(transaction, scopes=[names.job_scope(job_id) for job_id in ids], wait_ms=wait_ms)
            rows = lock_rows(transaction, ids, wait_ms=wait_ms)
            woken = [job_id for job_id in find(transaction.run, ids) if job_id in rows]
            apply(transaction, rows, {job_id: transition.wake(now) for job_id in woken})
            notify.send(
                transaction.send, poke=self.poke, queues={rows[job_id].queue for job_id in woken}, now=now
            )
            return len(woken)

        batches = self.sweep.awaiting_jobs({names.CHILDREN_SIGNAL, ANY_SIGNAL})
        ids = sorted({job_id for batch in batches for job_id in find(self.session.run, batch)})
        return self._repair(ids, wake, create_wait_budget(self.session), action="wake parent job")

    def resettle_signals(self, *, now: datetime) -> int:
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
        targets = sorted({row[2] for row in self.session.run("list_signals", {"scope": IN_TRANSIT})})
        woken = self._repair(targets, forward, next_wait_ms, action="pass on the signals of job", size=1)
        # The targets were signalled in a transaction, which may have been open for too long to count as recent.
        for ids in chain(self.sweep.awaiting_jobs(), [targets] if targets else []):
            jobs = [JobRow(*row) for row in self.session.run("find_signalled", {"ids": list(ids)})]
            waits = read_waits(self.session.run, jobs)
            intents = {job.id: _wake_intent(job, waits[job.id], now) for job in jobs}
            woken += self._repair(list(intents), wake, next_wait_ms, action="deliver a pending signal to job")
        return woken

    def resettle_workflows(self, *, now: datetime) -> int:
        workflows = {
            workflow_id
            for ids in self.sweep.held_members()
            for (workflow_id,) in self.session.run("find_stalled_workflows", {"ids": list(ids)})
        }

        def settle(transaction: Transaction, ids: Sequence[str], wait_ms: int | None) -> int:
            applied = apply_transition(
                transaction, [], workflows=ids, wait_ms=wait_ms, poke=self.poke, now=now
            )
            return len(applied.settled)

        next_wait_ms = create_wait_budget(self.session)
        return self._repair(
            sorted(workflows), settle, next_wait_ms, action="update the held jobs of workflow", size=1
        )

    def _mark_late_signals(self, now: datetime) -> None:
        """Mark as in transit the signals that another SDK sent to a job's earlier link."""
        for batch in self.sweep.signals():
            sent = [(parse_job_scope(scope), name) for scope, name in batch if not name.startswith("$")]
            if to_jobs := [(job_id, name) for job_id, name in sent if job_id is not None]:
                job_ids, signal_names = map(list, zip(*to_jobs, strict=True))
                self.session.run("mark_late_signals", {"job_ids": job_ids, "names": signal_names, "now": now})

    def _repair[T](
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


def _wake_intent(job: JobRow, park: Awaiting | None, now: datetime) -> Intent:
    def decide(row: JobRow, signal_present: bool) -> Changes | None:
        still_waits = row.state == "awaiting" and row.await_name == job.await_name
        return transition.wake(now) if still_waits and (signal_present or park is None) else None

    return Intent(job_id=job.id, workflow_id=None, parent_id=None, decide=decide, park=park)
