"""The operations that clients may call on the journal owner, derived from their declarations."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, get_type_hints

from django_belay.contract.notification import Notification
from django_belay.storage.base import Storage
from django_belay.storage.base.declarations import Declaration, get_declaration, write
from django_belay.storage.journal.store.store import JournalOperations

from .codec import Codec, DecodeError, build_codec

NOTIFICATIONS_CODEC: Final = build_codec(list[Notification], where="notifications")


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter of an operation."""

    name: str
    codec: Codec
    default: Any


@dataclass(frozen=True, slots=True)
class Operation:
    """An RPC operation, with the codecs for its arguments and result.

    Attributes:
        name: The name of the ``JournalStore`` method that implements the operation.
        is_repeatable: Whether a new owner can safely execute it again without the previous response.
    """

    name: str
    parameters: tuple[Parameter, ...]
    result_codec: Codec
    is_read_only: bool
    is_repeatable: bool

    def encode_call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
        """Encode a call's arguments in parameter order. Raise ``TypeError`` if they don't match."""
        arguments = dict(zip((parameter.name for parameter in self.parameters), args, strict=False))
        if len(args) > len(self.parameters) or arguments.keys() & kwargs.keys():
            raise TypeError(f"{self.name}() got too many arguments.")
        arguments.update(kwargs)
        encoded = []
        for parameter in self.parameters:
            value = arguments.pop(parameter.name, parameter.default)
            if value is inspect.Parameter.empty:
                raise TypeError(f"{self.name}() is missing the required argument {parameter.name!r}.")
            encoded.append(parameter.codec.to_json(value))
        if arguments:
            raise TypeError(f"{self.name}() got an unexpected keyword argument {sorted(arguments)[0]!r}.")
        return encoded

    def decode_call(self, encoded: Any) -> dict[str, Any]:
        """Decode a request's argument list into keyword arguments, or raise ``DecodeError``."""
        if type(encoded) is not list or len(encoded) != len(self.parameters):
            raise DecodeError(f"{self.name}: expected an argument list of length {len(self.parameters)}")
        arguments: dict[str, Any] = {}
        for parameter, value in zip(self.parameters, encoded, strict=True):
            try:
                arguments[parameter.name] = parameter.codec.from_json(value)
            except DecodeError as error:
                raise DecodeError(f"{self.name}: invalid argument {parameter.name!r}: {error}") from None
            except RecursionError:
                raise DecodeError(f"{self.name}: argument {parameter.name!r} is nested too deeply") from None
        return arguments


def _find_declarations() -> Iterator[tuple[Callable[..., Any], Declaration]]:
    """Yield the methods that the journal has declared, and the other public methods of the storage protocol.

    The journal declares an operation that the protocol lacks, or to which it adds a parameter.
    """
    for name, method in inspect.getmembers(JournalOperations, inspect.isfunction):
        if declaration := get_declaration(method):
            yield method, declaration
        elif hasattr(Storage, name) and not name.startswith("_"):
            inherited = getattr(Storage, name)
            yield inherited, get_declaration(inherited) or write()


def _build_operation(method: Callable[..., Any], declaration: Declaration) -> Operation:
    where, hints = method.__qualname__, get_type_hints(method)
    parameters = tuple(
        Parameter(param.name, build_codec(hints[param.name], where=f"{where}, {param.name}"), param.default)
        for param in inspect.signature(method).parameters.values()
        if param.name not in ("self", "txn")  # The store supplies the transaction.
    )
    return Operation(
        name=method.__name__,
        parameters=parameters,
        result_codec=build_codec(hints["return"], where=where, trusted=True),
        is_read_only=declaration.is_read_only,
        is_repeatable=declaration.is_repeatable,
    )


#: The allow-list: all operations by name.
OPERATIONS: Final = {
    method.__name__: _build_operation(method, declaration)
    for method, declaration in _find_declarations()
    if not declaration.is_local
}


def prepare_call(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> tuple[Operation, list[Any]]:
    """Return the operation and the encoded arguments to send for a call of a ``JournalStore`` method."""
    operation = OPERATIONS[method.__name__]
    return operation, operation.encode_call(args, kwargs)
