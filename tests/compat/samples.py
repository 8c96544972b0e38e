"""Samples of every outbox row and stored response. ``generate.py`` runs this module with a release's code."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import MISSING, fields, is_dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import product
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from zlib import crc32

from django_belay.db.outbox import table
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.layouts import get_layout

TYPES = {"row": [table.Entry], "response": list(responses._RECORDS.values())}


def list_samples(hint, name="", *, covered=None):
    """Return values that cover each alternative and default in a type. Those of two fields differ.

    Args:
        covered: A set of classes that need only one sample. The classes in this type are added to it.
    """
    origin, arguments = get_origin(hint) or hint, get_args(hint)
    sample = partial(list_samples, name=name, covered=covered)
    if is_dataclass(hint):
        hints = get_type_hints(hint)
        choices = {key: sample(hints[key], name=key) for key in get_layout(hint).names}
        first = {key: values[0] for key, values in choices.items()}
        if covered is not None:
            if hint in covered:
                return [hint(**first)]
            covered.add(hint)
        changed = [{**first, key: value} for key, values in choices.items() for value in values[1:]]
        required = {
            one.name: first[one.name] for one in fields(hint) if one.default is one.default_factory is MISSING
        }
        return [hint(**values) for values in (first, *changed, required)]
    if origin in (Union, UnionType):
        return [value for member in arguments for value in sample(member)]
    if origin is tuple and arguments[-1] is not Ellipsis:
        return list(product(*map(sample, arguments)))
    if origin in (list, tuple, frozenset, Collection, Sequence):
        return [[value] for value in sample(arguments[0])]
    if origin in (dict, Mapping):
        return [{key: value} for key, value in product(*map(sample, arguments))]
    number = crc32(name.encode())
    return {
        Literal: list(arguments),
        Any: [{name: [1, None]}, None],
        str: [name],
        bytes: [name.encode()],
        int: [number],
        float: [number + 0.5],
        bool: [False, True],
        datetime: [datetime.fromtimestamp(number, UTC)],
        timedelta: [timedelta(milliseconds=number)],
        NoneType: [None],
    }[origin]


def encode(kind, value):
    return json.loads(table.encode(value)) if kind == "row" else responses.pack(value)


def decode(kind, data):
    if kind == "response":
        return responses.unpack(data)
    entry, error = table._decode(json.dumps(data).encode())
    assert error is None, error
    return entry


def has_dataclass(value):
    if isinstance(value, dict):
        value = list(value.values())
    return any(map(has_dataclass, value)) if isinstance(value, list | tuple) else is_dataclass(value)


def describe_value(value):
    """Return a value as JSON that names its fields."""
    if is_dataclass(value):
        return {field.name: describe_value(getattr(value, field.name)) for field in fields(value)}
    if isinstance(value, dict) and has_dataclass(value):
        return describe_value(list(value.items()))
    return list(map(describe_value, value)) if isinstance(value, list | tuple) else repr(value)


def without_new_fields(current, released):
    if isinstance(released, dict):
        return {name: without_new_fields(current[name], value) for name, value in released.items()}
    if isinstance(released, list):
        return [without_new_fields(*pair) for pair in zip(current, released, strict=True)]
    return current


def describe():
    """Map the stored text of each sample to its kind and its meaning."""
    stored = [(kind, encode(kind, one)) for kind in TYPES for cls in TYPES[kind] for one in list_samples(cls)]
    return {json.dumps(data): [kind, describe_value(decode(kind, data))] for kind, data in stored}
