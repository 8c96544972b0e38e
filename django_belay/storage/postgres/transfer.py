"""Export and import PostgreSQL rows in the format of :mod:`django_belay.storage.transfer`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from django_belay.contract.envelope import Opaque
from django_belay.contract.job import JSON, Job
from django_belay.exceptions import StorageError
from django_belay.storage.base import ForeignCronRow
from django_belay.storage.postgres.rows import to_params
from django_belay.storage.postgres.session import Params, Rows, Session, Transaction
from django_belay.storage.postgres.store import PostgresStore
from django_belay.storage.transfer import (
    BYTES_COLUMNS,
    TABLES,
    Row,
    decode_bytes,
    encode_column,
    job_to_row,
    parse_timestamp,
)

#: The number of jobs or signals read per statement.
PAGE_SIZE: Final = 1_000
# One above the smallest bigint, which cannot be written as a literal.
_MIN_ID: Final = -(2**63 - 1)


class PostgresRows:
    """Bulk access to the PostgreSQL tables. Imports run in ``transaction``, which the caller keeps open."""

    def __init__(self, session: Session, transaction: Transaction | None = None) -> None:
        self._store = PostgresStore(session)
        self._run: Callable[[str, Params | None], Rows] = (
            session.run if transaction is None else transaction.run
        )

    def count(self) -> dict[str, int]:
        [counts] = self._run("dump_counts", None)
        return dict(zip(TABLES, counts, strict=True))

    def count_running(self) -> int:
        [(running,)] = self._run("dump_running", None)
        return int(running)

    def list_live_workers(self, *, since: datetime) -> list[str]:
        return [node.incarnation for node in self._store.list_nodes() if node.beat_at >= since]

    def dump(self, table: str) -> Iterator[Row]:
        dumps: dict[str, Callable[[], Iterator[Row]]] = {
            "jobs": self._dump_jobs,
            "steps": self._dump_steps,
            "events": self._dump_events,
            "signals": self._dump_signals,
            "rate": lambda: self._dump_table("dump_rate", ("bucket", "window_start", "count")),
            "queues": lambda: self._dump_table(
                "dump_queues", ("name", "opts", "paused", "paused_nodes", "updated_at")
            ),
            "crons": self._dump_crons,
            "slots": lambda: self._dump_table("dump_slots", ("name", "slot", "fired_at")),
        }
        return dumps[table]()

    def _dump_jobs(self) -> Iterator[Row]:
        after = _MIN_ID
        while rows := self._run("dump_jobs", {"after": after, "limit": PAGE_SIZE}):
            jobs = [Job(*row) for row in rows]
            yield from (job_to_row(job) for job in jobs)
            after = jobs[-1].id

    def _read_by_job(self, statement: str) -> Iterator[tuple[Any, ...]]:
        after = _MIN_ID
        while ids := [row[0] for row in self._run("dump_ids", {"after": after, "limit": PAGE_SIZE})]:
            yield from self._run(statement, {"ids": ids})
            after = ids[-1]

    def _dump_steps(self) -> Iterator[Row]:
        # Renumber each job's steps, because another SDK may have left gaps.
        job_id, seq = None, 0
        for row in self._read_by_job("dump_steps"):
            seq = seq + 1 if row[0] == job_id else 1
            job_id = row[0]
            columns = ("job_id", "seq", "name", "value", "usd_micros", "tokens", "inserted_at")
            yield _export(zip(columns, (job_id, seq, *row[2:]), strict=True), f"step {seq} of job {job_id}")

    def _dump_events(self) -> Iterator[Row]:
        for row in self._read_by_job("dump_events"):
            columns = zip(("job_id", "seq", "payload", "inserted_at"), row, strict=True)
            yield _export(columns, f"event {row[1]} of job {row[0]}")

    def _dump_signals(self) -> Iterator[Row]:
        scope = name = ""
        while rows := self._run("dump_signals", {"scope": scope, "name": name, "limit": PAGE_SIZE}):
            for row in rows:
                scope, name = row[:2]
                columns = zip(("scope", "name", "payload", "inserted_at"), row, strict=True)
                yield _export(columns, f"signal {name!r} in scope {scope!r}")

    def _dump_table(self, statement: str, columns: Sequence[str]) -> Iterator[Row]:
        for row in self._run(statement, None):
            yield _export(
                zip(columns, row, strict=True), f"row {row[0]!r} of {statement.removeprefix('dump_')}"
            )

    def _dump_crons(self) -> Iterator[Row]:
        for cron in self._store.list_crons():
            row = _export(to_params(cron).items(), f"schedule {cron.name!r}")
            yield {**row, "foreign": True} if isinstance(cron, ForeignCronRow) else row

    def load(self, table: str, rows: Sequence[Row], *, now: datetime) -> None:
        if table == "queues":
            for row in rows:
                self._load_queue(row, now)
        elif table == "crons":
            for row in rows:
                self._load_cron(row, now)
        elif rows:
            self._run(f"load_{table}", {"rows": _to_json([_hex_encode(table, row) for row in rows])})

    def _load_queue(self, row: Row, now: datetime) -> None:
        updated_at = parse_timestamp(row["updated_at"]) or now
        if row["opts"] is not None:
            self._run("put_queue", {"name": row["name"], "opts": _to_json(row["opts"]), "now": updated_at})
        if row["paused"]:
            self._run("set_queue_paused", {"name": row["name"], "paused": True, "now": updated_at})
        for node in row["paused_nodes"]:
            self._run("pause_queue_on_node", {"name": row["name"], "node": node, "now": updated_at})

    def _load_cron(self, row: Row, now: datetime) -> None:
        params = {"foreign": False, **row, "input": _to_json(row["input"]), "opts": _to_json(row["opts"])}
        self._run("put_cron", {**params, "now": parse_timestamp(row["updated_at"]) or now})

    def finish(self, *, now: datetime) -> None:
        self._run("load_sequence", None)


def _export(columns: Iterable[tuple[str, Any]], label: str) -> Row:
    """Convert ``(name, value)`` pairs to an export row. ``label`` names the row in an error."""
    row = {name: encode_column(value) for name, value in columns}
    for value in row.values():
        if isinstance(value, Opaque):
            raise StorageError(
                f"Cannot export {label} because it cannot be decoded ({value.reason}). Fix or delete the row."
            )
    return row


def _hex_encode(table: str, row: Row) -> Row:
    """Return the row with its bytes in hexadecimal, as ``json_populate_recordset`` expects."""
    column = BYTES_COLUMNS.get(table)
    if column is None or row[column] is None:
        return row
    data = decode_bytes(row[column])
    assert data is not None
    return {**row, column: f"\\x{data.hex()}"}


def _to_json(value: JSON) -> str:
    return json.dumps(value, ensure_ascii=False)
