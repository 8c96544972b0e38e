"""The backend-independent row format used to export and import data.

A row is a JSON object. Timestamps are ISO 8601 strings in UTC. Bytes are stored as text if they are valid
UTF-8, and as ``{"base64": ...}`` otherwise. IDs are preserved.
"""

import base64
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final, Protocol, TypeAlias

from django_belay.contract.envelope import Opaque
from django_belay.contract.job import JSON, Job
from django_belay.contract.outcome import iso
from django_belay.exceptions import StorageError

Row: TypeAlias = dict[str, JSON]

#: The tables in export and import order. Jobs must come first.
TABLES: Final = ("jobs", "steps", "events", "signals", "rate", "queues", "crons", "slots", "usage")

#: The timestamp columns of each table.
TIMESTAMP_COLUMNS: Final[Mapping[str, tuple[str, ...]]] = {
    "jobs": ("ready_at", "lease_until", "cron_slot", "inserted_at", "started_at", "finished_at"),
    "steps": ("inserted_at",),
    "events": ("inserted_at",),
    "signals": ("inserted_at",),
    "rate": (),
    "queues": ("updated_at",),
    "crons": ("updated_at",),
    "slots": ("slot", "fired_at"),
    "usage": (),
}
#: Columns that hold bytes, by table.
BYTES_COLUMNS: Final[Mapping[str, str]] = {"jobs": "result", "steps": "value"}


class Transferable(Protocol):
    """Bulk access to a storage backend's rows. Only an import into PostgreSQL allows other writers."""

    def count(self) -> dict[str, int]:
        """Return the row count of each table, excluding steps and events of deleted jobs."""
        ...

    def count_running(self) -> int:
        """Return the number of running jobs."""
        ...

    def list_live_workers(self, *, since: datetime) -> list[str]:
        """Return the worker processes that have sent a heartbeat at or after ``since``."""
        ...

    def dump(self, table: str) -> Iterator[Row]:
        """Yield every row of a table. Jobs are ordered by ID, steps and events by job and ``seq``."""
        ...

    def load(self, table: str, rows: Sequence[Row], *, now: datetime) -> list[str]:
        """Insert exported rows, and describe each conflict with an existing row, which takes precedence."""
        ...

    def finish(self, *, now: datetime) -> None:
        """Complete the import, so that new jobs get higher IDs than the imported jobs."""
        ...


def job_to_row(job: Job) -> Row:
    """Convert a job to an export row.

    Raises:
        StorageError: A column contains a value that Python cannot decode.
    """
    row: Row = {}
    for field in dataclasses.fields(Job):
        value = getattr(job, field.name)
        if isinstance(value, Opaque):
            raise StorageError(
                f"Cannot export job {job.id} because its {field.name} column cannot be decoded "
                f"({value.reason}). Fix or delete the row."
            )
        row[field.name] = encode_column(value)
    row["wf_deps"], row["wf_ignore"] = list(job.wf_deps), list(job.wf_ignore)
    return row


def encode_column(value: Any) -> JSON:
    """Convert a column value to JSON."""
    if isinstance(value, datetime):
        return iso(value)
    return encode_bytes(value) if isinstance(value, bytes) else value


def encode_bytes(data: bytes | None) -> JSON:
    """Encode bytes as text, or as a base64 object if they are not valid UTF-8."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def decode_bytes(value: JSON) -> bytes | None:
    """Decode a value returned by :func:`encode_bytes`."""
    if value is None:
        return None
    return value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])


def parse_timestamp(text: str | None) -> datetime | None:
    """Parse an optional ISO 8601 timestamp and convert it to UTC."""
    return None if text is None else datetime.fromisoformat(text).astimezone(UTC)
