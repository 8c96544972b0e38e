"""Validate, encode and decode job arguments using the job function's signature.

A job's input is a JSON object that maps parameter names to arguments (§3). Arguments are validated when the
job is enqueued and converted back to their annotated types when it runs. Omitted arguments are not stored, so
they get the defaults of the code version that runs the job.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

from django_belay.contract.encryption import is_encrypted
from django_belay.contract.inputs.compiler import Compiler, allow_default
from django_belay.contract.inputs.containers import describe_name_mismatch
from django_belay.contract.inputs.scalars import ANY, TypeCodec, wrong_type_error
from django_belay.contract.inputs.signatures import (
    function_name,
    omit_defaults,
    read_signature,
    require_annotation,
)
from django_belay.contract.json_value import MAX_INPUT_DEPTH, JsonError, dump_jsonb
from django_belay.exceptions import ConfigurationError, InvalidInput

_Parameter = inspect.Parameter
_NO_ARGUMENTS: Mapping[str, Any] = {}


_Converter = Callable[[Any], Any]


@dataclass(frozen=True, slots=True)
class _Converters:
    """The encoders or decoders for a function's parameters. ``extra`` handles ``**kwargs``."""

    by_name: dict[str, _Converter]
    extra: _Converter | None


@dataclass(frozen=True, slots=True)
class _Compiled:
    types: dict[str, str]  # The type name of each parameter, for error messages.
    encoders: _Converters
    decoders: _Converters


class InputCodec:
    """Validates a job function's arguments and converts them to and from JSON.

    Attributes:
        parameters: The names of the parameters that are stored in the input.
        required: The names of the parameters without a default.
        takes_context: Whether the function's first parameter is the job context, which is not stored.
    """

    __slots__ = (
        "_compiled",
        "_function",
        "_positional",
        "_signature",
        "parameters",
        "required",
        "takes_context",
    )

    def __init__(
        self, function: Callable[..., Any], signature: inspect.Signature, *, takes_context: bool
    ) -> None:
        self._function = function
        self._signature = signature
        self._compiled: _Compiled | None = None
        self.takes_context = takes_context
        named = [p for p in signature.parameters.values() if p.kind is not _Parameter.VAR_KEYWORD]
        self._positional = tuple(p.name for p in named if p.kind is _Parameter.POSITIONAL_OR_KEYWORD)
        self.parameters = tuple(p.name for p in named)
        self.required = frozenset(p.name for p in named if p.default is _Parameter.empty)

    @classmethod
    def for_function(cls, function: Callable[..., Any], skip_first: str | None = "ctx") -> InputCodec:
        """Return the codec for a function, skipping a first parameter named ``skip_first``.

        Annotations are resolved on first use, so they may refer to types that are imported later.

        Raises:
            ConfigurationError: The function has ``*args`` or positional-only parameters.
        """
        signature = read_signature(function)
        parameters = list(signature.parameters.values())
        takes_context = bool(parameters) and parameters[0].name == skip_first
        inputs = parameters[1:] if takes_context else parameters
        for parameter in inputs:
            if parameter.kind in (_Parameter.VAR_POSITIONAL, _Parameter.POSITIONAL_ONLY):
                raise ConfigurationError(
                    f"Parameter {parameter.name!r} of {function_name(function)}() cannot be passed by "
                    "keyword. Job arguments are stored by name, so *args and positional-only "
                    "parameters are not supported."
                )
        return cls(function, signature.replace(parameters=inputs), takes_context=takes_context)

    def compile(self) -> None:
        """Resolve the annotations now. Raise ``ConfigurationError`` if any is undefined or unsupported."""
        self._compile()

    def encode(
        self,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] = _NO_ARGUMENTS,
        *,
        path: str = "input",
        max_depth: int = MAX_INPUT_DEPTH,
    ) -> dict[str, Any]:
        """Validate arguments and return them as a JSON object that ``jsonb`` can store exactly.

        Args:
            args: The positional arguments, without the job context.
            path: The name of the input in error messages, such as ``inputs[17]``.
            max_depth: The maximum nesting depth. The object itself has depth 1.

        Raises:
            InvalidInput: An argument is missing, unexpected, of the wrong type or cannot be stored.
            ConfigurationError: An annotation is undefined or unsupported.
        """
        return self.encode_json(args, kwargs, path=path, max_depth=max_depth)[0]

    def encode_json(
        self,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] = _NO_ARGUMENTS,
        *,
        path: str = "input",
        max_depth: int = MAX_INPUT_DEPTH,
    ) -> tuple[dict[str, Any], bytes]:
        """Return the result of ``encode()`` and its JSON bytes, which validation produces anyway."""
        arguments = self._bind(args, kwargs, path) if args else kwargs
        members = self._encode(arguments, path)
        if is_encrypted(members):
            raise InvalidInput(
                "an object whose only key is '$enc' is reserved for encrypted inputs", path=path
            )
        return members, dump_jsonb(members, path=path, max_depth=max_depth)

    def decode(self, input: Mapping[str, Any], *, path: str = "input") -> dict[str, Any]:
        """Convert a stored, decrypted input to keyword arguments of the annotated types.

        The input is validated again because another SDK or version of the code may have written it.

        Raises:
            InvalidInput: An argument is missing, unexpected or of the wrong type.
            ConfigurationError: An annotation is undefined or unsupported.
        """
        if not isinstance(input, Mapping):
            raise InvalidInput(wrong_type_error(input, "a JSON object of job arguments").message, path=path)
        return self._convert(input, (self._compiled or self._compile()).decoders, path)

    def normalize(self, input: Mapping[str, Any]) -> dict[str, Any]:
        """Re-encode a stored input without default values, so that equivalent calls have equal inputs."""
        return self.encode((), omit_defaults(self._signature, self.decode(input)))

    def check_names(self, names: Collection[str], *, path: str = "input") -> None:
        """Raise ``InvalidInput`` if the function does not accept one of these argument names."""
        if (self._compiled or self._compile()).encoders.extra is None and not set(names) <= set(
            self.parameters
        ):
            problems = describe_name_mismatch(names, self.parameters, frozenset())
            raise InvalidInput(f"{problems}; {self._describe()}", path=path)

    def describe_arguments(self) -> str:
        """Return the parameters and their types, such as ``order_id: int, copy: bool (optional)``."""
        types = (self._compiled or self._compile()).types
        return ", ".join(
            f"{name}: {kind}{'' if name in self.required else ' (optional)'}" for name, kind in types.items()
        )

    def _encode(self, arguments: Mapping[str, Any], path: str) -> dict[str, Any]:
        return self._convert(arguments, (self._compiled or self._compile()).encoders, path)

    def _convert(self, arguments: Mapping[str, Any], converters: _Converters, path: str) -> dict[str, Any]:
        by_name, extra = converters.by_name, converters.extra
        name = ""
        converted: dict[str, Any] = {}
        try:
            for name, value in arguments.items():
                convert = by_name.get(name, extra)
                if convert is None:
                    self._reject_names(arguments, path)
                converted[name] = convert(value)
        except JsonError as error:
            raise error.prepend_path(name).as_invalid_input(path) from error.__cause__
        except RecursionError:
            raise InvalidInput("contains itself or is nested too deeply", path=f"{path}.{name}") from None
        if not self.required <= converted.keys():
            self._reject_names(arguments, path)
        return converted

    def _bind(self, args: Sequence[Any], kwargs: Mapping[str, Any], path: str) -> dict[str, Any]:
        if len(args) > len(self._positional):
            raise InvalidInput(
                f"too many positional arguments (expected at most {len(self._positional)}, got {len(args)}); "
                f"{self._describe()}",
                path=path,
            )
        bound = dict(zip(self._positional, args, strict=False))
        if not kwargs:
            return bound
        duplicates = bound.keys() & kwargs.keys()
        if duplicates:
            raise InvalidInput(
                f"got multiple values for {', '.join(sorted(duplicates))}; {self._describe()}", path=path
            )
        return bound | dict(kwargs)

    def _reject_names(self, arguments: Mapping[str, Any], path: str) -> NoReturn:
        has_var_keyword = (self._compiled or self._compile()).encoders.extra is not None
        allowed = arguments.keys() if has_var_keyword else self.parameters
        problems = f"{describe_name_mismatch(arguments, allowed, self.required)}; {self._describe()}"
        if (self.required - arguments.keys()) & {"ctx", "context"}:
            problems += ". To receive the job context, name the first parameter 'ctx'."
        raise InvalidInput(problems, path=path, has_unknown_name=not arguments.keys() <= set(allowed))

    def _describe(self) -> str:
        return f"{function_name(self._function)}() takes {self.describe_arguments() or 'no arguments'}"

    def _compile(self) -> _Compiled:
        # No lock is needed, because threads that compile concurrently produce equivalent results.
        compiler = Compiler()
        codecs = {
            parameter.name: self._compile_parameter(parameter, compiler)
            for parameter in self._signature.parameters.values()
        }
        extra = next(
            (codecs.pop(p.name) for p in self._signature.parameters.values() if _is_var_keyword(p)), None
        )
        self._compiled = _Compiled(
            {name: codec.name for name, codec in codecs.items()},
            _Converters(
                {name: codec.encode for name, codec in codecs.items()},
                None if extra is None else extra.encode,
            ),
            _Converters(
                {name: codec.decode for name, codec in codecs.items()},
                None if extra is None else extra.decode,
            ),
        )
        return self._compiled

    def _compile_parameter(self, parameter: inspect.Parameter, compiler: Compiler) -> TypeCodec:
        if parameter.annotation is _Parameter.empty:
            return ANY
        try:
            return allow_default(
                compiler.compile(require_annotation(self._function, parameter)), parameter.default
            )
        except ConfigurationError as error:
            raise ConfigurationError(
                f"Parameter {parameter.name!r} of {function_name(self._function)}(): {error}"
            ) from error


def _is_var_keyword(parameter: inspect.Parameter) -> bool:
    return parameter.kind is _Parameter.VAR_KEYWORD
