"""Describe the standard types that JSON changes in a step's value, so that every run gets them back.

The value itself stays plain JSON. Its *types* are stored beside it, and have one of these forms:

- ``None``, if JSON changes nothing that can be restored.
- The tag of a scalar, such as ``"Decimal"``. A ``datetime`` adds its zone, as in ``"datetime Europe/Vienna"``.
- The tag of a container, followed by a pair for each of the types among its items: those types, and the start and
  the stop of each run of items that have them. A dictionary's items are its values, in their stored order.

For example, ``[Decimal(1), Decimal(2), None]`` is stored as ``["1", "2", null]`` with ``["list", ["Decimal", [0, 2]]]``.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from django_belay.contract.job import JSON
from django_belay.contract.json_encoding import parse_duration, to_json_type
from django_belay.contract.json_value import DICT_TYPES, JsonError
from django_belay.contract.lazy import is_lazy
from django_belay.contract.pydantic_models import is_model
from django_belay.inputs.scalars import TypeCodec
from django_belay.records.reserved import HEADER_MARKER
from django_belay.records.stable_sets import StableFrozenSet, StableSet
from django_belay.records.step_history import unwrap
from django_belay.utils.boundary import Real

#: The class and the parser of each tag. A subclass comes before its base.
_SCALARS: Final[dict[str, tuple[type, Callable[[str], Any]]]] = {
    "Decimal": (Decimal, Decimal),
    "UUID": (UUID, UUID),
    "datetime": (Real.datetime, Real.datetime.fromisoformat),
    "date": (Real.date, Real.date.fromisoformat),
    "time": (time, time.fromisoformat),
    "timedelta": (timedelta, parse_duration),
}
_COLLECTIONS: Final = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_RESTORED: Final = _COLLECTIONS | {"set": StableSet, "frozenset": StableFrozenSet}


def describe_types(value: Any) -> Any:
    """Return the types of a value that can be stored. A subclass counts as its base, and a dataclass as a dictionary."""
    if (
        value is None
        or isinstance(value, str | int | float | Enum)
        or is_lazy(value)
        or is_model(type(value))
    ):
        return None
    for tag, (cls, _) in _SCALARS.items():
        if isinstance(value, cls):
            zone = getattr(getattr(value, "tzinfo", None), "key", None) if tag == "datetime" else None
            return f"{tag} {zone}" if zone else tag
    tag = next((tag for tag, cls in _COLLECTIONS.items() if isinstance(value, cls)), "dict")
    items: Any = value if isinstance(value, (list, tuple, *DICT_TYPES)) else to_json_type(value)
    runs: dict[Any, list[int]] = {}
    for index, item in enumerate(items.values() if tag == "dict" else items):
        types = describe_types(item)
        if types is not None:
            bounds = runs.setdefault(types, [])
            if bounds and bounds[-1] == index:
                bounds[-1] += 1
            else:
                bounds += index, index + 1
    if not runs and tag in ("list", "dict"):
        return None
    return tag, *((types, tuple(bounds)) for types, bounds in runs.items())


def restore_types(data: JSON, types: Any) -> Any:
    """Return a stored value with its types. This doesn't change ``data``."""
    if types is None:
        return data
    if isinstance(types, str):
        tag, _, zone = types.partition(" ")
        value = _SCALARS[tag][1](data)
        return _place_in_zone(value, zone) if zone else value
    tag, *runs = types
    items = list(data.values() if tag == "dict" else data)
    for item_types, bounds in runs:
        for start, stop in zip(bounds[::2], bounds[1::2], strict=True):
            items[start:stop] = [restore_types(item, item_types) for item in items[start:stop]]
    if tag == "dict":
        return dict(zip(data, items, strict=True))
    with suppress(TypeError):  # The dataclasses in a set have become dictionaries.
        return _RESTORED[tag](items)
    return items


def _place_in_zone(value: datetime, key: str) -> datetime:
    """Keep both the local time and the offset. ``astimezone()`` would move a time that a clock change skips."""
    with suppress(ZoneInfoNotFoundError, ValueError):
        for fold in (0, 1):
            local = value.replace(tzinfo=ZoneInfo(key), fold=fold)
            if local.utcoffset() == value.utcoffset():
                return local
    return value


def decode_result(record: JSON, codec: TypeCodec) -> Any:
    """Return the value in a ``@step`` call's decoded record. Raise ``JsonError`` if it doesn't match the annotation."""
    value = unwrap(record)
    types = None if value is record else record[HEADER_MARKER].get("types")
    if types:
        with suppress(JsonError):  # The step may have gained an annotation, which then gives the types.
            return codec.decode(restore_types(value, types))
    return codec.decode(value)
