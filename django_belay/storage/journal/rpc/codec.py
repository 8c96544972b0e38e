"""JSON codecs for RPC arguments and results, derived from type hints.

Timestamps are encoded as microseconds since the Unix epoch, bytes as base64, and dataclasses as lists of
their fields (see ``store.layouts``). A member of a union of dataclasses is tagged with its class name, which is
only ever looked up among that union's members.

The journal owner validates everything it decodes. Clients skip validation, because responses are produced by
these same codecs and validation would dominate the cost of decoding a claim.
"""

import base64
import types
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache, partial
from operator import attrgetter
from typing import Any, Final, Literal, TypeAlias, Union, get_args, get_origin, get_type_hints

from django_belay.storage.journal.store.layouts import Layout, get_default, get_layout

Convert: TypeAlias = Callable[[Any], Any]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_PLAIN: Final[dict[Any, tuple[type, ...]]] = {
    str: (str,),
    int: (int,),
    bool: (bool,),
    float: (float, int),
    type(None): (type(None),),
}
_LISTS: Final = frozenset({list, Sequence, Collection})
_MAPS: Final = frozenset({dict, Mapping})


class DecodeError(ValueError):
    """A JSON value doesn't match the expected type."""


@dataclass(frozen=True, slots=True)
class Codec:
    """The functions that convert values of one type to and from JSON.

    Attributes:
        encode: Converts a value to JSON. ``None`` if no conversion is needed.
        decode: Converts JSON to a value or raises :class:`DecodeError`. ``None`` if no conversion is needed.
        plain: The accepted types, if ``decode`` is only a type check.
    """

    encode: Convert | None
    decode: Convert | None
    plain: tuple[type, ...] | None = None

    def to_json(self, value: Any) -> Any:
        return value if self.encode is None else self.encode(value)

    def from_json(self, data: Any) -> Any:
        return data if self.decode is None else self.decode(data)


def build_codec(hint: Any, *, where: str, trusted: bool = False) -> Codec:
    """Return the codec for a type.

    Args:
        hint: A type hint without forward references.
        where: The field or parameter that has this type, for error messages.
        trusted: Skip validation because the data was written by the same codec. Invalid data may then go
            unnoticed or raise any exception.

    Raises:
        TypeError: The type isn't supported.
    """
    if hint is Any:
        return Codec(None, None)
    if hint in _PLAIN:
        allowed = _PLAIN[hint]
        return Codec(None, None) if trusted else Codec(None, _type_checker(allowed), allowed)
    if hint in _SPECIAL:
        return _SPECIAL[hint]
    if isinstance(hint, type) and is_dataclass(hint):
        return _dataclass_codec(hint, trusted)
    return _compound_codec(hint, partial(build_codec, where=where, trusted=trusted), where, trusted)


def _compound_codec(hint: Any, build: Callable[[Any], Codec], where: str, trusted: bool) -> Codec:
    """Return the codec for a literal, union or container type."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Literal:
        return Codec(None, None if trusted else _choice_checker(arguments))
    if origin in (Union, types.UnionType):
        return _union_codec(arguments, build, where, trusted)
    if origin in _LISTS:
        return _list_codec(build(arguments[0]), list)
    if origin is frozenset:
        return _list_codec(build(arguments[0]), frozenset)
    if origin is tuple and arguments[1:] == (Ellipsis,):
        return _list_codec(build(arguments[0]), tuple)
    if origin is tuple:
        return _tuple_codec(tuple(build(argument) for argument in arguments))
    if origin in _MAPS:
        return _mapping_codec(arguments[0], build(arguments[0]), build(arguments[1]))
    raise TypeError(f"{where}: {hint!r} is not supported in RPC calls.")


def _type_checker(allowed: tuple[type, ...]) -> Convert:
    def decode(data: Any) -> Any:
        if type(data) not in allowed:
            raise DecodeError(f"expected {allowed[0].__name__}, got {_describe(data)}")
        return data

    return decode


def _choice_checker(choices: tuple[Any, ...]) -> Convert:
    known = frozenset(choices)

    def decode(data: Any) -> Any:
        if type(data) is not str or data not in known:
            raise DecodeError(f"expected one of {', '.join(sorted(known))}, got {_describe(data)}")
        return data

    return decode


def _describe(data: Any) -> str:
    """Describe a value for an error message without revealing user-supplied text."""
    return f"int {data}" if type(data) is int else type(data).__name__


def _encode_timestamp(value: datetime) -> int:
    return (value - _EPOCH) // _MICROSECOND


def _decode_timestamp(data: Any) -> datetime:
    if type(data) is not int:
        raise DecodeError(f"expected microseconds, got {_describe(data)}")
    return _to_datetime(data)


@lru_cache(maxsize=4096)  # Jobs that are inserted or claimed together share timestamps.
def _to_datetime(microseconds: int) -> datetime:
    try:
        return _EPOCH + timedelta(microseconds=microseconds)
    except OverflowError:
        raise DecodeError(f"a timestamp of {microseconds} microseconds is out of range") from None


def _encode_duration(value: timedelta) -> int:
    return value // _MICROSECOND


def _decode_duration(data: Any) -> timedelta:
    if type(data) is not int:
        raise DecodeError(f"expected microseconds, got {_describe(data)}")
    try:
        return timedelta(microseconds=data)
    except OverflowError:
        raise DecodeError(f"a duration of {data} microseconds is out of range") from None


def _encode_bytes(value: bytes) -> str:
    return base64.b64encode(value).decode()


def _decode_bytes(data: Any) -> bytes:
    if type(data) is not str:
        raise DecodeError(f"expected base64, got {_describe(data)}")
    try:
        return base64.b64decode(data, validate=True)
    except ValueError:
        raise DecodeError("the string is not valid base64") from None


_SPECIAL: Final[dict[Any, Codec]] = {
    datetime: Codec(_encode_timestamp, _decode_timestamp),
    timedelta: Codec(_encode_duration, _decode_duration),
    bytes: Codec(_encode_bytes, _decode_bytes),
}


def _list_codec(item: Codec, make: Callable[[list[Any]], Any]) -> Codec:
    encode, decode = item.encode, item.decode

    def encode_all(values: Any) -> list[Any]:
        return list(values) if encode is None else [encode(value) for value in values]

    def decode_all(data: Any) -> Any:
        if type(data) is not list:
            raise DecodeError(f"expected an array, got {_describe(data)}")
        return make(data if decode is None else [decode(element) for element in data])

    return Codec(encode_all, decode_all)


def _tuple_codec(codecs: tuple[Codec, ...]) -> Codec:
    """Return the codec for a fixed-length tuple."""

    def encode(values: Any) -> list[Any]:
        return [codec.to_json(value) for codec, value in zip(codecs, values, strict=True)]

    def decode(data: Any) -> tuple[Any, ...]:
        if type(data) is not list or len(data) != len(codecs):
            raise DecodeError(f"expected an array of length {len(codecs)}, got {_describe(data)}")
        return tuple(codec.from_json(element) for codec, element in zip(codecs, data, strict=True))

    return Codec(encode, decode)


def _mapping_codec(key_hint: Any, key: Codec, value: Codec) -> Codec:
    """Return a mapping codec that uses an object for string keys with JSON values, and pairs otherwise."""
    if key_hint is str and value.decode is None:
        return Codec(dict, _type_checker((dict,)))
    pairs = _list_codec(_tuple_codec((key, value)), dict)
    return Codec(lambda data: pairs.to_json(data.items()), pairs.decode)


@cache
def _dataclass_codec(cls: type, trusted: bool) -> Codec:
    """Return a codec that encodes a dataclass as the list of its fields."""
    name = cls.__name__
    hints = get_type_hints(cls)
    layout = get_layout(cls)
    names = layout.names
    # A class may have a tuple of its own instances, as a wait for several signals does.
    own = Codec(lambda value: codec.to_json(value), lambda data: codec.from_json(data))
    codecs = [
        _list_codec(own, tuple)
        if (get_origin(hints[field]), get_args(hints[field])) == (tuple, (cls, ...))
        else build_codec(hints[field], where=f"{name}.{field}", trusted=trusted)
        for field in names
    ]
    encoders = [(index, codec.encode) for index, codec in enumerate(codecs) if codec.encode is not None]
    decoders = [
        (index, codec.decode) for index, codec in enumerate(codecs) if codec.decode and not codec.plain
    ]
    plain = [(index, codec.plain) for index, codec in enumerate(codecs) if codec.plain]
    get_values = attrgetter(*names) if names else lambda value: ()
    is_single = len(names) == 1
    is_positional = names == tuple(field.name for field in fields(cls) if not field.kw_only)

    def encode(value: Any) -> list[Any]:
        values = [get_values(value)] if is_single else list(get_values(value))
        for index, convert in encoders:
            values[index] = convert(values[index])
        return values

    def make(values: list[Any]) -> Any:
        return cls(*values) if is_positional else cls(**dict(zip(names, values, strict=True)))

    def decode(data: Any) -> Any:
        if type(data) is not list or len(data) != len(names):
            raise DecodeError(f"{name}: expected an array of length {len(names)}, got {_describe(data)}")
        index = 0
        try:
            for index, allowed in plain:
                if type(data[index]) not in allowed:
                    _type_checker(allowed)(data[index])
            for index, convert in decoders:
                data[index] = convert(data[index])
        except DecodeError as error:
            raise DecodeError(f"{name}.{names[index]}: {error}") from None
        return make(data)

    def decode_trusted(data: Any) -> Any:
        for index, convert in decoders:
            data[index] = convert(data[index])
        return make(data)

    codec: Codec = Codec(encode, decode_trusted if trusted else decode)
    if layout.added:
        codec = _omit_added_defaults(codec, layout, dict(zip(names, codecs, strict=True)))
    return codec


def _omit_added_defaults(codec: Codec, layout: Layout, field_codecs: Mapping[str, Codec]) -> Codec:
    """Wrap the codec of a dataclass, so that it leaves off the added fields that have their defaults."""
    shortest = len(layout.names) - len(layout.added)

    def encode(value: Any) -> Any:
        return codec.to_json(value)[: layout.count_needed(value)]

    def decode(data: Any) -> Any:
        if type(data) is list and len(data) >= shortest:
            missing = layout.added[len(data) - shortest :]
            data = data + [field_codecs[field.name].to_json(get_default(field)) for field in missing]
        return codec.from_json(data)

    return Codec(encode, decode)


def _union_codec(members: tuple[Any, ...], build: Callable[[Any], Codec], where: str, trusted: bool) -> Codec:
    if all(member in _PLAIN for member in members) and type(None) not in members:
        return Codec(None, _type_checker(members), members)
    non_null = tuple(member for member in members if member is not type(None))
    codec = build(non_null[0]) if len(non_null) == 1 else _tagged_codec(non_null, where, trusted)
    if len(non_null) == len(members):
        return codec
    plain = None if codec.plain is None else (*codec.plain, type(None))
    return Codec(_unless_none(codec.encode), _unless_none(codec.decode), plain)


def _unless_none(convert: Convert | None) -> Convert | None:
    return None if convert is None else lambda value: None if value is None else convert(value)


def _tagged_codec(members: tuple[Any, ...], where: str, trusted: bool) -> Codec:
    """Return a codec that encodes a union of dataclasses as ``[class name, fields]``."""
    if not all(isinstance(member, type) and is_dataclass(member) for member in members):
        raise TypeError(f"{where}: unions in RPC calls may only contain dataclasses, got {members!r}.")
    codecs = {member.__name__: _dataclass_codec(member, trusted) for member in members}

    def encode(value: Any) -> list[Any]:
        name = type(value).__name__
        return [name, codecs[name].to_json(value)]

    def decode(data: Any) -> Any:
        if type(data) is not list or len(data) != 2 or type(data[0]) is not str or data[0] not in codecs:
            raise DecodeError(f"expected one of {', '.join(codecs)}, got {_describe(data)}")
        return codecs[data[0]].from_json(data[1])

    return Codec(encode, decode)
