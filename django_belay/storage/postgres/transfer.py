"""Export and import PostgreSQL rows in the format of :mod:`django_belay.storage.transfer`."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from itertools import groupby
from typing import Any, Final

from django_belay.contract.envelope import Opaque
from django_belay.contract.error_entry import named_entry
from django_belay.contract.job import JSON, Job
from django_belay.contract.names import parse_workflow_scope, workflow_scope
from django_belay.contract.state import INCOMPLETE
from django_belay.exceptions import StorageError
from django_belay.records.lines import get_serial_key
from django_belay.records.reserved import INBOX_SCOPE
from django_belay.storage.base import ForeignCronRow
from django_belay.storage.postgres.rows import expand_floats, to_params
from django_belay.storage.postgres.session import Rows, Session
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
    """Bulk access to the PostgreSQL tables. The caller keeps the session's transaction open."""

    def __init__(self, session: Session) -> None:
        self._store = PostgresStore(session)
        self._run = session.run
        self._workflow_ids: dict[str | None, str] = {}  # The stored ID of each imported workflow.

    def count(self) -> dict[str, int]:
        [counts] = self._run("dump_counts", None)
        return dict(zip(TABLES, counts, strict=True))

    def count_running(self) -> int:
        [(running,)] = self._run("dump_running", None)
        return int(running)

    def list_live_workers(self, *, since: datetime) -> list[str]:
        return [node.incarnation for node in self._store.list_nodes() if node.beat_at >= since]

    def dump(self, table: str) -> Iterator[Row]:
        amounts = ("usd_micros", "tokens", "max_usd_micros", "max_tokens")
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
            "usage": lambda: self._dump_table(
                "dump_usage", ("name", "period", "key_hash", "key", "schema_name", *amounts)
            ),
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
        columns = ("job_id", "seq", "name", "value", "usd_micros", "tokens", "inserted_at")
        for job_id, steps in groupby(self._read_by_job("dump_steps"), key=lambda row: row[0]):
            for seq, row in enumerate(steps, 1):  # Renumber them, because another SDK may have left gaps.
                yield _export(columns, (job_id, seq, *row[2:]), f"step {seq} of job {job_id}")

    def _dump_events(self) -> Iterator[Row]:
        for row in self._read_by_job("dump_events"):
            columns = ("job_id", "seq", "payload", "inserted_at")
            yield _export(columns, row, f"event {row[1]} of job {row[0]}")

    def _dump_signals(self) -> Iterator[Row]:
        scope = name = ""
        while rows := self._run("dump_signals", {"scope": scope, "name": name, "limit": PAGE_SIZE}):
            for row in rows:
                scope, name = row[:2]
                columns = ("scope", "name", "payload", "inserted_at")
                yield _export(columns, row, f"signal {name!r} in scope {scope!r}")

    def _dump_table(self, statement: str, columns: Sequence[str]) -> Iterator[Row]:
        for row in self._run(statement, None):
            yield _export(columns, row, f"row {row[0]!r} of {statement.removeprefix('dump_')}")

    def _dump_crons(self) -> Iterator[Row]:
        for cron in self._store.list_crons():
            params = to_params(cron)
            row = _export(params, params.values(), f"schedule {cron.name!r}")
            yield {**row, "foreign": True} if isinstance(cron, ForeignCronRow) else row

    def load(self, table: str, rows: Sequence[Row], *, now: datetime) -> list[str]:
        if table == "jobs":
            return self._load_jobs(rows, now)
        if table in ("queues", "crons"):
            label, load = ("Queue", self._load_queue) if table == "queues" else ("Schedule", self._load_cron)
            taken = {row["name"] for row in self.dump(table)} & {row["name"] for row in rows}
            for row in rows:
                if row["name"] not in taken:
                    load(row, now)
            return [f"{label} {name!r} exists and is skipped." for name in sorted(taken)]
        if table == "signals":
            rows = [self._rename_signal(row) for row in rows]
        skipped = self._insert(table, rows)
        return [f"Signal {name!r} in scope {scope!r} exists and is skipped." for scope, name in skipped]

    def _insert(self, table: str, rows: Iterable[Row]) -> Rows:
        return self._run(f"load_{table}", {"rows": _to_json([_hex_encode(table, row) for row in rows])})

    def _load_jobs(self, rows: Sequence[Row], now: datetime) -> list[str]:
        """Insert every job. One whose workflow ID, unique key or slot is taken gives it up and does not run."""
        new = {row["workflow_id"]: row["id"] for row in rows if row["workflow_id"] not in self._workflow_ids}
        taken = {name for (name,) in self._run("load_taken_workflows", {"ids": list(new)})}
        self._workflow_ids |= {name: f"{name}-{new[name]}" if name in taken else name for name in new}
        if known := self._run("load_receipt", {"rows": _to_json(rows)}):
            raise StorageError(f"Job {known[0][0]} was already imported. Nothing was changed.")
        jobs, conflicts = {row["id"]: dict(row) for row in rows}, []
        for job in jobs.values():
            if (name := self._workflow_ids[job["workflow_id"]]) != job["workflow_id"]:
                conflicts.append(_set_aside(job, f"its workflow's ID is taken and becomes {name!r}", now))
                job["workflow_id"] = name
        # If another job has the turn in a serial job's line, try again as held. One that was waiting waits again.
        for _ in range(2):
            for (job_id,) in self._insert("jobs", jobs.values()) if jobs else ():
                del jobs[job_id]
            for job in jobs.values():
                if get_serial_key(job["meta"]) and job["state"] in ("ready", "awaiting"):
                    job.update(state="held", await_scope=None, await_name=None)
        for job in jobs.values():
            conflicts.append(_set_aside(job, "another job has its unique key or schedule slot", now))
            job.update(cron_name=None, cron_slot=None)
            if job["unique_mode"] != "incomplete":  # A failed job does not hold such a key.
                job.update(unique_key=None, unique_mode=None)
        if used := jobs.keys() - {job_id for (job_id,) in self._insert("jobs", jobs.values())}:
            raise StorageError(f"Job {min(used)} already exists. Nothing was changed. Use a new database.")
        return conflicts

    def _rename_signal(self, row: Row) -> Row:
        if row["scope"] == INBOX_SCOPE:
            # Sent messages are numbered from 1. The "z" sorts after the ID of a message that was given back.
            return {**row, "name": row["name"].replace(":", f":{0:019}:z", 1)}
        name = self._workflow_ids.get(parse_workflow_scope(row["scope"]))
        return row if name is None else {**row, "scope": workflow_scope(name)}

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


def _set_aside(job: Row, reason: str, now: datetime) -> str:
    """Fail a conflicting job if it is unfinished, so that an operator can retry it. Describe the conflict."""
    if job["state"] in INCOMPLETE:
        entry = named_entry("import_conflict", attempt=job["attempt"], at=now, detail=reason)
        job.update(state="failed", finished_at=encode_column(now), errors=[*job["errors"], entry])
        job.update(await_scope=None, await_name=None)
        reason += f". To run it anyway, use 'manage.py belay_jobs retry {job['id']}'"
    return f"Job {job['id']} is imported as {job['state']}: {reason}."


def _export(columns: Iterable[str], values: Iterable[Any], label: str) -> Row:
    """Convert the values of these columns to an export row. ``label`` names the row in an error."""
    row = {name: encode_column(value) for name, value in zip(columns, values, strict=True)}
    for value in row.values():
        if isinstance(value, Opaque):
            raise StorageError(
                f"Cannot export {label} because it cannot be decoded ({value.reason}). Fix or delete the row."
            )
    return row


def _hex_encode(table: str, row: Row) -> Row:
    """Return the row with its bytes in hexadecimal, as ``json_populate_recordset`` expects."""
    column = BYTES_COLUMNS.get(table)
    if column is None or (data := decode_bytes(row[column])) is None:
        return row
    return {**row, column: f"\\x{data.hex()}"}


def _to_json(value: JSON) -> str:
    return expand_floats(json.dumps(value, ensure_ascii=False))
