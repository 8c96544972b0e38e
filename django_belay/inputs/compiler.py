"""Build JSON codecs from type annotations."""

import collections.abc
import dataclasses
import os
import typing
from collections.abc import Callable
from enum import Enum
from typing import Any

from django_belay.contract.pydantic_models import is_model, model_fields
from django_belay.exceptions import ConfigurationError
from django_belay.inputs.containers import (
    array_codec,
    dataclass_codec,
    dict_codec,
    integer_key_codec,
    model_codec,
    optional_codec,
    tuple_codec,
    typed_dict_codec,
    union_codec,
)
from django_belay.inputs.scalars import ANY, NONE, SCALARS, TypeCodec, enum_codec, literal_codec

#: The class that each annotation decodes to, followed by the others that it accepts.
_ARRAYS: dict[Any, tuple[type[Any], ...]] = {
    list: (list,),
    collections.abc.MutableSequence: (list,),
    collections.abc.Sequence: (list, tuple),
    collections.abc.Collection: (list, tuple),
    collections.abc.Iterable: (list, tuple),
    set: (set,),
    collections.abc.MutableSet: (set,),
    collections.abc.Set: (set, frozenset),
    frozenset: (frozenset,),
}
_DICTS = (dict, collections.abc.Mapping, collections.abc.MutableMapping)
_WRAPPERS = (typing.Annotated, typing.Required, typing.NotRequired, typing.Final)


class Compiler:
    """Builds codecs from type annotations, including recursive types.

    Attributes:
        has_datetimes: Whether a value of the types that it has compiled may contain a ``datetime``.
    """

    def __init__(self, *, returns: bool = False) -> None:
        self.has_datetimes = False
        self._returns = returns
        self._subject = "return values" if returns else "job arguments"
        self._cache: dict[Any, TypeCodec] = {}

    def compile(self, annotation: Any) -> TypeCodec:
        """Return the codec for a resolved annotation. Raise ``ConfigurationError`` if it is unsupported."""
        codec = _scalar(annotation)
        if codec is not None:
            self.has_datetimes |= codec.name == "datetime"
            return codec
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        if origin in _WRAPPERS:
            return self.compile(arguments[0])
        if origin is typing.Union:
            return self._union(arguments)
        if origin is typing.Literal:
            return literal_codec(arguments)
        if isinstance(annotation, typing.NewType):
            return self.compile(annotation.__supertype__)
        if hasattr(annotation, "__value__"):  # `type X = ...`
            return self._build_once(annotation, lambda: self.compile(annotation.__value__))
        return self._container(annotation, origin or annotation, arguments)

    def _container(self, annotation: Any, origin: Any, arguments: tuple[Any, ...]) -> TypeCodec:
        if isinstance(origin, type) and origin in _ARRAYS:
            return array_codec(self._item(arguments), *_ARRAYS[origin])
        if origin is tuple:
            return self._tuple(annotation, arguments)
        if origin in _DICTS:
            key, value = arguments or (str, Any)
            return dict_codec(self._key(key), self.compile(value), origin)
        if is_model(origin) and annotation not in self._cache and self._needs_pydantic(annotation):
            self.has_datetimes = True
            return model_codec(annotation)
        if typing.is_typeddict(annotation):
            return self._build_once(annotation, lambda: self._typed_dict(annotation))
        if isinstance(annotation, type) and dataclasses.is_dataclass(annotation):
            return self._build_once(annotation, lambda: self._dataclass(annotation))
        if isinstance(annotation, type) and issubclass(annotation, os.PathLike):
            raise ConfigurationError(
                f"{_type_name(annotation)} is not a supported type for {self._subject}. A job can run or "
                "resume on a machine that lacks the file, so use a temporary file within one step, or save "
                'it in shared storage and pass its name as a str. See "Sharing a temporary file between '
                'steps" in docs/explanation/replay-rules.md.'
            )
        raise ConfigurationError(
            f"{_type_name(annotation)} is not a supported type for {self._subject}. Use JSON types, "
            "datetime, date, time, timedelta, UUID, Decimal, Enum, dataclasses, TypedDict, "
            "Pydantic 2 models, or collections of these."
        )

    def _needs_pydantic(self, model: Any) -> bool:
        """Return whether a Pydantic class cannot be stored as a standard dataclass, which takes precedence."""
        if not (isinstance(model, type) and dataclasses.is_dataclass(model)):
            return True
        if any(field.validation_alias for field in model_fields(model).values()):
            return True
        cache = dict(self._cache)
        try:
            self._build_once(model, lambda: self._dataclass(model))
        except ConfigurationError:
            self._cache = cache  # Discard the placeholders of unfinished codecs.
            return True
        return False

    def _item(self, arguments: tuple[Any, ...]) -> TypeCodec:
        return self.compile(arguments[0]) if arguments else ANY

    def _build_once(self, key: Any, build: Callable[[], TypeCodec]) -> TypeCodec:
        """Build and cache a codec, registering a placeholder first so that the type can refer to itself."""
        if key in self._cache:
            return self._cache[key]
        built: list[TypeCodec] = []
        self._cache[key] = TypeCodec(
            _type_name(key),
            lambda value: built[0].encode(value),
            lambda value: built[0].decode(value),
            frozenset({"object", "array"}),
        )
        built.append(build())
        self._cache[key] = built[0]
        return built[0]

    def _tuple(self, annotation: Any, arguments: tuple[Any, ...]) -> TypeCodec:
        if annotation is tuple or annotation is typing.Tuple:  # noqa: UP006
            return array_codec(ANY, tuple)
        if len(arguments) == 2 and arguments[1] is Ellipsis:
            return array_codec(self.compile(arguments[0]), tuple)
        return tuple_codec([self.compile(argument) for argument in arguments])

    def _union(self, arguments: tuple[Any, ...]) -> TypeCodec:
        arms = [self.compile(argument) for argument in arguments]
        non_null = [arm for arm in arms if arm is not NONE]
        if len(non_null) == 1:
            return optional_codec(non_null[0])
        return union_codec(arms)

    def _key(self, annotation: Any) -> TypeCodec:
        codec = SCALARS[str] if annotation is Any else self.compile(annotation)
        if codec.kinds == {"str"}:
            return codec
        if codec.kinds == {"int"}:
            return integer_key_codec(codec)
        raise ConfigurationError(
            f"dict keys of type {codec.name} are not supported in {self._subject}. "
            "Use str, int, or a type that is stored as a string, such as UUID."
        )

    def _dataclass(self, cls: type) -> TypeCodec:
        hints = resolve_class(cls)
        fields = [field for field in dataclasses.fields(cls) if field.init]
        for name, hint in hints.items():
            if isinstance(hint, dataclasses.InitVar):
                raise ConfigurationError(
                    f"{cls.__qualname__}.{name} is an InitVar, so its value cannot be stored with the job. "
                    "Use a regular field."
                )
        members = {
            field.name: allow_default(self._member(cls, field.name, hints[field.name]), field.default)
            for field in fields
        }
        required = frozenset(field.name for field in fields if not _has_default(field))
        # Job results are stored with their init=False fields.
        ignored = frozenset(
            field.name for field in dataclasses.fields(cls) if self._returns and not field.init
        )
        return dataclass_codec(cls, members, required, ignored)

    def _typed_dict(self, cls: Any) -> TypeCodec:
        hints = resolve_class(cls)
        members = {name: self._member(cls, name, hint) for name, hint in hints.items()}
        required = frozenset(name for name, hint in hints.items() if _is_required(cls, name, hint))
        return typed_dict_codec(cls.__name__, members, required)

    def _member(self, cls: Any, name: str, hint: Any) -> TypeCodec:
        try:
            return self.compile(hint)
        except ConfigurationError as error:
            raise ConfigurationError(f"{cls.__qualname__}.{name}: {error}") from None


def allow_default(codec: TypeCodec, default: object) -> TypeCodec:
    """Treat ``x: int = None`` as ``x: int | None = None``."""
    return optional_codec(codec) if default is None and "null" not in codec.kinds else codec


def _scalar(annotation: Any) -> TypeCodec | None:
    try:
        codec = SCALARS.get(annotation)
    except TypeError:  # unhashable, such as Annotated[int, []]
        return None
    if codec is None and isinstance(annotation, type) and issubclass(annotation, Enum):
        return enum_codec(annotation)
    return codec


def resolve_class(cls: Any) -> dict[str, Any]:
    """Return a dataclass's or TypedDict's resolved annotations, or raise ``ConfigurationError``."""
    try:
        return typing.get_type_hints(cls, include_extras=True)
    except (NameError, AttributeError, SyntaxError, TypeError) as error:
        raise ConfigurationError(
            f"an annotation of {cls.__qualname__} cannot be resolved: {error}"
        ) from error


def _has_default(field: dataclasses.Field[Any]) -> bool:
    return field.default is not dataclasses.MISSING or field.default_factory is not dataclasses.MISSING


def _is_required(cls: Any, name: str, hint: Any) -> bool:
    # With postponed annotations, __required_keys__ ignores Required and NotRequired.
    origin = typing.get_origin(hint)
    if origin is typing.Annotated:
        return _is_required(cls, name, typing.get_args(hint)[0])
    if origin in (typing.Required, typing.NotRequired):
        return origin is typing.Required
    return name in cls.__required_keys__


def _type_name(annotation: Any) -> str:
    if isinstance(annotation, type) and not typing.get_args(annotation):
        return annotation.__qualname__
    return getattr(annotation, "__name__", None) or repr(annotation)
