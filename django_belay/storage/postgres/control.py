"""Operator actions on jobs: retry, cancel, reschedule, move, freeze and erase (§8.6)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any

from django_belay.contract import transition
from django_belay.contract.notification import PokePolicy
from django_belay.contract.outcome import Awaiting, Cancelled, Changes, apply_outcome
from django_belay.contract.state import MOVABLE, RESCHEDULABLE, source_states
from django_belay.contract.wait_record import recorded_wait
from django_belay.exceptions import Conflict
from django_belay.storage.base import Controlled
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.changes import JobRow, read_rows
from django_belay.storage.postgres.grouping import chunks
from django_belay.storage.postgres.pins import PinMixin
from django_belay.storage.postgres.session import Session, Transaction, atomically
from django_belay.storage.postgres.transitions import Intent, TransitionResult, apply_transition
from django_belay.storage.postgres.waits import read_wait_thresholds

# Jobs per transaction. Each job may lock a workflow and a signal scope.
CHUNK_SIZE = 250
# A running job can keep spawning children until it notices the cancellation, so limit the rescans.
MAX_TREE_SCANS = 20


class ControlMixin(PinMixin):
    def retry(self, job_id: int, *, now: datetime) -> Controlled:
        return self._retry_one(lambda transaction: _retry(transaction, [job_id], poke=self.poke, now=now)[0])

    def retry_with_budget(
        self, job_id: int, *, usd_micros: int | None, tokens: int | None, now: datetime
    ) -> Controlled:
        def operation(transaction: Transaction) -> Controlled:
            [result] = _retry(transaction, [job_id], poke=self.poke, now=now)
            if result.code not in (None, "wrong_state"):
                return result
            stopped = [row[0] for row in transaction.run("find_budget_stopped", {"job_id": job_id})]
            if not (result.done or stopped):
                return result
            transaction.run("set_budget", {"job_id": job_id, "usd_micros": usd_micros, "tokens": tokens})
            # Retrying a child job never finishes it, so its parent needs no lock. There may be thousands.
            rows = read_rows(transaction, stopped).values()
            intents = [replace(_retry_intent(row, now), parent_id=None) for row in rows]
            retried = apply_transition(transaction, intents, poke=self.poke, now=now)
            transaction.run("reset_retried", {"ids": list(retried.changes)})
            return replace(result, reason=None)

        return self._retry_one(operation)

    def _retry_one(self, operation: Callable[[Transaction], Controlled]) -> Controlled:
        for last_try in (False, True):
            try:
                return atomically(self.session, operation)
            except Conflict:
                # Another job took the unique key after the check. A second try reports which job.
                if last_try or self.session.is_joined():
                    raise
        raise AssertionError("unreachable")

    def retry_many(self, job_ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        # Retry jobs without dependencies first, in separate transactions. Otherwise settlement would still
        # see their old states and cancel their dependents again.
        rows = atomically(self.session, lambda transaction: read_rows(transaction, job_ids))
        roots = [job_id for job_id in job_ids if job_id not in rows or not rows[job_id].has_deps]
        remaining = [job_id for job_id in job_ids if job_id in rows and rows[job_id].has_deps]
        results: dict[int, Controlled] = {}

        def retry_all(ids: Sequence[int]) -> None:
            for chunk in chunks(ids, CHUNK_SIZE):
                for result in self._retry_chunk(chunk, now=now):
                    results[result.job_id] = result

        retry_all(roots)
        while remaining:
            retry_all(remaining)
            # A job is cancelled again if its dependency is in a later chunk. Repeat while that set shrinks.
            doomed = [
                job_id
                for job_id in remaining
                if results[job_id].done and results[job_id].state == "cancelled"
            ]
            remaining = doomed if CHUNK_SIZE < len(remaining) > len(doomed) else []
        return [results[job_id] for job_id in job_ids]

    def _retry_chunk(self, ids: Sequence[int], *, now: datetime) -> list[Controlled]:
        try:
            return atomically(
                self.session, lambda transaction: _retry(transaction, ids, poke=self.poke, now=now)
            )
        except Conflict:
            # Two jobs share a unique key, or another job took it. Retry individually to find out which.
            if self.session.is_joined():
                raise
            return [self.retry(job_id, now=now) for job_id in ids]

    def request_cancel(
        self, job_id: int, *, reason: str, tree: bool = False, now: datetime
    ) -> list[Controlled]:
        # Start at the root and rescan, because running jobs may spawn more children in the meantime.
        results = _cancel(self.session, [job_id], reason=reason, poke=self.poke, now=now)
        seen = {job_id}
        for _ in range(MAX_TREE_SCANS if tree and results[0].state is not None else 0):
            descendants = [row[0] for row in self.session.run("find_descendants", {"job_id": job_id})]
            remaining = [descendant for descendant in descendants if descendant not in seen]
            if not remaining:
                break
            for chunk in chunks(remaining, CHUNK_SIZE):
                results += _cancel(self.session, chunk, reason=reason, poke=self.poke, now=now)
            seen.update(remaining)
        return results

    def cancel_many(self, job_ids: Sequence[int], *, reason: str, now: datetime) -> list[Controlled]:
        results: list[Controlled] = []
        for chunk in chunks(job_ids, CHUNK_SIZE):
            results += _cancel(self.session, chunk, reason=reason, poke=self.poke, now=now)
        return results

    def reschedule(self, job_id: int, *, ready_at: datetime, now: datetime) -> Controlled:
        params = {"job_id": job_id, "ready_at": ready_at, "states": list(RESCHEDULABLE)}
        return self._update_job("reschedule", params, is_due=ready_at <= now, now=now)

    def move(
        self, job_id: int, *, queue: str | None = None, priority: int | None = None, now: datetime
    ) -> Controlled:
        params = {"queue": queue, "priority": priority, "states": list(MOVABLE)}
        return self._update_job("move", params | self._pin(job_id).params, is_due=True, now=now)

    def freeze(self, job_id: int, *, now: datetime) -> Controlled:
        return self._update_job("freeze", {"job_id": job_id}, is_due=False, now=now)

    def erase_payload(self, job_id: int, *, now: datetime) -> Controlled:
        return self._update_job("erase_payload", {"job_id": job_id}, is_due=False, now=now)

    def _update_job(self, name: str, params: dict[str, Any], *, is_due: bool, now: datetime) -> Controlled:
        """Run a statement that updates one job if its state allows it, and report the result."""
        job_id = params["job_id"]
        rows = self.session.run(name, params)
        if not rows:
            return Controlled.missing(job_id)
        before, after, queue = rows[0]
        if after is None:
            return Controlled.refused(job_id, before)
        if is_due and after in ("ready", "awaiting"):
            notify.send(self.session.run, poke=self.poke, queues=[queue], now=now)
        return Controlled(job_id=job_id, state=after)

    def unfreeze(self, job_id: int, *, now: datetime) -> Controlled:
        def operation(transaction: Transaction) -> Controlled:
            row = read_rows(transaction, [job_id]).get(job_id)
            if row is None:
                return Controlled.missing(job_id)
            return _get_result(
                apply_transition(
                    transaction, [_unfreeze_intent(transaction, row, now)], poke=self.poke, now=now
                ),
                job_id,
            )

        return atomically(self.session, operation)


def _retry(
    transaction: Transaction, ids: Sequence[int], *, poke: PokePolicy, now: datetime
) -> list[Controlled]:
    rows = read_rows(transaction, ids)
    holders = {
        job_id: holder
        for job_id, row in rows.items()
        if (holder := _find_key_holder(transaction, row)) is not None
    }
    intents = [_retry_intent(row, now) for job_id, row in rows.items() if job_id not in holders]
    result = apply_transition(transaction, intents, poke=poke, now=now)
    transaction.run("reset_retried", {"ids": list(result.changes)})
    return [
        Controlled.blocked(job_id, rows[job_id].state, holder_id=holders[job_id])
        if job_id in holders
        else _get_result(result, job_id)
        for job_id in ids
    ]


def _find_key_holder(transaction: Transaction, row: JobRow) -> int | None:
    if row.unique_mode != "incomplete" or row.unique_key is None or row.state not in source_states("retry"):
        return None
    rows = transaction.run("find_key_holder", {"unique_key": row.unique_key, "job_id": row.id})
    return rows[0][0] if rows else None


def _retry_intent(job: JobRow, now: datetime) -> Intent:
    def decide(row: JobRow, _signal_present: bool) -> Changes | None:
        if row.state not in source_states("retry"):
            return None
        return transition.retry(workflow_id=row.workflow_id, has_deps=row.has_deps, now=now)

    return Intent(job_id=job.id, workflow_id=job.workflow_id, parent_id=job.parent_id, decide=decide)


def _cancel(
    session: Session, ids: Sequence[int], *, reason: str, poke: PokePolicy, now: datetime
) -> list[Controlled]:
    def operation(transaction: Transaction) -> list[Controlled]:
        rows = read_rows(transaction, ids)
        intents = [_cancel_intent(row, reason, now) for row in rows.values()]
        if not intents:
            return [Controlled.missing(job_id) for job_id in ids]
        result = apply_transition(transaction, intents, poke=poke, now=now)
        running = [job_id for job_id in ids if job_id in rows and _is_running(result, job_id)]
        if running:
            transaction.run("flag_cancel", {"ids": running})
        return [_get_cancel_result(result, job_id, requested=job_id in running) for job_id in ids]

    return atomically(session, operation)


def _cancel_intent(job: JobRow, reason: str, now: datetime) -> Intent:
    def decide(row: JobRow, _signal_present: bool) -> Changes | None:
        if row.state not in source_states("cancel"):
            return None
        return apply_outcome(Cancelled(reason=reason), now=now, cancel_requested=False)

    return Intent(job_id=job.id, workflow_id=job.workflow_id, parent_id=job.parent_id, decide=decide)


def _is_running(result: TransitionResult, job_id: int) -> bool:
    return job_id in result.rows and result.rows[job_id].state == "running"


def _get_cancel_result(result: TransitionResult, job_id: int, *, requested: bool) -> Controlled:
    if requested:
        return Controlled(job_id=job_id, state="running", requested=True)
    return _get_result(result, job_id)


def _unfreeze_intent(transaction: Transaction, job: JobRow, now: datetime) -> Intent:
    def decide(row: JobRow, signal_present: bool) -> Changes | None:
        if row.state not in source_states("unfreeze"):
            return None
        return transition.unfreeze(
            is_waiting=row.await_name is not None, signal_present=signal_present, now=now
        )

    # Unfreezing never finishes a job, so the workflow and the parent need no locks.
    return Intent(
        job_id=job.id, workflow_id=None, parent_id=None, decide=decide, park=_read_wait(transaction, job)
    )


def _read_wait(transaction: Transaction, row: JobRow) -> Awaiting | None:
    name = row.await_name
    if name is None:
        return None
    newer_than = read_wait_thresholds(transaction.run, {row.id: name}).get(row.id)
    return recorded_wait(row.id, row.workflow_id, scope=row.await_scope, name=name, newer_than=newer_than)


def _get_result(result: TransitionResult, job_id: int) -> Controlled:
    change = result.get_change(job_id)
    if change is not None:
        return Controlled(job_id=job_id, state=change.state)
    row = result.rows.get(job_id)
    return Controlled.missing(job_id) if row is None else Controlled.refused(job_id, row.state)
