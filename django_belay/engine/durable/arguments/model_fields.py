"""Read and set the fields of a model instance without calling their descriptors, which can make queries."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from django_belay.engine.durable.arguments.contents import SCALARS
from django_belay.engine.durable.arguments.fingerprints import NOT_DATA, describe, fingerprint
from django_belay.engine.hooks import DjangoValues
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
        automatic: The fields with ``auto_now``, which every save sets.
        masked: The fields whose names the masking of secrets applies to.
        converted: The custom fields whose columns hold something else than their values, as encrypted ones do.
    """

    all: tuple[str, ...]
    keys: set[str]
    generated: set[str]
    automatic: set[str]
    masked: set[str]
    converted: set[str]
    relations: list[Any]


@lru_cache(maxsize=1024)
def get_names(options: Any) -> FieldNames:
    fields = {field.attname: field for field in options.concrete_fields}
    names = FieldNames(tuple(fields), set(), set(), set(), set(), set(), [])
    for name, field in fields.items():
        converter = getattr(field, "from_db_value", None)
        if field.primary_key or field in getattr(options, "pk_fields", ()):
            names.keys.add(name)
        elif converter and not converter.__module__.startswith("django."):
            names.converted.add(name)
        if field.has_default() and callable(field.default) and field.default not in (dict, list):
            names.generated.add(name)
        if getattr(field, "auto_now", False):
            names.automatic.add(name)
        if is_secret_name(name) or name == "key":
            names.masked.add(name)
        if field.is_relation:
            names.relations.append(field)
    return names


def is_secret(instance: Any, name: str, value: object) -> bool:
    names = get_names(instance._meta)
    return name in names.converted or (name in names.masked and value is not None and type(value) is not bool)


def is_key(instance: Any, name: str) -> bool:
    """Return whether a field says which row an instance has, rather than what is in it."""
    return name in (ADDING, DATABASE) or name in get_names(instance._meta).keys


def has_row(instance: Any) -> bool:
    """Return whether an instance has been saved or refreshed.

    Refreshing ``Order(pk=1)`` gives it a database but leaves it unsaved, and so does assigning a related instance.
    """
    state = instance._state
    is_refreshed = state.db is not None and not any(list_related(instance))
    return instance.pk is not None and (not state.adding or is_refreshed)


def read_field(instance: Any, name: str, django: DjangoValues) -> Any:
    """Return a field in a form that shows a change in place, as to a ``JSONField`` or a file."""
    value = vars(instance).get(name, OMITTED)
    if type(value) in SCALARS:
        return value
    return describe(value) if issubclass(type(value), (dict, list)) else django.unwrap_file(value)


def read_fields(instance: Any, django: DjangoValues) -> dict[str, Any]:
    values = {name: read_field(instance, name, django) for name in get_names(instance._meta).all}
    values[ADDING], values[DATABASE] = instance._state.adding, instance._state.db
    return values


def hash_field(instance: Any, name: str, value: object) -> str:
    """Hash a result of ``read_field()``. An object such as a ``Money`` is represented by the value for its column."""
    hashed = fingerprint(value)
    if hashed == NOT_DATA and value is not OMITTED:
        with suppress(Exception):  # It may be an expression.
            return fingerprint(instance._meta.get_field(name).get_prep_value(value))
    return hashed


def hash_stored(instance: Any, name: str, value: object, django: DjangoValues) -> str:
    """Like ``hash_field()``, for the value that the row would have. It may also come from a record."""
    value = describe(value) if isinstance(value, dict | list) else value
    return hash_field(instance, name, django.as_stored(instance, name, value))


def is_among(name: str, update_fields: Collection[str] | None) -> bool:
    """Return whether a ``save()`` writes a field."""
    return update_fields is None or name in update_fields or name.removesuffix("_id") in update_fields


def set_field(instance: Any, name: str, value: object) -> None:
    if name == ADDING:
        instance._state.adding = value
    elif name == DATABASE:
        instance._state.db = value
    else:
        vars(instance)[name] = value


def load_rows(instances: Iterable[Any]) -> Iterator[tuple[Any, Any]]:
    """Yield each instance whose row exists and a fresh copy of it, with one query for each model."""
    groups = defaultdict(list)
    for instance in instances:
        groups[type(instance), instance._state.db].append(instance)
    for (model, alias), group in groups.items():
        # A model or a descriptor may read any field while it is created, so defer none.
        rows = model._base_manager.using(alias).in_bulk([one.pk for one in group])
        yield from ((one, rows[one.pk]) for one in group if one.pk in rows)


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


def is_equal(first: Any, second: Any) -> bool:
    try:
        # Comparing arrays gives an array.
        return first is second or (type(first) is type(second) and (first == second) is True)
    except Exception:
        return False
