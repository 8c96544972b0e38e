"""Read, lock and update job rows during a state transition (§7)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from django_belay.contract.error_entry import storable_entry
from django_belay.contract.job import JSON
from django_belay.contract.outcome import Changes
from django_belay.contract.state import State
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Transaction


@dataclass(slots=True)
class JobRow:
    """The job columns that a transition depends on, in the order of read_rows.sql and lock_rows.sql."""

    id: int
    state: State
    attempt: int
    max_attempts: int
    leased_by: str | None
    lease_until: datetime | None
    ready_at: datetime | None
    cancel_requested: bool
    queue: str
    workflow_id: str | None
    wf_name: str | None
    has_deps: bool
    parent_id: int | None
    await_scope: str | None
    await_name: str | None
    unique_key: str | None
    unique_mode: str | None


def read_rows(transaction: Transaction, ids: Sequence[int]) -> dict[int, JobRow]:
    """Read job rows without locking them, to determine which locks a transition needs."""
    return _by_id(transaction.run("read_rows", {"ids": list(ids)}))


def lock_rows(
    transaction: Transaction,
    ids: Sequence[int],
    *,
    parents: Sequence[int] = (),
    scopes: Sequence[str] = (),
    wait_ms: int | None = None,
) -> dict[int, JobRow]:
    """Lock and return the given jobs, plus any jobs waiting for the children of ``parents``, in ID order.

    Raises:
        Contended: A row stayed locked for longer than ``wait_ms``. With ``None``, only the statement timeout
            applies.
    """
    params = {
        "ids": list(ids),
        "parents": list(parents),
        "scopes": list(scopes),
        **timeout_params(wait_ms),
    }
    return _by_id(transaction.run("lock_rows", params))


def apply(transaction: Transaction, changes: Mapping[int, Changes]) -> None:
    """Write changes to job rows that this transaction has locked."""
    if not changes:
        return
    ordered = list(changes.values())
    transaction.run(
        "apply_changes",
        {
            "ids": list(changes),
            "states": [change.state for change in ordered],
            "attempt_deltas": [change.attempt_delta for change in ordered],
            "ready_ats": [change.ready_at for change in ordered],
            "keep_ready_ats": [change.keep_ready_at for change in ordered],
            "results": [change.result for change in ordered],
            "errors": [serialize_error(change.error) for change in ordered],
            "finished_ats": [change.finished_at for change in ordered],
            "await_scopes": [change.await_scope for change in ordered],
            "await_names": [change.await_name for change in ordered],
            "keep_awaits": [change.keep_await for change in ordered],
        },
    )


def serialize_error(entry: Mapping[str, JSON] | None) -> str | None:
    """Serialize an error entry, replacing any content that ``jsonb`` would reject."""
    return None if entry is None else json_text(storable_entry(entry))


def _by_id(rows: Sequence[tuple[object, ...]]) -> dict[int, JobRow]:
    jobs = (JobRow(*row) for row in rows)  # type: ignore[arg-type]
    return {row.id: row for row in jobs}
