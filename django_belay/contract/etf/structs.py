"""Format Elixir's date, time and decimal structs as strings."""

from contextlib import suppress
from decimal import Context, Decimal
from typing import Any

_ISO_CALENDAR = "Elixir.Calendar.ISO"
_UTC = "Etc/UTC"
_MAX_FRACTION_DIGITS = 6


class _MalformedStruct(Exception):
    """An Elixir struct has missing, extra or out-of-range fields."""


def format_struct(members: dict[str, Any]) -> str | None:
    """Format an Elixir DateTime, NaiveDateTime, Date or Time as ISO 8601, or a Decimal as digits.

    Return ``None`` for other structs and for malformed ones, which the caller keeps as JSON objects.
    """
    with suppress(_MalformedStruct):
        # The number of fields must match, because an extra one would be lost in the formatted string.
        match members["__struct__"], len(members), members.get("calendar") == _ISO_CALENDAR:
            case "Elixir.Date", 5, True:
                return _date_part(members)
            case "Elixir.Time", 6, True:
                return _time_part(members)
            case "Elixir.NaiveDateTime", 9, True:
                return f"{_date_part(members)}T{_time_part(members)}"
            case "Elixir.DateTime", 13, True:
                return f"{_date_part(members)}T{_time_part(members)}{_offset_part(members)}"
            case "Elixir.Decimal", 4, _:
                return _decimal(members)
    return None


def _integer(members: dict[str, Any], name: str, low: int, high: int) -> int:
    value = members.get(name)
    if type(value) is not int or not low <= value <= high:
        raise _MalformedStruct
    return value


def _date_part(members: dict[str, Any]) -> str:
    year = _integer(members, "year", -9_999, 9_999)
    month = _integer(members, "month", 1, 12)
    day = _integer(members, "day", 1, 31)
    sign = "-" if year < 0 else ""
    return f"{sign}{abs(year):04d}-{month:02d}-{day:02d}"


def _time_part(members: dict[str, Any]) -> str:
    hour = _integer(members, "hour", 0, 23)
    minute = _integer(members, "minute", 0, 59)
    second = _integer(members, "second", 0, 59)
    return f"{hour:02d}:{minute:02d}:{second:02d}{_fraction(members.get('microsecond'))}"


def _fraction(microsecond: Any) -> str:
    if not isinstance(microsecond, list) or [type(item) for item in microsecond] != [int, int]:
        raise _MalformedStruct
    value, precision = microsecond
    if not 0 <= value <= 999_999 or not 0 <= precision <= _MAX_FRACTION_DIGITS:
        raise _MalformedStruct
    return f".{value:06d}"[: 1 + precision] if precision else ""


def _offset_part(members: dict[str, Any]) -> str:
    offset = _integer(members, "utc_offset", -86_400, 86_400) + _integer(
        members, "std_offset", -86_400, 86_400
    )
    if offset == 0 and members.get("time_zone") == _UTC:
        return "Z"
    hours, seconds = divmod(abs(offset), 3_600)
    return f"{'-' if offset < 0 else '+'}{hours:02d}:{seconds // 60:02d}"


def _decimal(members: dict[str, Any]) -> str:
    if members.get("sign") not in (1, -1):
        raise _MalformedStruct
    sign = "-" if members["sign"] == -1 else ""
    coefficient = members.get("coef")
    if coefficient == "NaN":
        return "NaN"
    if coefficient == "inf":
        return f"{sign}Infinity"
    # Stay below 640 digits, the lowest limit that Python can be configured to put on str(int).
    digits, exponent = _integer(members, "coef", 0, 10**600), _integer(members, "exp", -(10**9), 10**9)
    return Context(capitals=1).to_sci_string(Decimal(f"{sign}{digits}E{exponent}"))
