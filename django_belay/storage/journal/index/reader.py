"""Read the contract's records from the inspection index, without the journal owner."""

import sqlite3
from contextlib import closing, suppress
from dataclasses import fields
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from django_belay.contract.json_value import loads

from .statements import FORMAT, statement

_JSON: Final = frozenset({"input", "meta", "wf_deps", "wf_ignore", "errors", "payload"})
_TIMES: Final = frozenset(
    {"ready_at", "lease_until", "cron_slot", "inserted_at", "started_at", "finished_at"}
)


class NotIndexed(Exception):
    """The index is missing or unreadable, belongs to another store, or cannot answer the question."""


def read_records[T](path: Path, store: str, record: type[T], name: str, *params: Any) -> tuple[list[T], int]:
    """Run a packaged query on the index of the store with this ID, or raise ``NotIndexed``.

    Also return the number of the last row of the outbox that the records certainly include.
    """
    columns = [field.name for field in fields(record)]  # type: ignore[arg-type]
    with suppress(sqlite3.Error), closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as index:
        index.row_factory = sqlite3.Row
        mark = index.execute(statement("read_mark")).fetchone()
        if mark and (mark["format"], mark["store"]) == (FORMAT, store):
            rows = index.execute(statement(name), params)
            records = [record(**{key: _convert(key, row[key]) for key in columns}) for row in rows]
            return records, mark["cursor"]
    raise NotIndexed


def _convert(column: str, value: Any) -> Any:
    if value is None:
        return None
    if column in _TIMES:
        return datetime.fromisoformat(value).replace(tzinfo=UTC)
    return (
        loads(value.encode()) if column in _JSON else bool(value) if column == "cancel_requested" else value
    )
