"""Look inside the objects that a step is given, which would cost a worker too much."""

from __future__ import annotations

from typing import Any

from django_belay._compat import django_values
from django_belay.engine.durable.arguments import argument_changes
from django_belay.engine.durable.arguments.fingerprints import NOT_DATA, context_types, fingerprint, is_model
from django_belay.engine.durable.arguments.object_hashes import hash_objects, is_hashed
from django_belay.engine.durable.arguments.streams import is_file


class DeepArgument(argument_changes.Argument):
    """An argument whose objects and arrays are compared by all the data in them."""

    def visit_object(self, value: Any) -> None:
        super().visit_object(value)
        if not is_hashed(value, self.django) and not is_model(value) and self.holds_only_data(value):
            self.hashed.append(value)

    def read_items(self, value: Any) -> dict[Any, Any] | None:
        return (
            {"contents": _hash_contents(value)}
            if argument_changes.is_array(value)
            else super().read_items(value)
        )

    def read_attributes(self, value: object) -> dict[str, Any]:
        attributes = super().read_attributes(value)
        for name, item in attributes.items():
            # Don't look inside other objects, which may be clients.
            if type(item) not in argument_changes.SCALARS:
                attributes[name] = [
                    _hash_contents(item) if argument_changes.is_array(item) else fingerprint(item)
                ]
        return attributes

    def holds_only_data(self, value: object) -> bool:
        return argument_changes.is_python_object(value) and _hash_contents(value) != NOT_DATA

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
    if type(value) in argument_changes.SCALARS:
        return value
    if id(value) in parents or type(value) in context_types or is_file(value):
        raise TypeError
    parents = (*parents, id(value))
    if django_values.is_known(value):
        return hash_objects([value], [], django_values)
    if argument_changes.is_array(value):
        array = value.__array__()
        # Iterating over a DataFrame yields its column names, which the array lacks.
        return list(map(fingerprint, [array.shape, list(value), *array.ravel().tolist()]))
    items = argument_changes.read_items(value)
    if items is not None:
        contents = {key: _read_contents(item, parents) for key, item in items.items()}
        return set(map(fingerprint, contents.values())) if isinstance(value, set | frozenset) else contents
    if fingerprint(value) != NOT_DATA:
        return value
    attributes = argument_changes.read_attributes(value)
    if not (attributes and argument_changes.is_python_object(value)):
        raise TypeError
    # Private attributes show whether this is a client, but may be caches and so are not compared.
    contents = {name: _read_contents(item, parents) for name, item in attributes.items()}
    return {
        name: item
        for name, item in contents.items()
        if not name.startswith("_") and not argument_changes.is_lazy_attribute(value, name)
    }
