"""Internal. Validate, encode and decode job arguments using the job function's signature.

A job's input is a JSON object that maps parameter names to arguments (§3). Arguments are validated when the
job is enqueued and converted back to their annotated types when it runs. Omitted arguments are not stored, so
they get the defaults of the code version that runs the job.
"""

import inspect
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Never, NoReturn

from django_belay.contract import envelope
from django_belay.contract.encryption import DATA_MARKER, is_encrypted, is_encrypted_data
from django_belay.contract.json_size import find_excess, to_bounded_jsonb
from django_belay.contract.json_value import MAX_INPUT_DEPTH, JsonError, dump_jsonb, loads
from django_belay.contract.lazy import resolve_lazy
from django_belay.contract.pydantic_models import create_model, dump_model, load_model, members, model_fields
from django_belay.contract.refusals import recurring
from django_belay.exceptions import ConfigurationError, InvalidInput, PayloadTooLarge
from django_belay.inputs.compiler import Compiler, allow_default
from django_belay.inputs.containers import describe_name_mismatch
from django_belay.inputs.scalars import ANY, TypeCodec, wrong_type_error
from django_belay.inputs.signatures import function_name, omit_defaults, read_signature, require_annotation
from django_belay.inputs.zones import Zones, describe_zones, restore_zones

_Parameter = inspect.Parameter
_NO_ARGUMENTS: Mapping[str, Any] = {}


@dataclass(frozen=True, slots=True)
class _Compiled:
    """The codec of each named parameter, and that of ``**kwargs`` if the function has it."""

    by_name: dict[str, TypeCodec]
    extra: TypeCodec | None


class InputCodec:
    """Validates a job function's arguments and converts them to and from JSON.

    Attributes:
        parameters: The names of the parameters that are stored in the input.
        required: The names of the parameters without a default.
        takes_context: Whether the function's first parameter is the job context, which is not stored.
        hints: Advice to add to the error about an unexpected argument, by its name.
        has_datetimes: Whether an argument may contain a ``datetime``. It is set by ``compile()``.
    """

    hints: Mapping[str, str] = {}
    has_datetimes = False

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

    @property
    def call_signature(self) -> inspect.Signature:
        """The signature that callers pass their arguments to."""
        return self._signature

    @property
    def named_objects(self) -> int:
        """How many of an input's first objects hold named parameters, whose order the function can't see."""
        return int(len(self.parameters) == len(self._signature.parameters))

    def compile(self) -> _Compiled:
        """Resolve the annotations once. Raise ``ConfigurationError`` if any is undefined or unsupported."""
        # No lock is needed, because threads that compile concurrently produce equivalent results.
        if self._compiled is None:
            compiler, parameters = Compiler(), self._signature.parameters.values()
            codecs = {p.name: self._compile_parameter(p, compiler) for p in parameters}
            extra = next((codecs.pop(p.name) for p in parameters if p.kind is _Parameter.VAR_KEYWORD), None)
            self.has_datetimes |= compiler.has_datetimes
            self._compiled = _Compiled(codecs, extra)
        return self._compiled

    def encode(
        self,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] = _NO_ARGUMENTS,
        *,
        path: str = "input",
        max_depth: int = MAX_INPUT_DEPTH,
        max_bytes: int = sys.maxsize,
    ) -> dict[str, Any]:
        """Validate arguments and return them as a JSON object that ``jsonb`` can store exactly.

        Args:
            args: The positional arguments, without the job context.
            path: The name of the input in error messages, such as ``inputs[17]``.
            max_depth: The maximum nesting depth. The object itself has depth 1.

        Raises:
            InvalidInput: An argument is missing, unexpected, of the wrong type or cannot be stored.
            PayloadTooLarge: The input is clearly over ``max_bytes``. See ``to_bounded_jsonb()``.
            ConfigurationError: An annotation is undefined or unsupported.
        """
        return self.encode_json(args, kwargs, path=path, max_depth=max_depth, max_bytes=max_bytes)[0]

    def encode_json(
        self,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] = _NO_ARGUMENTS,
        *,
        path: str = "input",
        max_depth: int = MAX_INPUT_DEPTH,
        max_bytes: int = sys.maxsize,
    ) -> tuple[dict[str, Any], bytes]:
        """Return the result of ``encode()`` and its JSON bytes, which validation produces anyway."""
        try:
            arguments = self.bind(args, kwargs, path) if args else kwargs
            members = self._encode(arguments, path)
            if is_encrypted(members):
                raise InvalidInput(
                    "an object whose only key is '$enc' is reserved for encrypted inputs", path=path
                )
        except InvalidInput as error:
            recurring(error)
            raise
        return to_bounded_jsonb(members, path=path, max_depth=max_depth, max_bytes=max_bytes)

    def decode(self, input: Mapping[str, Any], *, path: str = "input") -> dict[str, Any]:
        """Convert a stored, decrypted input to keyword arguments of the annotated types.

        The input is validated again because another SDK or version of the code may have written it.

        Raises:
            InvalidInput: An argument is missing, unexpected or of the wrong type.
            ConfigurationError: An annotation is undefined or unsupported.
        """
        if not isinstance(input, (dict, Mapping)):  # The check for an abstract class is slow.
            raise InvalidInput(wrong_type_error(input, "a JSON object of job arguments").message, path=path)
        return self._convert(input, path, decode=True)

    def find_zones(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Zones:
        """Return the time zones of arguments that ``encode()`` has accepted."""
        return describe_zones(self.bind(args, kwargs, "input")) if self.has_datetimes else {}

    def restore_zones(self, decoded: dict[str, Any], zones: Zones) -> dict[str, Any]:
        """Return the result of ``decode()`` with the zones from ``find_zones()``."""
        return restore_zones(decoded, zones)

    def wrap_arguments(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Convert keyword arguments for ``call_signature`` to those of the job function."""
        return arguments

    def normalize(self, input: Mapping[str, Any]) -> dict[str, Any]:
        """Re-encode a stored input without default values, so that equivalent calls have equal inputs."""
        return self.encode((), omit_defaults(self._signature, self.decode(input)))

    def list_arguments(self, decoded: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments that a decoded call passes, by name."""
        return dict(decoded)

    def list_defaults(self) -> dict[str, Any]:
        """Return the defaults of the arguments that a call may omit."""
        return {
            p.name: p.default for p in self.call_signature.parameters.values() if p.default is not p.empty
        }

    def get_argument(self, input: Mapping[str, Any], name: str) -> Any:
        """Return the JSON value of an argument or of its default. Raise ``KeyError`` if it has neither."""
        if name in input:
            return input[name]
        codec, default = self.compile().by_name[name], self._signature.parameters[name].default
        with suppress(JsonError, InvalidInput):
            value = loads(dump_jsonb(codec.encode(default)))
            if type(codec.decode(value)) is type(default):
                return value
        raise KeyError(name)  # The function would not get its default back, as with a sentinel.

    def with_argument(self, input: Mapping[str, Any], name: str, value: Any) -> dict[str, Any]:
        """Return an input for the same call that has the result of ``get_argument()`` at its top level."""
        return {**input, name: value}

    def check_names(self, names: Collection[str], *, path: str = "input") -> None:
        """Raise ``InvalidInput`` if the function does not accept one of these argument names."""
        if self.compile().extra is None and not set(names) <= set(self.parameters):
            problems = describe_name_mismatch(names, self.parameters, frozenset())
            raise InvalidInput(f"{problems}; {self._describe()}", path=path)

    def describe_arguments(self) -> str:
        """Return the parameters and their types, such as ``order_id: int, copy: bool (optional)``."""
        return ", ".join(
            f"{name}: {codec.name}{'' if name in self.required else ' (optional)'}"
            for name, codec in self.compile().by_name.items()
        )

    def resolve_parameters(self) -> list[inspect.Parameter]:
        """Return the named parameters with their annotations evaluated."""
        return [
            p if p.annotation is p.empty else p.replace(annotation=require_annotation(self._function, p))
            for p in map(self._signature.parameters.__getitem__, self.parameters)
        ]

    def _encode(self, arguments: Mapping[str, Any], path: str) -> dict[str, Any]:
        return self._convert(arguments, path, decode=False)

    def _convert(self, arguments: Mapping[str, Any], path: str, *, decode: bool) -> dict[str, Any]:
        compiled = self._compiled or self.compile()
        name = ""
        converted: dict[str, Any] = {}
        try:
            for name, value in arguments.items():
                codec = compiled.by_name.get(name, compiled.extra)
                if codec is None:
                    self._reject_names(arguments, path, hint=None if decode else self.hints.get(name))
                converted[name] = codec.decode(value) if decode else codec.encode(value)
        except JsonError as error:
            raise error.prepend_path(name).as_invalid_input(path) from error.__cause__
        except RecursionError:
            raise InvalidInput("contains itself or is nested too deeply", path=f"{path}.{name}") from None
        if not self.required <= converted.keys():
            self._reject_names(arguments, path)
        return converted

    def bind(self, args: Sequence[Any], kwargs: Mapping[str, Any], path: str) -> dict[str, Any]:
        """Return the arguments by name, without validating their values."""
        if len(args) > len(self._positional):
            raise InvalidInput(
                f"too many positional arguments (expected at most {len(self._positional)}, got {len(args)}); "
                f"{self._describe()}",
                path=path,
            )
        bound = dict(zip(self._positional, args))  # noqa: B905 - the keyword doubles the cost
        if not kwargs:
            return bound
        duplicates = bound.keys() & kwargs.keys()
        if duplicates:
            raise InvalidInput(
                f"got multiple values for {', '.join(sorted(duplicates))}; {self._describe()}", path=path
            )
        return bound | dict(kwargs)

    def _reject_names(self, arguments: Mapping[str, Any], path: str, hint: str | None = None) -> NoReturn:
        has_var_keyword = self.compile().extra is not None
        allowed = arguments.keys() if has_var_keyword else self.parameters
        problems = f"{describe_name_mismatch(arguments, allowed, self.required)}; {self._describe()}"
        if (self.required - arguments.keys()) & {"ctx", "context"}:
            problems += ". To receive the job context, name the first parameter 'ctx'."
        elif hint:
            problems += f". {hint}"
        raise InvalidInput(problems, path=path, has_unknown_name=not arguments.keys() <= set(allowed))

    def _describe(self) -> str:
        return f"{function_name(self._function)}() takes {self.describe_arguments() or 'no arguments'}"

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


class ModelArguments(dict[str, Any]):
    """The decoded arguments of a job, and the model instance that they belong to."""

    def __init__(self, item: Any) -> None:
        super().__init__(members(item) or {})
        self.item = item


class ModelInputCodec(InputCodec):
    """The codec of a chunk job's Pydantic model. It checks names, and leaves the values to Pydantic."""

    has_datetimes = True

    def __init__(self, model: type) -> None:
        parameters = [
            _Parameter(
                name, _Parameter.KEYWORD_ONLY, default=_Parameter.empty if field.is_required() else ...
            )
            for name, field in model_fields(model).items()
        ]
        if getattr(model, "model_config", {}).get("extra") == "allow":
            parameters.append(_Parameter("_extra", _Parameter.VAR_KEYWORD))
        super().__init__(model, inspect.Signature(parameters), takes_context=False)
        self._positional = self.parameters

    def decode(self, input: Mapping[str, Any], *, path: str = "input") -> ModelArguments:
        try:
            return ModelArguments(load_model(self._function, input))
        except JsonError as error:
            raise error.as_invalid_input(path) from None

    def restore_zones(self, decoded: dict[str, Any], zones: Zones) -> ModelArguments:
        assert isinstance(decoded, ModelArguments)
        return ModelArguments(restore_zones({"item": decoded.item}, zones)["item"])

    def normalize(self, input: Mapping[str, Any]) -> dict[str, Any]:
        return dict(dump_model(self._function, self.decode(input).item, exact=False))

    def get_argument(self, input: Mapping[str, Any], name: str) -> Any:
        return (input if name in input else self.normalize(input))[name]

    def describe_arguments(self) -> str:
        return ", ".join(name if name in self.required else f"{name} (optional)" for name in self.parameters)

    def resolve_parameters(self) -> list[inspect.Parameter]:
        fields = model_fields(self._function)
        return [p.replace(annotation=fields[p.name].annotation) for p in super().resolve_parameters()]

    def _encode(self, arguments: Mapping[str, Any], path: str) -> dict[str, Any]:
        try:
            if isinstance(arguments, ModelArguments):
                item = arguments.item
            else:
                fields = super()._encode(arguments, path).items()
                item = create_model(self._function, {name: resolve_lazy(field) for name, field in fields})
            return dict(dump_model(self._function, item, exact=True))
        except JsonError as error:
            raise error.as_invalid_input(path) from None


def encode_result(function: Callable[..., Any] | None, value: Any) -> bytes:
    """Encode a job's result. Only its function's annotation can convert keys that are not strings.

    Raises:
        EnvelopeError: The value cannot be stored.
    """
    try:
        return envelope.encode(value)
    except envelope.EnvelopeError:
        with suppress(ConfigurationError, JsonError, RecursionError):
            if function is not None:
                return envelope.encode(return_codec(function).encode(value))
        raise


def encode_new_result(function: Callable[..., Any] | None, value: Any) -> bytes:
    """Like ``encode_result()``, but raise ``PayloadTooLarge`` for a result that is too large to store."""
    limit = envelope.MAX_RESULT_BYTES
    excess = find_excess(value, limit)
    data = b"" if excess else encode_result(function, value)
    if excess or len(data) > limit:
        raise PayloadTooLarge(
            "The result", size=excess or len(data), limit=limit, setting="a fixed limit", is_exact=not excess
        )
    if DATA_MARKER.encode() in data and is_encrypted_data(envelope.decode(data)):
        raise envelope.EnvelopeError(f"value: the key {DATA_MARKER!r} is reserved for encrypted data")
    return data


def return_codec(function: Callable[..., Any]) -> TypeCodec:
    """Return the codec for a function's return values, which is ``ANY`` if it has no return annotation.

    Raises:
        ConfigurationError: The annotation is undefined or unsupported.
    """
    annotation = read_signature(function).return_annotation
    if annotation is inspect.Signature.empty:
        return ANY
    parameter = _Parameter("result", _Parameter.KEYWORD_ONLY, annotation=annotation)
    try:
        resolved = require_annotation(function, parameter)
        return ANY if resolved in (NoReturn, Never) else Compiler(returns=True).compile(resolved)
    except ConfigurationError as error:
        raise ConfigurationError(f"The return type of {function_name(function)}(): {error}") from error
