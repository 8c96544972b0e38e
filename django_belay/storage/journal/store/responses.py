"""Answers that stand in the journal, so that the next owner knows what a request that comes again has done.

An answer is written in the same operation record as what it speaks of. It holds ids and outcomes, not
rows. What the contract's own records say needs none: there an insert is known by its id and an end by
its token.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Final

from django_belay.contract.job import Standing
from django_belay.storage.base import Applied, Controlled, Inserted, Stale, StepWritten

TABLE: Final = "answers"
#: A client that was not heard of for so long comes back to nothing.
IDLE_MS: Final = 3_600_000

# The keys, and the order of each class's fields, are part of the stored format.
_RECORDS: Final[dict[str, type[Any]]] = {
    "Applied": Applied,
    "Controlled": Controlled,
    "Inserted": Inserted,
    "Stale": Stale,
    "Standing": Standing,
    "StepWritten": StepWritten,
}
_STORED_NAMES: Final = {record: name for name, record in _RECORDS.items()}


@dataclass(slots=True, frozen=True)
class Call:
    """A client's request, while it is applied.

    Attributes:
        client: Its id, which no other client has.
        is_resent: Whether an owner before this one may have applied it, or a part of it.
    """

    client: str
    request: int
    is_resent: bool

    def key(self, part: int) -> str:
        """Where the answer of a part stands: each is one for the disk, and another may be cut off or refused."""
        return f"{self.client}/{part}"


@dataclass(slots=True, frozen=True)
class Known:
    """An answer that was given before."""

    answer: Any


def find(answers: Mapping[str, Mapping[str, Any]], key: str, request: int) -> Known | None:
    """What was answered at this place of this very request."""
    row = answers.get(key)
    return Known(_unpack(row["answer"])) if row is not None and row["request"] == request else None


def row_of(request: int, answer: Any, *, at: int) -> dict[str, Any]:
    """The row that says it."""
    return {"request": request, "answer": _pack(answer), "at": at}


def idle_keys(answers: Mapping[str, Mapping[str, Any]], *, now_ms: int) -> list[str]:
    """Answers that nobody will ask for again."""
    return [key for key, row in answers.items() if row["at"] < now_ms - IDLE_MS]


def _pack(answer: Any) -> Any:
    if name := _STORED_NAMES.get(type(answer)):
        return {"of": name, "is": [_pack(getattr(answer, field.name)) for field in fields(answer)]}
    if isinstance(answer, list):
        return [_pack(one) for one in answer]
    if answer is None or isinstance(answer, bool | int | str):
        return answer
    raise TypeError(f"an answer of type {type(answer).__name__} is not kept")


def _unpack(packed: Any) -> Any:
    if isinstance(packed, dict):
        record = _RECORDS[packed["of"]]
        names = (field.name for field in fields(record))
        return record(**dict(zip(names, map(_unpack, packed["is"]), strict=True)))
    return [_unpack(one) for one in packed] if isinstance(packed, list) else packed
