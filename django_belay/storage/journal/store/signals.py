"""Signals to jobs. Only the latest payload is kept for each scope and name (§8.1)."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any

from django_belay.contract.job import Lease, Signal
from django_belay.contract.names import CHILDREN_SIGNAL, parse_job_scope, parse_workflow_scope
from django_belay.contract.transition import wake
from django_belay.exceptions import JobNotFound
from django_belay.storage.base import NewStep

from . import steps, transitions
from .timestamps import floor_ms, to_datetime
from .transaction import Transaction


def find_signal(
    txn: Transaction, scopes: Sequence[str], name: str, *, newer_than: datetime | None
) -> Signal | None:
    """Return the named signal from the first of ``scopes`` that has it."""
    after = None if newer_than is None else floor_ms(newer_than)
    for scope in scopes:
        row = txn.table_row("signals", transitions.signal_key(scope, name))
        if row is not None and (after is None or row["inserted_at"] > after):
            return _to_signal(row)
    return None


def list_signals(txn: Transaction, scope: str) -> list[Signal]:
    """Return the signals in a scope, ordered by name."""
    signals = [_to_signal(row) for _, row in txn.table("signals") if row["scope"] == scope]
    return sorted(signals, key=lambda signal: signal.name)


def check_target(txn: Transaction, scope: str, *, to_job: bool) -> None:
    """Raise ``JobNotFound`` if a signal is addressed to a job that doesn't exist."""
    job_id = parse_job_scope(scope) if to_job else None
    if to_job and (job_id is None or not txn.has(job_id)):
        raise JobNotFound(job_id or 0)


def clear(txn: Transaction, scope: str, name: str) -> bool:
    """Delete a signal and return whether it existed."""
    key = transitions.signal_key(scope, name)
    if txn.table_row("signals", key) is None:
        return False
    txn.drop("signals", key)
    return True


def clear_in_run(
    txn: Transaction,
    lease: Lease,
    scope: str,
    name: str,
    *,
    step: str | None,
    sent_at: datetime | None = None,
) -> bool | None:
    """Delete a signal on behalf of a running job unless it is newer than ``sent_at``.

    Return whether it was deleted, or ``None`` if the lease was lost or ``step`` is already recorded.
    """
    row = txn.indexes.open.get(lease.job_id)
    if row is None or row["state"] != "running" or row["leased_by"] != lease.leased_by:
        return None
    if step is not None and steps.find_step(txn, lease.job_id, step) is not None:
        return None
    is_newer = sent_at is not None and find_signal(txn, [scope], name, newer_than=sent_at) is not None
    existed = not is_newer and clear(txn, scope, name)
    if step is not None:
        steps.add_steps(txn, lease.job_id, [NewStep(name=step, value=b"true" if existed else b"false")])
    return existed


def resettle(txn: Transaction, *, limit: int) -> int:
    """Wake awaiting jobs whose signal has already arrived, and return the count (§8.4).

    This backend signals and wakes atomically, but a store from another writer may contain missed wake-ups.
    """
    woken = 0
    waiting = sorted({job_id for job_ids in txn.indexes.waiting.values() for job_id in job_ids})
    for job_id in waiting:
        row = txn.indexes.open[job_id]
        wait = transitions.get_wait(txn, row)
        if wait is not None and transitions.has_signal(txn, wait):
            transitions.change(txn, row, wake(txn.now))
            woken += 1
            if woken == limit:
                break
    return woken


def resettle_parents(txn: Transaction, *, limit: int) -> int:
    """Wake parent jobs that still await children that have all finished, and return the count (§8.4)."""
    woken = 0
    for parent_id, children in sorted(txn.indexes.children.items()):
        row = txn.indexes.open.get(parent_id)
        if row is None or children.open or row["state"] != "awaiting":
            continue
        if row["await_name"] != CHILDREN_SIGNAL:
            continue
        transitions.change(txn, row, wake(txn.now))
        woken += 1
        if woken == limit:
            break
    return woken


def prune(txn: Transaction, *, older_than: datetime, limit: int) -> int:
    """Delete up to ``limit`` old signals, oldest first, and return the count (§8.7).

    Signals to unfinished jobs and workflows are kept, because they may not have been read yet.
    """
    cutoff = floor_ms(older_than)
    old = sorted(
        (row["inserted_at"], key)
        for key, row in txn.table("signals")
        if row["inserted_at"] <= cutoff and not _is_scope_active(txn, row["scope"])
    )
    for _, key in old[:limit]:
        txn.drop("signals", key)
    return len(old[:limit])


def _is_scope_active(txn: Transaction, scope: str) -> bool:
    """Return whether the scope belongs to an unfinished job or workflow."""
    workflow = txn.indexes.workflows.get(parse_workflow_scope(scope) or "")
    return parse_job_scope(scope) in txn.indexes.open or (workflow is not None and workflow.open > 0)


def _to_signal(row: dict[str, Any]) -> Signal:
    return Signal(
        scope=row["scope"],
        name=row["name"],
        payload=row["payload"],
        inserted_at=to_datetime(row["inserted_at"]),
    )
