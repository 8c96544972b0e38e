"""Compute the fingerprint of a step call's arguments.

Fingerprints are stored in step histories. Changing the result for any value breaks unfinished jobs.
"""

import builtins
import dataclasses
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_PREC, Context, Decimal
from enum import Enum
from hashlib import sha256
from pathlib import PurePath
from types import MappingProxyType, MemberDescriptorType
from typing import Any
from uuid import UUID

from django_belay.engine.durable.arguments.legacy.fingerprints import has_old_fingerprints
from django_belay.utils.models import is_model

UNKNOWN = "?"
_MAX_DEPTH = 64
_READ_ONLY_MAPPINGS = (MappingProxyType, getattr(builtins, "frozendict", MappingProxyType))
_EXACT = Context(prec=MAX_PREC)

#: The dataclasses of other packages that describe a single run, and therefore do not count as data.
context_types: set[type] = set()


def fingerprint(value: object) -> str:
    """Return 16 hex digits that identify the data in a value. All objects that are not data are equal."""
    return sha256(describe(value).encode(errors="surrogatepass")).hexdigest()[:16]


def fingerprint_argument(name: str, value: object) -> str:
    """Like ``fingerprint()``, but identify a ``self`` that is not data by the IDs and models that it holds."""
    if name == "self" and describe(value) == UNKNOWN:
        attributes = getattr(value, "__dict__", {}).items()
        value = {
            key: item
            for key, item in attributes
            if key.rpartition("_")[2] in ("id", "pk") or is_model(item)
            # A replay lacks the cached properties that steps have loaded.
            if not is_lazy_attribute(value, key) or has_old_fingerprints()
        }
    return fingerprint(value)


def is_lazy_attribute(value: object, name: str) -> bool:
    """Return whether reading an attribute can set it, as with a cached property or a deferred field."""
    member = getattr(type(value), name, None)
    return hasattr(member, "__get__") and type(member) is not MemberDescriptorType


def is_read_only_mapping(value: object) -> bool:
    return issubclass(type(value), _READ_ONLY_MAPPINGS) and not has_old_fingerprints()


def describe(value: object, parents: tuple[int, ...] = ()) -> str:
    """Return a value's canonical text. An argument that is cyclic, too deep or unreadable is not data."""
    try:
        if id(value) in parents or len(parents) > _MAX_DEPTH:
            raise RecursionError
        if type(value) is str:  # Shortcuts for the commonest types.
            return f"s{len(value)}:{value}"
        if type(value) is int:
            return hex(value)
        return _describe_by_type(value, (*parents, id(value)))
    except Exception:
        if len(parents) > 1:
            raise
        return UNKNOWN


def _describe_by_type(value: Any, parents: tuple[int, ...]) -> str:
    cls = type(value)  # isinstance() would evaluate lazy objects and accept mocks.
    if value is None or cls is bool:
        return str(value)
    if is_model(value):
        label = value._meta.label_lower
        return f"m[s{len(label)}:{label},{describe(value.pk, parents)}]"
    if issubclass(cls, Enum):
        return describe(value.value, parents)
    if issubclass(cls, str):
        return f"s{len(value)}:{value}"
    if issubclass(cls, (int, float)):
        return hex(int(value)) if value % 1 == 0 else float.hex(value)
    if issubclass(cls, dict):
        items = (f"{describe(key, parents)}={describe(item, parents)}" for key, item in dict.items(value))
        return "{" + ",".join(sorted(items)) + "}"
    if issubclass(cls, (list, tuple)):
        return "[" + ",".join(describe(item, parents) for item in value) + "]"
    if issubclass(cls, (set, frozenset)):
        return "<" + ",".join(sorted(describe(item, parents) for item in value)) + ">"
    if issubclass(cls, (bytes, bytearray, memoryview)):
        return "b" + sha256(value).hexdigest()
    if issubclass(cls, Decimal):
        return "d" + _EXACT.to_sci_string(_EXACT.normalize(value))
    if issubclass(cls, datetime) and value.utcoffset() is not None:
        value = value.astimezone(UTC)
    if issubclass(cls, (date, time)):
        return f"t{value.isoformat()}"
    if issubclass(cls, timedelta):
        return f"p{value // timedelta.resolution}"
    if issubclass(cls, (UUID, PurePath)):
        return describe(str(value), parents)
    if is_read_only_mapping(value):
        return _describe_by_type(dict(value.items()), parents)
    if cls in context_types:
        return UNKNOWN
    if (dataclasses.is_dataclass(cls) or hasattr(cls, "model_fields")) and not issubclass(cls, BaseException):
        return "o" + describe(dict(_significant_fields(value, parents)), parents)
    return UNKNOWN


def _significant_fields(value: Any, parents: tuple[int, ...]) -> Iterator[tuple[str, str]]:
    """Describe the public fields of a dataclass or pydantic model that differ from their defaults."""
    cls = type(value)
    fields = getattr(cls, "model_fields", getattr(cls, "__pydantic_fields__", None))
    if fields is None:
        fields = {field.name: field for field in dataclasses.fields(value) if field.compare}
    for name, field in fields.items():
        if field.default_factory in (list, tuple, dict, set, frozenset):
            default = field.default_factory()
        else:
            default = field.default
        if not name.startswith("_"):
            text = describe(getattr(value, name, default), parents)
            if text != (UNKNOWN if default is dataclasses.MISSING else describe(default, parents)):
                yield name, text
    for name, item in (getattr(value, "__pydantic_extra__", None) or {}).items():
        yield name, describe(item, parents)


#: The fingerprint of every object that is not data.
NOT_DATA = fingerprint(object())
