"""The ``TypeCodec`` record, and JSON codecs for scalars, enums and literals."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from enum import Enum, Flag, FlagBoundary
from functools import partial, reduce
from operator import or_
from typing import Any, Literal
from uuid import UUID

from django_belay.contract.json_encoding import encode_enum, format_duration, is_enum_by_value, parse_duration
from django_belay.contract.json_value import JsonError, require_finite_float
from django_belay.contract.lazy import resolve_lazy

JsonKind = Literal["null", "bool", "int", "float", "str", "array", "object"]

#: The JSON type that corresponds to each Python type a JSON parser returns.
KINDS: dict[type, JsonKind] = {
    type(None): "null",
    bool: "bool",
    int: "int",
    float: "float",
    str: "str",
    list: "array",
    dict: "object",
}
ALL_KINDS = frozenset(KINDS.values())


@dataclass(frozen=True, slots=True)
class TypeCodec:
    """Converts values of one annotated type to and from JSON.

    Attributes:
        name: The type's name in error messages.
        encode: Converts a value to JSON, or raises ``JsonError`` if it has the wrong type.
        decode: Converts JSON to a value, or raises ``JsonError`` if it is invalid.
        kinds: The JSON types that ``encode`` can return.
        rank: The decoding order within a union. More specific types have a lower rank and are tried first.
        fields: A model's field names. A union prefers the model that ignores the fewest keys.
    """

    name: str
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    kinds: frozenset[JsonKind]
    rank: int = 0
    fields: frozenset[str] | None = None


def wrong_type_error(value: Any, expected: str) -> JsonError:
    """Return the error for a value of the wrong type. The value is omitted because it may be secret."""
    return JsonError(f"expected {expected}, got {type(value).__name__}")


def _any(value: Any) -> Any:
    return value


def _none(value: Any) -> None:
    if value is not None:
        raise wrong_type_error(value, "None")


def _bool(value: Any) -> bool:
    if value is True or value is False:
        return bool(value)
    raise wrong_type_error(value, "bool")


def _int(value: Any, expected: str = "int") -> int:
    if type(value) is int:
        return value
    if isinstance(value, int) and not isinstance(value, bool):
        return int(value)
    raise wrong_type_error(value, expected)


def _str(value: Any) -> str:
    if type(value) is str:
        return value
    if isinstance(value := resolve_lazy(value), str):
        return str.__str__(value)
    raise wrong_type_error(value, "str")


def _encode_float(value: Any) -> float | int:
    if isinstance(value, float):
        return require_finite_float(value)
    integer = _int(value, "float")
    if _to_float(integer) != integer:
        raise JsonError("expected float, got an int that a float cannot represent exactly")
    return integer


def _decode_float(value: Any) -> float:
    # A jsonb column returns 1e300 as a 301-digit integer.
    return value if type(value) is float else _to_float(_int(value, "float"))


def _to_float(value: int) -> float:
    try:
        return float(value)
    except OverflowError:
        raise JsonError("expected float, got an int that is too large to convert") from None


ANY = TypeCodec("any JSON value", _any, _any, ALL_KINDS, rank=9)
NONE = TypeCodec("None", _none, _none, frozenset({"null"}))
BOOL = TypeCodec("bool", _bool, _bool, frozenset({"bool"}))
INT = TypeCodec("int", _int, _int, frozenset({"int"}), rank=1)
FLOAT = TypeCodec("float", _encode_float, _decode_float, frozenset({"float", "int"}), rank=2)
STR = TypeCodec("str", _str, _str, frozenset({"str"}), rank=2)


def text_codec(
    kind: type, format: Callable[[Any], str], parse: Callable[[str], Any], *, exclude: type | None = None
) -> TypeCodec:
    """Return the codec for a type that is stored as a string.

    ``exclude`` is a subclass to reject because encoding would lose data, such as ``datetime`` for ``date``.
    """
    name = kind.__name__

    def encode(value: Any) -> str:
        if not isinstance(value, kind) or (exclude is not None and isinstance(value, exclude)):
            raise wrong_type_error(value, name)
        return format(value)

    def decode(value: Any) -> Any:
        if not isinstance(value, str):
            raise wrong_type_error(value, f"{name} as a string")
        try:
            return parse(value)
        except ValueError, InvalidOperation:
            raise JsonError(f"the string is not a valid {name}") from None

    return TypeCodec(name, encode, decode, frozenset({"str"}))


def _parse_datetime(text: str) -> datetime:
    if "T" not in text and " " not in text:  # fromisoformat() would accept a date without a time.
        raise ValueError
    return datetime.fromisoformat(text)


def _parse_decimal(text: str) -> Decimal:
    if "_" in text or text != text.strip():  # Decimal() would accept underscores and whitespace.
        raise ValueError
    return Decimal(text)


_DECIMAL_TEXT = text_codec(Decimal, str, _parse_decimal)


def _decode_decimal(value: Any) -> Any:
    """Also accept a JSON number, as people type it, unless parsing it as a float may have changed it."""
    if type(value) not in (int, float):
        return _DECIMAL_TEXT.decode(value)
    number = Decimal(repr(value))
    if type(value) is float and not (number.is_finite() and number == Decimal(f"{value:.15g}")):
        raise JsonError("a Decimal with more than 15 digits must be written as a string")
    return number


SCALARS: dict[Any, TypeCodec] = {
    None: NONE,
    type(None): NONE,
    bool: BOOL,
    int: INT,
    float: FLOAT,
    str: STR,
    object: ANY,
    Any: ANY,
    datetime: text_codec(datetime, datetime.isoformat, _parse_datetime),
    date: text_codec(date, date.isoformat, date.fromisoformat, exclude=datetime),
    time: text_codec(time, time.isoformat, time.fromisoformat),
    timedelta: text_codec(timedelta, format_duration, parse_duration),
    UUID: text_codec(UUID, str, UUID),
    Decimal: replace(_DECIMAL_TEXT, decode=_decode_decimal),
}


def enum_codec(enum: type[Enum]) -> TypeCodec:
    """Return the codec for an enum, stored by value if all values are JSON scalars and otherwise by name."""
    if issubclass(enum, Flag):
        return _flag_codec(enum)
    by_value = is_enum_by_value(enum)
    # Include aliases, because a stored name may have become an alias after the job was enqueued.
    by_encoding = {
        _lookup_key(_plain_scalar(member.value) if by_value else name): member
        for name, member in enum.__members__.items()
    }
    kinds = frozenset(KINDS[kind] for kind, _ in by_encoding)

    def encode(value: Any) -> Any:
        if not isinstance(value, enum):
            raise wrong_type_error(value, enum.__name__)
        return _plain_scalar(encode_enum(value))

    return TypeCodec(enum.__name__, encode, partial(_decode_choice, by_encoding, enum.__name__), kinds)


def _flag_codec(enum: type[Flag]) -> TypeCodec:
    def encode(value: Any) -> Any:
        if not isinstance(value, enum):
            raise wrong_type_error(value, enum.__name__)
        return int(value.value)

    # Reject unknown bits unless the flag uses FlagBoundary.KEEP. Otherwise the class might silently drop them.
    keeps_unknown_bits = getattr(enum, "_boundary_", None) is FlagBoundary.KEEP
    known_bits = reduce(or_, (member.value for member in enum.__members__.values()), 0)

    def decode(value: Any) -> Any:
        number = _int(value)
        try:
            if not keeps_unknown_bits and number > 0 and number & ~known_bits:
                raise ValueError
            return enum(number)
        except ValueError:
            raise JsonError(f"the integer is not a valid {enum.__name__} value") from None

    return TypeCodec(enum.__name__, encode, decode, frozenset({"int"}))


def literal_codec(values: Iterable[Any]) -> TypeCodec:
    """Return the codec for a ``Literal`` of strings, integers, booleans, ``None`` or enum members."""
    choices = list(values)
    name = "one of " + ", ".join(repr(choice) for choice in choices)
    by_encoding = {
        _lookup_key(_plain_scalar(encode_enum(value) if isinstance(value, Enum) else value)): value
        for value in choices
    }

    def encode(value: Any) -> Any:
        value = resolve_lazy(value)
        for (_, encoded), choice in by_encoding.items():
            is_bool_mismatch = isinstance(value, bool) != isinstance(choice, bool)
            if choice == value and isinstance(value, type(choice)) and not is_bool_mismatch:
                return encoded
        raise wrong_type_error(value, name)

    decode = partial(_decode_choice, by_encoding, name)
    return TypeCodec(name, encode, decode, frozenset(KINDS[kind] for kind, _ in by_encoding))


def _plain_scalar(value: Any) -> Any:
    # Convert subclasses of str and int to the built-in type, because choices are looked up by exact type.
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return int(value)
    return value


def _lookup_key(value: Any) -> tuple[type, Any]:
    # Include the type so that True and 1 are different dict keys.
    return type(value), value


def _decode_choice(by_encoding: dict[tuple[type, Any], Any], expected: str, value: Any) -> Any:
    if type(value) not in (list, dict):
        choice = by_encoding.get((type(value), value), by_encoding)
        if choice is by_encoding and type(value) is int:
            # A jsonb column returns the float 1e16 as an integer.
            choice = by_encoding.get((float, value), by_encoding)
        if choice is not by_encoding:
            return choice
    raise wrong_type_error(value, _describe_choices(by_encoding, expected))


def _describe_choices(by_encoding: dict[tuple[type, Any], Any], expected: str) -> str:
    labels = [repr(encoded) for _, encoded in by_encoding]
    listed = ", ".join(labels[:8]) + (", …" if len(labels) > 8 else "")
    return f"{expected} ({listed})" if not expected.startswith("one of") else expected
