"""Find state that a step's failed attempt may have changed without ``Argument`` noticing.

Another attempt in the same run would then read the rest of a file, or add to ``self.order.total`` twice. This only
runs after a failure, and a needless result of true only costs a replay.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from django_belay.engine.durable.history.arguments import (
    Argument,
    holds_only_data,
    is_array,
    list_parts,
    read_attributes,
    read_items,
)
from django_belay.engine.durable.history.fingerprints import is_model
from django_belay.engine.durable.history.streams import find_streams


def is_in_argument(argument: Argument) -> bool:
    """Return whether an argument has a stream, or an object whose attributes hold state."""
    watched = {id(one.value) for one in argument.watched}
    for part in list_parts(argument.value):
        if _is_stream_or_array(part):
            return True
        if read_items(part) is not None:
            continue
        attributes = _list_attributes(part)
        if _holds_instance_or_stream(attributes):
            return True
        # A client's own data, such as a session's headers, is not the job's state.
        if (is_model(part) or id(part) in watched) and any(map(_is_mutable_data, attributes)):
            return True
    return False


def is_in_ignored(value: object) -> bool:
    """Return whether an argument in ``ignore_args``, whose changes are not watched, has any state."""
    return _is_mutable_data(value) or _holds_instance_or_stream([value, *_list_attributes(value)])


def is_in_closure(function: Callable[..., Any]) -> bool:
    """Return whether a local function uses a model instance or a stream of the code around it."""
    values = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            values += [cell.cell_contents, *_list_attributes(cell.cell_contents)]
    return _holds_instance_or_stream(values)


def _list_attributes(value: Any) -> list[object]:
    attributes = read_attributes(value)
    if is_model(value):  # Replace its state with the related instances that it has loaded.
        attributes |= attributes.pop("_state").fields_cache
    return list(attributes.values())


def _holds_instance_or_stream(values: list[object]) -> bool:
    return any(is_model(part) or _is_stream_or_array(part) for part in list_parts(values))


def _is_stream_or_array(value: object) -> bool:
    is_cursor = hasattr(type(value), "fetchone")
    return is_cursor or is_array(value) or bool(find_streams(value))


def _is_mutable_data(value: object) -> bool:
    parts = (part for part in list_parts(value) if not issubclass(type(part), (tuple, frozenset)))
    return any(read_items(part) is not None or holds_only_data(part) for part in parts)
