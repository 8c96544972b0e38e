"""Parse durations, timestamps, rates and time zone names."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta, tzinfo
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from django_belay.contract import json_encoding
from django_belay.contract.parsing.numbers import parse_integer, parse_number
from django_belay.contract.parsing.words import ParseError, Warn, ambiguous, clean, invalid, quote, suggest

SECOND = timedelta(seconds=1)

_UNITS = {
    name: size
    for size, names in (
        (timedelta(milliseconds=1), "ms msec millisecond milliseconds"),
        (SECOND, "s sec secs second seconds"),
        (timedelta(minutes=1), "m min mins minute minutes"),
        (timedelta(hours=1), "h hr hrs hour hours"),
        (timedelta(days=1), "d day days"),
        (timedelta(weeks=1), "w wk week weeks"),
    )
    for name in names.split()
}
_MAX_LENGTH = 100
_PART = re.compile(r"([\d.][\d.,_]*)\s*([a-z]+)[\s,]*", re.I)
_PER = re.compile(r"/|\bper\b", re.I)
_DAYS = {"yesterday": -1, "today": 0, "tomorrow": 1}
_RELATIVE = re.compile(
    r"(?:(?P<later>(?:now\s*)?\+|in\s)|(?P<earlier>(?:now\s*)?-))?(.*?)(\sago)?", re.I | re.S
)
_ISO_DATE = re.compile(
    r"\d{4}(?:[-/.]\d\d?[-/.]\d\d?|\d{4}|-?W\d\d(?:-?\d)?)(?=$|[T\s]|\D\d\d[\d:.,Z+-]*$)", re.I
)
_YEAR_LAST = re.compile(r"\d\d?([-/.])\d\d?\1\d\d")
_COMPACT_DATE = re.compile(r"(19[7-9]|20\d)\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])")
# YYYYDDMM, DDMMYYYY, MMDDYYYY, a date with a time, or a Unix timestamp.
_DATE_LIKE = re.compile(r"20[2-9]\d[0-3]\d[0-3]\d|[0-3]\d[0-3]\d20[2-9]\d|\d{10,}")


def parse_duration(text: str, *, unit: timedelta | None = SECOND) -> timedelta:
    """Parse a duration such as ``90s``, ``1h 30m``, ``1.5 days`` or ``PT5M``.

    ``unit`` applies to a number without a unit. If it is ``None``, such a number is rejected.
    """
    value = clean(text)
    if len(value) <= _MAX_LENGTH:
        if value[:1] in ("P", "p"):
            with suppress(ValueError):
                return json_encoding.parse_duration(value.upper())
        try:
            if re.fullmatch(r"\+?[\d.][\d.,_]*(e[+-]?\d+)?", value, re.I):
                if unit is None:
                    raise invalid(text, f"needs a unit, as in {value}s, {value}m, {value}h or {value}d.")
                return unit * float(parse_number(value))
            if value and not _PART.sub("", value):
                return _add_parts(text, _PART.findall(value))
        except OverflowError:
            raise invalid(text, "is too long a duration.") from None
    raise invalid(text, "is not a duration such as 90s, 5m, 1h30m or 7d.")


def _add_parts(text: str, parts: list[tuple[str, str]]) -> timedelta:
    if [name for _, name in parts] == ["M"]:
        raise invalid(text, "could mean minutes or months. Use m for minutes, or a number of days.")
    amounts: dict[timedelta, float] = {}
    for number, name in parts:
        if (size := _UNITS.get(name.lower())) is None:
            raise invalid(text, "has an unknown unit. Use ms, s, m, h, d or w.")
        if size in amounts:
            raise invalid(text, "repeats a unit.")
        amounts[size] = float(parse_number(number))
    return sum((size * amount for size, amount in amounts.items()), timedelta())


def is_rate(text: str) -> bool:
    """Return whether the text has a period, rather than being a plain number."""
    return _PER.search(text) is not None


def parse_rate(text: str) -> tuple[int, int]:
    """Parse a rate such as ``100/m``, ``100 per 5 min`` or ``100/60``. Return its units and seconds."""
    parts = _PER.split(text)
    if len(parts) != 2 or not all(map(clean, parts)):
        raise invalid(text, "is not a rate such as 100/m, 10/s or 100/30s.")
    return parse_integer(parts[0], minimum=0), parse_period(parts[1])


def parse_period(text: str) -> int:
    """Parse a rate's period, such as ``60``, ``5m`` or ``hour``, as seconds."""
    period = clean(text)
    seconds, rest = divmod(parse_duration(f"1{period}" if period.lower() in _UNITS else period), SECOND)
    if rest or not seconds:
        raise invalid(text, "is not a period of one or more whole seconds.")
    return seconds


def parse_timestamp(
    text: str,
    *,
    now: datetime,
    zone: tzinfo,
    past: bool = False,
    unit: timedelta | None = None,
    warn: Warn | None = None,
) -> datetime:
    """Parse an ISO 8601 date or timestamp, or a relative time such as ``now``, ``+5m`` or ``2h ago``.

    Args:
        now: The time from which relative times count.
        zone: The time zone of a date or time that does not specify one.
        past: Whether a duration without a sign counts back from ``now``.
        unit: The unit of a number that cannot be a date. By default, such a number is rejected.
        warn: Receives a warning about an ambiguous time, which is otherwise rejected.
    """
    value = clean(text)
    try:
        if value.lower() == "now":
            return now
        if (days := _DAYS.get(value.lower())) is not None:
            day = now.astimezone(zone).date() + timedelta(days=days)
            return datetime.combine(day, time(), zone).astimezone(UTC)
        if _YEAR_LAST.match(value):
            raise invalid(text, "is ambiguous. Write the date as YYYY-MM-DD.")
        is_date = len(value) == 8 and (unit is None or _COMPACT_DATE.fullmatch(value))
        if value.isdigit() and not is_date:
            if _DATE_LIKE.fullmatch(value):
                ambiguous(
                    warn if len(value) == 8 else None,
                    f"{quote(text)} could be a date or a duration.",
                    reading="Using it as a duration.",
                    advice=f"Write YYYY-MM-DD or {value:.20}s.",
                )
        elif match := _ISO_DATE.match(value):
            clock = value[match.end() + 1 :]
            if value[match.end() :].startswith(("+", "-")):
                problem = f"{quote(text)} could end with a time or a UTC offset."
                ambiguous(warn, problem, reading="Using it as a time.", advice="Put T before a time.")
            return _parse_absolute(text, match[0], clock, zone, warn)
        return now + _parse_offset(text, past=past, unit=unit)
    except OverflowError:
        raise invalid(text, "is out of range.") from None


def _parse_offset(text: str, *, past: bool, unit: timedelta | None) -> timedelta:
    match = _RELATIVE.fullmatch(clean(text))
    if (
        match is None
        or (match["later"] and match[4])
        or not re.match(r"\s*(\.?\d[^:-]*$|[Pp][Tt\d])", match[3])
    ):
        raise invalid(text, "is not a time. Use now, a duration (90m, 2h, 7d), a date or 2026-05-01T12:00Z.")
    duration = parse_duration(match[3], unit=unit)
    return -duration if match["earlier"] or match[4] or (past and not match["later"]) else duration


def _parse_absolute(text: str, day: str, clock: str, zone: tzinfo, warn: Warn | None) -> datetime:
    if match := re.search(r"(?:^|\s|(?<=\d)(?=UTC$))([a-z][a-z]\S*)$", clock[:_MAX_LENGTH], re.I):
        if match[1].lower() in ("am", "pm"):
            raise invalid(text, "must use the 24-hour clock.")
        clock, zone = clock[: match.start()], parse_zone(match[1])
    if "W" not in day.upper():
        day = "-".join(part.zfill(2) for part in re.split(r"[-/.]", day))
    clock = re.sub(r"(?<![\d.,])\d(?!\d)", r"0\g<0>", re.sub(r"\s+(?=[Zz+-])", "", clock.strip()))
    try:
        timestamp = datetime.fromisoformat(f"{day}T{clock or '00:00'}".upper())
    except ValueError:
        raise invalid(text, "is not a valid date or time, such as 2026-05-01 or 2026-05-01T12:00Z.") from None
    if timestamp.tzinfo is None:
        timestamp = timestamp.replace(tzinfo=zone)
        if clock and timestamp.utcoffset() != timestamp.replace(fold=1).utcoffset():
            ambiguous(
                warn,
                f"{quote(text)} is skipped or repeated by a clock change in {zone}.",
                reading=f"Using {timestamp.isoformat()}.",
                advice="Add a UTC offset.",
            )
    return timestamp.astimezone(UTC)


def parse_zone(text: str) -> ZoneInfo:
    """Return an IANA time zone. Its ``key`` is the name in the standard spelling."""
    name = clean(text).replace(" ", "_")
    # Some systems accept "localtime", but it can mean a different zone on each machine.
    if name.lower() != "localtime":
        with suppress(LookupError, ValueError, OSError):
            return ZoneInfo(name)
    names = _zone_names()
    if name.lower() in names:
        return ZoneInfo(names[name.lower()])
    cities = {key.rpartition("/")[2]: zone for key, zone in sorted(names.items()) if "/" in key}
    match = cities.get(name.lower()) or ("/" in name and suggest(name, names.values()))
    hint = f"Did you mean {match!r}?" if match else "Use an IANA name such as 'Europe/Berlin'."
    if not names:
        hint = "This system has no time zone database. Install the tzdata package."
    raise ParseError(f"Unknown time zone {quote(text)}. {hint}")


@cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones() - {"localtime"}}
