"""Parse the extension records that store extended jobs and tables such as steps and signals.

An operation record lists its effects as a JSON object::

    {"jobs":   {"<32 hex id>": {"revision": 3, "set": {"state": "ready", …}} or null},
     "tables": {"steps": {"<key>": {…} or null}, …}}

``set`` contains the changed columns, or the whole row for a new job. A null deletes the job or row. Effects
are applied exactly as recorded and never recomputed.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.extension import TABLES, Operation, Row, TableRows, decode_body
from django_belay.storage.journal.format.validators import is_id, is_seq

# The columns by which jobs are looked up.
SCALAR_COLUMNS: Final = (
    "id", "state", "finished_at", "workflow_id", "wf_name", "parent_id", "unique_key", "unique_mode",
    "cron_name", "cron_slot", "queue",
)  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class ExtendedJob:
    """A job stored as a row of ``belay_jobs`` columns because standard Store-v2 records cannot express it."""

    job_id: bytes
    revision: int
    row: dict[str, Any]

    @property
    def order(self) -> int | None:
        """The sequence number assigned when the job became available, if any."""
        value = self.row.get("order")
        return value if is_seq(value) else None

    @property
    def state(self) -> Any:
        return self.row.get("state")


@dataclass(slots=True, kw_only=True)
class JobEffect:
    """An operation's change to an extended job. If ``changes`` is ``None``, the job is deleted."""

    job_id: bytes
    revision: int
    changes: dict[str, Any] | None


@dataclass(slots=True, kw_only=True)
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
    """Return whether the columns by which jobs are looked up have scalar values."""
    return not any(isinstance(columns.get(name), list | dict) for name in SCALAR_COLUMNS)


def _require_object(value: object) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise journal_error("invalid_payload", "invalid_extension", 128)
    return value
