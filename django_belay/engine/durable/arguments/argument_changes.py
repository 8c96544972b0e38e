"""Find what the fingerprint of a step's argument leaves out, and what the step does to the argument.

This runs for every call, so it only descends into plain data: collections, dataclasses and Pydantic models. Of ``self``,
a plain object or a closure, it sees an outline of each public attribute or variable. ``drain(interrupt=True)`` looks
further, in a subclass.

An ``Argument`` is created before the step's function runs, and serves two purposes:

- Its ``hashes`` describe the objects that the fingerprint cannot, such as querysets, emails and unsaved instances.
  They are stored with the call, and a later run compares them with its own.
- After the function has run, ``find_effects()`` reports what it changed. That is stored too. A replay skips the function,
  so it uses ``iter_sets()`` to tell which changes the argument now lacks.

For example, ``discount(order)`` sets ``order.total`` without saving it. The instance is the argument's first ``watched``
object, so the stored effects are ``{"sets": [[0, ["total"], ...]]}``. If a replay finds the former total,
``argument_checks.py`` freezes the job. Most changes to ``containers`` are not effects, because ``container_changes.py``
repeats them.

An argument has no ``hashes`` if an earlier step may have changed one of the objects that they describe. A run that
replays that step has the unchanged object, so comparing them would report a correct job. ``_changed_by_steps`` and
``_PASSED_TO_STEP`` identify such objects.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from django_belay._compat.tables import find_table_type
from django_belay.engine.durable.arguments.contents import (
    FUNCTION_TYPES,
    JSON_SCALARS,
    MAX_ITEMS,
    SCALARS,
    count_items,
    holds_only_data,
    is_inert,
    is_plain_object,
    is_python_object,
    list_functions,
    list_parts,
    outline,
    read_attributes,
    read_items,
    read_public,
    read_state,
)
from django_belay.engine.durable.arguments.fingerprints import (
    NOT_DATA,
    UNKNOWN,
    context_types,
    fingerprint,
    is_lazy_attribute,
)
from django_belay.engine.durable.arguments.object_hashes import hash_objects, is_hashed
from django_belay.engine.durable.arguments.streams import Stream, find_streams
from django_belay.engine.hooks import DjangoValues
from django_belay.utils.models import is_model

#: Starts the name of the hash of an attribute of ``self``.
ATTRIBUTE = "attribute-1:"
#: The number of changed attributes that a record names for one argument, and of the added items for each.
_MAX_SETS, _MAX_ADDED = 10, 20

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


class Change(NamedTuple):
    """Attributes that a step has changed, whether they have their former values, and the items that it has added."""

    holder: object
    names: list[str]
    is_lost: bool
    added: dict[str, int]
    is_replaced: bool


class _Outline(list[Any]):
    """The outline of an attribute. Unlike other values, two of these can safely be compared with ``==``."""

    def __init__(self, value: object, data: Any) -> None:
        super().__init__([data])
        self.value = value


class Argument:
    """An argument at the time of the call.

    Attributes:
        containers: The collections, dataclasses and Pydantic models in the argument, outermost first.
        watched: The objects whose attributes the step may set: ``self``, saved instances, plain objects, tables and closures.
        passed: The watched objects, except those that the step reaches only through an attribute or a variable.
        hashed: The objects that ``hashes`` describes besides unsaved instances, such as querysets and emails.
        instances: The model instances in the argument, including those of watched objects and of model forms.
        restored_fields: The fields that a replay restores, by the ID of their instance. See ``new_instances.py``.
        keyless: The model instances that have no primary key, although they are not new.
        hashes: The hashes to store with the call, by name.
        attribute_hashes: Those of the public data of ``self``, if ``hash_attributes()`` was called.
        streams: The files and iterators that the step can use through the argument.
    """

    #: The most items in the outline of an attribute or a variable. It also limits the number of watched tables.
    room = MAX_ITEMS

    def __init__(self, value: object, django: DjangoValues, *, is_self: bool = False) -> None:
        self.value = value
        self.django = django
        self._selves = {id(value)} if is_self else set()
        self._watched_ids: set[int] = set()
        self._held: list[Any] = []
        self.attribute_hashes: dict[str, str] = {}
        self.containers: list[Snapshot] = []
        self.watched: list[Snapshot] = []
        self.passed: list[Snapshot] = []
        self.hashed: list[object] = []
        self.instances: list[Any] = []
        self.restored_fields: Mapping[int, Collection[str]] = {}
        self._unsaved: list[Any] = []
        self.streams: list[Stream] = []
        with suppress(Exception):  # An argument that is too deep or unreadable is only partly checked.
            if is_self and not is_model(value):
                self._watch_object(value)
            self._visit(value, ())
            self.passed = self.watched.copy()
            for instance in list(self._held):
                self._watch(instance)
        self._new = [one for one in self._unsaved if one.pk is None and one._state.adding]
        self.keyless = [one for one in self._unsaved if not one._state.adding]
        self.update_hashes()

    def update_hashes(self) -> None:
        self._hashes_before = self.compute_hashes()
        was_passed = any(hasattr(instance._state, _PASSED_TO_STEP) for instance in self._unsaved)
        was_changed = any(id(item) in _changed_by_steps for item in self.hashed)
        self.hashes = {} if was_passed or was_changed else self._hashes_before

    def hash_attributes(self) -> None:
        """Hash each attribute by itself, so that a release can add or remove one."""
        with suppress(Exception):
            for name, item in read_public(self.value).items():
                # The fingerprint has the instances, once their generated keys have been restored.
                if not is_model(item) and (data := outline(item)) is not UNKNOWN:
                    self.attribute_hashes[ATTRIBUTE + name] = fingerprint(data)

    def _visit(self, value: Any, parents: tuple[int, ...]) -> None:
        if self.django.is_unsaved(value):
            self._unsaved.append(value)
            self.instances.append(value)
            return
        if is_hashed(value, self.django):
            self.hashed.append(value)
        if type(value) in context_types or id(value) in parents:
            return
        if type(value) not in (dict, list) and find_table_type(value):
            if len(self.watched) < self.room:  # Of thousands of arrays, the first ones serve as a sample.
                self._watch(value)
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
            self.instances.append(value)
            self._watch(value)
            return
        if type(value) in FUNCTION_TYPES:
            for function in list_functions(value):
                self._watch_variables(function)
            return
        instance = self.django.get_form_instance(value)
        if is_model(instance):
            self.instances.append(instance)
        streams = find_streams(value)
        if streams:
            self.streams += streams
        elif self.holds_only_data(value) and not is_hashed(value, self.django):
            self._watch_object(value)
        elif is_plain_object(value):
            self._watch(value)

    def _watch_object(self, value: object) -> None:
        self._watch(value)
        self.instances += filter(is_model, read_attributes(value).values())

    def _watch_variables(self, function: object) -> None:
        if variables := read_state(function):
            self._watch(function)
        receiver = variables.get("self")
        if type(receiver) not in SCALARS and not is_model(receiver):
            self._selves.add(id(receiver))
            self._watch(receiver)

    def _watch(self, value: Any) -> None:
        if id(value) not in self._watched_ids:
            self._watched_ids.add(id(value))
            if is_model(value):
                _saved[value._state] = {}
            self.watched.append(Snapshot(value, self.read_attributes(value, self._held)))

    def read_items(self, value: Any) -> dict[Any, Any] | None:
        return read_items(value)

    def read_attributes(self, value: object, instances: list[Any] | None = None) -> dict[str, Any]:
        """Return the attributes of a watched object, with an outline in place of each public one that holds data."""
        attributes = read_state(value)
        for name, item in attributes.items():
            if type(item) not in SCALARS and _is_public(name) and id(item) not in self._selves:
                with suppress(Exception):  # It is unreadable, or another thread is changing it.
                    data = outline(item, self.room, instances)
                    # A model instance is watched by itself, and a replay may restore its key.
                    if data is not UNKNOWN and not is_model(item):
                        attributes[name] = _Outline(item, data)
        return attributes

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
        - ``sets``: for each change to ``watched``, the object's index, the attributes, a hash of their former values,
          and the result of ``_count_added()``, or ``None`` if the step has replaced a value.
        - ``returned``: the step has made one of those changes and returned the argument.
        - ``inserted_all_but``: the indexes of the new instances that still have no primary key.
        - ``streams``: the use of each of ``streams``.
        """
        self._stop_comparing_changed()
        effects: dict[str, Any] = {}
        index = self._find_changed_container(repeated)
        if index is not None:
            effects["container"] = index
        if sets := [one for one in islice(self._iter_sets(), _MAX_SETS) if not self._is_in_row(*one[:2])]:
            effects["sets"] = sets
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

    def _iter_sets(self) -> Iterator[list[Any]]:
        for index, (item, before) in enumerate(self.watched):
            now = self.read_attributes(item)
            if changed := self._list_set_attributes(item, before, now):
                # If a row has any new value, the step has refreshed the instance, or its change has been saved since.
                for names in [changed] if is_model(item) else [[name] for name in changed]:
                    yield [index, names, *_describe_change(before, now, names)]

    def _is_in_row(self, index: int, names: list[str]) -> bool:
        """Return whether changed fields were written without ``save()``, or loaded. The row may change back later."""
        item = self.watched[index].value
        return is_model(item) and self.django.matches_row(item, names)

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

    def _list_set_attributes(self, value: Any, before: dict[str, Any], now: dict[str, Any]) -> list[str]:
        """Return the public attributes that hold new data. Private ones are usually caches."""
        if is_model(value) and value.pk is None:  # The step has deleted it.
            return []
        saved = _saved.get(value._state, {}) if is_model(value) else {}
        restored = self.restored_fields.get(id(value), ())
        names = []
        for name in now if is_model(value) else now | before:  # Deleting a field only defers it.
            if not _is_public(name) or _is_same(now.get(name), before.get(name)) or name in restored:
                continue
            item = read_state(value).get(name)
            # A replay does without these changes: it can load the value again, or the value is not data.
            is_lazily_loaded = name not in before and is_lazy_attribute(value, name)
            is_saved = name in saved and fingerprint(item) == saved[name]
            may_be_client = type(before.get(name)) in SCALARS or is_python_object(item)
            is_data = type(now.get(name)) is _Outline
            is_client_or_file = may_be_client and not is_data and fingerprint(item) == NOT_DATA
            is_converted = is_data and may_be_client and self.django.reads_as(value, name, before.get(name))
            if not (is_lazily_loaded or is_saved or is_client_or_file or is_converted):
                names.append(name)
        return names

    def iter_sets(self, effects: Mapping[str, Any]) -> Iterator[Change]:
        """Yield each change that a step has made to the attributes of an object."""
        # Releases up to 2.0 stored one change, which had replaced the values.
        sets: Any = [[*effects["set"], None]] if "set" in effects else effects.get("sets", ())
        for index, names, before, added in sets:
            if index < len(self.watched):
                item, is_replaced = self.watched[index].value, added is None
                is_lost = _hash_attributes(self.read_attributes(item), names) == before
                if is_replaced and not is_lost:
                    is_lost = _hash_attributes(read_state(item), names) == before
                yield Change(item, names, is_lost, added or {}, is_replaced)

    def find_lost_container(self, effects: Mapping[str, Any]) -> object:
        """Return the container that lacks a change which the recorded step made, if any."""
        # Earlier releases recorded that a container had changed, but not which.
        index = 0 if "changed" in effects else effects.get("container")
        return self.containers[index].value if index is not None and index < len(self.containers) else None

    def list_lost_inserts(self, effects: Mapping[str, Any]) -> list[object]:
        """Return the instances that lack the primary key which the recorded step gave them."""
        if "inserted_all_but" not in effects:
            return []
        still_new = set(effects["inserted_all_but"])
        return [one for index, one in enumerate(self._new) if index not in still_new and one.pk is None]

    def is_client(self, value: object, names: Collection[str]) -> bool:
        """Return whether some attributes belong to an object that holds more than data. This is slow."""
        if id(value) in self._selves or is_model(value):
            return False
        state = read_state(value)
        if type(value) in FUNCTION_TYPES:
            variables = (state.get(name) for name in names)
            return all(is_plain_object(one) and self.is_client(one, ()) for one in variables)
        return not all(map(is_inert, list_parts(state)))


def _describe_change(
    before: dict[str, Any], now: dict[str, Any], names: list[str]
) -> tuple[str, dict[str, int] | None]:
    """Return a hash of the former state and the items that were added in place, or ``None`` if a value was replaced.

    The hash covers the outlines, or the whole values if the outlines don't show the change.
    """
    former = {name: _get_value(before.get(name)) for name in names}
    digest = _hash_attributes(before, names)
    if all(former[name] is _get_value(now.get(name)) for name in names):
        return digest, _count_added(before.get(names[0]), now.get(names[0]))
    return _hash_attributes(former, names) if digest == _hash_attributes(now, names) else digest, None


def _get_value(attribute: object) -> object:
    return attribute.value if type(attribute) is _Outline else attribute


def _count_added(before: object, after: object) -> dict[str, int]:
    """Return the hashes of the items that a value has gained in place, and how many of each it now has."""
    if type(before) is _Outline and type(after) is _Outline:
        had, has = count_items(before[0]), count_items(after[0])
        if had is not None and has is not None:
            return {item: has[item] for item in islice(has - had, _MAX_ADDED)}
    return {}


def _is_public(name: object) -> bool:
    return type(name) is str and not name.startswith("_")


def note_save(instance: Any, fields: Collection[str] | None) -> None:
    """Note that a step has saved these fields, or all fields, of a model instance that may be its argument."""
    saved = _saved.get(instance._state)
    if saved is None:
        return
    for name, item in read_attributes(instance).items():
        if fields is None or name in fields or name.removesuffix("_id") in fields:
            saved[name] = fingerprint(item)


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
    if type(first) is _Outline and type(second) is _Outline:
        if first.value is not second.value and fingerprint(first.value) != fingerprint(second.value):
            return False  # An outline may omit the difference.
        if first == second:
            return True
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
