"""Find state that a step's failed attempt may have changed without ``Argument`` noticing.

A step is retried in the same run only if its next attempt would start as the first did. ``Argument`` notices changes
to the plain data and the attributes of the arguments, but a step can reach more than that::

    class Checkout:
        def __init__(self, order):
            self.order = order

        @step(max_attempts=3)
        def add_fee(self):
            self.order.total += 5
            charge(self.order)

If ``charge()`` fails, another attempt would add the fee twice. ``Argument`` sees that only for public data of a
limited size.
``has_hidden_state()`` finds the model instance that ``self`` holds, so the retry gets a new run, in which the job
loads the order again. The same goes for a file that the failed attempt has partly read.

This only runs after a failure, and a false positive only costs a replay. It therefore looks for anything that the
step could have changed, and not for actual changes.
"""

import inspect
from collections.abc import Callable, Iterable
from functools import partial
from logging import Logger
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any

from django_belay._compat.cpython import read_closure
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.engine.durable.arguments.contents import (
    FUNCTION_TYPES,
    holds_only_data,
    is_array,
    list_parts,
    read_attributes,
    read_items,
    read_slots,
)
from django_belay.engine.durable.arguments.streams import find_streams
from django_belay.utils.models import is_model

#: How many objects deep to search. The connection pool of an HTTP client, which has streams of its own, is deeper.
_DEPTH = 2


def has_hidden_state(
    function: Callable[..., Any], arguments: Iterable[Argument], ignored: Iterable[object]
) -> bool:
    """Return whether a step can reach a stream, or a model instance or mutable data that is not watched.

    ``ignored`` are the values of the parameters in ``ignore_args``.
    """
    # 1. Collect what lies just beyond the arguments' own checks. The function counts, because of its closure.
    unwatched = [*ignored, inspect.unwrap(function)]
    held_by_clients = []
    for argument in arguments:
        compared_ids = {id(snapshot.value) for snapshot in (*argument.containers, *argument.watched)}
        for part in list_parts(argument.value):
            if _is_stream_or_array(part):
                return True
            belongs_to_job = is_model(part) or type(part) in FUNCTION_TYPES or id(part) in compared_ids
            if belongs_to_job:
                unwatched += _list_held(part)
            else:
                held_by_clients += _list_held(part)
    unwatched = _follow_functions(unwatched)

    # 2. Mutable data counts only if it is the job's. A client's own data, such as a session's headers, does not.
    if any(map(_is_mutable_data, unwatched)):
        return True

    # 3. A model instance or a stream counts whichever object holds it.
    return _leads_to_instance_or_stream(unwatched + held_by_clients)


def _leads_to_instance_or_stream(values: list[object]) -> bool:
    for _ in range(_DEPTH):
        parts = list_parts(values)
        if any(is_model(part) or _is_stream_or_array(part) for part in parts):
            return True
        values = [held for part in parts for held in _list_held(part)]
    return False


def _follow_functions(values: list[object]) -> list[object]:
    """Return the values and everything that the functions among them hold, such as a helper's closure."""
    pending = list(values)
    found = {}
    for value in pending:  # The list grows during the loop.
        if id(value) not in found:
            found[id(value)] = value
            if type(value) in FUNCTION_TYPES:
                pending += _list_held(value)
    return list(found.values())


def list_bound(value: Any) -> list[object]:
    """Return the values that a callable has without being passed them, such as ``self`` or its closure."""
    cls = type(value)
    if cls is MethodType:
        return [value.__self__]
    if cls is partial:
        return [value.func, *value.args, *value.keywords.values()]
    if cls is FunctionType:
        defaults = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
        return [*defaults, *read_closure(value).values()]
    return []


def _list_held(value: Any) -> list[object]:
    """Return what an object refers to, other than the items of plain data."""
    cls = type(value)
    if issubclass(cls, (type, ModuleType, Logger)):
        return []
    if cls in (MethodType, BuiltinMethodType):
        return [value.__self__, *_list_held(value.__self__)]
    if cls in (partial, FunctionType):
        return list_bound(value)
    attributes = read_attributes(value) | read_slots(value)
    fields = read_items(value) or {}
    if is_model(value):  # Replace its state with the related instances that it has loaded.
        state: Any = attributes.pop("_state")
        attributes |= state.fields_cache
    return [item for name, item in attributes.items() if name not in fields]


def _is_stream_or_array(value: object) -> bool:
    is_cursor = hasattr(type(value), "fetchone")
    return is_cursor or is_array(value) or bool(find_streams(value))


def _is_mutable_data(value: object) -> bool:
    """Return whether a value is or contains plain data that can be changed in place."""
    for part in list_parts(value):
        if issubclass(type(part), (tuple, frozenset)):
            continue
        is_container = read_items(part) is not None
        if is_container or (read_attributes(part) and holds_only_data(part)):
            return True
    return False
