"""Internal. Parse the text that people type into commands, admin forms and settings.

Each function ignores surrounding whitespace and letter case. It raises ``ParseError`` for text that is
invalid or has more than one plausible meaning. Given a ``warn`` callback, a function reports some
ambiguities to it and continues.
"""

import difflib
import json
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta, tzinfo
from decimal import Decimal
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo, available_timezones

from django_belay.contract import json_encoding
from django_belay.contract.json_value import JsonError, loads
from django_belay.contract.money import MAX_BIGINT, to_micros
from django_belay.exceptions import BelayError
from django_belay.utils.masking import mask_secrets

Warn = Callable[[str], None]

# ASCII whitespace, no-break spaces, the zero-width space and the byte order mark.
_BLANK = " \t\r\n\f\v\u00a0\u202f\u200b\ufeff"
_SPELLINGS = {"canceled": "cancelled"}
_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "no", "n", "off", "0"), False),
}

# Every process loads this module and few use these patterns, so they are compiled on first use.
_NUMBER = r"(?i)[+-]?(\d{1,30}(_\d{1,30}){0,9}(\.\d{0,30})?|\.\d{1,30})(e[+-]?\d{1,2})?"
_GROUPED = r"[+-]?[1-9]\d{0,2}([, \u00a0\u202f]\d{3})+(\.\d+)?"
_SEPARATORS = r"[, \u00a0\u202f]"
_ONE_GROUP = r"[+-]?[1-9]\d{0,2}([.,])\d{3}"
_CURRENCY = r"(?i)^(us)?\$|^usd|(usd|\$)$"
_SIZE = r"(?is)(.*?)(?:([kmgt])(?:i?b|i)?|(b))?"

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
_PART = r"(?i)([\d.][\d.,_]*)\s*([a-z]+)[\s,]*"
_PER = r"(?i)/|\bper\b"
# The period of one rate, and the number of the next.
_BETWEEN_RATES = r"(?i)(.{1,40}?)(?:[\s,;+&|]|\band\b){1,10}(\d[\d,._]*)"
_DAYS = {"yesterday": -1, "today": 0, "tomorrow": 1}
_RELATIVE = r"(?is)(?:(?P<later>(?:now\s*)?\+|in\s)|(?P<earlier>(?:now\s*)?-))?(.*?)(\sago)?"
_ISO_DATE = r"(?i)\d{4}(?:[-/.]\d\d?[-/.]\d\d?|\d{4}|-?W\d\d(?:-?\d)?)(?=$|[T\s]|\D\d\d[\d:.,Z+-]*$)"
_YEAR_LAST = r"\d\d?([-/.])\d\d?\1\d\d"
_COMPACT_DATE = r"(19[7-9]|20\d)\d(0[1-9]|1[0-2])(0[1-9]|[12]\d|3[01])"
# YYYYDDMM, DDMMYYYY, MMDDYYYY, a date with a time, or a Unix timestamp.
_DATE_LIKE = r"20[2-9]\d[0-3]\d[0-3]\d|[0-3]\d[0-3]\d20[2-9]\d|\d{10,}"


class ParseError(BelayError, ValueError):
    """Typed text is invalid or ambiguous. The message consists of complete sentences."""


def _invalid(text: str, problem: str) -> ParseError:
    """Return an error whose message starts with the quoted text."""
    return ParseError(f"{_quote(text)} {problem}")


def _ambiguous(warn: Warn | None, problem: str, *, reading: str, advice: str = "") -> None:
    """Report the reading that is used for ambiguous text. Without ``warn``, raise an error instead."""
    if warn is None:
        raise ParseError(f"{problem} {advice}".rstrip())
    warn(f"{problem} {reading} {advice}".rstrip())


def _quote(text: str) -> str:
    """Quote text for an error message, shortened and without passwords."""
    return f"{mask_secrets(repr(text[:1000])):.80}"


def clean(text: str) -> str:
    """Remove the invisible characters that copying, files and environment variables add around a value."""
    return text.strip(_BLANK)


def parse_name(text: str) -> str:
    """Parse a case-sensitive name. Reject an empty one, which usually comes from an unset shell variable."""
    if not (name := clean(text)):
        raise ParseError("The value is empty.")
    return name


def parse_list(text: str) -> list[str]:
    """Parse one or more names that are separated by commas or line breaks, omitting duplicates."""
    items = [name for item in text.replace("\n", ",").split(",") if (name := clean(item))]
    if not items:
        raise ParseError("The value is empty.")
    return list(dict.fromkeys(items))


def parse_choice[ChoiceT: str](text: str, choices: Collection[ChoiceT]) -> ChoiceT:
    """Return the choice that the text spells."""
    word = clean(text).casefold()
    for choice in choices:
        if choice.casefold() in (word, _SPELLINGS.get(word)):
            return choice
    raise _invalid(text, f"is an invalid choice. {hint_for(word, choices)}")


def parse_boolean(text: str) -> bool:
    """Parse ``true``, ``yes``, ``on``, ``1`` or their opposites."""
    if (value := _BOOLEANS.get(clean(text).lower())) is None:
        raise _invalid(text, "is neither true nor false.")
    return value


def suggest(name: str, known: Collection[str]) -> str | None:
    """Return the known name that is most similar to ``name``, or ``None`` if none is similar."""
    by_folded = {candidate.casefold(): candidate for candidate in known}
    matches = difflib.get_close_matches(name[:255].casefold(), by_folded, n=1)
    return by_folded[matches[0]] if matches else None


def hint_for(name: object, known: Collection[str], default: str | None = None) -> str:
    """Return a sentence that suggests the most similar known name, or else ``default`` or all the names."""
    if (match := suggest(str(name), known)) is not None:
        return f"Did you mean {match!r}?"
    return default or f"Choose from {', '.join(sorted(known))}."


def parse_number(text: str) -> Decimal:
    """Parse a finite decimal number exactly."""
    number = clean(text)
    if (match := re.fullmatch(_ONE_GROUP, number)) and match[1] == ",":
        raise _invalid(text, f"is ambiguous. Write {number.replace(',', '')} or {number.replace(',', '.')}.")
    if re.fullmatch(_GROUPED, number):
        number = re.sub(_SEPARATORS, "", number)
    if not re.fullmatch(_NUMBER, number):
        hint = " Use a point as the decimal separator." if re.search(r"\d,\d", number) else ""
        raise _invalid(text, f"is not a number.{hint}")
    return Decimal(number)


def parse_integer(text: str, *, minimum: int = -MAX_BIGINT - 1, maximum: int = MAX_BIGINT) -> int:
    """Parse an integer, which can have thousands separators."""
    digits = clean(text)
    if (match := re.fullmatch(_ONE_GROUP, digits)) and match[1] == ".":
        raise _invalid(text, "is ambiguous. Write a whole number without a point.")
    if re.fullmatch(_GROUPED, digits):
        digits = re.sub(_SEPARATORS, "", digits)
    if not re.fullmatch(_NUMBER, digits) or (number := Decimal(digits)) != int(number):
        raise _invalid(text, "is not an integer.")
    if number < minimum:
        raise _invalid(text, f"must be at least {minimum:,}.")
    if number > maximum:
        raise _invalid(text, f"must be at most {maximum:,}.")
    return int(number)


def parse_id(text: str) -> int:
    """Parse a job ID such as ``42`` or ``#42``."""
    first, *others = parse_name(clean(text).replace(",", " ")).split() or [text]
    if others:
        raise _invalid(text, "must be a single job ID, without separators.")
    if re.search(r"[\d.]e[+-]?\d", first, re.I):  # As a spreadsheet shows a long number.
        raise _invalid(text, "may have been rounded. Write every digit of the job ID.")
    return parse_integer(first.removeprefix("#"))


def parse_money(text: str) -> Decimal:
    """Parse an amount of US dollars, such as ``1.50`` or ``$1.50``."""
    amount = parse_number(re.sub(_CURRENCY, "", clean(text)))
    try:
        to_micros(amount)
    except ValueError:
        raise _invalid(
            text, "must be from 0 to 9 trillion dollars, with at most six decimal places."
        ) from None
    return amount


def parse_size(text: str, *, unit: int = 1) -> int:
    """Parse a size such as ``512MB`` or ``1.5 GiB`` as bytes. All prefixes are powers of 1,024.

    ``unit`` is the number of bytes that a number without a unit counts.
    """
    match = re.fullmatch(_SIZE, clean(text))
    if match is None or not match[1][:1].isdigit():
        raise _invalid(text, "is not a size such as 512MB or 2GB.")
    number, prefix, in_bytes = match.groups()
    if prefix:
        return int(parse_number(number) * 1024 ** ("kmgt".index(prefix.lower()) + 1))
    return parse_integer(number) * (1 if in_bytes else unit)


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
                    raise _invalid(text, f"needs a unit, as in {value}s, {value}m, {value}h or {value}d.")
                return unit * float(parse_number(value))
            if value and not re.sub(_PART, "", value):
                return _add_parts(text, re.findall(_PART, value))
        except OverflowError:
            raise _invalid(text, "is too long a duration.") from None
    raise _invalid(text, "is not a duration such as 90s, 5m, 1h30m or 7d.")


def _add_parts(text: str, parts: list[tuple[str, str]]) -> timedelta:
    if [name for _, name in parts] == ["M"]:
        raise _invalid(text, "could mean minutes or months. Use m for minutes, or a number of days.")
    amounts: dict[timedelta, float] = {}
    for number, name in parts:
        if (size := _UNITS.get(name.lower())) is None:
            raise _invalid(text, "has an unknown unit. Use ms, s, m, h, d or w.")
        if size in amounts:
            raise _invalid(text, "repeats a unit.")
        amounts[size] = float(parse_number(number))
    return sum((size * amount for size, amount in amounts.items()), timedelta())


def is_rate(text: str) -> bool:
    """Return whether the text has a period, rather than being a plain number."""
    return re.search(_PER, text) is not None


def parse_rate(text: str) -> tuple[int, int]:
    """Parse a rate such as ``100/m``, ``100 per 5 min`` or ``100/60``. Return its units and seconds.

    A number below 1 means one unit in a longer period, which is rounded up to whole seconds.
    """
    parts = re.split(_PER, text)
    if rates := _split_rates(parts):
        listed = ", ".join(f'"{rate}"' for rate in rates)
        raise _invalid(
            text,
            f'has several rates. Write [{listed}] in BELAY["RATES"], for a step. A queue has only one rate.',
        )
    if len(parts) != 2 or not all(map(clean, parts)):
        raise _invalid(text, "is not a rate such as 100/m, 10/s or 100/30s.")
    if "." in parts[0] and not re.fullmatch(_ONE_GROUP, clean(parts[0])):
        number, period_s = parse_number(parts[0]), parse_period(parts[1])
        numerator, denominator = number.as_integer_ratio()
        if 0 < number < 1:
            return 1, -(-period_s * denominator // numerator)  # Rounded up.
        if number > 1 and denominator > 1:  # The exact rate allows a larger burst.
            lower, exact = (
                f"{int(number)}/{period_s}s",
                f"{numerator}/{denominator * period_s}s",
            )
            raise _invalid(text, f"must have a whole number, or one below 1. Write {lower} or {exact}.")
    try:
        return parse_integer(parts[0], minimum=0), parse_period(parts[1])
    except ParseError as error:
        raise ParseError(f"{error} Write a rate such as 100/m, 10/s or 100/30s.") from None


def _split_rates(parts: list[str]) -> list[str]:
    """Return the rates of a text such as ``3/s, 60/h``, given its parts around the slashes, if it has several."""
    numbers, periods = [parts[0]], []
    for part in parts[1:-1]:
        match = re.fullmatch(_BETWEEN_RATES, clean(part))
        if match is None:
            return []
        periods.append(match[1])
        numbers.append(match[2])
    if not periods:
        return []
    rates = [
        f"{clean(number)}/{clean(period)}"
        for number, period in zip(numbers, [*periods, parts[-1]], strict=True)
    ]
    try:
        for rate in rates:
            parse_rate(rate)
    except ParseError:
        return []
    return rates


def parse_period(text: str) -> int:
    """Parse a rate's period, such as ``60``, ``5m`` or ``hour``, as seconds."""
    period = clean(text)
    seconds, rest = divmod(parse_duration(f"1{period}" if period.lower() in _UNITS else period), SECOND)
    if rest or not seconds:
        raise _invalid(text, "is not a period of one or more whole seconds.")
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
        if re.match(_YEAR_LAST, value):
            raise _invalid(text, "is ambiguous. Write the date as YYYY-MM-DD.")
        is_date = len(value) == 8 and (unit is None or re.fullmatch(_COMPACT_DATE, value))
        if value.isdigit() and not is_date:
            if re.fullmatch(_DATE_LIKE, value):
                _ambiguous(
                    warn if len(value) == 8 else None,
                    f"{_quote(text)} could be a date or a duration.",
                    reading="Using it as a duration.",
                    advice=f"Write YYYY-MM-DD or {value:.20}s.",
                )
        elif match := re.match(_ISO_DATE, value):
            clock = value[match.end() + 1 :]
            if value[match.end() :].startswith(("+", "-")):
                problem = f"{_quote(text)} could end with a time or a UTC offset."
                _ambiguous(warn, problem, reading="Using it as a time.", advice="Put T before a time.")
            return _parse_absolute(text, match[0], clock, zone, warn)
        return now + _parse_offset(text, past=past, unit=unit)
    except OverflowError:
        raise _invalid(text, "is out of range.") from None


def _parse_offset(text: str, *, past: bool, unit: timedelta | None) -> timedelta:
    match = re.fullmatch(_RELATIVE, clean(text))
    if (
        match is None
        or (match["later"] and match[4])
        or not re.match(r"\s*(\.?\d[^:-]*$|[Pp][Tt\d])", match[3])
    ):
        raise _invalid(text, "is not a time. Use now, a duration (90m, 2h, 7d), a date or 2026-05-01T12:00Z.")
    duration = parse_duration(match[3], unit=unit)
    return -duration if match["earlier"] or match[4] or (past and not match["later"]) else duration


def _parse_absolute(text: str, day: str, clock: str, zone: tzinfo, warn: Warn | None) -> datetime:
    if match := re.search(r"(?:^|\s|(?<=\d)(?=UTC$))([a-z][a-z]\S*)$", clock[:_MAX_LENGTH], re.I):
        if match[1].lower() in ("am", "pm"):
            raise _invalid(text, "must use the 24-hour clock.")
        clock, zone = clock[: match.start()], parse_zone(match[1])
    if "W" not in day.upper():
        day = "-".join(part.zfill(2) for part in re.split(r"[-/.]", day))
    clock = re.sub(r"(?<![\d.,])\d(?!\d)", r"0\g<0>", re.sub(r"\s+(?=[Zz+-])", "", clock.strip()))
    try:
        timestamp = datetime.fromisoformat(f"{day}T{clock or '00:00'}".upper())
    except ValueError:
        raise _invalid(
            text, "is not a valid date or time, such as 2026-05-01 or 2026-05-01T12:00Z."
        ) from None
    if timestamp.tzinfo is None:
        timestamp = timestamp.replace(tzinfo=zone)
        if clock and timestamp.utcoffset() != timestamp.replace(fold=1).utcoffset():
            _ambiguous(
                warn,
                f"{_quote(text)} is skipped or repeated by a clock change in {zone}.",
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
    raise ParseError(f"Unknown time zone {_quote(text)}. {hint}")


@cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones() - {"localtime"}}


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or the UTF-16 that Windows programs write, and remove any byte order mark."""
    try:
        return data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise ParseError(f"The text is not valid UTF-8 at byte {error.start:,}. Save it as UTF-8.") from None


def parse_json(data: str | bytes, *, warn: Warn | None = None, in_shell: bool = False) -> Any:
    """Parse one JSON value. Error messages omit values, which may be secret.

    A repeated key is ambiguous, because only its last value is kept.
    """
    text = data if isinstance(data, str) else decode_text(data)
    if not clean(text):
        raise ParseError("Expected JSON, but the input is empty.")
    # Keep leading line breaks, so that an error has the right line number.
    text = text[: text.index(clean(text))].count("\n") * "\n" + clean(text)
    try:
        value = loads(text.encode("utf-8", "surrogatepass"))
    except JsonError as error:
        problem = error.message.removeprefix("not valid JSON: ")
        raise ParseError(f"The input is not valid JSON: {problem}.{_json_hint(text, in_shell)}") from None
    json.loads(text, object_pairs_hook=lambda pairs: _check_keys(pairs, warn))
    return value


def _check_keys(pairs: list[tuple[str, Any]], warn: Warn | None) -> None:
    seen = set()
    for key, _ in pairs:
        if key in seen:
            problem = f"The JSON key {_quote(key)} appears more than once in an object."
            _ambiguous(warn, problem, reading="Using the last value.")
        seen.add(key)


def _json_hint(text: str, in_shell: bool) -> str:
    if any(word in text for word in ("True", "False", "None")):
        return " Write true, false and null in lowercase, and put strings in double quotes."
    if ('"' not in text and any(map(str.isalpha, text))) or "\u201c" in text or "\u201d" in text:
        hint = ' Put keys and strings in straight double quotes (").'
        return f"{hint} Check that your shell keeps them." if in_shell else hint
    return ""


def parse_queue_option(key: str, value: Any) -> Any:
    """Parse the strings in an option's value for ``queue_opts``. Other values and options are unchanged."""
    if isinstance(value, Mapping) and key in ("limit", "rate"):
        return {name: parse_queue_option(f"{key}.{name}", item) for name, item in value.items()}
    return (
        _QUEUE_OPTION_PARSERS[key](value)
        if isinstance(value, str) and key in _QUEUE_OPTION_PARSERS
        else value
    )


def _parse_limit(text: str) -> int | dict[str, int]:
    minimum, dash, maximum = clean(text).replace("\u2013", "-").partition("-")
    if not dash or not minimum:
        return parse_integer(text)
    return {"min": parse_integer(minimum), "max": parse_integer(maximum)}


def _parse_partition(text: str) -> list[str]:
    column, colon, key = text.partition(":")
    if not colon:
        raise _invalid(text, "must be input:KEY or meta:KEY.")
    return [parse_choice(column, ("input", "meta")), parse_name(key)]


_QUEUE_OPTION_PARSERS: dict[str, Callable[[str], Any]] = {
    **dict.fromkeys(
        ("limit.min", "limit.max", "global_limit", "rate.allowed", "rate.estimate"), parse_integer
    ),
    "limit": _parse_limit,
    "rate": lambda text: dict(zip(("allowed", "period"), parse_rate(text), strict=True)),
    "rate.period": parse_period,
    **dict.fromkeys(("rate.strict", "rate.per_key"), parse_boolean),
    "partition": _parse_partition,
}
