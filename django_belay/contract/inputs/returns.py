"""Build the JSON codec for a function's return annotation."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Never, NoReturn

from django_belay.contract.inputs.compiler import Compiler
from django_belay.contract.inputs.scalars import ANY, TypeCodec
from django_belay.contract.inputs.signatures import function_name, read_signature, require_annotation
from django_belay.exceptions import ConfigurationError


def return_codec(function: Callable[..., Any]) -> TypeCodec:
    """Return the codec for a function's return values, which is ``ANY`` if it has no return annotation.

    Raises:
        ConfigurationError: The annotation is undefined or unsupported.
    """
    annotation = read_signature(function).return_annotation
    if annotation is inspect.Signature.empty:
        return ANY
    parameter = inspect.Parameter("result", inspect.Parameter.KEYWORD_ONLY, annotation=annotation)
    try:
        resolved = require_annotation(function, parameter)
        return ANY if resolved in (NoReturn, Never) else Compiler(returns=True).compile(resolved)
    except ConfigurationError as error:
        raise ConfigurationError(f"The return type of {function_name(function)}(): {error}") from error
