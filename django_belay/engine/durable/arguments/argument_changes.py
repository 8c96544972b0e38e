"""Find what the fingerprint of a step's argument leaves out, and what the step does to the argument.

This runs for every call, so it only descends into plain data: collections, dataclasses and Pydantic models. Of any
other object, it sees the attributes but not what they hold. ``drain(interrupt=True)`` looks further, in a subclass.

An ``Argument`` is created before the step's function runs, and serves two purposes:

- Its ``hashes`` describe the objects that the fingerprint cannot, such as querysets, emails and unsaved instances.
  They are stored with the call, and a later run compares them with its own.
- After the function has run, ``find_effects()`` reports what it changed. That is stored too. A replay skips the function,
  so it uses ``find_lost_change()`` to tell which change the argument now lacks.

For example, ``discount(order)`` sets ``order.total`` without saving it. The instance is the argument's first ``watched``
object, so the stored effects are ``{"set": [0, ["total"], ...]}``. In a replay, ``find_lost_change()`` returns the
instance, and ``argument_checks.py`` reports it if a later step is about to run with it. Most changes to ``containers``
are not effects, because ``container_changes.py`` repeats them.

An argument has no ``hashes`` if an earlier step may have changed one of the objects that they describe. A run that
replays that step has the unchanged object, so comparing them would report a correct job. ``_changed_by_steps`` and
``_PASSED_TO_STEP`` identify such objects.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections import deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from weakref import WeakKeyDictionary, WeakValueDictionary

from django_belay.engine.caller.sequences import StepInfo
from django_belay.engine.durable.arguments.fingerprints import NOT_DATA, context_types, fingerprint, is_model
from django_belay.engine.durable.arguments.object_hashes import hash_objects, is_hashed
from django_belay.engine.durable.arguments.streams import Stream, find_streams
from django_belay.engine.hooks import DjangoValues
from django_belay.utils.boundary import Real

#: The common types that a fingerprint describes fully and that a step cannot change.
SCALARS = frozenset(
    [str, int, float, bool, bytes, Decimal, UUID, Real.date, Real.datetime, time, timedelta, type(None)]
)
JSON_SCALARS = (str, int, float, bool, type(None))
_COLLECTIONS = (dict, list, tuple, set, frozenset, deque)
_DATA_TYPES = (*SCALARS, *_COLLECTIONS, Enum, PurePath)

# The hashed objects that steps have changed, by ID. Their data depends on which steps this process has run.
_changed_by_steps: WeakValueDictionary[int, object] = WeakValueDictionary()
# The attribute that marks the ``_state`` of an unsaved instance that a step has received. Hashing a batch of instances
# again after the step would be costly, so they all count as changed.
_PASSED_TO_STEP = "_belay_is_used"
# The values that steps have saved, by the ``_state`` of their instance. A later run loads them from the database.
_saved: WeakKeyDictionary[object, dict[str, str]] = WeakKeyDictionary()


class Snapshot(NamedTuple):
    """An object, and its items or attributes at the time of a call."""

    value: Any
    contents: dict[Any, Any]


class Argument:
    """An argument at the time of the call.

    Attributes:
        containers: The collections, dataclasses and Pydantic models in the argument, outermost first.
        watched: The objects whose attributes the step may set: ``self``, saved instances and objects of plain data.
        hashed: The objects that ``hashes`` describes besides unsaved instances, such as querysets and emails.
        instances: The model instances in the argument, including those of watched objects and of model forms.
        restored_fields: The fields that a replay restores, by the ID of their instance. See ``new_instances.py``.
        keyless: The model instances that have no primary key, although they are not new.
        hashes: The hashes to store with the call, by name.
        streams: The files and iterators that the step can use through the argument.
    """

    def __init__(self, value: object, django: DjangoValues, *, is_self: bool = False) -> None:
        self.value = value
        self.django = django
        self._is_self = is_self
        self.containers: list[Snapshot] = []
        self.watched: list[Snapshot] = []
        self.hashed: list[object] = []
        self.instances: list[Any] = []
        self.restored_fields: Mapping[int, Collection[str]] = {}
        self._unsaved: list[Any] = []
        self.streams: list[Stream] = []
        with suppress(Exception):  # An argument that is too deep or unreadable is only partly checked.
            if is_self and not is_model(value):
                self._watch(value)
            self._visit(value, ())
        self._new = [one for one in self._unsaved if one.pk is None and one._state.adding]
        self.keyless = [one for one in self._unsaved if not one._state.adding]
        self.update_hashes()

    def update_hashes(self) -> None:
        self._hashes_before = self.compute_hashes()
        was_passed = any(hasattr(instance._state, _PASSED_TO_STEP) for instance in self._unsaved)
        was_changed = any(id(item) in _changed_by_steps for item in self.hashed)
        self.hashes = {} if was_passed or was_changed else self._hashes_before

    def _visit(self, value: Any, parents: tuple[int, ...]) -> None:
        if self.django.is_unsaved(value):
            self._unsaved.append(value)
            self.instances.append(value)
            return
        if is_hashed(value, self.django):
            self.hashed.append(value)
        if type(value) in context_types or id(value) in parents:
            return
        items = self.read_items(value)
        if items is None:
            self.visit_object(value)
            return
        self.containers.append(Snapshot(value, items))
        parents = (*parents, id(value))
        for item in items.values():
            if type(item) not in SCALARS:
                self._visit(item, parents)

    def visit_object(self, value: Any) -> None:
        """Look at a part of the argument that is not plain data."""
        if is_model(value):
            _saved[value._state] = {}
            self.instances.append(value)
            self._watch(value)
            return
        instance = self.django.get_form_instance(value)
        if is_model(instance):
            self.instances.append(instance)
        streams = find_streams(value)
        if streams:
            self.streams += streams
        elif self.holds_only_data(value) and not is_hashed(value, self.django):
            self._watch(value)

    def _watch(self, value: object) -> None:
        self.watched.append(Snapshot(value, self.read_attributes(value)))
        if not is_model(value):
            self.instances += filter(is_model, read_attributes(value).values())

    def read_items(self, value: Any) -> dict[Any, Any] | None:
        return read_items(value)

    def read_attributes(self, value: object) -> dict[str, Any]:
        return read_attributes(value)

    def holds_only_data(self, value: object) -> bool:
        return holds_only_data(value)

    def compute_hashes(self) -> dict[str, str]:
        return hash_objects(self.hashed, self._unsaved, self.django)

    def has_changed(self) -> bool:
        """Return whether anything visible has changed since the call."""
        return (
            self._find_changed_container() is not None
            or any(_differs(one.contents, self.read_attributes(one.value)) for one in self.watched)
            or self.compute_hashes() != self._hashes_before
        )

    def find_effects(self, result: object, repeated: Collection[int]) -> dict[str, Any]:
        """Return what the step has done to the argument, and stop comparing the objects that it has changed.

        The result is stored. Each of its keys is present only if it applies:

        - ``container``: the index of the first of ``containers`` that has changed, unless its ID is in ``repeated``.
        - ``set``: the index of the first of ``watched`` that has new data, those attributes, and a hash of their
          former values.
        - ``returned``: the step has made one of those changes and returned the argument.
        - ``inserted_all_but``: the indexes of the new instances that still have no primary key.
        - ``streams``: the use of each of ``streams``.
        """
        self._stop_comparing_changed()
        effects: dict[str, Any] = {}
        index = self._find_changed_container(repeated)
        if index is not None:
            effects["container"] = index
        for index, (item, before) in enumerate(self.watched):
            names = self._list_set_attributes(item, before)
            if names:
                effects["set"] = [index, names, _hash_attributes(before, names)]
                break
        if effects and result is self.value:
            effects["returned"] = True
        # A step usually inserts the whole batch, so store the indexes of the instances that it did not insert.
        still_new = [index for index, instance in enumerate(self._new) if instance.pk is None]
        if len(still_new) < len(self._new):
            effects["inserted_all_but"] = still_new
        uses = [stream.find_use() for stream in self.streams]
        if any(uses):
            effects["streams"] = uses
        return effects

    def _stop_comparing_changed(self) -> None:
        """Keep the arguments of later steps from hashing the objects that this step may have changed."""
        for instance in self._unsaved:
            setattr(instance._state, _PASSED_TO_STEP, True)
        if self.hashed and self.compute_hashes() != self._hashes_before:
            for item in self.hashed:
                if type(item).__weakrefoffset__:  # It supports weak references.
                    _changed_by_steps[id(item)] = item

    def _find_changed_container(self, omitted: Collection[int] = ()) -> int | None:
        for index, (container, before) in enumerate(self.containers):
            if id(container) not in omitted and _differs(before, self.read_items(container) or {}):
                return index
        return None

    def _list_set_attributes(self, value: Any, before: dict[str, Any]) -> list[str]:
        """Return the public attributes that hold new data. Private ones are usually caches."""
        if is_model(value) and value.pk is None:  # The step has deleted it.
            return []
        saved = _saved.get(value._state, {}) if is_model(value) else {}
        restored = self.restored_fields.get(id(value), ())
        names = []
        for name, item in self.read_attributes(value).items():
            is_public = type(name) is str and not name.startswith("_")
            if _is_same(item, before.get(name)) or not is_public or name in restored:
                continue
            new_fingerprint = fingerprint(vars(value).get(name))
            # A replay does without these changes: it can load the value again, or the value is not data.
            is_lazily_loaded = name not in before and is_lazy_attribute(value, name)
            is_saved = new_fingerprint == saved.get(name)
            is_client_or_file = new_fingerprint == NOT_DATA and type(before.get(name)) in SCALARS
            if not (is_lazily_loaded or is_saved or is_client_or_file):
                names.append(name)
        return names

    def find_lost_change(self, effects: Mapping[str, Any]) -> tuple[object, list[str]] | None:
        """Return the part that lacks a change which the recorded step made, and the attributes that it set."""
        match effects.get("set"):
            case [index, names, before] if index < len(self.watched):
                item = self.watched[index].value
                attributes = self.read_attributes(item)  # The replay may have restored them since the call.
                if _hash_attributes(attributes, names) == before and not self._is_client(item):
                    return item, names
        # Earlier releases recorded that a container had changed, but not which.
        index = 0 if "changed" in effects else effects.get("container")
        if index is not None and index < len(self.containers):
            return self.containers[index].value, []
        return None

    def list_lost_inserts(self, effects: Mapping[str, Any]) -> list[object]:
        """Return the instances that lack the primary key which the recorded step gave them."""
        if "inserted_all_but" not in effects:
            return []
        still_new = set(effects["inserted_all_but"])
        return [one for index, one in enumerate(self._new) if index not in still_new and one.pk is None]

    def _is_client(self, value: object) -> bool:
        """Return whether an object is a client, because it holds more than data. This is slow, so call it last."""
        if self._is_self or is_model(value):
            return False
        parts = list_parts(read_attributes(value))
        return not all(_has_data_type(part) or holds_only_data(part) for part in parts)


def holds_only_data(value: object) -> bool:
    """Return whether every attribute has a data type, unlike a client's lock, session or function."""
    return is_python_object(value) and all(map(_has_data_type, read_attributes(value).values()))


def _has_data_type(value: object) -> bool:
    return issubclass(type(value), _DATA_TYPES) or is_model(value) or _list_fields(type(value)) is not None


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


def note_save(instance: Any, fields: Collection[str] | None) -> None:
    """Note that a step has saved these fields, or all fields, of a model instance that may be its argument."""
    saved = _saved.get(instance._state)
    if saved is None:
        return
    for name, item in read_attributes(instance).items():
        if fields is None or name in fields or name.removesuffix("_id") in fields:
            saved[name] = fingerprint(item)


def read_items(value: Any) -> dict[Any, Any] | None:
    """Return a shallow copy of the contents of a collection, dataclass or Pydantic model."""
    cls = type(value)  # isinstance() would evaluate lazy objects and accept mocks.
    if issubclass(cls, dict):
        return dict(dict.items(value))
    if issubclass(cls, _COLLECTIONS):
        return dict(enumerate(list(value)))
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


def is_lazy_attribute(value: object, name: str) -> bool:
    """Return whether reading an attribute can set it, as with a cached property or a deferred field."""
    return hasattr(getattr(type(value), name, None), "__get__")


def is_same_item(first: Any, second: Any) -> bool:
    """Return whether an item is unchanged. Unlike ``==``, this tells ``1`` from ``1.0`` and runs no project code."""
    if first is second:
        return True
    if type(first) is not type(second):
        return False
    if type(first) in SCALARS:
        return bool(first == second) and (type(first) in JSON_SCALARS or repr(first) == repr(second))
    return is_model(first) and first.pk is not None and first.pk == second.pk


def _is_same(first: object, second: object) -> bool:
    return first is second or fingerprint(first) == fingerprint(second)


def _differs(before: dict[Any, Any], after: dict[Any, Any]) -> bool:
    if after.keys() != before.keys():
        return True
    return any(item is not before[key] and not _is_same(item, before[key]) for key, item in after.items())


def _hash_attributes(attributes: dict[str, Any], names: list[str]) -> str:
    """Return a hash of some attributes. It is stored, so changing it hides the changes of unfinished jobs."""
    items = [attributes.get(name) for name in names]
    return fingerprint(
        [item if item is None or type(item) in (str, int) else fingerprint(item) for item in items]
    )
