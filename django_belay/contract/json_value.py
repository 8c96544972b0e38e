"""Validate, serialize and parse JSON without losing data (§2).

Inputs, metadata, signals and events are stored as ``jsonb``, which cannot contain NUL. This package also
limits their integers to 64 bits. Step values and job results are stored as bytes (see ``envelope``), so they
may contain NUL and larger integers.

Error messages include paths and types but never values, because inputs may be secret and the messages are
saved in ``belay_jobs.errors``.
"""

import builtins
import json
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NoReturn

import orjson

from django_belay.contract.lazy import is_lazy, resolve_lazy
from django_belay.contract.refusals import recurring
from django_belay.exceptions import BelayError, InvalidInput

#: The maximum nesting depth for ``dumps()`` and ``loads()``, where the root has depth 1. It is within
#: orjson's limit and low enough for ``repr()`` and ``copy`` under Python's default recursion limit.
MAX_DEPTH = 250
#: The classes that are stored as JSON objects. Python 3.15 adds ``frozendict``, which is not a ``dict``.
DICT_TYPES = (dict, getattr(builtins, "frozendict", dict))

#: The default for ``BELAY["MAX_DEPTH"]``, which limits inputs and signal and event payloads.
MAX_INPUT_DEPTH = 32

#: The size limit for integers in step values and results. It matches Python's 4,300-digit limit for str(int).
MAX_INT_BITS = 14_284

_MAX_INTEGER = 2**MAX_INT_BITS - 1

MIN_INT64 = -(2**63)
MAX_UINT64 = 2**64 - 1

# Stop orjson from serializing datetimes and dataclasses, which are not JSON types.
_OPTIONS = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS

_DIGITS_TO_ZERO = bytes(0x30 if 0x30 <= byte <= 0x39 else 0x20 for byte in range(256))
# The shortest run of digits that orjson may read as a float: -9223372036854775809.
_LONG_RUN = b"0" * 19

# The closing quote is optional so that an unterminated string is scanned only once.
_STRING = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"?', re.DOTALL)
_NOT_BRACKETS = bytes(byte for byte in range(256) if byte not in b"[]{}")
_BRACKET_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")

_MAX_PATH = 200
_IDENTIFIER = re.compile(r"[A-Za-z_]\w{0,79}", re.ASCII)


class JsonError(BelayError, ValueError):
    """A value is not valid JSON or exceeds a size or depth limit.

    Attributes:
        message: A description of the problem, without the path.
        path: The location of the invalid value relative to the root, such as ``.lines[3].name``.
    """

    def __init__(self, message: str, path: str = "", *, has_unknown_name: bool = False) -> None:
        self.has_unknown_name = has_unknown_name
        self.message = message
        self.path = path
        super().__init__(message, path)

    def __str__(self) -> str:
        return f"value{self.short_path}: {self.message}" if self.path else self.message

    @property
    def short_path(self) -> str:
        """The path, with its middle replaced by an ellipsis if it is too long."""
        if len(self.path) <= _MAX_PATH:
            return self.path
        return f"{self.path[: _MAX_PATH // 2]}…{self.path[-_MAX_PATH // 2 :]}"

    def as_invalid_input(self, root: str) -> InvalidInput:
        """Convert this error to an ``InvalidInput`` whose path starts with ``root``."""
        return InvalidInput(self.message, path=root + self.short_path, has_unknown_name=self.has_unknown_name)

    def prepend_path(self, part: str | int) -> JsonError:
        """Prepend a key or index to the error's path and return the error."""
        self.path = path_part(part) + self.path
        return self


def path_part(part: str | int) -> str:
    """Format a key or index as a path segment, such as ``.name``, ``["two words"]`` or ``[3]``."""
    if isinstance(part, int):
        return f"[{part}]"
    if _IDENTIFIER.fullmatch(part):
        return f".{part}"
    key = part if len(part) <= 40 else part[:40] + "…"
    return f"[{json.dumps(key)}]"


def check_json(value: Any, *, path: str = "input", max_depth: int = MAX_INPUT_DEPTH) -> Any:
    """Return the value to store, or raise ``InvalidInput`` if a ``jsonb`` column cannot store it exactly.

    Valid values are ``None``, booleans, integers from -2**63 to 2**64-1, finite floats, strings without NUL
    or lone surrogates, and lists, tuples and string-keyed dicts of valid values. Lazy strings are resolved.

    Args:
        path: The name of the value in error messages.
        max_depth: The maximum nesting depth. A number has depth 1, and ``{"a": 1}`` has depth 2.
    """
    return to_jsonb(value, path=path, max_depth=max_depth)[0]


def dump_jsonb(value: Any, *, path: str = "input", max_depth: int = MAX_INPUT_DEPTH) -> bytes:
    """Validate a value as ``check_json()`` does and return it as compact UTF-8 JSON."""
    return to_jsonb(value, path=path, max_depth=max_depth)[1]


def to_jsonb(value: Any, *, path: str = "input", max_depth: int = MAX_INPUT_DEPTH) -> tuple[Any, bytes]:
    """Return the results of both ``check_json()`` and ``dump_jsonb()``."""
    exact = _dump_fast(value, max_depth)
    # A string containing a literal \u0000 also matches, but the slow path then accepts it.
    if exact and b"\\u0000" not in exact[0]:
        return value, exact[0]
    try:
        value = normalize_json(value, JsonRules(max_depth=max_depth))
        return value, orjson.dumps(value, option=_OPTIONS)
    except JsonError as error:
        raise recurring(error.as_invalid_input(path)) from None


def dumps(value: Any, rules: JsonRules | None = None) -> bytes:
    """Serialize a value as compact UTF-8 JSON, preserving large integers. ``rules`` replaces the validation.

    Raises:
        JsonError: The value is not valid JSON, is nested too deeply, or has an integer over 4,300 digits.
    """
    exact = _dump_fast(value, rules.max_depth if rules else MAX_DEPTH)
    return exact[0] if exact else _dump_slowly(value, rules or JsonRules.envelope())


def round_trip(value: Any, rules: JsonRules) -> tuple[bytes, Any]:
    """Return the result of ``dumps()``, and the value that ``loads()`` reads from it."""
    if exact := _dump_fast(value, rules.max_depth):
        return exact
    data = _dump_slowly(value, rules)
    return data, loads(data)


def _dump_slowly(value: Any, rules: JsonRules) -> bytes:
    value = normalize_json(value, rules)
    try:
        return orjson.dumps(value)
    except TypeError:  # an integer beyond 64 bits
        return json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()


def json_text(value: Any) -> str:
    """Return compact JSON with sorted keys, because SQLite ``exact`` lookups compare JSON as text."""
    if not value and (value == {} or value == []) and type(value) in (dict, list):
        return "{}" if type(value) is dict else "[]"
    try:
        return orjson.dumps(value, option=orjson.OPT_SORT_KEYS).decode()
    except TypeError:  # an integer beyond 64 bits
        return dumps(value).decode()


def _dump_fast(value: Any, max_depth: int) -> tuple[bytes, Any] | None:
    """Serialize with orjson and parse the result, or return ``None`` if the value needs the slower, full validation.

    orjson silently converts NaN, UUIDs and enums. Parsing the output and comparing it with the original
    detects these conversions without walking the value in Python.
    """
    try:
        data = orjson.dumps(value, option=_OPTIONS)
        parsed = orjson.loads(data)
        is_exact = parsed == value
    except TypeError, ValueError, RecursionError:
        return None
    return (data, parsed) if is_exact and is_within_depth(data, max_depth - 1) else None


#: The extra types that ``json_encoding`` supports, for error messages.
EXTRA_TYPES = "Dataclasses, Pydantic models, sets, datetime, date, time, timedelta, UUID, Decimal and Enum"


def unsupported_type_error(value: Any, advice: str) -> JsonError:
    """Return the error for a value whose type cannot be stored as JSON."""
    return JsonError(f"type {type(value).__name__} is not JSON serializable. {advice}")


def _reject_type(value: Any) -> NoReturn:
    raise unsupported_type_error(
        value,
        "Pass an ID or JSON data (None, bool, int, float, str, list or dict) instead. "
        f"{EXTRA_TYPES} are supported for job parameters annotated with that type.",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class JsonRules:
    """Validation rules for a JSON value.

    Attributes:
        max_depth: The maximum nesting depth. The root has depth 1.
        nul: Whether strings may contain NUL.
        convert: A function that converts a non-JSON value or raises ``JsonError``.
    """

    max_depth: int = MAX_INPUT_DEPTH
    nul: bool = False
    min_int: int = MIN_INT64
    max_int: int = MAX_UINT64
    convert: Callable[[Any], Any] = _reject_type

    @classmethod
    def envelope(cls, convert: Callable[[Any], Any] = _reject_type) -> JsonRules:
        """Return the rules for step values and results, which allow NUL and integers up to 4,300 digits."""
        return cls(
            max_depth=MAX_DEPTH, nul=True, min_int=-_MAX_INTEGER, max_int=_MAX_INTEGER, convert=convert
        )


def normalize_json(value: Any, rules: JsonRules, depth: int = 1) -> Any:
    """Return a copy that uses only built-in JSON types. Raise ``JsonError`` at the first invalid value."""
    if depth > rules.max_depth:
        raise JsonError(
            f"exceeds the maximum nesting depth of {rules.max_depth} or contains itself. "
            "Flatten it, or store the data elsewhere and pass a reference to it."
        )
    if value is None or value is True or value is False:
        return value
    if isinstance(value, str):
        return _normalize_string(value, rules)
    if isinstance(value, int):
        return _normalize_int(value, rules)
    if isinstance(value, float):
        return require_finite_float(value)
    if isinstance(value, DICT_TYPES):
        return _normalize_object(value, rules, depth + 1)
    if isinstance(value, list) or type(value) is tuple:
        return _normalize_array(value, rules, depth + 1)
    return normalize_json(str(value) if is_lazy(value) else rules.convert(value), rules, depth)


def _normalize_array(value: list[Any] | tuple[Any, ...], rules: JsonRules, depth: int) -> list[Any]:
    items = []
    for index, item in enumerate(value):
        try:
            items.append(normalize_json(item, rules, depth))
        except JsonError as error:
            error.prepend_path(index)
            raise
    return items


def _normalize_object(value: dict[Any, Any], rules: JsonRules, depth: int) -> dict[str, Any]:
    members = {}
    for key, item in value.items():
        if not isinstance(key, str) and not isinstance(key := resolve_lazy(key), str):
            raise JsonError(f"dict keys must be strings, got {type(key).__name__}")
        try:
            members[_normalize_string(key, rules, label="key")] = normalize_json(item, rules, depth)
        except JsonError as error:
            error.prepend_path(key)
            raise
    return members


def _normalize_string(value: str, rules: JsonRules, label: str = "string") -> str:
    if not rules.nul and (position := value.find("\0")) >= 0:
        raise JsonError(
            f"the {label} contains a NUL character at position {position}, which PostgreSQL cannot store. "
            "Remove it, or encode binary data as base64."
        )
    if not value.isascii() and (match := re.search("[\ud800-\udfff]", value)):
        raise JsonError(
            f"the {label} contains a lone surrogate (U+{ord(match[0]):04X}) at position {match.start()}, "
            "which is not valid Unicode. Decode the text with errors='replace', or pass it as base64."
        )
    return str.__str__(value)


def _normalize_int(value: int, rules: JsonRules) -> int:
    if rules.min_int <= value <= rules.max_int:
        return int(value)
    if rules.max_int == MAX_UINT64:
        raise JsonError("integers must fit in 64 bits (-2**63 to 2**64-1). Use a string or Decimal instead.")
    raise JsonError(
        f"the integer has {value.bit_length():,} bits; the limit is {MAX_INT_BITS:,} (4,300 digits)"
    )


def require_finite_float(value: float) -> float:
    """Return the value as a built-in float. Raise ``JsonError`` for NaN and infinity."""
    if math.isfinite(value):
        return float(value)
    name = "NaN" if math.isnan(value) else "Infinity"
    raise JsonError(f"{name} cannot be stored as JSON. Use None or a string instead.")


def loads(data: bytes, *, max_depth: int = MAX_DEPTH) -> Any:
    """Parse JSON, preserving large integers. For duplicate keys the last value wins, as in ``jsonb``.

    Raises:
        JsonError: The data is not valid UTF-8 JSON (RFC 8259), is nested too deeply, or contains an
            out-of-range float or an integer over 4,300 digits.
    """
    if not is_within_depth(data, max_depth):
        raise JsonError(f"the JSON exceeds the maximum nesting depth of {max_depth}")
    if _LONG_RUN in data.translate(_DIGITS_TO_ZERO):
        # orjson reads an integer beyond 64 bits as a float.
        return _loads_slowly(data)
    try:
        return orjson.loads(data)
    except orjson.JSONDecodeError as error:
        raise JsonError(f"not valid JSON: {error}") from None


def _loads_slowly(data: bytes) -> Any:
    try:
        value = json.loads(data.decode(), parse_float=_parse_finite_float, parse_constant=_reject_constant)
        if b"\\u" in data:  # Reject lone surrogates as orjson does. Only an escape can produce them.
            json.dumps(value, ensure_ascii=False).encode()
    except UnicodeDecodeError:
        raise JsonError("not valid JSON: the data is not UTF-8") from None
    except UnicodeEncodeError:
        raise JsonError("not valid JSON: a string contains a lone surrogate") from None
    except json.JSONDecodeError as error:
        raise JsonError(f"not valid JSON: {error}") from None
    except JsonError:
        raise
    except ValueError:
        raise JsonError(
            "the JSON contains an integer with more than 4,300 digits; write it as a string"
        ) from None
    return value


def _parse_finite_float(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise JsonError("the JSON contains a number that is too large for a float")
    return value


def _reject_constant(name: str) -> NoReturn:
    raise JsonError(f"not valid JSON: {name} is not allowed")


def is_within_depth(data: bytes, max_depth: int) -> bool:
    """Return whether JSON bytes nest at most ``max_depth`` arrays and objects, without using recursion."""
    if len(data) <= max_depth or data.count(b"[") + data.count(b"{") <= max_depth:
        return True
    brackets = _STRING.sub(b"", data).translate(_BRACKET_STEPS, _NOT_BRACKETS)
    steps = memoryview(brackets).cast("b")
    return max(accumulate(steps), default=0) <= max_depth
