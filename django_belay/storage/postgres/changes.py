"""Read, lock and update job rows during a state transition (§7)."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from django_belay.contract.error_entry import storable_entry
from django_belay.contract.fence import Fence
from django_belay.contract.job import JSON
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import Changes
from django_belay.contract.state import State
from django_belay.records.cancel_requests import add_reason, lacks_reason
from django_belay.records.lines import get_line
from django_belay.records.reserved import CANCEL_SIGNAL
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Params, Transaction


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
    priority: int
    serial_key: str | None

    @property
    def line(self) -> str | None:
        return get_line(self.unique_key, self.serial_key)

    @property
    def released_key(self) -> str | None:
        """The unique key that the job releases by finishing, and that a successor may be waiting for."""
        return self.unique_key if self.unique_mode == "incomplete" else None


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


def apply(transaction: Transaction, rows: Mapping[int, JobRow], changes: Mapping[int, Changes]) -> None:
    """Queue changes to job rows that this transaction has locked."""
    if changes:
        changes = {**changes, **_add_reasons(transaction, rows, changes)}
        fenced = ((pk, rows[pk].state, rows[pk], change) for pk, change in changes.items())
        transaction.send("apply_changes", encode_changes(fenced))


def _add_reasons(
    transaction: Transaction, rows: Mapping[int, JobRow], changes: Mapping[int, Changes]
) -> dict[int, Changes]:
    """Return the changes that follow from a cancel flag, with the caller's reason."""
    scopes = {
        job_scope(pk): pk
        for pk, change in changes.items()
        if lacks_reason(change, is_flagged=rows[pk].cancel_requested)
    }
    found = (
        transaction.run("find_payloads", {"scopes": list(scopes), "name": CANCEL_SIGNAL}) if scopes else []
    )
    payloads = {scopes[scope]: payload for scope, payload in found}
    return {pk: add_reason(changes[pk], payload, rows[pk].attempt) for pk, payload in payloads.items()}


def encode_changes(
    changes: Iterable[tuple[int, State, Fence, Changes]], logs: Mapping[int, JSON] | None = None
) -> Params:
    """Return the parameters of ``apply_changes``, given each job's ID, expected state and lease, and changes.

    Values that are the same as for a plain success are omitted, because the server parses every key.
    """
    records = []
    for job_id, state, fence, change in changes:
        record: dict[str, object] = {
            "id": job_id,
            "attempt": fence.attempt,
            "leased_by": fence.leased_by,
            "state": change.state,
            "finished_at": change.finished_at,
        }
        if state != "running":
            record["old_state"] = state
        if change.result is not None:
            record["result"] = f"\\x{change.result.hex()}"
        if change.error is not None:
            record["error"] = json_text(storable_entry(change.error))
        if change.attempt_delta:
            record["attempt_delta"] = change.attempt_delta
        if change.adds_attempt:
            record["adds_attempt"] = True
        if not change.keep_ready_at:
            record.update(set_ready_at=True, ready_at=change.ready_at)
        if change.keep_await:
            record["keep_await"] = True
        elif change.await_scope is not None:
            record.update(await_scope=change.await_scope, await_name=change.await_name)
        if logs:
            record["log"] = logs[job_id]
        records.append(record)
    return {"changes": json_text(records)}


def _by_id(rows: Sequence[tuple[object, ...]]) -> dict[int, JobRow]:
    jobs = (JobRow(*row) for row in rows)  # type: ignore[arg-type]
    return {row.id: row for row in jobs}
