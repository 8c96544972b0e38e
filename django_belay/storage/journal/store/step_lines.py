"""The lines of parked jobs that wait for the rate limits of steps. See ``records.step_lines``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import asdict
from datetime import datetime, timedelta
from itertools import islice, takewhile

from django_belay.contract import transition
from django_belay.contract.job import JSON
from django_belay.records import step_lines
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import MAX_QUEUES, QUEUE_END, LineState
from django_belay.storage.base.marks import read
from django_belay.storage.base.waking import FRONT_DEPTH, JobState, Search, Waiter, Wake, find_first_waiters

from .operations import Operations, atomic, locked
from .rates import delete_ticket, put_ticket
from .timestamps import to_datetime
from .transaction import Transaction
from .transitions import change, signal_key, write_signal


class StepLineOperations(Operations):
    @read()
    def has_step_lines(self) -> bool:
        """Answer a client that asks whether the owner is newer than 1.2."""
        return True

    def book_without_line(
        self,
        limit: StepLimit,
        ticket: int,
        job_id: int,
        *,
        earliest: datetime,
        length: timedelta,
        now: datetime,
    ) -> datetime | None:
        return None

    @atomic("debit_rate")
    def join_step_line(
        self,
        txn: Transaction,
        limit: StepLimit,
        name: str,
        waiter: JSON,
        *,
        ticket: int,
        now: datetime,
    ) -> None:
        delete_ticket(txn, limit, ticket)
        write_signal(txn, step_lines.get_scope(limit.name), name, waiter)
        row = txn.table_row("signals", signal_key(LINE_SCOPE, limit.identity))
        if row is None or row["payload"]["due"] > to_ms(now):
            state = row["payload"] if row else asdict(LineState.start(limit, now))
            write_signal(txn, LINE_SCOPE, limit.identity, {**state, "due": to_ms(now)})

    @locked
    def list_first_waiters(self, txn: Transaction, limit: StepLimit) -> list[str]:
        reader, names = _Reader(txn, limit), step_lines.get_range(limit.key_hash)
        return find_first_waiters(
            reader.read_waiters(*names, width=QUEUE_END, groups=MAX_QUEUES, depth=FRONT_DEPTH)
        )

    @locked
    def list_step_lines(
        self, txn: Transaction, quotas: Mapping[str, str], *, due_at: datetime | None
    ) -> list[tuple[str, str, str]]:
        signals = self.memory.state.signals
        return [
            (line.name, line.key_hash, line.quota)
            for line in (LineState(**signals[key]["payload"]) for key in signals.list_keys(LINE_SCOPE))
            if due_at is None or line.due <= to_ms(due_at) or line.quota != quotas.get(line.name, line.quota)
        ]

    @atomic("debit_rate")
    def wake_step_waiters(
        self, txn: Transaction, limit: StepLimit, *, skipped: Sequence[str], lead: timedelta, now: datetime
    ) -> datetime | None:
        reader, key = _Reader(txn, limit), signal_key(LINE_SCOPE, limit.identity)
        heads, row = reader.list_heads(), txn.table_row("signals", key)
        if not heads:
            if row:
                txn.drop("signals", key)
            return None
        state = LineState(**deepcopy(row["payload"])) if row else LineState.start(limit, now)
        search = Search(reader, limit, state, lead=lead, now=now)
        search.run(txn.memory.read_counts, heads, skipped)
        for wake in search.wakes:
            _wake(txn, limit, wake)
        for name in (*search.stale, *(wake.waiter.name for wake in search.wakes)):
            txn.drop("signals", signal_key(step_lines.get_scope(limit.name), name))
        write_signal(txn, LINE_SCOPE, limit.identity, asdict(state))
        return search.room_at


def _wake(txn: Transaction, limit: StepLimit, wake: Wake) -> None:
    row = txn.get(step_lines.get_job_id(wake.waiter.name))
    if wake.ticket is None:
        txn.edit(row)["ready_at"] = txn.to_due_ms(wake.ready_at)
    else:
        change(txn, row, transition.wake(wake.ready_at))
        put_ticket(txn, limit, wake.ticket, wake.lifetime_s)


class _Reader:
    def __init__(self, txn: Transaction, limit: StepLimit) -> None:
        self._signals, self._jobs = txn.memory.state.signals, txn.indexes.open
        self._prefix = signal_key(step_lines.get_scope(limit.name), "")
        self._range = step_lines.get_range(limit.key_hash)

    def list_heads(self) -> list[str]:
        return self._list_names(*self._range, QUEUE_END, MAX_QUEUES, 1)

    def read_waiters(self, after: str, last: str, *, width: int, groups: int, depth: int) -> list[Waiter]:
        names = self._list_names(after, last, width, groups, depth)
        jobs = self.read_jobs([step_lines.get_job_id(name) for name in names])
        return [
            Waiter(name, self._signals[self._prefix + name]["payload"], job)
            for name, job in zip(names, jobs, strict=True)
        ]

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]:
        return [
            JobState(row["state"], to_datetime(row["ready_at"] or 0), row["leased_by"], row["queue"])
            if row
            else JobState()
            for row in map(self._jobs.get, job_ids)
        ]

    def _list_names(self, after: str, last: str, width: int, groups: int, depth: int) -> list[str]:
        names: list[str] = []
        for _ in range(groups):
            keys = self._signals.scan(f"{self._prefix}{after}\0", f"{self._prefix}{last}\0")
            found = (key.removeprefix(self._prefix) for key in keys if key in self._signals)
            if (head := next(found, None)) is None:
                break
            after = step_lines.get_last_name(head[:width])
            names += [head, *takewhile(after.__ge__, islice(found, depth - 1))]
        return names
