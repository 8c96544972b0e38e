"""Read a journal's store and its inspection index in a common format, so that tests can compare them."""

from __future__ import annotations

import json
import sqlite3
import time
from contextlib import closing
from dataclasses import fields
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from django_belay.contract.job import Job
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.store.store import JournalStore

JSON_COLUMNS = frozenset({"input", "meta", "errors", "wf_deps", "wf_ignore", "payload", "opts"})
COLUMNS = tuple(field.name for field in fields(Job))
TIMEOUT_S = 60.0

Rows = dict[str, list[tuple[Any, ...]]]


def index_rows(path: Path) -> Rows:
    """Return all rows of the index."""
    uri = f"file:{path}?mode=ro"
    with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as connection:
        connection.execute("BEGIN")
        return {
            "jobs": _read(connection, "SELECT * FROM belay_jobs ORDER BY id", COLUMNS),
            "steps": _read(
                connection,
                "SELECT * FROM belay_steps ORDER BY job_id, seq",
                ("job_id", "seq", "name", "value", "usd_micros", "tokens", "inserted_at"),
            ),
            "events": _read(
                connection,
                "SELECT * FROM belay_events ORDER BY job_id, seq",
                ("job_id", "seq", "payload", "inserted_at"),
            ),
            "queues": _read(connection, "SELECT * FROM belay_queues ORDER BY name", ("name", "opts")),
            "crons": _read(
                connection, "SELECT * FROM belay_crons ORDER BY name", ("name", "expression", "worker")
            ),
        }


def store_rows(store: JournalStore) -> Rows:
    """Return the rows that the store's index should contain."""
    jobs = store.list_jobs(JobFilter(), limit=10**7)[::-1]
    steps = [step for job in jobs for step in store.get_steps(job.id)]
    events = [event for job in jobs for event in store.list_events(job.id)]
    return {
        "jobs": [tuple(getattr(job, name) for name in COLUMNS) for job in jobs],
        "steps": [
            (row.job_id, row.seq, row.name, row.value, row.usd_micros, row.tokens, row.inserted_at)
            for row in steps
        ],
        "events": [(row.job_id, row.seq, row.payload, row.inserted_at) for row in events],
        "queues": [
            (queue.name, queue.opts) for queue in store.list_queues() if queue.updated_at and queue.opts
        ],
        "crons": [(cron.name, cron.expression, cron.kind) for cron in store.list_crons()],
    }


def read_watermark(path: Path) -> tuple[str, int] | None:
    """Return the generation and sequence number that the index has reached, if it is readable."""
    try:
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as connection:
            row = connection.execute("SELECT generation, through FROM belay_index").fetchone()
    except sqlite3.Error:
        return None
    return None if row is None else (row[0], row[1])


def read_lag(store: JournalStore) -> float | None:
    """Return the index lag. Without the lock, it can read as zero while the indexer takes a batch."""
    with store.journal.lock:
        return store.index_lag()


def wait_until_indexed(store: JournalStore, path: Path) -> None:
    """Wait until the index has caught up with the store."""
    deadline = time.monotonic() + TIMEOUT_S
    wanted = store.durable_sequence()
    while True:
        mark = read_watermark(path)
        # Renewals and pruning don't advance the sequence number, so check the lag too.
        if mark is not None and mark[0] == wanted[0] and mark[1] >= wanted[1] and not read_lag(store):
            return
        assert time.monotonic() < deadline, f"The index is at {mark}, but the store is at {wanted}."
        time.sleep(0.005)


def _read(connection: sqlite3.Connection, query: str, columns: tuple[str, ...]) -> list[tuple[Any, ...]]:
    cursor = connection.execute(query)
    names = [column[0] for column in cursor.description]
    rows = [dict(zip(names, row, strict=True)) for row in cursor]
    return [tuple(_value(name, row[name]) for name in columns) for row in rows]


def _value(name: str, value: Any) -> Any:
    if value is None:
        return None
    if name in JSON_COLUMNS:
        return json.loads(value)
    if name.endswith("_at") or name in ("lease_until", "cron_slot"):
        return datetime.fromisoformat(value).replace(tzinfo=UTC)
    return bool(value) if name == "cancel_requested" else value
