"""JSON encodings for Python types that JSON does not support.

Job inputs are converted back using the job's type annotations. Step values and job results use the same
encodings. ``records/value_types.py`` restores those of a ``@step`` call that no annotation describes.

============  ======================================================
Python        JSON
============  ======================================================
datetime      ``"2026-07-21T09:30:15.120000+02:00"``, naive without offset
date, time    ``"2026-07-21"``, ``"09:30:15"``
timedelta     ISO 8601, ``"P1DT2H3M4.000005S"``, ``"-PT5S"``
UUID          ``"0f8fad5b-d9cb-469f-a165-70867728950e"``
Decimal       its digits as text, ``"12.30"``
Enum          the member's value if all values are scalars, else its name
dataclass     object of its fields
model         object of its fields, as Pydantic serializes them
set           array, in a stable order
============  ======================================================
"""

import dataclasses
import math
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from typing import Any
from uuid import UUID

from django_belay.contract.json_value import (
    EXTRA_TYPES,
    MAX_UINT64,
    MIN_INT64,
    JsonError,
    JsonRules,
    normalize_json,
    unsupported_type_error,
)
from django_belay.contract.pydantic_models import dump_model, is_model

_DURATION = re.compile(
    r"(?P<sign>-?)P(?:(?P<days>\d{1,9})D)?"
    r"(?:T(?:(?P<hours>\d{1,9})H)?(?:(?P<minutes>\d{1,9})M)?(?:(?P<seconds>\d{1,9})(?:\.(?P<fraction>\d{1,6}))?S)?)?",
    re.ASCII,
)


def format_duration(value: timedelta) -> str:
    """Format a duration as ISO 8601 with microsecond precision."""
    sign = "-" if value < timedelta(0) else ""
    # Use integer microseconds so that extreme durations cannot overflow.
    micros = abs((value.days * 86_400 + value.seconds) * 1_000_000 + value.microseconds)
    seconds, fraction = divmod(micros, 1_000_000)
    days, seconds = divmod(seconds, 86_400)
    hours, seconds = divmod(seconds, 3_600)
    minutes, seconds = divmod(seconds, 60)
    tail = f".{fraction:06d}" if fraction else ""
    return f"{sign}P{days}DT{hours}H{minutes}M{seconds}{tail}S"


def parse_duration(text: str) -> timedelta:
    """Parse an ISO 8601 duration. Raise ``ValueError`` if it is malformed or out of range."""
    match = _DURATION.fullmatch(text)
    if match is None or text[-1] in "PT":
        raise ValueError("Expected an ISO 8601 duration in days, hours, minutes and seconds.")
    days, hours, minutes, seconds = (
        int(match[name] or 0) for name in ("days", "hours", "minutes", "seconds")
    )
    micros = int((match["fraction"] or "").ljust(6, "0"))
    try:
        duration = timedelta(days=days, hours=hours, minutes=minutes, seconds=seconds, microseconds=micros)
        return -duration if match["sign"] else duration
    except OverflowError:
        raise ValueError("A duration cannot exceed 999,999,999 days.") from None


def encode_enum(member: Enum) -> Any:
    """Return an enum member's value, or its name if the enum has values that are not JSON scalars."""
    return member.value if is_enum_by_value(type(member)) else member.name


def is_enum_by_value(enum: type[Enum]) -> bool:
    """Return whether the enum's members are stored by value rather than by name."""
    if issubclass(enum, (str, int, Flag)):
        return True
    return all(_is_scalar(member.value) for member in enum)


def _is_scalar(value: Any) -> bool:
    kind = type(value)
    if kind is int:
        return bool(MIN_INT64 <= value <= MAX_UINT64)
    if kind is float:
        return math.isfinite(value)
    return value is None or kind is bool or kind is str


def _encode_dataclass(value: Any) -> dict[str, Any]:
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _encode_model(value: Any) -> Any:
    if dataclasses.is_dataclass(value):
        # A Pydantic dataclass is encoded like any other, unless it has fields that only Pydantic supports.
        with suppress(JsonError, RecursionError):
            return normalize_json(_encode_dataclass(value), JsonRules.envelope(to_json_type))
    return dump_model(type(value), value, exact=False)


_ENCODERS: dict[type, Callable[[Any], Any]] = {
    datetime: datetime.isoformat,
    date: date.isoformat,
    time: time.isoformat,
    timedelta: format_duration,
    UUID: str,
    Decimal: str,
    # Sorting by repr() gives a stable order even for items of mixed types.
    set: lambda value: sorted(value, key=repr),
    frozenset: lambda value: sorted(value, key=repr),
}


def to_json_type(value: Any) -> Any:
    """Convert a non-JSON value to a JSON type, without converting any items it contains.

    Raises:
        JsonError: The value's type is not supported.
    """
    if isinstance(value, Enum):
        return encode_enum(value)
    encoder = _ENCODERS.get(type(value)) or _find_base_encoder(value)
    if encoder is not None:
        return encoder(value)
    if is_model(type(value)):
        return _encode_model(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _encode_dataclass(value)
    if isinstance(value, (bytes, bytearray, memoryview)):
        raise JsonError("bytes cannot be stored as JSON. Encode them as a string, for example with base64.")
    raise unsupported_type_error(
        value, f"Return an ID or JSON data instead. {EXTRA_TYPES} are also supported."
    )


def _find_base_encoder(value: Any) -> Callable[[Any], Any] | None:
    # Support subclasses, such as pandas timestamps and the fake dates of test libraries.
    return next((encoder for kind, encoder in _ENCODERS.items() if isinstance(value, kind)), None)
