"""Look inside the objects that a step is given, which would cost a worker too much."""

from typing import Any

from django_belay._compat import django_values
from django_belay.engine.durable.arguments import contents
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.engine.durable.arguments.fingerprints import (
    NOT_DATA,
    context_types,
    fingerprint,
    is_lazy_attribute,
)
from django_belay.engine.durable.arguments.object_hashes import hash_objects, is_hashed
from django_belay.engine.durable.arguments.streams import is_file
from django_belay.utils.models import is_model


class DeepArgument(Argument):
    """An argument whose objects and arrays are compared by all the data in them."""

    room = 100_000

    def visit_object(self, value: Any) -> None:
        super().visit_object(value)
        is_compared = is_hashed(value, self.django) or is_model(value) or id(value) in self._selves
        if not is_compared and self.holds_only_data(value):
            self.hashed.append(value)

    def read_items(self, value: Any) -> dict[Any, Any] | None:
        return {"contents": _hash_contents(value)} if contents.is_array(value) else super().read_items(value)

    def read_attributes(self, value: object, instances: list[Any] | None = None) -> dict[str, Any]:
        attributes = super().read_attributes(value, instances)
        return {
            name: [_hash_contents(one)] if contents.is_array(one) else one for name, one in attributes.items()
        }

    def holds_only_data(self, value: object) -> bool:
        return contents.is_python_object(value) and _hash_contents(value) != NOT_DATA

    def compute_hashes(self) -> dict[str, str]:
        hashes = super().compute_hashes()
        others = [one for one in self.hashed if not is_hashed(one, self.django)]
        if others:
            hashes["contents-1"] = fingerprint(sorted(map(_hash_contents, others)))
        return hashes


def _hash_contents(value: object) -> str:
    """Return a hash of all the data in a value. For a value that holds anything else, return its fingerprint."""
    try:
        return fingerprint(_read_contents(value, ()))
    except Exception:
        return fingerprint(value)


def _read_contents(value: Any, parents: tuple[int, ...]) -> object:
    """Convert a value to plain data. Raise ``TypeError`` if it holds a cycle, or a client's lock or function."""
    if type(value) in contents.SCALARS:
        return value
    if id(value) in parents or type(value) in context_types or is_file(value):
        raise TypeError
    parents = (*parents, id(value))
    if django_values.is_known(value):
        return hash_objects([value], [], django_values)
    if contents.is_array(value):
        array = value.__array__()
        # Iterating over a DataFrame yields its column names, which the array lacks.
        return list(map(fingerprint, [array.shape, list(value), *array.ravel().tolist()]))
    items = contents.read_items(value)
    if items is not None:
        parts = {key: _read_contents(item, parents) for key, item in items.items()}
        return set(map(fingerprint, parts.values())) if isinstance(value, set | frozenset) else parts
    if fingerprint(value) != NOT_DATA:
        return value
    attributes = contents.read_attributes(value)
    if not (attributes and contents.is_python_object(value)):
        raise TypeError
    # Private attributes show whether this is a client, but may be caches and so are not compared.
    parts = {name: _read_contents(item, parents) for name, item in attributes.items()}
    return {
        name: item
        for name, item in parts.items()
        if not name.startswith("_") and not is_lazy_attribute(value, name)
    }
