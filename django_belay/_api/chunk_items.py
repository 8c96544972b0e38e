"""Derive the arguments of a single chunk job from the annotation of its function's items parameter."""

from __future__ import annotations

import dataclasses
import inspect
import typing
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from django_belay.contract.inputs import InputCodec, ModelInputCodec
from django_belay.contract.inputs.signatures import read_signature, resolve_annotation
from django_belay.contract.pydantic_models import is_model
from django_belay.exceptions import ConfigurationError


@dataclass(frozen=True, slots=True)
class ChunkItems:
    """The input codec and item class of a chunk function."""

    codec: InputCodec
    item_type: Callable[..., Any] | None
    takes_context: bool


def inspect_chunk_function(function: Callable[..., Any], *, where: str, context: str) -> ChunkItems:
    """Inspect a chunk function, which must be synchronous and take ``(ctx, items)`` or ``(items)``.

    If ``items`` is a list of a dataclass or Pydantic model, each job takes that class's fields as arguments.
    Without an annotation, or with a list of dictionaries, a job takes any keyword arguments.
    """
    if inspect.iscoroutinefunction(function):
        raise ConfigurationError(f"{where}: a chunk function cannot be async.")
    names = list(read_signature(function).parameters)
    takes_context = bool(names) and names[0] == context
    if len(names) != 1 + takes_context:
        raise ConfigurationError(
            f"{where}: a chunk function must take (ctx, items) or (items), got ({', '.join(names)}). "
            "Declare the arguments of each job in a dataclass, as in items: list[Page]."
        )
    item_type = _item_type(function, names[-1], where)
    if item_type is not None and is_model(item_type):
        return ChunkItems(ModelInputCodec(item_type), None, takes_context)
    codec = (
        InputCodec.for_function(_anything)
        if item_type is None
        else InputCodec.for_function(item_type.__init__, skip_first="self")  # type: ignore[misc]
    )
    return ChunkItems(codec, item_type, takes_context)


def _item_type(function: Callable[..., Any], name: str, where: str) -> type | None:
    parameter = read_signature(function).parameters[name]
    if parameter.annotation is parameter.empty:
        return None
    try:
        annotation = resolve_annotation(function, parameter)
    except (NameError, TypeError) as error:
        raise ConfigurationError(
            f"{where}: the annotation of {name!r} cannot be resolved: {error}. "
            "Define the item class above the function, and import types at module level."
        ) from error
    type_args = typing.get_args(annotation)
    if typing.get_origin(annotation) in (list, Sequence) and len(type_args) == 1:
        if dataclasses.is_dataclass(type_args[0]) and isinstance(type_args[0], type):
            return type_args[0]
        if is_model(type_args[0]) and not type_args[0].__pydantic_root_model__:
            return typing.cast(type, type_args[0])
        if (typing.get_origin(type_args[0]) or type_args[0]) in (dict, Any):
            return None
    elif annotation is list:
        return None
    raise ConfigurationError(
        f"{where}: {name!r} must be a list of a dataclass, of a Pydantic model with named fields, "
        f"or list[dict[str, Any]], got {annotation!r}."
    )


def _anything(**fields: Any) -> None:
    """Provide the signature for chunk jobs that accept any keyword arguments."""
