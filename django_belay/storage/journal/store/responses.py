"""Responses stored in the journal, so that a new owner doesn't execute a resent request a second time.

A response is written in the same operation record as the request's changes, and contains only IDs and
outcomes. Core records need no stored response, because an insert is recognized by its job key and an ack by
its attempt number.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from django_belay.contract.job import RunStatus
from django_belay.records.messages import Inbox
from django_belay.storage.base import Applied, Controlled, Inserted, Stale, StepWritten
from django_belay.storage.base.writes import Sent

from .layouts import get_layout

TABLE: Final = "answers"
#: A stored response is deleted after this long.
IDLE_MS: Final = 3_600_000

# The keys are part of the stored format. Each class also needs an entry in ``layouts.ENCODED_FIELDS``.
_RECORDS: Final[dict[str, type]] = {
    "Applied": Applied,
    "Controlled": Controlled,
    "Inbox": Inbox,
    "Inserted": Inserted,
    "Sent": Sent,
    "Stale": Stale,
    "Standing": RunStatus,
    "StepWritten": StepWritten,
}
_STORED_NAMES: Final = {record: name for name, record in _RECORDS.items()}


@dataclass(slots=True, frozen=True)
class Call:
    """The identity of the client request that is being executed.

    Attributes:
        client: The client's unique ID.
        is_resent: Whether a previous owner may already have applied some or all of the request.
    """

    client: str
    request: int
    is_resent: bool

    def key(self, part: int) -> str:
        """Return the table key for one part of the request. Each part commits or fails independently."""
        return f"{self.client}/{part}"


def build_row(request: int, result: Any, *, at: int) -> dict[str, Any]:
    """Build the table row that stores a response."""
    return {"request": request, "answer": pack(result), "at": at}


def find_expired_keys(table: Mapping[str, Mapping[str, Any]], *, now_ms: int) -> list[str]:
    """Return the keys of the responses that are old enough to delete."""
    return [key for key, row in table.items() if row["at"] < now_ms - IDLE_MS]


def pack(value: Any) -> Any:
    """Return a result as JSON."""
    if name := _STORED_NAMES.get(type(value)):
        layout = get_layout(_RECORDS[name])
        needed = layout.names[: layout.count_needed(value)]
        return {"of": name, "is": [pack(getattr(value, field)) for field in needed]}
    if isinstance(value, list):
        return [pack(item) for item in value]
    if isinstance(value, bytes):
        return None  # A step's value is read again from its history.
    if value is None or isinstance(value, bool | int | str):
        return value
    raise TypeError(f"Cannot store a response of type {type(value).__name__} in the journal.")


def unpack(packed: Any) -> Any:
    """Return the result that a row's ``answer`` holds."""
    if isinstance(packed, dict):
        record = _RECORDS[packed["of"]]
        names = get_layout(record).names[: len(packed["is"])]
        return record(**dict(zip(names, map(unpack, packed["is"]), strict=True)))
    return [unpack(item) for item in packed] if isinstance(packed, list) else packed
