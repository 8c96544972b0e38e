"""Describe what the fingerprint of a step's argument leaves out, and what the step does to the argument.

The hashes are stored in step histories. Changing the result for any value breaks unfinished jobs.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections import deque
from collections.abc import Callable, Collection, Mapping, MappingView, Sequence
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary, WeakValueDictionary

from django_belay.engine.durable.history.fingerprints import context_types, fingerprint, is_model
from django_belay.engine.durable.history.streams import Stream, describe_file, find_streams, is_file

#: The common types that a fingerprint describes fully and that a step cannot change.
SCALARS = frozenset([str, int, float, bool, bytes, Decimal, UUID, type(None)])
_NOT_DATA = fingerprint(object())
# The objects that steps have changed, by ID. Their data depends on which steps this process has run.
_changed: WeakValueDictionary[int, object] = WeakValueDictionary()
# The values that steps have saved, by the ``_state`` of their instance. A later run loads them from the database.
_saved: WeakKeyDictionary[object, dict[str, object]] = WeakKeyDictionary()


class Argument:
    """An argument at the time of the call. ``split`` reads the objects that the engine cannot import.

    Attributes:
        hashes: A hash of the data that identifies the work and one of the other data, if there is either.
        streams: The files and iterators that the step can use through the argument.
    """

    def __init__(
        self, value: object, split: Callable[[Any], tuple[object, object] | None], *, is_self: bool = False
    ) -> None:
        self._value, self._split = value, split
        self._details: list[str] = []
        self._objects: dict[int, tuple[object, list[str]]] = {}
        self._containers: list[tuple[object, dict[Any, Any]]] = []
        # The objects whose attributes the step may set, each with a description of them.
        self._watched = [(value, _snapshot(value))] if is_self and not is_model(value) else []
        self.streams: list[Stream] = []
        self.hashes: list[str] | None = None
        with suppress(Exception):  # An argument that is cyclic or unreadable is not compared.
            identity = self._describe(value, (), is_hidden=False)
            ids = (id(one) for item, _ in self._objects.values() for one in (item, type(item)))
            if (identity or self._details) and not any(key in _changed for key in ids):
                self.hashes = [identity, fingerprint(sorted(self._details))]

    def find_effects(self) -> dict[str, Any]:
        """Return what the step has done to the argument, and stop comparing the objects that it has changed."""
        after = Argument(self._value, self._split)._objects if self._objects else {}
        for key, (item, texts) in self._objects.items():
            if key not in after or after[key][1] != texts:
                holder = item if type(item).__weakrefoffset__ else type(item)
                _changed[id(holder)] = holder
        effects: dict[str, Any] = {}
        if any(_has_changed(*container) for container in self._containers):
            effects["changed"] = True
        for index, (item, before) in enumerate(self._watched):
            if names := _list_changes(item, before):
                effects.setdefault("set", [index, names, fingerprint([before.get(name) for name in names])])
        if any(uses := [stream.find_use() for stream in self.streams]):
            effects["streams"] = uses
        return effects

    def lacks(self, effects: Mapping[str, Any], functions: Sequence[Callable[..., Any]]) -> bool:
        """Return whether the argument is without a change that the recorded step made to it.

        An object that is a global of one of the functions, such as a client, belongs to the process and not the job.
        """
        match effects.get("set"):
            case [index, names, before] if index < len(self._watched):
                item, now = self._watched[index]
                shared = (
                    one
                    for function in functions
                    for one in list(getattr(function, "__globals__", {}).values())
                )
                if before == fingerprint([now.get(name) for name in names]) and not any(
                    one is item for one in shared
                ):
                    return True
        return "changed" in effects

    def _describe(self, value: Any, parents: tuple[int, ...], *, is_hidden: bool) -> str:
        """Return the hash of the identifying data that is hidden from ``fingerprint()``, or an empty string."""
        cls = type(value)
        if cls in SCALARS or cls in context_types:
            return fingerprint(value) if is_hidden else ""
        if id(value) in parents:
            raise RecursionError
        parents, start = (*parents, id(value)), len(self._details)
        if (items := _read_items(value)) is not None:
            if not is_hidden:
                self._containers.append((value, items))
            is_hidden = is_hidden or issubclass(cls, deque | MappingView)
            texts = {key: self._describe(item, parents, is_hidden=is_hidden) for key, item in items.items()}
            texts = {key: text for key, text in texts.items() if text}
            is_unordered = issubclass(cls, set | frozenset | MappingView)
            return (
                fingerprint(sorted(texts.values()) if is_unordered else texts) if texts or is_hidden else ""
            )
        if is_hidden and issubclass(cls, date | time):
            self._details.append(fingerprint(value))
            return _NOT_DATA
        if not is_hidden:
            self.streams += find_streams(value)
            if is_model(value) or (
                not self._split(value) and _read_attributes(value) is not None and self._is_data(value, set())
            ):
                if is_model(value):
                    _saved[value._state] = {}
                self._watched.append((value, _snapshot(value)))
        if (parts := self._split(value) or self._split_object(value)) is None:
            return fingerprint(value) if is_hidden else ""
        identity, detail = (
            "" if part is None else self._describe(part, parents, is_hidden=True) for part in parts
        )
        self._details += filter(None, [detail])
        if detail or not is_hidden:  # The parts of a query are shared with other queries.
            self._objects[id(value)] = value, [identity, *self._details[start:]]
        return identity or (_NOT_DATA if is_hidden else "")

    def _split_object(self, value: Any) -> tuple[object, object] | None:
        """Return an object's identifying and other data. Of a client, only the model instances count."""
        if type(value) is range:
            return [value.start, value.stop, value.step], None
        if is_file(value):
            return None, describe_file(value)
        state = _read_attributes(value)
        if state and not self._is_data(value, set()):
            state = {name: item for name, item in state.items() if is_model(item)}
        public = {name: item for name, item in (state or {}).items() if not str(name).startswith("_")}
        return (None, public) if public else None

    def _is_data(self, value: Any, seen: set[int]) -> bool:
        """Return whether a value is a tree of data, unlike a client with its lock, socket or function."""
        if type(value) in SCALARS or self._split(value):
            return True
        if not (items := _read_items(value) or _read_attributes(value)):
            return items is not None or fingerprint(value) != _NOT_DATA
        if id(value) in seen:
            return False
        seen.add(id(value))
        return all(self._is_data(item, seen) for item in items.values())


def _read_items(value: Any) -> dict[Any, Any] | None:
    """Return a shallow copy of the contents of a collection, dataclass or pydantic model."""
    cls = type(value)
    if issubclass(cls, dict):
        return dict(dict.items(value))
    if issubclass(cls, list | tuple | set | frozenset | deque | MappingView):
        return dict(enumerate(list(value)))
    if dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls) if field.compare]
    elif isinstance(getattr(cls, "model_fields", None), dict):
        names = list(cls.model_fields)
    else:
        return None
    return {name: getattr(value, name, None) for name in names if not name.startswith("_")}


def _has_changed(container: object, before: dict[Any, Any]) -> bool:
    after = _read_items(container) or {}
    return after.keys() != before.keys() or any(
        item is not before[key] and fingerprint(item) != fingerprint(before[key])
        for key, item in after.items()
    )


def note_save(instance: Any, fields: Collection[str] | None) -> None:
    """Note that a step has saved these fields, or all fields, of a model instance that may be its argument."""
    if (stored := _saved.get(instance._state)) is not None:
        for name, item in _snapshot(instance).items():
            if fields is None or name in fields or name.removesuffix("_id") in fields:
                stored[name] = item


def _snapshot(value: object) -> dict[str, object]:
    """Describe an object's public attributes. Private ones are usually caches."""
    items = list(vars(value).items()) if type(value).__dictoffset__ else []
    public = ((name, item) for name, item in items if type(name) is str and not name.startswith("_"))
    return {
        name: item if item is None or type(item) in (str, int) else fingerprint(item) for name, item in public
    }


def _list_changes(value: Any, before: dict[str, object]) -> list[str]:
    """Return the attributes that have changed, other than those that a deferred field or cached property loads."""
    if is_model(value) and (value.pk is None or before.get(value._meta.pk.attname) is None):
        return []  # The step may have inserted or deleted it.
    stored = _saved.get(value._state, {}) if is_model(value) else {}
    after = ((name, item) for name, item in _snapshot(value).items() if (name, item) not in stored.items())
    changed = (name for name, item in after if item != before.get(name) and item != _NOT_DATA)
    return [
        name for name in changed if name in before or not hasattr(getattr(type(value), name, None), "__get__")
    ]


def _read_attributes(value: Any) -> dict[str, Any] | None:
    """Return the attributes of an instance of a Python class, unless a fingerprint describes it."""
    cls = type(value)
    if cls is SimpleNamespace:
        return dict(vars(value))
    if cls in context_types or not inspect.isfunction(cls.__init__) or fingerprint(value) != _NOT_DATA:
        return None
    state: Any = object.__getstate__(value) or {}
    return dict((state[0] or {}) | state[1] if isinstance(state, tuple) else state)  # A tuple includes slots.
