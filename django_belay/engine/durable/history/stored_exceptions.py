"""Store a step's exception as JSON, and rebuild it for later runs of the job.

Decoding only uses classes that are already loaded, and calls no ``__init__()`` but Django's. If the original class
cannot reproduce the exception, the result is an instance of a substitute: a subclass with the same name.

A class can also be made at run time, as boto3 makes ``NoSuchKey`` while ``except s3.exceptions.NoSuchKey`` is evaluated.
Its nearest importable base is therefore watched, and the exception gains each new subclass that has one of its paths.
"""

import json
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from inspect import getattr_static
from pathlib import Path
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any, NoReturn
from uuid import UUID
from weakref import ref

from django_belay._compat.subclasses import set_class, watch_subclasses
from django_belay.contract.job import JSON
from django_belay.contract.legacy import STEP_CLASS_PATHS
from django_belay.engine.durable.history import validation_errors
from django_belay.utils.boundary import Real

_MAX_BYTES = 400_000
_MAX_VALUES = 200_000
_MAX_MESSAGE = 8_000
_MAX_DEPTH = 24
_MAX_BASES = 200
#: The attributes in which an HTTP error holds its response. The second one backs a property.
_RESPONSES = ("response", "_response")

#: Maps a stored tag to its type, encoder and decoder. Subclasses come before their bases.
_SCALARS: dict[str, tuple[type, Callable[[Any], str], Callable[[str], object]]] = {
    "str": (str, json.dumps, json.loads),  # Escapes lone surrogates, which envelopes reject.
    "int": (int, int.__repr__, int),
    "float": (float, float.__repr__, float),
    "bytes": (bytes, bytes.hex, bytes.fromhex),
    "decimal": (Decimal, str, Decimal),
    "uuid": (UUID, str, UUID),
    "path": (Path, lambda path: json.dumps(str(path)), lambda text: Path(json.loads(text))),
    "datetime": (Real.datetime, Real.datetime.isoformat, Real.datetime.fromisoformat),
    "date": (Real.date, Real.date.isoformat, Real.date.fromisoformat),
    "time": (time, time.isoformat, time.fromisoformat),
    "timedelta": (
        timedelta,
        lambda value: str(value // timedelta.resolution),
        lambda text: timedelta(microseconds=int(text)),
    ),
}
_CONTAINERS: dict[str, type] = {cls.__name__: cls for cls in (list, tuple, set, frozenset, dict)}
#: The restored exceptions that may get further classes, by ID.
open_exceptions: dict[int, OpenException] = {}


class OpenException:
    """A restored exception whose class can't be imported, so that another with the same path can appear.

    Attributes:
        known: The classes that existed when it was restored, and those that it has gained.
        local_paths: The paths of those that existed and are defined in a function, whose next call defines another.
        at_end: Once it has been freed, the classes that were loaded then. It can't have missed a later one.
    """

    def __init__(self, error: Exception, data: dict[str, JSON], classes: list[type]) -> None:
        self.data, self.paths, self.known = data, tuple(data["classes"]), set(classes)
        self.local_paths = {_path(cls) for cls in classes if "<locals>" in cls.__qualname__}
        self.at_end: dict[str, type] | None = None
        self._find = ref(error, partial(self._close, id(error)))

    def _close(self, key: int, _: object) -> None:
        del open_exceptions[key]
        self.at_end = find_loaded(self.paths)

    def add_class(self, cls: type) -> None:
        """Make the exception an instance of a class that has one of its paths, if Python allows that."""
        error = self._find()
        with suppress(Exception):
            if error is not None and not isinstance(error, cls):
                old = type(error)
                bases = old.__bases__[:_MAX_BASES] if _is_substitute(old) else (old,)
                set_class(error, _substitute([cls, *bases], self.data))
            self.known.update(cls.__mro__)


class _NotStored:
    """A placeholder for an item of a container that is not plain data."""

    def __repr__(self) -> str:
        return "<not stored>"


class _Response:
    """The response of a restored HTTP error."""

    def __init__(self, status_code: int, is_true: bool) -> None:
        self.status_code = status_code
        self._is_true = is_true

    def __bool__(self) -> bool:
        """Let ``if error.response`` take the same branch again. It is false in Requests and true in HTTPX."""
        return self._is_true

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"The response was restored from the step history and has no attribute {name!r}. "
            "Only its status_code is stored. Read the attribute inside the step instead."
        )

    def __repr__(self) -> str:
        return f"<Response [{self.status_code}]>"


def encode_exception(error: Exception) -> dict[str, JSON]:
    """Return an exception as JSON, without the attributes that are too large or are not plain data."""
    return _Encoder().exception(error, ())


def decode_exception(data: dict[str, JSON]) -> Exception:
    """Rebuild an exception. If its class is not loaded, derive it from the base classes that are."""
    data = validation_errors.complete_record(data)
    # A class that is defined in a function can exist many times, and the caller may catch any of them.
    classes = _find_classes(Exception, data["classes"])
    error = _rebuild(classes, data)
    base = next(filter(_is_importable, classes), Exception)
    if _path(base) != data["classes"][0]:
        with suppress(TypeError):  # A class with __slots__ has no weak references.
            open_exceptions[id(error)] = opened = OpenException(error, data, classes)
            watch_subclasses(base, _share_class)
            for cls in find_loaded(opened.paths).values():  # Another thread may have just made one.
                opened.add_class(cls)
    return error


def find_loaded(paths: Collection[str]) -> dict[str, type]:
    """Return the newest class of each of an exception's paths. Unlike ``_find_classes()``, this reads few others."""
    names, found = {path.partition(":")[2] for path in paths}, list[type]([Exception])
    for base in found:
        subclasses: list[type] = type.__subclasses__(base)
        named = (cls for cls in subclasses if cls.__qualname__ in names)
        found += (cls for cls in named if _path(cls) in paths and not _is_substitute(cls))
    return {_path(cls): cls for cls in found}


def _share_class(cls: type) -> None:
    for opened in () if _is_substitute(cls) else open_exceptions.copy().values():
        if _path(cls) in opened.paths:
            opened.add_class(cls)


def _is_substitute(cls: type) -> bool:
    return "_belay_stored" in vars(cls)


def _is_importable(cls: type) -> bool:
    """Return whether a class's path leads to it, so that no other class has the same path."""
    value: object = sys.modules.get(cls.__module__)
    for name in cls.__qualname__.split("."):
        value = getattr_static(value, name, None)
    return value is cls


def _rebuild(classes: list[Any], data: dict[str, JSON]) -> Exception:
    lacks_inner_errors = validation_errors.lacks_only_inner_errors(data)
    has_enough = lacks_inner_errors or None not in data["attributes"].values()
    if classes and _path(classes[0]) == data["classes"][0] and has_enough:
        with suppress(Exception):
            error = _build(classes[0], data)
            if lacks_inner_errors:
                validation_errors.rebuild_inner_errors(error)
            if _message(error) == data["message"] and all(isinstance(error, cls) for cls in classes):
                return error
    for bases in (classes, *([cls] for cls in classes)):
        with suppress(Exception):
            return _build(_substitute(bases, data), data)
    return _build(_substitute([Exception], data), data)


class _Encoder:
    """Encodes each value as ``[tag, content]``, or as ``None`` if it cannot be stored."""

    def __init__(self) -> None:
        self.size = 0
        self.count = 0

    def exception(self, error: Exception, parents: tuple[object, ...]) -> dict[str, JSON]:
        cls = type(error)
        original = vars(cls).get("_belay_stored", {})
        state: dict[str, object] = dict.fromkeys(original.get("attributes", ()), _NotStored())
        classes = original.get("classes") or [
            _path(base) for base in cls.__mro__ if issubclass(base, Exception)
        ]
        with suppress(Exception):
            state |= _read_state(error)
            state = validation_errors.extend_state(error, classes, state)
        data: dict[str, JSON] = {
            "type": cls.__name__,
            "message": _message(error),
            "classes": classes,
            "attributes": dict.fromkeys(
                [name for name in state if isinstance(name, str) and name.isidentifier()][:200]
            ),
        }
        responses = original.get("responses", {}) | _encode_responses(state)
        if responses:
            data["responses"] = responses
        self.size += len(json.dumps(data))
        for name in data["attributes"]:
            encoded = self._attribute(state[name], error, parents)
            if encoded is None:
                smaller = validation_errors.omit_input(classes, name, state[name])
                encoded = self._attribute(smaller, error, parents) if smaller else None
            data["attributes"][name] = encoded
        return data

    def _attribute(self, value: Any, owner: Exception, parents: tuple[object, ...]) -> JSON:
        size = self.size
        try:
            return self.value(value, owner, (*parents, owner))
        except Exception:
            self.size = size
            return None

    def value(self, value: Any, owner: Exception, parents: tuple[object, ...]) -> JSON:
        self.count += 1
        self.size += 20
        encoded = self._convert(value, owner, parents) if self.count <= _MAX_VALUES else None
        if self.size > _MAX_BYTES or self.count > _MAX_VALUES:
            raise OverflowError
        return encoded

    def _convert(self, value: Any, owner: Exception, parents: tuple[object, ...]) -> JSON:
        cls = type(value)  # isinstance() would evaluate lazy objects.
        if value is None or cls is bool:
            return ["constant", value]
        if value is owner:
            return ["self", None]
        if cls is list and len(value) == 1 and value[0] is owner:
            # Not a cycle, although an outer ValidationError has the same list.
            return ["list", [["self", None]]]
        if len(parents) > _MAX_DEPTH or any(value is parent for parent in parents):
            return None
        if issubclass(cls, Exception):
            return ["exception", self.exception(value, parents)]
        if issubclass(cls, Enum):
            return ["enum", self.value((_path(cls), value.name, value.value), owner, parents)]
        if cls.__name__ == "__proxy__":  # A lazy translation.
            return self._convert(str(value), owner, parents)
        for tag, (base, encode, _) in _SCALARS.items():
            if issubclass(cls, base):
                text = encode(value)
                self.size += len(json.dumps(text))
                return [tag, text]
        for tag, base in _CONTAINERS.items():
            if issubclass(cls, base):
                items = value.items() if base is dict else value
                return [tag, [self.value(item, owner, (*parents, value)) for item in items]]
        return None


def _encode_responses(state: dict[str, Any]) -> dict[str, JSON]:
    """Return the status code and truth value of the HTTP response among an exception's attributes, if any."""
    responses: dict[str, JSON] = {}
    for name in _RESPONSES:
        with suppress(Exception):
            response = state[name]
            getattr_static(response, "status_code")  # This raises for a lazy object, without evaluating it.
            if isinstance(response.status_code, int) and 0 <= response.status_code <= 999:
                responses[name] = [int(response.status_code), bool(response)]
    return responses


def _read_state(error: Any) -> dict[str, object]:
    """Return an exception's attributes, including slots and built-in fields such as ``errno``."""
    state: dict[str, object] = {}
    for cls in type(error).__mro__:
        for name, member in vars(cls).items():
            if isinstance(member, MemberDescriptorType) and not name.startswith("__"):
                with suppress(AttributeError):
                    # An unset built-in field reads as None, but setting it to None changes the message.
                    value = member.__get__(error)
                    if value is not None or cls.__module__ != "builtins":
                        state[name] = value
    state |= {"args": error.args, **vars(error)}
    if isinstance(error.__cause__, Exception):
        state["__cause__"] = error.__cause__
    return state


def _decode(encoded: JSON, owner: Exception | None = None) -> Any:
    if encoded is None:
        return _NotStored()
    tag, content = encoded
    if tag in _SCALARS:
        return _SCALARS[tag][2](content)
    if tag in _CONTAINERS:
        return _CONTAINERS[tag](_decode(item, owner) for item in content)
    if tag == "exception":
        return decode_exception(content)
    if tag == "enum":
        path, name, value = _decode(content)
        return next((cls.__members__.get(name, value) for cls in _find_classes(Enum, [path])), value)
    return owner if tag == "self" else content


def _build(cls: Any, data: dict[str, JSON]) -> Exception:
    stored = {name: value for name, value in data["attributes"].items() if value is not None}

    def pop(name: str, default: object) -> Any:
        return _decode(stored.pop(name)) if name in stored else default

    error: Exception
    if issubclass(cls, ExceptionGroup):
        error = ExceptionGroup.__new__(cls, pop("message", ""), pop("exceptions", [Exception(_NotStored())]))
    elif hasattr(cls, "from_exception_data"):
        error = validation_errors.build_pydantic_error(cls, pop("title", ""), pop("_line_errors", []))
    else:
        base = cls
        while not isinstance(vars(base).get("__new__"), BuiltinFunctionType):
            base = base.__base__
        create: Callable[[type], Exception] = base.__new__
        error = create(cls)
    for name, value in stored.items():
        with suppress(Exception):
            BaseException.__setattr__(error, name, _decode(value, error))
    with suppress(Exception):
        validation_errors.restore_messages(error)
    return error


def _substitute(bases: list[Any], data: dict[str, JSON]) -> type:
    """Create a subclass that has the stored name and message, and explains its missing attributes."""

    def raise_missing(error: Exception, name: str) -> NoReturn:
        raise AttributeError(
            f"{data['type']} was restored from the step history and has no attribute {name!r}. "
            "Only plain data of limited size is stored. Read the attribute inside the step instead."
        )

    def get_attribute(error: Exception, name: str) -> object:
        if name not in missing:
            with suppress(Exception):
                return bases[0].__getattr__(error, name)
        raise_missing(error, name)

    missing = [
        name for name, value in data["attributes"].items() if value is None and not hasattr(Exception, name)
    ]
    module, _, qualname = data["classes"][0].partition(":")
    namespace = {
        **{name: property(partial(raise_missing, name=name)) for name in missing if name != "exceptions"},
        **{name: _Response(*fields) for name, fields in data.get("responses", {}).items() if name in missing},
        "_belay_stored": data,
        "__module__": module,
        "__qualname__": qualname,
        "__getattr__": get_attribute,
        "__str__": lambda _: data["message"],
    }
    if missing:  # The inherited method may read a missing attribute.
        namespace["__repr__"] = lambda _: f"{data['type']}({data['message']!r})"
    return type(data["type"], tuple(bases), namespace)


def _find_classes(root: type, paths: list[str]) -> list[Any]:
    """Return the loaded subclasses that have the given paths, in the order of the paths and newest first."""
    found: dict[str, list[type]] = {path: [] for path in paths}
    pending, seen = [root], set()
    while pending:
        cls = pending.pop()
        if id(cls) not in seen and not _is_substitute(cls):
            seen.add(id(cls))
            pending += type.__subclasses__(cls)
            found.get(_path(cls), []).append(cls)
    return [cls for classes in found.values() for cls in classes[:_MAX_BASES]]


def _path(cls: type) -> str:
    path = f"{cls.__module__}:{cls.__qualname__}"
    return STEP_CLASS_PATHS.get(path, path)


def _message(error: Exception) -> str:
    try:
        return str(error)[:_MAX_MESSAGE].encode(errors="backslashreplace").decode()
    except Exception:
        return "<exception str() failed>"
