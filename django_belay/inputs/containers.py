"""JSON codecs for lists, tuples, sets, dicts, dataclasses, Pydantic models, typed dicts and unions."""

from collections.abc import Callable, Iterable, Mapping
from copy import deepcopy
from dataclasses import is_dataclass
from functools import partial
from typing import Any

import orjson

from django_belay.contract.json_value import JsonError
from django_belay.contract.lazy import resolve_lazy
from django_belay.contract.pydantic_models import dump_model, is_model, load_model, model_class, model_fields
from django_belay.inputs.scalars import ALL_KINDS, KINDS, TypeCodec, wrong_type_error

_SCALARS = frozenset({str, int, float, bool, type(None)})


def copy_value(value: Any) -> Any:
    """Copy a value that will be encoded later, so that its caller's changes don't affect it.

    A value that cannot be copied is returned as it is, so that encoding it reports the problem.
    """
    try:
        return _copy(value)
    except Exception:
        return value


def _copy(value: Any) -> Any:
    cls = type(value)  # isinstance() would evaluate lazy objects.
    if cls is dict:
        return {key: item if type(item) in _SCALARS else _copy(item) for key, item in value.items()}
    if cls is list or cls is tuple:
        return cls([item if type(item) in _SCALARS else _copy(item) for item in value])
    is_container = issubclass(cls, (Mapping, list, tuple, set)) or is_dataclass(cls) or is_model(cls)
    return deepcopy(value) if is_container else value


def _convert_items(values: Any, convert: Callable[[Any], Any]) -> list[Any]:
    converted: list[Any] = []
    try:
        # Use a loop so that len(converted) gives the index of an invalid item.
        for value in values:
            converted.append(convert(value))
    except JsonError as error:
        error.prepend_path(len(converted))
        raise
    return converted


def _require_array(value: Any, name: str) -> list[Any]:
    if type(value) is list:
        return value
    raise wrong_type_error(value, name)


def array_codec(item: TypeCodec, kind: type[Any], *others: type[Any]) -> TypeCodec:
    """Return the codec for a list, a variable-length tuple or a set, which also encodes the classes in ``others``.

    A set is stored in sorted order.
    """
    name = f"{kind.__name__}[{item.name}{', ...' if kind is tuple else ''}]"
    is_set, accepted = kind in (set, frozenset), (kind, *others)

    def encode(value: Any) -> list[Any]:
        if not isinstance(value, accepted):
            raise wrong_type_error(value, name)
        items = _convert_items(value, item.encode)
        # The order must not depend on the hash seed.
        return sorted(items, key=orjson.dumps) if is_set else items

    def decode(value: Any) -> Any:
        try:
            return kind(_convert_items(_require_array(value, name), item.decode))
        except TypeError:
            if not is_set:
                raise
            raise JsonError(f"expected {name}, got items that are not hashable") from None

    return TypeCodec(name, encode, decode, frozenset({"array"}))


def tuple_codec(items: list[TypeCodec]) -> TypeCodec:
    """Return the codec for a fixed-length tuple with a type for each position."""
    name = f"tuple[{', '.join(item.name for item in items) or '()'}]"

    def convert(value: Any, converters: list[Callable[[Any], Any]]) -> list[Any]:
        if len(value) != len(converters):
            raise JsonError(f"expected {name}, got a sequence of length {len(value)}")
        convert_next = iter(converters)
        return _convert_items(value, lambda item: next(convert_next)(item))

    def encode(value: Any) -> list[Any]:
        if not isinstance(value, tuple):
            raise wrong_type_error(value, name)
        return convert(value, [item.encode for item in items])

    def decode(value: Any) -> tuple[Any, ...]:
        return tuple(convert(_require_array(value, name), [item.decode for item in items]))

    return TypeCodec(name, encode, decode, frozenset({"array"}))


def dict_codec(key: TypeCodec, value: TypeCodec, kind: type[Any]) -> TypeCodec:
    """Return the codec for a mapping of a kind, which is stored as a JSON object and decoded as a dict."""
    name = f"dict[{key.name}, {value.name}]"

    def convert(
        members: dict[Any, Any], convert_key: Callable[[Any], Any], convert_value: Callable[[Any], Any]
    ) -> Any:
        converted = {}
        for item_key, member in members.items():
            try:
                converted[_convert_key(item_key, convert_key)] = convert_value(member)
            except JsonError as error:
                error.prepend_path(item_key if isinstance(item_key, str) else str(item_key))
                raise
        return converted

    def encode(mapping: Any) -> Any:
        if not isinstance(mapping, kind):
            raise wrong_type_error(mapping, name)
        return convert(mapping, key.encode, value.encode)

    def decode(mapping: Any) -> Any:
        if type(mapping) is not dict:
            raise wrong_type_error(mapping, name)
        return convert(mapping, key.decode, value.decode)

    return TypeCodec(name, encode, decode, frozenset({"object"}), rank=1)


def _convert_key(key: Any, convert: Callable[[Any], Any]) -> Any:
    try:
        return convert(key)
    except JsonError as error:
        raise JsonError(f"invalid dict key: {error.message}") from None


def integer_key_codec(codec: TypeCodec) -> TypeCodec:
    """Return the codec for integer dict keys, which JSON stores as strings."""

    def decode(text: str) -> Any:
        digits = text.removeprefix("-")
        if not (digits.isascii() and digits.isdigit() and len(digits) <= 20):
            raise JsonError(f"expected {codec.name}, got a string that is not an integer")
        return codec.decode(int(text))

    return TypeCodec(codec.name, lambda value: str(codec.encode(value)), decode, frozenset({"str"}))


def describe_name_mismatch(names: Iterable[str], known: Iterable[str], required: Iterable[str]) -> str:
    """Return a message listing the missing and unexpected names, or an empty string if there are none."""
    provided = {name if isinstance(name, str) else repr(name) for name in names}
    missing = sorted(set(required) - provided)
    unexpected = sorted(provided.difference(known))
    problems = []
    if missing:
        problems.append("missing " + ", ".join(missing))
    if unexpected:
        problems.append("unexpected " + ", ".join(map(escape_name, unexpected)))
    return "; ".join(problems)


def escape_name(name: str) -> str:
    """Escape and truncate an untrusted name for use in an error message."""
    return name if name.isidentifier() and len(name) <= 80 else ascii(name[:80])


def _convert_members(
    mapping: dict[str, Any], converters: Mapping[str, Callable[[Any], Any]]
) -> dict[str, Any]:
    converted = {}
    for name, value in mapping.items():
        try:
            converted[name] = converters[name](value)
        except JsonError as error:
            error.prepend_path(name)
            raise
    return converted


def _check_names(
    mapping: dict[Any, Any], members: Mapping[str, TypeCodec], required: frozenset[str], name: str
) -> None:
    if mapping.keys() <= members.keys() and required <= mapping.keys():
        return
    if not all(isinstance(key, str) for key in mapping):
        raise JsonError(f"expected {name}, got a dict with non-string keys")
    raise JsonError(
        f"{describe_name_mismatch(mapping, members, required)}; {name} takes {', '.join(members) or 'no fields'}",
        has_unknown_name=not mapping.keys() <= members.keys(),
    )


def dataclass_codec(
    cls: type, members: dict[str, TypeCodec], required: frozenset[str], ignored: frozenset[str]
) -> TypeCodec:
    """Return the codec for a dataclass, which is stored as a JSON object of its ``__init__`` fields.

    Decoding skips the keys in ``ignored``.
    """
    name = cls.__name__
    encoders = {field: codec.encode for field, codec in members.items()}
    decoders = {field: codec.decode for field, codec in members.items()}

    def encode(value: Any) -> dict[str, Any]:
        if type(value) is not cls:  # A subclass's extra fields would be lost.
            raise wrong_type_error(value, name)
        return _convert_members({field: getattr(value, field) for field in members}, encoders)

    def decode(value: Any) -> Any:
        if type(value) is not dict:
            raise wrong_type_error(value, f"{name} as a JSON object")
        if ignored:
            value = {key: item for key, item in value.items() if key not in ignored}
        _check_names(value, members, required, name)
        fields = _convert_members(value, decoders)
        try:
            return cls(**fields)
        except Exception as error:  # __post_init__() can raise anything.
            # Pydantic's errors contain values.
            raise JsonError(f"creating {name} from the stored fields raised {type(error).__name__}") from (
                None if is_model(cls) else error
            )

    return TypeCodec(name, encode, decode, frozenset({"object"}))


def model_codec(annotation: Any) -> TypeCodec:
    """Return the codec for a Pydantic model or dataclass, which Pydantic serializes and validates."""
    cls, name = model_class(annotation), annotation.__name__

    def encode(value: Any) -> Any:
        if model_class(type(value)) is not cls:  # A subclass's extra fields would be lost.
            raise wrong_type_error(value, name)
        return dump_model(annotation, value, exact=True)

    decode = partial(load_model, annotation)
    if getattr(cls, "__pydantic_root_model__", False) or cls.__pydantic_decorators__.model_serializers:
        return TypeCodec(name, encode, decode, ALL_KINDS - {"null"})
    return TypeCodec(name, encode, decode, frozenset({"object"}), fields=frozenset(model_fields(cls)))


def typed_dict_codec(name: str, members: dict[str, TypeCodec], required: frozenset[str]) -> TypeCodec:
    encoders = {key: codec.encode for key, codec in members.items()}
    decoders = {key: codec.decode for key, codec in members.items()}

    def convert(converters: Mapping[str, Callable[[Any], Any]], value: Any) -> dict[str, Any]:
        if not isinstance(value, dict):
            raise wrong_type_error(value, name)
        _check_names(value, members, required, name)
        return _convert_members(value, converters)

    return TypeCodec(name, partial(convert, encoders), partial(convert, decoders), frozenset({"object"}))


def optional_codec(arm: TypeCodec) -> TypeCodec:
    """Wrap a codec so that it also accepts ``None``."""
    encode_arm, decode_arm = arm.encode, arm.decode
    name = f"{arm.name} | None"
    return TypeCodec(
        name,
        lambda value: None if value is None else encode_arm(value),
        lambda value: None if value is None else decode_arm(value),
        arm.kinds | {"null"},
        arm.rank,
    )


def union_codec(arms: list[TypeCodec]) -> TypeCodec:
    """Return the codec for a union.

    Several types may share a JSON type, as in ``date | str``. Decoding tries the most specific type first.
    Encoding rejects a value that would not survive a round trip, such as a string that looks like a date.
    """
    name = " | ".join(arm.name for arm in arms)
    readers = sorted(arms, key=lambda arm: arm.rank)
    kinds = frozenset().union(*(arm.kinds for arm in arms))
    is_ambiguous = sum(len(arm.kinds) for arm in arms) > len(kinds)

    def encode(value: Any) -> Any:
        is_lossy = False
        for arm in arms:
            try:
                encoded = arm.encode(value)
            except JsonError:
                continue
            if not is_ambiguous or _round_trips(value, encoded, decode):
                return encoded
            is_lossy = True
        if is_lossy:
            raise JsonError(
                f"this {type(value).__name__} is ambiguous in {name} and would be read back as another type"
            )
        raise wrong_type_error(value, name)

    def decode(value: Any) -> Any:
        kind = KINDS.get(type(value))
        ordered = readers
        if kind == "object":
            ordered = sorted(
                readers, key=lambda arm: 0 if arm.fields is None else len(value.keys() - arm.fields)
            )
        for arm in ordered:
            if kind in arm.kinds:
                try:
                    return arm.decode(value)
                except JsonError:
                    continue
        raise wrong_type_error(value, name)

    return TypeCodec(name, encode, decode, kinds, max(arm.rank for arm in arms))


def _round_trips(value: Any, encoded: Any, decode: Callable[[Any], Any]) -> bool:
    try:
        decoded = decode(encoded)
    except JsonError:
        return False
    return bool(isinstance(resolve_lazy(value), type(decoded)) and value == decoded)
