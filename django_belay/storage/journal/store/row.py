"""The in-memory representation of a job: a dictionary of its columns as JSON values.

Timestamps are in milliseconds. ``result`` is the result envelope as text, or ``{"base64": ...}`` if it isn't
UTF-8. Stored rows are never modified in place, so copy a row before changing it.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from operator import itemgetter
from typing import Any, Final, TypeAlias, TypedDict, cast

import orjson

from django_belay.contract.job import JSON, Job
from django_belay.contract.state import State
from django_belay.exceptions import StorageError
from django_belay.storage.transfer import TIMESTAMP_COLUMNS, decode_bytes, encode_bytes

from .timestamps import to_datetime

#: Bytes as a JSON value. Only envelopes from other SDKs can be invalid UTF-8 and need the base64 form.
Packed: TypeAlias = str | dict[str, str]
#: Rows store bytes as export files do.
pack, unpack = encode_bytes, decode_bytes


class Row(TypedDict):
    """A job's columns (§3) and its Store-v2 availability order."""

    id: int
    kind: str
    queue: str
    state: State
    input: JSON
    meta: JSON
    priority: int
    attempt: int
    max_attempts: int
    partition_key: str | None
    ready_at: int | None
    lease_until: int | None
    leased_by: str | None
    await_scope: str | None
    await_name: str | None
    workflow_id: str | None
    wf_name: str | None
    wf_deps: list[str]
    wf_ignore: list[str]
    cron_name: str | None
    cron_slot: int | None
    unique_key: str | None
    unique_mode: Any
    parent_id: int | None
    budget_usd_micros: int | None
    budget_tokens: int | None
    spent_usd_micros: int
    spent_tokens: int
    result: Packed | None
    errors: JSON
    cancel_requested: bool
    inserted_at: int
    started_at: int | None
    finished_at: int | None
    order: int | None


JobChanges: TypeAlias = Mapping[int, Row | None]
TableChanges: TypeAlias = Mapping[str, Mapping[str, dict[str, Any] | None]]

COLUMNS: Final[tuple[str, ...]] = tuple(Row.__annotations__)
#: The columns of the wire contract, in the order of the fields of ``Job``.
JOB_COLUMNS: Final = tuple(field.name for field in fields(Job))
#: The values of the columns that a new job leaves unset. Lists and dictionaries must not be shared between rows.
BLANK: Final = cast(
    Row,
    dict.fromkeys(COLUMNS)
    | {"priority": 0, "attempt": 0, "spent_usd_micros": 0, "spent_tokens": 0, "cancel_requested": False},
)


_MAX_VALUES: Final[Mapping[str, int]] = {
    **dict.fromkeys(("priority", "max_attempts"), 2**31 - 1),
    **dict.fromkeys(
        ("parent_id", "budget_usd_micros", "budget_tokens", "spent_usd_micros", "spent_tokens"), 2**63 - 1
    ),
}


def is_due(row: Row, at: int) -> bool:
    return row["state"] == "ready" and (row["ready_at"] is None or row["ready_at"] <= at)


def check_numbers(row: Row) -> None:
    """Raise ``StorageError`` if a number is out of range for its column, as PostgreSQL would."""
    for name, maximum in _MAX_VALUES.items():
        value: int | None = row[name]  # type: ignore[literal-required]
        if value is not None and not -maximum - 1 <= value <= maximum:
            raise StorageError(
                f"The value {value} is out of range for {name} (job {row['kind']!r}). Nothing was written. "
                f"Use a value from {-maximum - 1:,} to {maximum:,}."
            )


def check_payloads(*values: JSON) -> None:
    """Reject values that can't be sent in an RPC response, where one would make an entire claim fail.

    Raises:
        StorageError: A value is nested too deeply or contains an integer that exceeds 64 bits.
    """
    try:
        orjson.dumps([[[values]]])  # Match the nesting depth of a response.
    except orjson.JSONEncodeError as error:
        raise StorageError(
            f"The payload was not stored because it cannot be encoded as JSON: {error}. Nest it less deeply, "
            "and store integers of more than 64 bits as strings."
        ) from None


def make_reader(
    columns: Sequence[str], converters: Mapping[str, Callable[[Any], Any]]
) -> Callable[[Mapping[str, Any]], list[Any]]:
    """Return a function that lists a row's values for several columns, converting those with a converter."""
    get_values = itemgetter(*columns)
    conversions = [(index, converters[name]) for index, name in enumerate(columns) if name in converters]

    def read(row: Mapping[str, Any]) -> list[Any]:
        values = list(get_values(row))
        for index, convert in conversions:
            values[index] = convert(values[index])
        return values

    return read


_read_job: Final = make_reader(
    JOB_COLUMNS, {**dict.fromkeys(TIMESTAMP_COLUMNS["jobs"], to_datetime), "result": unpack}
)


def row_to_job(row: Row) -> Job:
    return Job(*_read_job(row))
