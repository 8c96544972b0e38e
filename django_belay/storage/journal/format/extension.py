"""Extension records (types 128 to 131, schema 1) for data that Event v1 and v2 cannot represent.

Each payload is a map with fixed keys. Most of the data is in a JSON body of at most 8 MiB. Other
Store-v2 implementations cannot read a store that contains these records.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass, fields
from math import isfinite
from typing import Any, ClassVar, Final, Literal, TypeAlias

import orjson

from .errors import journal_error
from .limits import READ_LIMITS, ValueLimits
from .validators import is_id, is_key, is_name, is_time, is_u64
from .value import Value, decode_value, encode_value

SCHEMA: Final = 1
MAX_BODY_BYTES: Final = 8_388_608
MARKS: Final = ("begin", "commit", "abort")
TABLES: Final = frozenset(
    {"steps", "events", "signals", "rate", "queues", "crons", "slots", "usage", "answers", "ids"}
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """A record of the changes that one storage operation made."""

    record_type: ClassVar[int] = 128
    at: int
    client: str
    effects: bytes
    op: str
    request: int

    def is_valid(self) -> bool:
        valid_names = is_name(self.op) and is_key(self.client)
        return valid_names and is_time(self.at) and is_u64(self.request) and _is_body(self.effects)


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """A record of all columns of an extended job (a job that Event v1 cannot represent)."""

    record_type: ClassVar[int] = 129
    job_id: bytes
    row: bytes

    def is_valid(self) -> bool:
        return is_id(self.job_id) and _is_body(self.row)


@dataclass(frozen=True, slots=True, kw_only=True)
class TableRows:
    """A record of one or more rows of an extension table, sorted by key."""

    record_type: ClassVar[int] = 130
    rows: bytes
    table: str

    def is_valid(self) -> bool:
        return type(self.table) is str and self.table in TABLES and _is_body(self.rows)


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    """A begin, commit or abort marker for an operation that spans several records."""

    record_type: ClassVar[int] = 131
    mark: Literal["begin", "commit", "abort"]
    operation: str

    def is_valid(self) -> bool:
        return type(self.mark) is str and self.mark in MARKS and is_name(self.operation)


Extension: TypeAlias = Operation | Row | TableRows | Frame
CLASSES: Final[dict[int, Callable[..., Extension]]] = {128: Operation, 129: Row, 130: TableRows, 131: Frame}
_KEYS: Final = {kind: frozenset(f.name for f in fields(cls)) for kind, cls in CLASSES.items()}  # type: ignore[arg-type]


def decode_extension(
    record_type: int, schema: int, payload: bytes | memoryview, limits: ValueLimits = READ_LIMITS
) -> Extension:
    """Decode an extension record's payload. Its JSON body is parsed later, when the record is applied."""
    if record_type not in CLASSES:
        raise journal_error("unsupported_semantics", "unknown_event_type", record_type)
    if schema != SCHEMA:
        raise journal_error("unsupported_semantics", "unsupported_payload_schema", record_type, schema)
    value = decode_value(payload, limits)
    if type(value) is not dict or value.keys() != _KEYS[record_type]:
        raise journal_error("invalid_payload", "invalid_extension", record_type)
    arguments: dict[str, Any] = dict(value)
    extension = CLASSES[record_type](**arguments)
    check_extension(extension)
    return extension


def encode_extension(extension: Extension) -> bytes:
    check_extension(extension)
    value: dict[str, Value] = {key: getattr(extension, key) for key in _KEYS[extension.record_type]}
    return encode_value(value)


def encode_body(content: object) -> bytes:
    """Encode an extension record's body as compact UTF-8 JSON with sorted keys."""
    try:
        text = json.dumps(content, sort_keys=True, separators=(",", ":"), ensure_ascii=False, allow_nan=False)
    except RecursionError:
        raise journal_error("argument", "invalid_extension", "nested too deeply") from None
    try:
        body = text.encode()
    except UnicodeEncodeError:
        raise journal_error("argument", "invalid_extension", "surrogate") from None
    if len(body) > MAX_BODY_BYTES:
        raise journal_error("argument", "extension_body_too_large", len(body), MAX_BODY_BYTES)
    return body


def decode_body(body: bytes) -> Any:
    """Decode the JSON body of an extension record."""
    # orjson is faster, but it rounds very large integers. It is exact if encoding restores the same bytes.
    try:
        if orjson.dumps(content := orjson.loads(body)) == body:
            return content
    except orjson.JSONDecodeError, orjson.JSONEncodeError:
        pass
    try:
        text = body.decode()
        content = _JSON.decode(text)
        if "\\u" in text:  # Reject escaped lone surrogates, which could not be encoded again.
            json.dumps(content, ensure_ascii=False).encode()
    except ValueError, RecursionError:
        raise journal_error("invalid_payload", "invalid_extension", "json") from None
    return content


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if not isfinite(number):
        raise ValueError(text)
    return number


# Reject NaN, Infinity and numbers such as 1e999 that overflow a float.
_JSON: Final = json.JSONDecoder(parse_constant=_parse_finite_float, parse_float=_parse_finite_float)


def check_extension(extension: Extension) -> None:
    """Validate an extension record's fields without parsing its JSON body or reading other records."""
    if not extension.is_valid():
        raise journal_error("invalid_payload", "invalid_extension", extension.record_type)


def _is_body(body: object) -> bool:
    return type(body) is bytes and 0 < len(body) <= MAX_BODY_BYTES
