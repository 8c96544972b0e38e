"""Convert typed queue options to the JSON structure that ``queue_opts`` validates."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from django_belay.contract.parsing.numbers import parse_integer
from django_belay.contract.parsing.times import parse_period, parse_rate
from django_belay.contract.parsing.words import clean, invalid, parse_choice, parse_name


def parse_queue_option(key: str, value: Any) -> Any:
    """Parse the strings in an option's value. Return other values and unknown options unchanged."""
    if isinstance(value, Mapping) and key in ("limit", "rate"):
        return {name: parse_queue_option(f"{key}.{name}", item) for name, item in value.items()}
    return _PARSERS[key](value) if isinstance(value, str) and key in _PARSERS else value


def _parse_limit(text: str) -> int | dict[str, int]:
    minimum, dash, maximum = clean(text).replace("\u2013", "-").partition("-")
    if not dash or not minimum:
        return parse_integer(text)
    return {"min": parse_integer(minimum), "max": parse_integer(maximum)}


def _parse_partition(text: str) -> list[str]:
    column, colon, key = text.partition(":")
    if not colon:
        raise invalid(text, "must be input:KEY or meta:KEY.")
    return [parse_choice(column, ("input", "meta")), parse_name(key)]


_PARSERS: dict[str, Callable[[str], Any]] = {
    **dict.fromkeys(
        ("limit.min", "limit.max", "global_limit", "rate.allowed", "rate.estimate"), parse_integer
    ),
    "limit": _parse_limit,
    "rate": lambda text: dict(zip(("allowed", "period"), parse_rate(text), strict=True)),
    "rate.period": parse_period,
    "partition": _parse_partition,
}
