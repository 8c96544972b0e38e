"""PostgreSQL's ``jsonb @>`` operator for SQLite, used by the ``contains`` and ``contained_by`` lookups."""

from functools import partial
from typing import Any

from django_belay.contract.json_value import JsonError, loads


def json_contains(
    document: str | None, path: str, other: str | None, *, reverse: bool = False
) -> bool | None:
    """Return whether the value at ``path`` contains ``other``, or ``None`` if the path does not exist.

    ``path`` is a JSON array of keys. A numeric string is used as an index into an array.
    """
    if document is None or other is None:
        return None
    try:
        value, keys, operand = (loads(text.encode()) for text in (document, path, other))
    except JsonError:
        return None
    for key in keys:
        if isinstance(value, dict) and key in value:
            value = value[key]
        elif isinstance(value, list) and _is_array_index(key) and -len(value) <= int(key) < len(value):
            value = value[int(key)]
        else:
            return None
    return _top_contains(operand, value) if reverse else _top_contains(value, operand)


#: Returns whether ``other`` contains the value at ``path``.
json_contained = partial(json_contains, reverse=True)


def _is_array_index(key: str) -> bool:
    digits = key.removeprefix("-")
    return digits.isascii() and digits.isdigit() and len(digits) < 10


def _top_contains(value: Any, other: Any) -> bool:
    """Test containment at the top level, the only level at which an array can contain a bare scalar."""
    if isinstance(value, list) and not isinstance(other, list | dict):
        return any(_equal(item, other) for item in value)
    return _contains(value, other)


def _contains(value: Any, other: Any) -> bool:
    if isinstance(value, dict) and isinstance(other, dict):
        return all(key in value and _contains(value[key], item) for key, item in other.items())
    if isinstance(value, list) and isinstance(other, list):
        return all(any(_contains(item, wanted) for item in value) for wanted in other)
    return _equal(value, other)


def _equal(value: Any, other: Any) -> bool:
    """Return whether two values are equal JSON scalars. Unlike in Python, true does not equal 1."""
    if isinstance(value, list | dict) or isinstance(other, list | dict):
        return False
    return bool(isinstance(value, bool) == isinstance(other, bool) and value == other)
