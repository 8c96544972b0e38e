"""The order of an object's keys. ``jsonb`` sorts them by length and then by bytes, and the journal only by bytes."""

from collections.abc import Callable, Iterator
from typing import TypeAlias

from django_belay.contract.job import JSON

_Keys: TypeAlias = tuple[str, ...]
_Sort: TypeAlias = Callable[[_Keys], _Keys]

_CONTAINERS = frozenset({dict, list})
# A signal receiver may put any dictionary in a job's meta. If JSON can't hold its keys, they keep their order.
_NOT_JSON = (TypeError, UnicodeEncodeError)


def sort_as_jsonb(keys: _Keys) -> _Keys:
    """Return keys in the order in which PostgreSQL returns them."""
    try:
        return tuple(sorted(sorted(keys), key=len if "".join(keys).isascii() else _count_bytes))
    except _NOT_JSON:
        return keys


def sort_as_journal(keys: _Keys) -> _Keys:
    """Return keys in the order in which the journal stores them."""
    try:
        return tuple(sorted(keys, key=str.encode))
    except _NOT_JSON:
        return keys


def in_jsonb_order(value: JSON) -> JSON:
    """Return a copy of JSON data with its keys in the order in which PostgreSQL returns them."""
    return _reorder(value, sort_as_jsonb, {})


def in_sorted_order(value: JSON) -> JSON:
    """Return a copy of JSON data with its keys in the order in which the journal stores them."""
    return _reorder(value, sort_as_journal, {})


def is_in_order(value: JSON, *sorts: _Sort) -> bool:
    """Return whether the keys of every object are already in the order that each of ``sorts`` gives."""
    return all(sort(keys) == keys for keys in _find_keys(value, set()) for sort in sorts)


def has_two_orders(value: JSON) -> bool:
    """Return whether PostgreSQL and the journal put the keys of JSON data in different orders."""
    return any(sort_as_jsonb(keys) != sort_as_journal(keys) for keys in _find_keys(value, set()))


def _count_bytes(key: str) -> int:
    return len(key.encode())


def _find_keys(value: JSON, seen: set[_Keys]) -> Iterator[_Keys]:
    """Yield each distinct tuple of two or more keys in JSON data."""
    if type(value) is dict:
        if len(keys := tuple(value)) > 1 and keys not in seen:
            seen.add(keys)
            yield keys
        value = value.values()
    elif type(value) is not list or _CONTAINERS.isdisjoint(map(type, value)):
        return
    for item in value:
        if type(item) in _CONTAINERS:
            yield from _find_keys(item, seen)


def _reorder(value: JSON, sort: _Sort, cache: dict[_Keys, list[int]]) -> JSON:
    """Return a copy with sorted keys. Cache each order, because the objects in a list usually have the same keys."""
    if type(value) is dict:
        keys, members = tuple(value), {}
        # Cache positions, not keys: equal keys can have different types, such as str and TextChoices.
        if (positions := cache.get(keys)) is None:
            index = {key: position for position, key in enumerate(keys)}
            positions = cache[keys] = [index[key] for key in sort(keys)]
        for position in positions:
            key = keys[position]
            item = value[key]
            members[key] = _reorder(item, sort, cache) if type(item) in _CONTAINERS else item
        return members
    if type(value) is list:
        return [_reorder(item, sort, cache) if type(item) in _CONTAINERS else item for item in value]
    return value
