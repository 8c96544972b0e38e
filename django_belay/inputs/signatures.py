"""Read signatures whose annotations may name types that are imported only for type checking."""

from __future__ import annotations

import functools
import inspect
import typing
from annotationlib import Format
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

from django_belay.exceptions import ConfigurationError


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return a signature whose annotations may have undefined names."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def resolve_annotation(
    function: Callable[..., Any], parameter: inspect.Parameter, *, include_extras: bool = False
) -> Any:
    """Evaluate one parameter's annotation as ``typing.get_type_hints()`` does, ignoring the others."""
    holder: Any = SimpleNamespace(__annotations__={parameter.name: parameter.annotation})
    return typing.get_type_hints(holder, _globals(function), include_extras=include_extras)[parameter.name]


def _globals(function: Any) -> dict[str, Any]:
    inner = inspect.unwrap(function)
    while isinstance(inner, functools.partial):
        inner = inspect.unwrap(inner.func)
    namespace = getattr(inner, "__globals__", None) or getattr(type(inner).__call__, "__globals__", {})
    return dict(namespace)


def function_name(function: Callable[..., Any]) -> str:
    """Return the name of a function for error messages."""
    return (getattr(function, "__qualname__", None) or repr(function)).removesuffix(".__init__")


def require_annotation(function: Callable[..., Any], parameter: inspect.Parameter) -> Any:
    """Return a parameter's resolved annotation, or raise ``ConfigurationError``."""
    try:
        return resolve_annotation(function, parameter, include_extras=True)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise ConfigurationError(
            f"the annotation {_format_annotation(parameter.annotation)} cannot be resolved: {error}. "
            "Import the type at module level, outside any TYPE_CHECKING block."
        ) from error


def _format_annotation(annotation: Any) -> str:
    return repr(annotation) if isinstance(annotation, str) else inspect.formatannotation(annotation)


def select_accepted(function: Callable[..., Any], arguments: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return those of the keyword arguments that a function accepts."""
    with suppress(ValueError):  # A built-in, such as str.format(), has no signature.
        parameters = read_signature(function).parameters
        if all(parameter.kind is not parameter.VAR_KEYWORD for parameter in parameters.values()):
            return {name: value for name, value in arguments.items() if name in parameters}
    return arguments


def read_defaults(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the defaults of a function's parameters."""
    with suppress(ValueError):
        parameters = read_signature(function).parameters.values()
        return {p.name: p.default for p in parameters if p.default is not p.empty}
    return {}


def omit_defaults(signature: inspect.Signature, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that differ from their parameter's default. ``True`` differs from ``1``."""
    defaults = {name: (type(p.default) is bool, p.default) for name, p in signature.parameters.items()}
    return {
        name: value for name, value in arguments.items() if (type(value) is bool, value) != defaults.get(name)
    }
