"""Read and set the fields of a model instance without calling their descriptors, which can make queries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from django_belay.records.instance_fields import OMITTED
from django_belay.utils.masking import is_secret_name

#: The attributes of an instance's ``_state`` are treated as two more fields.
ADDING: Final = "_state.adding"
DATABASE: Final = "_state.db"


class FieldNames(NamedTuple):
    """The attribute names of a model's concrete fields.

    Attributes:
        keys: The primary keys, including those of parent models.
        generated: The fields with a callable default, which can differ in each run.
        masked: The fields whose names the masking of secrets applies to.
        converted: The custom fields whose columns hold something else than their values, as encrypted ones do.
    """

    all: tuple[str, ...]
    keys: set[str]
    generated: set[str]
    masked: set[str]
    converted: set[str]
    relations: list[Any]


@lru_cache(maxsize=1024)
def get_names(options: Any) -> FieldNames:
    fields = {field.attname: field for field in options.concrete_fields}
    names = FieldNames(tuple(fields), set(), set(), set(), set(), [])
    for name, field in fields.items():
        converter = getattr(field, "from_db_value", None)
        if field.primary_key or field in getattr(options, "pk_fields", ()):
            names.keys.add(name)
        elif converter and not converter.__module__.startswith("django."):
            names.converted.add(name)
        if field.has_default() and callable(field.default) and field.default not in (dict, list):
            names.generated.add(name)
        if is_secret_name(name) or name == "key":
            names.masked.add(name)
        if field.is_relation:
            names.relations.append(field)
    return names


def is_secret(instance: Any, name: str, value: object) -> bool:
    names = get_names(instance._meta)
    return name in names.converted or (name in names.masked and value is not None and type(value) is not bool)


def read_fields(instance: Any) -> dict[str, Any]:
    loaded, state = vars(instance), instance._state
    values = {name: loaded.get(name, OMITTED) for name in get_names(instance._meta).all}
    values[ADDING], values[DATABASE] = state.adding, state.db
    return values


def set_field(instance: Any, name: str, value: object) -> None:
    if name == ADDING:
        instance._state.adding = value
    elif name == DATABASE:
        instance._state.db = value
    else:
        vars(instance)[name] = value


def load_fields(wanted: Iterable[tuple[Any, Sequence[str]]]) -> None:
    """Load the named fields of instances whose rows exist, with one query for similar instances."""
    groups = defaultdict(list)
    for instance, names in wanted:
        groups[type(instance), instance._state.db, tuple(names)].append(instance)
    for (model, alias, names), instances in groups.items():
        rows = model._base_manager.using(alias).only(*names).in_bulk([one.pk for one in instances])
        for instance in instances:
            if instance.pk in rows:
                vars(instance).update({name: vars(rows[instance.pk])[name] for name in names})


def list_related(instance: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each foreign key that has an instance in memory, and that instance."""
    for field in get_names(instance._meta).relations:
        related = field.get_cached_value(instance, None)
        if related is not None:
            yield field, related


def update_related(instances: list[Any], changed: set[str]) -> None:
    """Make the foreign keys that have changed lead to the right instance, preferably one of ``instances``."""
    by_key = None
    for instance in instances:
        for field in get_names(instance._meta).relations:
            if field.attname not in changed or field.attname not in vars(instance):
                continue
            key, related = vars(instance)[field.attname], field.get_cached_value(instance, None)
            if related is not None and vars(related).get(field.target_field.attname) == key:
                continue
            by_key = by_key or {(one._meta.pk, one.pk): one for one in instances}
            if key is not None and (field.target_field, key) in by_key:
                field.set_cached_value(instance, by_key[field.target_field, key])
            elif field.is_cached(instance):
                field.delete_cached_value(instance)
