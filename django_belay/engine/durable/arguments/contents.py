"""Read what a value holds, without running the project's code or evaluating lazy objects.

*Plain data* is a scalar, a collection, a dataclass or a Pydantic model. A *plain object* holds only such data, model
instances and other plain objects, unlike a *client*, which also has a lock, a connection or a function.
"""

import dataclasses
import inspect
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from logging import Logger, LoggerAdapter
from pathlib import PurePath
from types import BuiltinMethodType, FunctionType, MemberDescriptorType, MethodType, SimpleNamespace
from typing import Any
from uuid import UUID

from django_belay._compat.cpython import read_closure
from django_belay._compat.tables import find_table_type, sample_table
from django_belay.engine.caller.sequences import StepInfo
from django_belay.engine.durable.arguments.fingerprints import (
    UNKNOWN,
    context_types,
    describe,
    fingerprint,
    is_lazy_attribute,
    is_read_only_mapping,
)
from django_belay.utils.boundary import Real
from django_belay.utils.models import is_model

#: The common types that a fingerprint describes fully and that a step cannot change.
SCALARS = frozenset(
    [str, int, float, bool, bytes, Decimal, UUID, Real.date, Real.datetime, time, timedelta, type(None)]
)
JSON_SCALARS = (str, int, float, bool, type(None))
_COLLECTIONS = (dict, list, tuple, set, frozenset, deque)
_DATA_TYPES = (*SCALARS, *_COLLECTIONS, Enum, PurePath)
# A logger leads to all others in its process, and an adapter often describes the run.
_LOGGERS = (Logger, LoggerAdapter)
FUNCTION_TYPES = (FunctionType, MethodType, BuiltinMethodType, partial)
#: The number of items that an outline has at most, and the number of characters that it has of a text.
MAX_ITEMS, _MAX_TEXT = 200, 1_000


class _Summary(str):
    """Stands for a table or a container whose items an outline omits."""


def outline(value: Any, room: int = MAX_ITEMS, instances: list[Any] | None = None) -> Any:
    """Return a copy of the public data in a value, at a cost that doesn't depend on its size.

    A container that has more than ``room`` items is reduced to its length. Otherwise its items share the remaining room
    equally, so that their order doesn't matter. A saved model instance is reduced to its key, and added to ``instances``.
    """
    cls = type(value)
    if cls in SCALARS:
        return [len(value), value[:_MAX_TEXT]] if cls in (str, bytes) and len(value) > _MAX_TEXT else value
    if (cls is dict or cls is list) and not 0 < len(value) <= room:  # A shortcut for the commonest case.
        return _Summary(f"{len(value)} items") if value else cls()
    if is_model(value):
        is_saved = not value._state.adding
        if is_saved and instances is not None:
            instances.append(value)
        return describe(value) if is_saved else value._meta.label
    if issubclass(cls, (*_COLLECTIONS, bytearray)) or is_read_only_mapping(value):
        if len(value) > room:
            return _Summary(f"{len(value)} items")
    elif _is_own(cls) or issubclass(cls, _LOGGERS):
        return UNKNOWN
    elif find_table_type(value):
        return _Summary(fingerprint([outline(cell, 0) for cell in sample_table(value, room or 1)]))
    items = read_items(value)
    if items is None and is_plain_object(value):
        items = read_public(value)
    if items is None:
        return describe(value)
    if len(items) > room:
        return _Summary(f"{len(items)} items")
    share = (room - len(items)) // (sum(type(item) not in SCALARS for item in items.values()) or 1)
    parts = {key: outline(item, share, instances) for key, item in items.items()}
    if issubclass(cls, (set, frozenset)):
        is_whole = None not in _iter_items(list(parts.values()), "", is_listed=True)
        return set(map(describe, parts.values())) if is_whole else _Summary(f"{len(items)} items")
    return list(parts.values()) if issubclass(cls, (list, tuple, deque)) else parts


def count_items(data: Any) -> Counter[str] | None:
    """Count the hashes of the keys in an outline, and of the values in its lists and sets, unless it omits some."""
    items = list(_iter_items(data, "", is_listed=False))
    return None if None in items else Counter(map(fingerprint, items))


def _iter_items(data: Any, path: str, *, is_listed: bool) -> Iterator[str | None]:
    if type(data) is dict:
        for key, item in data.items():
            yield (inner := f"{path}/{describe(key)}")
            yield from _iter_items(item, inner, is_listed=is_listed)
    elif type(data) in (list, set):
        for item in data:
            yield from _iter_items(item, path, is_listed=True)
    elif type(data) is _Summary:
        yield None
    elif is_listed:
        yield f"{path}={describe(data)}"


def is_plain_object(value: object, depth: int = 2) -> bool:
    """Like ``holds_only_data()``, but also allow loggers, the job's context and a few levels of such objects."""
    if not is_python_object(value) or callable(value) or _is_own(type(value)):
        return False
    if any(str(base.__module__).startswith("django.") for base in type(value).__mro__):
        return False  # An email, for one, keeps the connection that has sent it.
    state = read_state(value)
    has_public = not all(str(name).startswith("_") for name in state)  # An asyncio.Event has none.
    return has_public and all(is_inert(item, depth) for item in state.values())


def is_inert(value: object, depth: int = 2) -> bool:
    """Return whether an object can hold this value without being a client."""
    cls = type(value)
    if cls in SCALARS or _has_data_type(value) or issubclass(cls, _LOGGERS) or _is_own(cls):
        return True
    return bool(find_table_type(value)) or (depth > 0 and is_plain_object(value, depth - 1))


def _is_own(cls: type) -> bool:
    """Return whether a class belongs to this package or describes a single run, as that of ``ctx`` does."""
    return cls in context_types or str(cls.__module__).startswith("django_belay.")


def read_public(value: object) -> dict[str, Any]:
    """Return an object's attributes, except for private ones and cached properties."""
    items = read_state(value).items()
    return {key: item for key, item in items if not (key.startswith("_") or is_lazy_attribute(value, key))}


def read_state(value: Any) -> dict[str, Any]:
    """Return an object's attributes and slots, or the variables that a function has without being passed them."""
    cls = type(value)
    if find_table_type(value):
        return {"cells": value}
    if cls not in FUNCTION_TYPES:
        attributes = read_attributes(value)
        return attributes | read_slots(value) if hasattr(cls, "__slots__") else attributes
    if cls is partial:
        return {"function": value.func}
    if cls is not FunctionType:
        return {type(value.__self__).__name__.lower(): value.__self__}
    if "__wrapped__" in vars(value):  # A decorator's own variables serve the whole process.
        return {"function": inspect.unwrap(value)}
    return {} if str(value.__module__).startswith("django_belay.") else read_closure(value)


def list_functions(function: object) -> list[object]:
    """Return a function, and those that it can reach through its variables."""
    functions = [function]
    for one in functions:  # The list grows during the loop.
        for item in read_state(one).values():
            if type(item) in FUNCTION_TYPES and not any(item is known for known in functions):
                functions.append(item)
    return functions


def read_slots(value: object) -> dict[str, object]:
    slots = {}
    for cls in type(value).__mro__:
        if _is_own(cls):  # The job's context holds the state of the run.
            continue
        for name, member in vars(cls).items():
            if type(member) is MemberDescriptorType and not name.startswith("__"):
                with suppress(AttributeError):  # The slot has no value yet.
                    slots[name] = member.__get__(value)
    return slots


def holds_only_data(value: object) -> bool:
    """Return whether every attribute has a data type, unlike a client's lock, session or function."""
    return is_python_object(value) and all(map(_has_data_type, read_state(value).values()))


def _has_data_type(value: object) -> bool:
    if issubclass(type(value), _DATA_TYPES) or is_model(value) or is_read_only_mapping(value):
        return True
    return _list_fields(type(value)) is not None


def list_parts(value: object) -> list[object]:
    """Return a value and everything that its plain data holds, except for scalars."""
    pending, parts = [value], {}
    for item in pending:
        # A StepInfo holds only scalars, and reading its key would record that the step has used it.
        if type(item) not in SCALARS and type(item) is not StepInfo and id(item) not in parts:
            parts[id(item)] = item
            pending += (read_items(item) or {}).values()
    return list(parts.values())


def is_array(value: object) -> bool:
    """Return whether a value follows NumPy's array protocol, as a DataFrame does."""
    return hasattr(type(value), "__array__") and hasattr(type(value), "__len__")


def read_items(value: Any) -> dict[Any, Any] | None:
    """Return a shallow copy of the contents of a collection, dataclass or Pydantic model."""
    cls = type(value)  # isinstance() would evaluate lazy objects and accept mocks.
    if issubclass(cls, dict):
        return dict(dict.items(value))
    if issubclass(cls, _COLLECTIONS):
        return dict(enumerate(list(value)))
    if is_read_only_mapping(value):
        return dict(value.items())
    names = _list_fields(cls)
    if names is None:
        return None
    return {name: getattr(value, name, None) for name in names if not name.startswith("_")}


def _list_fields(cls: Any) -> list[str] | None:
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls) if field.compare]
    fields = getattr(cls, "model_fields", None)
    return list(fields) if isinstance(fields, dict) else None


def read_attributes(value: object) -> dict[str, Any]:
    """Return a shallow copy of an object's attributes."""
    return dict(vars(value)) if type(value).__dictoffset__ else {}


def is_python_object(value: object) -> bool:
    """Return whether a value keeps its state in attributes that a class written in Python has set."""
    cls = type(value)
    return cls is SimpleNamespace or (inspect.isfunction(cls.__init__) and not issubclass(cls, _DATA_TYPES))
