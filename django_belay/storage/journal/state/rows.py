"""Parse the extension records that store extended jobs and tables such as steps and signals.

An operation record lists its effects as a JSON object::

    {"jobs":   {"<32 hex id>": {"revision": 3, "set": {"state": "ready", …}} or null},
     "tables": {"steps": {"<key>": {…} or null}, …}}

``set`` contains the changed columns, or the whole row for a new job. A null deletes the job or row. Effects
are applied exactly as recorded and never recomputed.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import orjson

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.extension import TABLES, Operation, Row, TableRows, decode_body
from django_belay.storage.journal.format.validators import is_id, is_seq

TERMINAL: Final = frozenset({"succeeded", "failed", "cancelled"})
# The columns of a finished job that stay in memory. The others are read from disk on demand.
COLUMNS: Final = (
    "id", "state", "finished_at", "workflow_id", "wf_name", "parent_id", "unique_key", "unique_mode",
    "cron_name", "cron_slot", "queue",
)  # fmt: skip
MAX_TRAIL_LENGTH: Final = 32

_STATES: Final = ("succeeded", "failed", "cancelled")
# Fields: revision, state, trail length, id, finished_at.
_HEAD: Final = struct.Struct(">QBBqq")
_STATE_OFFSET: Final = 8
_NULL: Final = -(2**63)
_HEADER_COLUMNS: Final = ("id", "finished_at")
_JSON_COLUMNS: Final = tuple(name for name in COLUMNS if name not in ("state", *_HEADER_COLUMNS))
# Only failed jobs are counted per queue, so other finished jobs do not need the queue in memory.
_JSON_COLUMNS_WITHOUT_QUEUE: Final = tuple(name for name in _JSON_COLUMNS if name != "queue")


@dataclass(frozen=True, slots=True, kw_only=True)
class ExtendedJob:
    """A job stored as a row of ``belay_jobs`` columns because standard Store-v2 records cannot express it.

    ``trail`` lists the positions of the records needed to rebuild the row, oldest first. It is empty if any
    of those positions is unknown.
    """

    job_id: bytes
    revision: int
    row: dict[str, Any]
    trail: tuple[int, ...] = field(default=(), compare=False)

    @property
    def order(self) -> int | None:
        """The sequence number assigned when the job became available, if any."""
        value = self.row.get("order")
        return value if is_seq(value) else None

    def column(self, name: str) -> Any:
        """Return the value of a column listed in ``COLUMNS``."""
        return self.row.get(name)


class FinishedRow(bytes):
    """A finished extended job, packed into bytes to save memory.

    The bytes contain a fixed header, the positions of the job's records, and a JSON object with the remaining
    non-null ``COLUMNS``.
    """

    __slots__ = ()

    @property
    def revision(self) -> int:
        return int(_HEAD.unpack_from(self)[0])

    @property
    def trail(self) -> tuple[int, ...]:
        """The positions of the records needed to rebuild the full row, oldest first."""
        return struct.unpack_from(f">{self[_STATE_OFFSET + 1]}Q", self, _HEAD.size)

    def column(self, name: str) -> Any:
        """Return the value of a column listed in ``COLUMNS``."""
        if name == "state":
            return _STATES[self[_STATE_OFFSET]]
        if name in _HEADER_COLUMNS:
            value = _HEAD.unpack_from(self)[3 + _HEADER_COLUMNS.index(name)]
            return None if value == _NULL else value
        rest = self[_HEAD.size + 8 * self[_STATE_OFFSET + 1] :]
        return orjson.loads(rest).get(name) if rest else None

    def columns(self) -> dict[str, Any]:
        """Return all columns listed in ``COLUMNS``, unpacking the row only once."""
        _, state, trail_length, row_id, finished_at = _HEAD.unpack_from(self)
        rest = self[_HEAD.size + 8 * trail_length :]
        columns = dict.fromkeys(COLUMNS) if not rest else {**dict.fromkeys(COLUMNS), **orjson.loads(rest)}
        columns["state"] = _STATES[state]
        columns["id"] = None if row_id == _NULL else row_id
        columns["finished_at"] = None if finished_at == _NULL else finished_at
        return columns

    def with_trail(self, trail: tuple[int, ...]) -> FinishedRow:
        """Return a copy of this row with new record positions."""
        revision, state, trail_length, row_id, finished_at = _HEAD.unpack_from(self)
        head = _HEAD.pack(revision, state, len(trail), row_id, finished_at)
        rest = self[_HEAD.size + 8 * trail_length :]
        return FinishedRow(head + struct.pack(f">{len(trail)}Q", *trail) + rest)


def can_shrink(job: ExtendedJob) -> bool:
    """Return whether the job is finished and its row can be rebuilt from a limited number of records."""
    return job.row.get("state") in TERMINAL and 0 < len(job.trail) <= MAX_TRAIL_LENGTH


def shrink(job: ExtendedJob) -> FinishedRow | ExtendedJob:
    """Pack a finished job into a ``FinishedRow``, or return it unchanged if a column cannot be packed."""
    row = job.row
    row_id, finished_at = (_NULL if row.get(name) is None else row[name] for name in _HEADER_COLUMNS)
    names = _JSON_COLUMNS if row["state"] == "failed" else _JSON_COLUMNS_WITHOUT_QUEUE
    rest = {name: row[name] for name in names if row.get(name) is not None}
    try:
        head = _HEAD.pack(job.revision, _STATES.index(row["state"]), len(job.trail), row_id, finished_at)
        text = orjson.dumps(rest) if rest else b""
    except (struct.error, orjson.JSONEncodeError):
        return job
    return FinishedRow(head + struct.pack(f">{len(job.trail)}Q", *job.trail) + text)


def extend_trail(trail: tuple[int, ...], position: int, *, first: bool) -> tuple[int, ...]:
    """Append a record position to a job's trail. Return an empty trail if any position is unknown."""
    return (*trail, position) if position and (trail or first) else ()


def read_columns_by_job(item: object) -> dict[bytes, dict[str, Any]]:
    """Return the columns that a row or operation record sets, keyed by job ID."""
    if isinstance(item, Row):
        return {item.job_id: read_row(item).row}
    assert isinstance(item, Operation)
    effects = (effect for effect in read_effects(item) if isinstance(effect, JobEffect))
    return {effect.job_id: effect.changes or {} for effect in effects}


def get_job_columns(columns_by_job: Mapping[bytes, dict[str, Any]], job_id: bytes) -> dict[str, Any]:
    """Return the columns that a record sets for a job. Report corruption if the record omits the job."""
    columns = columns_by_job.get(job_id)
    if columns is None:
        raise journal_error("physical_corruption", "trail_mismatch", job_id.hex())
    return columns


@dataclass(frozen=True, slots=True, kw_only=True)
class JobEffect:
    """An operation's change to an extended job. If ``changes`` is ``None``, the job is deleted."""

    job_id: bytes
    revision: int
    changes: dict[str, Any] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class TableEffect:
    """An operation's change to a row in an extension table. If ``row`` is ``None``, the row is deleted."""

    table: str
    key: str
    row: dict[str, Any] | None


def read_row(record: Row) -> ExtendedJob:
    """Parse and validate the extended job in a row record (type 129)."""
    row = decode_body(record.row)
    if not isinstance(row, dict) or not is_seq(row.get("revision")) or not _are_scalars(row):
        raise journal_error("invalid_payload", "invalid_extension", 129)
    revision = row.pop("revision")
    return ExtendedJob(job_id=record.job_id, revision=revision, row=row)


def read_table(record: TableRows) -> dict[str, dict[str, Any]]:
    """Parse and validate the rows in a table record (type 130). Their keys must be in ascending order."""
    rows = decode_body(record.rows)
    if not isinstance(rows, list) or not rows:
        raise journal_error("invalid_payload", "invalid_extension", 130)
    result: dict[str, dict[str, Any]] = {}
    previous: str | None = None
    for item in rows:
        if not (isinstance(item, list) and len(item) == 2):
            raise journal_error("invalid_payload", "invalid_extension", 130)
        key, row = item
        if not (isinstance(key, str) and isinstance(row, dict)):
            raise journal_error("invalid_payload", "invalid_extension", 130)
        if previous is not None and key <= previous:
            raise journal_error("invalid_payload", "invalid_extension", 130, "key order")
        previous = key
        result[key] = row
    return result


def read_effects(record: Operation) -> Iterator[JobEffect | TableEffect]:
    """Yield the changes in an operation record (type 128), with job changes before table changes."""
    effects = decode_body(record.effects)
    if not isinstance(effects, dict) or not effects.keys() <= {"jobs", "tables"}:
        raise journal_error("invalid_payload", "invalid_extension", 128)
    yield from _job_effects(_require_object(effects.get("jobs", {})))
    for table, rows in _require_object(effects.get("tables", {})).items():
        if table not in TABLES:
            raise journal_error("invalid_payload", "invalid_extension", 128, table)
        for key, row in _require_object(rows).items():
            if row is not None and not isinstance(row, dict):
                raise journal_error("invalid_payload", "invalid_extension", 128)
            yield TableEffect(table=table, key=key, row=row)


def _job_effects(jobs: dict[str, Any]) -> Iterator[JobEffect]:
    for text, effect in jobs.items():
        try:
            job_id = bytes.fromhex(text)
        except ValueError:
            raise journal_error("invalid_payload", "invalid_extension", 128) from None
        if not is_id(job_id) or text != job_id.hex():
            raise journal_error("invalid_payload", "invalid_extension", 128)
        if effect is None:
            yield JobEffect(job_id=job_id, revision=0, changes=None)
            continue
        if not isinstance(effect, dict) or effect.keys() != {"revision", "set"}:
            raise journal_error("invalid_payload", "invalid_extension", 128)
        columns = effect["set"]
        if not (is_seq(effect["revision"]) and isinstance(columns, dict) and _are_scalars(columns)):
            raise journal_error("invalid_payload", "invalid_extension", 128)
        yield JobEffect(job_id=job_id, revision=effect["revision"], changes=columns)


def _are_scalars(columns: dict[str, Any]) -> bool:
    """Return whether all ``COLUMNS`` have scalar values. They are used in sets, so must be hashable."""
    return not any(isinstance(columns.get(name), list | dict) for name in COLUMNS)


def _require_object(value: object) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise journal_error("invalid_payload", "invalid_extension", 128)
    return value
