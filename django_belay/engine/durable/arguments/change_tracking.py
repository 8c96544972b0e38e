"""Update the attributes in which a model remembers its saved values, as FieldTracker and django-lifecycle do.

Saving or refreshing an instance resets them::

    def save(self):
        super().save()
        if self.status != self._saved_status:
            send_mail()
        self._saved_status = self.status

A replay that restored only ``status`` would send the mail again at the next ``save()``. A call therefore records the
names of the attributes that it reset, and a replay gives them the values that they have in a freshly loaded instance.
The call also records which changes it left unsaved, so that these still count as changes.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final, TypeAlias

from django_belay.engine.durable.arguments.contents import is_python_object, read_attributes
from django_belay.engine.durable.arguments.fingerprints import describe
from django_belay.engine.durable.arguments.model_fields import get_names
from django_belay.engine.hooks import DjangoValues
from django_belay.utils.models import is_model

#: Each attribute that is not a field, as a list of its value and of the objects that the value holds.
Attributes: TypeAlias = dict[str, list[Any]]


CHANGED: Final = "(changed before the step)"


def read(instance: Any) -> Attributes:
    others = vars(instance).keys() - {*get_names(instance._meta).all, "_state"}
    return {name: _flatten(vars(instance)[name], depth=2) for name in others}


def _flatten(value: Any, depth: int) -> list[Any]:
    items = list(_read_items(value).values()) if depth else ()
    return [value, *(part for item in items for part in _flatten(item, depth - 1))]


def _read_items(value: Any) -> dict[Any, Any]:
    return value if type(value) is dict else _read_helper(value)


def _read_helper(value: object) -> dict[str, Any]:
    return read_attributes(value) if is_python_object(value) and not is_model(value) else {}


def read_saved(instance: Any, attributes: Attributes) -> dict[str, Any]:
    """Return the value of each field, or ``CHANGED`` if the instance's copies of the field all differ from it."""
    copies = [part for parts in attributes.values() for part in parts if type(part) is dict]
    saved = {name: vars(instance).get(name) for name in get_names(instance._meta).all}
    for name, value in saved.items():
        held = [one[name] for one in copies if name in one]
        if held and not any(one is value for one in held) and describe(value) not in map(describe, held):
            saved[name] = CHANGED
    return saved


def list_reset(instance: Any, before: Attributes, *, is_saved: bool) -> list[str]:
    """Return the attributes that a step has assigned, and those in which it has updated a copy of some fields.

    A save counts as updating a copy of all fields, because django-lifecycle resets its own only at the commit.
    """
    fields, names = set(get_names(instance._meta).all), []
    for name, parts in read(instance).items():
        old = before.get(name)
        copies = [part for part in parts if type(part) is dict and not fields.isdisjoint(part)]
        is_assigned = old is None or parts[0] is not old[0]
        is_updated = copies and list(map(id, parts)) != list(map(id, old or ()))
        if is_assigned or is_updated or (is_saved and any(fields <= one.keys() for one in copies)):
            names.append(name)
    return sorted(names)


def list_unsaved(instance: Any, saved: Mapping[str, Any], names: list[str]) -> list[str]:
    """Return the fields that differ from their ``saved`` values, unless the named attributes hold the new ones."""
    attributes, loaded, unsaved = read(instance), vars(instance), []
    copies = [part for name in names for part in attributes[name] if type(part) is dict]
    for field in get_names(instance._meta).all:
        if field in loaded and loaded[field] is not saved.get(field):
            held = [
                saved.get(field),
                *map(loaded.get, names),
                *(one[field] for one in copies if field in one),
            ]
            if describe(loaded[field]) not in map(describe, held):
                unsaved.append(field)
    return unsaved


def build_loaded(instance: Any, values: Mapping[str, Any], django: DjangoValues) -> Any:
    """Return the instance that a query would make of a row with these values."""
    names = [name for name in get_names(instance._meta).all if name in values]
    row = [django.unwrap_file(values[name]) for name in names]
    return type(instance).from_db(instance._state.db, names, row)


def reset(instance: Any, names: Collection[str], former: Mapping[str, Any], django: DjangoValues) -> None:
    """Set the named attributes as if the instance had been loaded, but for the named fields, which are unsaved.

    Those that the step changed get their ``former`` values. The others keep the values that the attributes hold.
    """
    loaded = build_loaded(instance, {**vars(instance), **former}, django)
    kept = {name for name in get_names(instance._meta).all if name in names and name not in former}
    for name in read(loaded).keys() & names:
        if kept:
            _carry_over(kept, vars(instance).get(name), vars(loaded)[name], depth=2)
        value = vars(instance)[name] = vars(loaded)[name]
        for key, item in _read_helper(value).items():
            if item is loaded:  # A tracker refers to its instance.
                vars(value)[key] = instance


def _carry_over(fields: set[str], old: object, new: object, depth: int) -> None:
    old_items, new_items = _read_items(old), _read_items(new)
    for key in old_items.keys() & new_items.keys():
        if type(new) is dict and key in fields:
            new[key] = old_items[key]
        elif depth:
            _carry_over(fields, old_items[key], new_items[key], depth - 1)
