"""Signals to jobs. Only the latest payload is kept for each scope and name (§8.1)."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Any

from django_belay.contract.job import JSON, Lease, RunStatus, Signal
from django_belay.contract.names import job_scope, parse_job_scope, parse_workflow_scope
from django_belay.contract.outcome import Awaiting
from django_belay.contract.transition import wake
from django_belay.exceptions import JobNotFound
from django_belay.records.messages import has_continued
from django_belay.records.reserved import LOG_SIGNAL, STATE_SIGNAL, Lifetime, Place, select
from django_belay.records.tenancy import to_public_scope
from django_belay.storage.base import NewStep, StartResult
from django_belay.storage.base.declarations import write
from django_belay.storage.journal.state.tables import find_signal_job

from . import transitions
from .inboxes import find_recipient
from .operations import atomic, locked
from .row import Row, row_to_job
from .steps import StepOperations, add_steps, to_run_status
from .timestamps import floor_ms, to_datetime
from .transaction import Transaction


class SignalOperations(StepOperations):
    @locked
    def find_signal(
        self, txn: Transaction, scopes: Sequence[str], name: str, *, newer_than: datetime | None = None
    ) -> Signal | None:
        after = None if newer_than is None else floor_ms(newer_than)
        for scope in scopes:
            key = transitions.signal_key(scope, name)
            row = None if self.memory.is_pruned_signal(key) else txn.table_row("signals", key)
            if row is not None and (after is None or row["inserted_at"] > after):
                return _to_signal(row)
        return None

    @locked
    def find_signals(
        self, txn: Transaction, scopes: Sequence[str], names: Sequence[str]
    ) -> list[Signal | None]:
        return [self.find_signal([scope], name) for scope, name in zip(scopes, names, strict=True)]

    @locked
    def check_waits(
        self, txn: Transaction, job_ids: Sequence[int], waits: Sequence[Awaiting | None]
    ) -> tuple[Mapping[int, RunStatus], list[int]]:
        signalled = [index for index, wait in enumerate(waits) if wait and transitions.has_signal(txn, wait)]
        return self.get_run_statuses(job_ids), signalled

    @locked
    def list_signals(self, txn: Transaction, scope: str) -> list[Signal]:
        """Return the signals in a scope, ordered by name."""
        signals = self.memory.state.signals
        keys = signals.list_keys(scope)
        return [_to_signal(signals[key]) for key in keys if not self.memory.is_pruned_signal(key)]

    @atomic("put_signal")
    def put_signal(
        self, txn: Transaction, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> list[int]:
        _check_target(txn, scope, to_job=to_job)
        return transitions.deliver(txn, scope, name, payload)

    @atomic("put_signal")
    def write_signal(
        self, txn: Transaction, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> None:
        _check_target(txn, scope, to_job=to_job)
        transitions.write_signal(txn, scope, name, payload)

    @atomic("put_signal")
    def wake_awaiting(self, txn: Transaction, scope: str, name: str, *, now: datetime) -> list[int]:
        signal_present = txn.table_row("signals", transitions.signal_key(scope, name)) is not None
        return transitions.wake(txn, scope, name) if signal_present else []

    @atomic("put_signal")
    def put_state(self, txn: Transaction, lease: Lease, payload: JSON, *, now: datetime) -> bool:
        if is_held := is_running(txn, lease):
            transitions.write_signal(txn, job_scope(lease.job_id), STATE_SIGNAL, payload)
        return is_held

    @atomic("append_event")
    def mark_start(
        self, txn: Transaction, lease: Lease, payload: JSON, *, scope: str, name: str, now: datetime
    ) -> StartResult:
        if not is_running(txn, lease):
            return "lease_lost"
        if self.find_signal([scope], name) is not None:
            return "signalled"
        self.append_event(lease.job_id, payload, now=now)
        return "marked"

    @locked
    def get_logs(
        self, txn: Transaction, job_ids: Sequence[int], *, wait_s: float | None = None
    ) -> list[JSON]:
        signals = [self.find_signal([job_scope(job_id)], LOG_SIGNAL) for job_id in job_ids]
        return [signal and signal.payload for signal in signals]

    @atomic("put_signal")
    def put_logs(
        self, txn: Transaction, leases: Sequence[Lease], payloads: Sequence[JSON], *, now: datetime
    ) -> list[int]:
        for lease, payload in zip(leases, payloads, strict=True):
            if is_running(txn, lease):
                transitions.write_signal(txn, job_scope(lease.job_id), LOG_SIGNAL, payload)
        return []

    @atomic("clear_signal")
    def clear_signal(self, txn: Transaction, scope: str, name: str) -> bool:
        return self._clear(txn, scope, name, None)

    def _clear(self, txn: Transaction, scope: str, name: str, sent_at: datetime | None) -> bool:
        existed = False
        for one in dict.fromkeys([scope, to_public_scope(scope)]):
            if sent_at is None or self.find_signal([one], name, newer_than=sent_at) is None:
                existed |= transitions.delete_signal(txn, one, name)
        return existed

    @atomic("put_signal")
    def put_marks(self, txn: Transaction, scope: str, job_ids: Sequence[int], *, now: datetime) -> None:
        for name in map(str, job_ids):
            if self.find_signal([scope], name) is None:
                transitions.write_signal(txn, scope, name, None)

    @atomic("clear_signal")
    def clear_marks(self, txn: Transaction, scope: str, job_ids: Sequence[int]) -> list[int]:
        return [job_id for job_id in job_ids if transitions.delete_signal(txn, scope, str(job_id))]

    @atomic("clear_signal")
    def clear_signal_in_run(
        self,
        txn: Transaction,
        lease: Lease,
        scope: str,
        name: str,
        *,
        sent_at: datetime | None = None,
        step: str | None = None,
        now: datetime,
    ) -> bool | None:
        if not is_running(txn, lease):
            return None
        if step is not None and self.find_step(lease.job_id, step) is not None:
            return None
        existed = self._clear(txn, scope, name, sent_at)
        if step is not None:
            add_steps(txn, lease.job_id, [NewStep(name=step, value=b"true" if existed else b"false")])
        return existed

    @write(repeatable=True)
    @atomic("resettle")
    def resettle_signals(self, txn: Transaction, *, now: datetime, limit: int = 500) -> int:
        """Wake awaiting jobs whose signal has already arrived, and return the count (§8.4).

        This backend signals and wakes atomically, but a store from another writer may contain missed wake-ups.
        Each call checks only some of the awaiting jobs.
        """
        rows = txn.memory.sweep_index.take_next_waits()
        return _wake(txn, [row for row in rows if transitions.is_wait_over(txn, row)][:limit])

    @write(repeatable=True)
    @atomic("resettle")
    def resettle_parents(self, txn: Transaction, *, now: datetime, limit: int = 500) -> int:
        candidates, finished = txn.memory.sweep_index.parents, list[Row]()
        for job_id in sorted(candidates):
            if len(finished) >= limit:
                break
            row = txn.indexes.open[job_id]
            if transitions.awaits_children(txn, row) and txn.indexes.list_children(job_id):
                finished.append(row)  # It remains a candidate until the change is committed.
            else:
                candidates.remove(job_id)
        return _wake(txn, finished)

    @atomic("prune_signals")
    def prune_signals(self, txn: Transaction, *, older_than: datetime, limit: int = 500) -> int:
        """Delete up to ``limit`` old signals, oldest first, and return the count (§8.7).

        Signals to jobs and workflows that have not succeeded are kept, because they may not have been read yet.
        """
        read = partial(self.memory.state.signals.oldest_first, until_ms=floor_ms(older_than))
        unneeded = self.memory.sweep_index.signal_cursor.find_unneeded(read, partial(_is_needed, txn))
        keys = list(islice(unneeded, limit))
        for key in keys:
            txn.drop("signals", key)
        return len(keys)


def _wake(txn: Transaction, rows: Sequence[Row]) -> int:
    for row in rows:
        transitions.change(txn, row, wake(txn.now))
    return len(rows)


def _check_target(txn: Transaction, scope: str, *, to_job: bool) -> None:
    """Raise ``JobNotFound`` if a signal is addressed to a job that doesn't exist or has continued."""
    if not to_job:
        return
    state = txn.get_state(job_id := parse_job_scope(scope) or 0)
    if state is None or (state == "succeeded" and has_continued(row_to_job(txn.get(job_id)))):
        raise JobNotFound(job_id)


def is_running(txn: Transaction, lease: Lease) -> bool:
    row = txn.indexes.open.get(lease.job_id)
    return row is not None and to_run_status(row).is_held_by(lease)


def _is_needed(txn: Transaction, key: str) -> bool:
    """Return whether a signal is for a job or workflow that may run again, or is a record within its lifetime."""
    scope, _, name = key.partition("\0")
    job_id = find_signal_job(key)
    if job_id is not None:
        return txn.has(job_id)
    if scope.startswith(select(Place.SCOPE, Lifetime.LINE)):
        return True
    if scope.startswith(select(Place.SCOPE, Lifetime.UNFINISHED)):
        scope = f"job:{name}"
    if scope in select(Place.SCOPE, Lifetime.RECIPIENT):
        record = txn.memory.state.signals[key]["payload"]
        job = find_recipient(txn, record)
        return job is not None and job.state != "succeeded"
    if (workflow_id := parse_workflow_scope(scope)) is not None:
        return workflow_id in txn.indexes.workflows or txn.memory.finished.has_retriable_member(workflow_id)
    job_id = parse_job_scope(scope)
    return job_id is not None and txn.get_state(job_id) not in (None, "succeeded")


def _to_signal(row: dict[str, Any]) -> Signal:
    return Signal(
        scope=row["scope"],
        name=row["name"],
        payload=row["payload"],
        inserted_at=to_datetime(row["inserted_at"]),
    )
