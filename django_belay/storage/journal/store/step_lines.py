"""The lines of parked jobs that wait for the rate limits of steps. See ``records.step_lines``."""

import heapq
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import asdict
from datetime import datetime, timedelta
from itertools import islice, takewhile

from django_belay.contract import transition
from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope
from django_belay.records import step_lines
from django_belay.records.reserved import IN_LINE, LINE_SCOPE
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import LineState, WaiterName
from django_belay.storage.base import waking
from django_belay.storage.base.waiters import JobState, Waiter, Wake
from django_belay.storage.base.waking import Preview, Search

from .control import has_time_from_line
from .operations import Operations, atomic, locked
from .rates import delete_ticket, put_ticket, read_limit
from .timestamps import to_datetime
from .transaction import Transaction
from .transitions import change, signal_key, write_signal


class StepLineOperations(Operations):
    @atomic("debit_rate")
    def join_step_line(
        self,
        txn: Transaction,
        limit: StepLimit,
        name: str,
        waiter: dict[str, JSON],
        *,
        ticket: int,
        now: datetime,
    ) -> None:
        parsed = WaiterName.parse(name)
        delete_ticket(txn, limit, ticket)
        write_signal(txn, step_lines.get_scope(limit.name), name, waiter)
        write_signal(txn, job_scope(parsed.job_id), IN_LINE, {"until": waiter["until"]})
        state = _read_state(txn, limit) or LineState.start(limit, now)
        state.add(parsed)
        _make_due(txn, limit, state)

    @atomic("debit_rate")
    def make_step_line_due(self, txn: Transaction, limit: StepLimit, *, now: datetime) -> None:
        if state := _read_state(txn, limit):
            _make_due(txn, limit, state)

    @locked
    def list_first_waiters(self, txn: Transaction, limit: StepLimit) -> list[str]:
        row = txn.table_row("signals", signal_key(LINE_SCOPE, limit.identity))
        front = _Reader(txn, limit).get_waiters(row["payload"]["front"] if row else [])
        return [waiter.name.text for waiter in front if waiter.wants_unit(limit)]

    @locked
    def list_step_lines(
        self,
        txn: Transaction,
        signatures: Mapping[str, str],
        *,
        due_at: datetime | None,
        since: datetime | None = None,
    ) -> list[tuple[str, str, str]]:
        signals = self.memory.state.signals
        return [
            (line.name, line.key_hash, line.signature)
            for line in (LineState(**signals[key]["payload"]) for key in signals.list_keys(LINE_SCOPE))
            if due_at is None
            or line.due <= to_ms(due_at)
            or line.signature != signatures.get(line.name, line.signature)
        ]

    @atomic("debit_rate")
    def wake_step_waiters(
        self,
        txn: Transaction,
        limit: StepLimit,
        *,
        skipped: Sequence[str],
        weights: Mapping[str, int],
        lead: timedelta,
        now: datetime,
    ) -> datetime | None:
        state = _read_state(txn, limit)
        if state is None:
            return None
        search = Search(_Reader(txn, limit), limit, state, read_limit(txn, limit), lead=lead, now=now)
        search.run(txn.memory.read_counts, skipped, weights)
        for wake in search.wakes:
            _wake(txn, limit, wake)
        for name in (*search.stale, *(wake.waiter.name.text for wake in search.wakes)):
            txn.drop("signals", signal_key(step_lines.get_scope(limit.name), name))
        if state.floors:
            write_signal(txn, LINE_SCOPE, limit.identity, asdict(state))
        else:
            txn.drop("signals", signal_key(LINE_SCOPE, limit.identity))
        return search.room_at

    @atomic("debit_rate")
    def advance_unwoken_job(self, txn: Transaction, queue: str, *, now: datetime) -> None:
        due = txn.indexes.get_ready_queue(queue).walk_due(txn.now_ms, limit=waking.MAX_READ)
        rows = (row for row in due if row["state"] == "ready")
        first = next(rows, None)
        if first is None or not has_time_from_line(txn, first):
            return
        row = next((row for row in rows if not has_time_from_line(txn, row)), None)
        if row is None or row["priority"] != first["priority"]:
            return
        old_ms, new_ms = row["ready_at"] or 0, (first["ready_at"] or 0) - 1
        if old_ms - max(new_ms, row["inserted_at"]) <= step_lines.MAX_ADVANCE_MS:
            txn.edit(row)["ready_at"] = new_ms

    @locked
    def count_unwoken_jobs(
        self, txn: Transaction, signatures: Mapping[str, str], *, now: datetime
    ) -> list[tuple[str, str, int, datetime]]:
        signals = self.memory.state.signals
        states = (LineState(**signals[key]["payload"]) for key in signals.list_keys(LINE_SCOPE))
        unattended = (state for state in states if waking.is_unattended(state, signatures, now))
        counts = []
        for state in heapq.nsmallest(waking.MAX_UNATTENDED, unattended, key=lambda state: state.due):
            limit = state.get_limit(signatures)
            preview = Preview(
                _Reader(txn, limit),
                limit,
                deepcopy(state),
                read_limit(txn, limit),
                lead=timedelta(0),
                now=now,
            )
            counts += preview.count()
        return counts


def _read_state(txn: Transaction, limit: StepLimit) -> LineState | None:
    row = txn.table_row("signals", signal_key(LINE_SCOPE, limit.identity))
    return LineState(**deepcopy(row["payload"])) if row else None


def _make_due(txn: Transaction, limit: StepLimit, state: LineState) -> None:
    state.due = min(state.due, txn.now_ms)
    row, payload = txn.table_row("signals", signal_key(LINE_SCOPE, limit.identity)), asdict(state)
    if row is None or row["payload"] != payload:
        write_signal(txn, LINE_SCOPE, limit.identity, payload)


def _wake(txn: Transaction, limit: StepLimit, wake: Wake) -> None:
    row = txn.get(wake.waiter.name.job_id)
    if row["state"] == "paused":
        txn.edit(row)["ready_at"] = txn.to_due_ms(wake.ready_at)
    else:
        change(txn, row, transition.wake(wake.ready_at))
    if wake.ticket is not None:
        put_ticket(txn, limit, wake.ticket, wake.lifetime_s, wake.waiter.amount)
    if wake.notice is not None:
        write_signal(txn, job_scope(row["id"]), IN_LINE, wake.notice)


class _Reader:
    def __init__(self, txn: Transaction, limit: StepLimit) -> None:
        self._signals, self._jobs = txn.memory.state.signals, txn.indexes.open
        self._get_ready_queue = txn.indexes.get_ready_queue
        self._prefix = signal_key(step_lines.get_scope(limit.name), "")

    def read_waiters(self, after: str, last: str, *, groups: int, depth: int) -> list[Waiter]:
        return self.get_waiters(self._list_names(after, last, groups, depth))

    def get_waiters(self, names: Sequence[str]) -> list[Waiter]:
        found = [WaiterName.parse(name) for name in names if self._prefix + name in self._signals]
        return [
            Waiter.read(name, self._signals[self._prefix + name.text]["payload"], job)
            for name, job in zip(found, self.read_jobs([name.job_id for name in found]), strict=True)
        ]

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]:
        return [
            JobState(
                row["state"],
                to_datetime(row["ready_at"] or 0),
                row["leased_by"],
                row["queue"],
                row["priority"],
            )
            if row
            else JobState()
            for row in map(self._jobs.get, job_ids)
        ]

    def find_first_due(self, queue: str, priority: int, *, after_ms: int, now: datetime) -> int | None:
        return self._get_ready_queue(queue).find_first(priority, after_ms, to_ms(now), limit=waking.MAX_READ)

    def _list_names(self, after: str, last: str, groups: int, depth: int) -> list[str]:
        names: list[str] = []
        for _ in range(groups):
            keys = self._signals.scan(f"{self._prefix}{after}\0", f"{self._prefix}{last}\0")
            found = (key.removeprefix(self._prefix) for key in keys if key in self._signals)
            if (head := next(found, None)) is None:
                break
            after = step_lines.get_last_name(WaiterName.parse(head).group)
            names += [head, *takewhile(after.__ge__, islice(found, depth - 1))]
        return names
