"""Convert journal rows to SQL parameters, in the formats that Django's SQLite backend reads."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from django_belay.contract.json_value import JsonError, json_text
from django_belay.records.reserved import UNREADABLE_MARKER
from django_belay.storage.journal.store.row import Row, unpack
from django_belay.storage.journal.store.timestamps import to_datetime

#: The timestamp range of the models (``fields.EARLIEST`` to ``fields.LATEST``), in Unix milliseconds.
EARLIEST_MS: Final = -62_135_424_000_000
LATEST_MS: Final = 253_402_041_600_000


def _to_json(value: Any) -> str:
    """Serialize a value as JSON, or as an ``$unreadable`` marker if it is nested too deeply or invalid."""
    try:
        return "[]" if value == [] else json_text(value)
    except JsonError as error:
        return json_text({UNREADABLE_MARKER: error.message})


@lru_cache(maxsize=4096)  # Jobs that are inserted, claimed or acked together share timestamps.
def format_sqlite_timestamp(ms: int | None) -> str | None:
    """Format Unix milliseconds as Django stores datetimes in SQLite: UTC, with microseconds if nonzero."""
    if ms is None:
        return None
    return to_datetime(min(max(ms, EARLIEST_MS), LATEST_MS)).isoformat(" ").removesuffix("+00:00")


def job_columns(row: Row) -> tuple[Any, ...]:
    """Return a job's column values in the order that ``put_jobs.sql`` expects."""
    return (
        row["id"],
        row["kind"],
        row["queue"],
        row["state"],
        _to_json(row["input"]),
        _to_json(row["meta"]),
        row["priority"],
        row["attempt"],
        row["max_attempts"],
        row["partition_key"],
        format_sqlite_timestamp(row["ready_at"]),
        format_sqlite_timestamp(row["lease_until"]),
        row["leased_by"],
        row["await_scope"],
        row["await_name"],
        row["workflow_id"],
        row["wf_name"],
        _to_json(row["wf_deps"]),
        _to_json(row["wf_ignore"]),
        row["cron_name"],
        format_sqlite_timestamp(row["cron_slot"]),
        row["unique_key"],
        row["unique_mode"],
        row["parent_id"],
        row["budget_usd_micros"],
        row["budget_tokens"],
        row["spent_usd_micros"],
        row["spent_tokens"],
        unpack(row["result"]),
        _to_json(row["errors"]),
        row["cancel_requested"],
        format_sqlite_timestamp(row["inserted_at"]),
        format_sqlite_timestamp(row["started_at"]),
        format_sqlite_timestamp(row["finished_at"]),
    )


TableRow = dict[str, Any]


def _step(_: str, row: TableRow) -> tuple[Any, ...]:
    return (
        row["job_id"],
        row["seq"],
        row["name"],
        unpack(row["value"]),
        row["usd_micros"],
        row["tokens"],
        format_sqlite_timestamp(row["inserted_at"]),
    )


def _event(_: str, row: TableRow) -> tuple[Any, ...]:
    return row["job_id"], row["seq"], _to_json(row["payload"]), format_sqlite_timestamp(row["inserted_at"])


def _signal(_: str, row: TableRow) -> tuple[Any, ...]:
    return row["scope"], row["name"], _to_json(row["payload"]), format_sqlite_timestamp(row["inserted_at"])


def _rate(_: str, row: TableRow) -> tuple[Any, ...]:
    return row["bucket"], row["window_start"], row["count"]


def _queue(name: str, row: TableRow) -> tuple[Any, ...] | None:
    """Return a queue's column values, or ``None`` if it has only a pause flag and no stored options."""
    return (
        None
        if row["opts"] is None
        else (name, _to_json(row["opts"]), format_sqlite_timestamp(row["updated_at"]))
    )


def _cron(name: str, row: TableRow) -> tuple[Any, ...]:
    return (
        name,
        row["expression"],
        row["kind"],
        _to_json(row["input"]),
        _to_json(row["opts"]),
        row["paused"],
        format_sqlite_timestamp(row["updated_at"]),
    )


TABLES: Final[dict[str, Callable[[str, TableRow], tuple[Any, ...] | None]]] = {
    "steps": _step, "events": _event, "signals": _signal, "rate": _rate, "queues": _queue, "crons": _cron,
}  # fmt: skip


def key_columns(table: str, key: str) -> tuple[Any, ...]:
    """Split a journal table key into the parameters for ``drop_<table>.sql``."""
    if table in ("steps", "events"):
        job_id, _, seq = key.partition("/")
        return int(job_id), int(seq)
    if table in ("signals", "rate"):
        first, _, second = key.rpartition("\0") if table == "rate" else key.partition("\0")
        return first, int(second) if table == "rate" else second
    return (key,)
