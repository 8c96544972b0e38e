"""Read the inputs of many jobs from an iterator that may be endless.

Building a job costs far more than reading its input, so the iterator is read ahead to find out if it ends. An
iterator may change a value after it has yielded it, or the language in which a lazy string is rendered. Reading ahead
therefore keeps copies, and pauses at an input that can't be copied both exactly and cheaply.
"""

from collections.abc import Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

#: The first inputs are not read ahead, so that a mistake in all of them is reported at once.
READ_AHEAD_FROM: Final = 1_000

_IMMUTABLE: Final = frozenset(
    {str, int, float, bool, type(None), bytes, date, datetime, time, timedelta, Decimal, UUID}
)


class _NotPlain(Exception):
    pass


def read_ahead[T](inputs: Iterable[T]) -> Iterator[T]:
    """Yield the inputs as they were when the iterator yielded them. If it raises, those that were read ahead are not."""
    ahead: list[T] = []
    for index, input in enumerate(inputs):
        if index >= READ_AHEAD_FROM:
            try:
                ahead.append(_copy(input))
                continue
            except _NotPlain, RecursionError:
                pass
        yield from ahead
        ahead.clear()
        yield input
    yield from ahead


def _copy(value: Any) -> Any:
    cls = type(value)
    if cls is dict and _IMMUTABLE.issuperset(map(type, value)):
        copy = value.copy()
        for key, item in value.items():
            if type(item) not in _IMMUTABLE:
                copy[key] = _copy(item)
        return copy
    if cls in (list, tuple):
        return cls([item if type(item) in _IMMUTABLE else _copy(item) for item in value])
    if cls in (set, frozenset) and _IMMUTABLE.issuperset(map(type, value)):
        return value.copy()
    if issubclass(cls, Enum):
        return value
    raise _NotPlain
