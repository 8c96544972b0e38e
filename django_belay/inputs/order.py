"""Describe the order of the keys in a job's input, which neither storage backend keeps.

A description lists the input's objects level by level. Each distinct sequence of keys is a *layout*, given as the
positions of those keys in sorted order, so a description contains no key and doesn't depend on the backend.

For example, ``{"rows": [{"to": 1, "at": 2}, {"to": 3, "at": 4}]}`` has the layouts ``[0]`` and ``[1, 0]``. One object has
the first and the next two have the second, so the description is ``[[[0],[1,0]],[[0,1],[1,2]]]``.
"""

import sys
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby, islice
from typing import Any

import orjson

_CONTAINERS = frozenset({dict, list})


def describe_order(input: dict[str, Any], named_objects: int, max_objects: int = sys.maxsize) -> str | None:
    """Return the description of plain JSON data, or ``None`` if a job can't see any order in it.

    Args:
        named_objects: How many of the first objects hold named parameters, whose order a job can't see.
        max_objects: An upper bound for the number of objects, which saves the search for more.
    """
    objects = list(islice(_iter_objects(input), max_objects))
    if max(map(len, objects[named_objects:]), default=0) < 2:
        return None
    numbers: dict[tuple[str, ...], int] = {}
    runs = [
        (numbers.setdefault(keys, len(numbers)), len(list(run))) for keys, run in groupby(map(tuple, objects))
    ]
    return orjson.dumps([list(map(_list_positions, numbers)), runs]).decode()


def restore_order(input: dict[str, Any], description: Any) -> None:
    """Reorder the keys of an input in place.

    Another SDK may have copied the description to a job that it doesn't fit, so it can never change the data.
    """
    objects = _iter_objects(input)
    with suppress(LookupError, TypeError, ValueError):
        layouts, runs = orjson.loads(description)
        known: dict[int, list[str]] = {}
        for number, count in runs:
            for members in islice(objects, count):
                if number not in known:
                    known[number] = list(map(sorted(members).__getitem__, layouts[number]))
                for key in known[number]:
                    members[key] = members.pop(key)


def _list_positions(keys: tuple[str, ...]) -> list[int]:
    positions = {key: position for position, key in enumerate(sorted(keys))}
    return [positions[key] for key in keys]


def _iter_objects(input: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield an input's objects level by level. Each is read after it is yielded, so the caller may reorder it."""
    yield input
    level = [input.values()]
    while level:
        containers = [item for items in level for item in items if type(item) in _CONTAINERS]
        yield from [item for item in containers if type(item) is dict]
        level = [item.values() if type(item) is dict else item for item in containers]
