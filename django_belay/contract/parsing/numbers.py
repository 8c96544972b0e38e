"""Parse integers, job IDs, decimal numbers, dollar amounts and sizes."""

from __future__ import annotations

import re
from decimal import Decimal

from django_belay.contract.money import MAX_BIGINT, to_micros
from django_belay.contract.parsing.words import clean, invalid, parse_list

_NUMBER = re.compile(r"[+-]?(\d{1,30}(_\d{1,30}){0,9}(\.\d{0,30})?|\.\d{1,30})(e[+-]?\d{1,2})?", re.I)
_GROUPED = re.compile(r"[+-]?[1-9]\d{0,2}([, \u00a0\u202f]\d{3})+(\.\d+)?")
_SEPARATORS = re.compile(r"[, \u00a0\u202f]")
_ONE_GROUP = re.compile(r"[+-]?[1-9]\d{0,2}([.,])\d{3}")
_CURRENCY = re.compile(r"^(us)?\$|^usd|(usd|\$)$", re.I)
_SIZE = re.compile(r"(.*?)(?:([kmgt])(?:i?b|i)?|(b))?", re.I | re.S)


def parse_number(text: str) -> Decimal:
    """Parse a finite decimal number exactly."""
    number = clean(text)
    if (match := _ONE_GROUP.fullmatch(number)) and match[1] == ",":
        raise invalid(text, f"is ambiguous. Write {number.replace(',', '')} or {number.replace(',', '.')}.")
    if _GROUPED.fullmatch(number):
        number = _SEPARATORS.sub("", number)
    if not _NUMBER.fullmatch(number):
        hint = " Use a point as the decimal separator." if re.search(r"\d,\d", number) else ""
        raise invalid(text, f"is not a number.{hint}")
    return Decimal(number)


def parse_integer(text: str, *, minimum: int = -MAX_BIGINT - 1, maximum: int = MAX_BIGINT) -> int:
    """Parse an integer, which can have thousands separators."""
    digits = clean(text)
    if (match := _ONE_GROUP.fullmatch(digits)) and match[1] == ".":
        raise invalid(text, "is ambiguous. Write a whole number without a point.")
    if _GROUPED.fullmatch(digits):
        digits = _SEPARATORS.sub("", digits)
    if not _NUMBER.fullmatch(digits) or (number := Decimal(digits)) != int(number):
        raise invalid(text, "is not an integer.")
    if number < minimum:
        raise invalid(text, f"must be at least {minimum:,}.")
    if number > maximum:
        raise invalid(text, f"must be at most {maximum:,}.")
    return int(number)


def parse_id(text: str) -> int:
    """Parse a job ID such as ``42`` or ``#42``."""
    first, *others = parse_ids(text)
    if others:
        raise invalid(text, "must be a single job ID.")
    return first


def parse_ids(text: str) -> list[int]:
    """Parse job IDs that are separated by commas or whitespace."""
    if re.fullmatch(r"[1-9]\d?,\d{3}", clean(text)):
        raise invalid(text, "could be one job ID or several. Omit the commas, or replace them with spaces.")
    return [parse_integer(item.removeprefix("#")) for item in parse_list(",".join(text.split()))]


def parse_money(text: str) -> Decimal:
    """Parse an amount of US dollars, such as ``1.50`` or ``$1.50``."""
    amount = parse_number(_CURRENCY.sub("", clean(text)))
    try:
        to_micros(amount)
    except ValueError:
        raise invalid(
            text, "must be from 0 to 9 trillion dollars, with at most six decimal places."
        ) from None
    return amount


def parse_size(text: str, *, unit: int = 1) -> int:
    """Parse a size such as ``512MB`` or ``1.5 GiB`` as bytes. All prefixes are powers of 1,024.

    ``unit`` is the number of bytes that a number without a unit counts.
    """
    match = _SIZE.fullmatch(clean(text))
    if match is None or not match[1][:1].isdigit():
        raise invalid(text, "is not a size such as 512MB or 2GB.")
    number, prefix, in_bytes = match.groups()
    if prefix:
        return int(parse_number(number) * 1024 ** ("kmgt".index(prefix.lower()) + 1))
    return parse_integer(number) * (1 if in_bytes else unit)
