"""Convert journal rows to SQL parameters, in the formats that Django's SQLite backend reads."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from django_belay.contract.json_value import JsonError, json_text
from django_belay.records.reserved import UNREADABLE_MARKER
from django_belay.storage.journal.store.row import JOB_COLUMNS, make_reader, unpack
from django_belay.storage.journal.store.timestamps import to_datetime
from django_belay.storage.transfer import BYTES_COLUMNS, TIMESTAMP_COLUMNS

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


_CONVERTERS: Final[dict[str, Callable[[Any], Any]]] = {
    **dict.fromkeys(("input", "meta", "wf_deps", "wf_ignore", "errors", "payload", "opts"), _to_json),
    **dict.fromkeys(BYTES_COLUMNS.values(), unpack),
    **{name: format_sqlite_timestamp for names in TIMESTAMP_COLUMNS.values() for name in names},
}

TableRow = dict[str, Any]

#: These functions return a row's column values in the order that ``put_<table>.sql`` expects.
job_columns: Final = make_reader(JOB_COLUMNS, _CONVERTERS)
TABLES: Final = {
    "steps": make_reader(
        ("job_id", "seq", "name", "value", "usd_micros", "tokens", "inserted_at"), _CONVERTERS
    ),
    "events": make_reader(("job_id", "seq", "payload", "inserted_at"), _CONVERTERS),
    "signals": make_reader(("scope", "name", "payload", "inserted_at"), _CONVERTERS),
    "rate": make_reader(("bucket", "window_start", "count"), _CONVERTERS),
    "queues": make_reader(("name", "opts", "updated_at"), _CONVERTERS),
    "crons": make_reader(
        ("name", "expression", "kind", "input", "opts", "paused", "updated_at"), _CONVERTERS
    ),
}


def key_columns(table: str, key: str) -> tuple[Any, ...]:
    """Split a journal table key into the parameters for ``drop_<table>.sql``."""
    if table in ("steps", "events"):
        job_id, _, seq = key.partition("/")
        return int(job_id), int(seq)
    if table in ("signals", "rate"):
        first, _, second = key.rpartition("\0") if table == "rate" else key.partition("\0")
        return first, int(second) if table == "rate" else second
    return (key,)
