"""Describe the time zones in a job's arguments, whose JSON has only each ``datetime``'s offset from UTC.

A description maps each offset, in seconds, to the zones of the values that have it. If those differ, it lists one for
each value, with ``None`` for a fixed offset. For a meeting in Berlin in January, it is ``{"3600": ["Europe/Berlin"]}``.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Mapping
from copy import copy
from dataclasses import fields, is_dataclass, replace
from datetime import datetime, timedelta, timezone
from itertools import cycle
from operator import is_
from typing import Any, TypeAlias
from zoneinfo import ZoneInfo

from django_belay.contract.pydantic_models import is_model, model_fields
from django_belay.exceptions import InvalidInput

Zones: TypeAlias = dict[str, list[str | None]]
_Convert: TypeAlias = Callable[[datetime], datetime]

_SCALARS = frozenset({str, int, float, bool, type(None)})


def describe_zones(arguments: Mapping[str, Any]) -> Zones:
    """Return the description of valid arguments. It is empty unless a ``datetime`` has a ``ZoneInfo``."""
    found: dict[str, list[str | None]] = defaultdict(list)

    def note(value: datetime) -> datetime:
        found[_get_offset(value)].append(value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None)
        return value

    _convert_named(arguments, note)
    return {offset: keys[:1] if len(set(keys)) == 1 else keys for offset, keys in found.items() if any(keys)}


def restore_zones(arguments: Mapping[str, Any], zones: Zones) -> dict[str, Any]:
    """Return decoded arguments with their zones, or raise ``InvalidInput`` if this machine lacks one."""
    remaining = {offset: cycle(keys) for offset, keys in zones.items()}

    def restore(value: datetime) -> datetime:
        keys = remaining.get(_get_offset(value))
        key = next(keys) if keys else None
        return value if key is None else _move_to(value, _load_zone(key))

    return {**arguments, **_convert_named(arguments, restore)}


def _get_offset(value: datetime) -> str:
    return f"{(value.utcoffset() or timedelta()).total_seconds():.0f}"


def _load_zone(key: str) -> ZoneInfo:
    try:
        return ZoneInfo(key)
    except LookupError, ValueError, OSError:
        message = "has a time zone that this machine doesn't know. Install or upgrade the tzdata package."
        raise InvalidInput(message, path="input") from None


def _move_to(value: datetime, zone: ZoneInfo) -> datetime:
    """Return the same instant in a zone. It keeps even a local time that the zone skips."""
    for fold in (0, 1):
        local = value.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == value.utcoffset():
            return local
    return value.astimezone(zone)  # The zone's rules have changed.


def _convert(value: Any, convert: _Convert) -> Any:
    """Convert each aware ``datetime``, in an order that storing the value doesn't change. Copy only what changes."""
    cls = type(value)  # isinstance() would evaluate lazy objects.
    if issubclass(cls, datetime):
        return value if value.tzinfo is None else convert(value)
    if issubclass(cls, dict):
        keys, items = _convert_all(value, convert), _convert_all(value.values(), convert)
        if keys is None and items is None:
            return value
        changed = copy(value)
        changed.clear()
        changed.update(dict(zip(keys or value, items or value.values(), strict=True)))
        return changed
    if issubclass(cls, (list, tuple, deque, set, frozenset)):
        is_set = issubclass(cls, (set, frozenset))
        items = _convert_all(sorted(value, key=_describe_member) if is_set else value, convert)
        if items is None:
            return value
        is_named_tuple = issubclass(cls, tuple) and hasattr(cls, "__match_args__")
        return cls(*items) if is_named_tuple else cls(items)
    if issubclass(cls, Mapping) and not is_dataclass(cls):  # The job gets it as a dictionary.
        members = dict(value)
        changed = _convert(members, convert)
        return value if changed is members else changed
    return _convert_fields(value, convert) if is_model(cls) or is_dataclass(cls) else value


def _convert_all(values: Any, convert: _Convert) -> list[Any] | None:
    """Return the converted values, or ``None`` if none has changed."""
    converted = [item if type(item) in _SCALARS else _convert(item, convert) for item in values]
    return None if all(map(is_, converted, values, strict=False)) else converted


def _convert_named(values: Mapping[str, Any], convert: _Convert) -> dict[str, Any]:
    """Return the values that have changed."""
    changed = {}
    for name in sorted(values):
        value = values[name]
        if type(value) not in _SCALARS and (converted := _convert(value, convert)) is not value:
            changed[name] = converted
    return changed


def _convert_fields(value: Any, convert: _Convert) -> Any:
    is_pydantic = is_model(type(value))
    names = model_fields(type(value)) if is_pydantic else [one.name for one in fields(value) if one.init]
    changes = _convert_named({name: getattr(value, name, None) for name in names}, convert)
    if not changes:
        return value
    if not is_pydantic:
        return replace(value, **changes)  # __post_init__() may compute other fields from these.
    changed = copy(value)
    for name, item in changes.items():
        object.__setattr__(changed, name, item)
    return changed


def _describe_member(member: Any) -> str:
    """Return a key to sort a set by, which is the same with and without zones."""
    return repr(
        _convert(
            member, lambda value: value.replace(tzinfo=timezone(value.utcoffset() or timedelta()), fold=0)
        )
    )
