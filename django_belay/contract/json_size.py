"""Serialize values that may be very large.

orjson reserves about eight times a string's length, and crashes the process if it cannot. These functions therefore
measure a value first. For plain data, that replaces the parsing with which ``json_value`` checks orjson's output.
"""

import json
from collections import OrderedDict
from collections.abc import Iterable
from math import isfinite
from typing import Any

import orjson

from django_belay.contract.json_value import DICT_TYPES, MAX_DEPTH, JsonRules, dumps, normalize_json, to_jsonb
from django_belay.exceptions import PayloadTooLarge

INPUT_SETTING = 'BELAY["MAX_INPUT_BYTES"]'
#: The maximum size of the ``meta`` that a new job gets from its options and from ``META``.
MAX_META_BYTES = 2**20
#: A value up to this size is serialized even if it exceeds its limit, so that the error can give its exact size.
_EXACT_BYTES = 4 * 2**20
#: ``dump_any_size()`` uses the standard library above this size.
_ORJSON_BYTES = 32 * 2**20
_BACKSLASH = ord("\\")  # Searching bytes for an integer is much faster than for other bytes.


def to_bounded_jsonb(
    value: Any, *, path: str, max_depth: int, max_bytes: int, setting: str = INPUT_SETTING
) -> tuple[Any, bytes]:
    """Like ``to_jsonb()``, but raise ``PayloadTooLarge`` for a value that is clearly over ``max_bytes``.

    The caller checks the exact size.
    """
    stop_at = max(max_bytes, _EXACT_BYTES)
    size, data, has_own_order = _measure_and_dump(value, max_depth, stop_at)
    if size > stop_at:
        raise PayloadTooLarge(path, size=size, limit=max_bytes, setting=setting, is_exact=False)
    if data is None or (_BACKSLASH in data and b"\\u0000" in data):
        value, data = to_jsonb(value, path=path, max_depth=max_depth)
        if has_own_order:  # orjson ignores OrderedDict.move_to_end().
            return to_jsonb(normalize_json(value, JsonRules(max_depth=max_depth)), max_depth=max_depth)
    return value, data


def dump_any_size(value: Any) -> bytes:
    """Like ``dumps()``, but use less memory for a very large value."""
    size, data, _ = _measure_and_dump(value, MAX_DEPTH, _ORJSON_BYTES)
    if size > _ORJSON_BYTES:
        return json.dumps(normalize_json(value, JsonRules.envelope()), ensure_ascii=False).encode()
    return data or dumps(value)


def find_excess(value: Any, limit: int) -> int | None:
    """Return a lower bound of a value's size as JSON if that is far above ``limit``. This serializes nothing."""
    stop_at = max(limit, _EXACT_BYTES)
    size = _measure(value, MAX_DEPTH, stop_at)[0]
    return size if size > stop_at else None


def _measure_and_dump(value: Any, max_depth: int, stop_at: int) -> tuple[int, bytes | None, bool]:
    """Return a lower bound of a value's size as JSON, and the JSON if it is plain data within both limits.

    The third result is whether the value contains an ``OrderedDict``.
    """
    size, is_plain, has_own_order = _measure(value, max_depth, stop_at)
    try:
        return size, orjson.dumps(value) if is_plain and size <= stop_at else None, has_own_order
    except TypeError:  # A key is not a string, an integer exceeds 64 bits, or a string has a lone surrogate.
        return size, None, False


def _measure(value: Any, max_depth: int, stop_at: int) -> tuple[int, bool, bool]:
    """Return a lower bound of a value's size as JSON, whether it is plain data and whether it has an ``OrderedDict``."""
    size, is_plain, has_own_order = 0, True, False
    # Each entry has a container's contents and their depth. A flat input takes only one iteration.
    pending: list[tuple[Iterable[Any], int]]
    pending = [((*value, *value.values()), 2) if type(value) is dict else ((value,), 1)]
    while pending:
        items, depth = pending.pop()
        if depth > max_depth or size > stop_at:
            return size, False, False
        for item in items:
            cls = type(item)  # isinstance() would evaluate lazy objects.
            if cls is str:
                size += len(item)
            elif cls is int or cls is bool or item is None or (cls is float and isfinite(item)):
                pass
            elif cls is dict or issubclass(cls, DICT_TYPES):
                size += 4 * len(item)  # Two quotes, a colon and a comma.
                if cls is not dict:
                    is_plain, has_own_order = False, has_own_order or issubclass(cls, OrderedDict)
                pending.append(((*item, *item.values()), depth + 1))
                if size > stop_at:
                    break
            elif cls is list or issubclass(cls, (list, tuple)):
                size += len(item)
                is_plain &= cls is list
                pending.append((item, depth + 1))
            else:
                size += len(item) if issubclass(cls, str) else 0
                is_plain = False
    return size, is_plain, has_own_order
