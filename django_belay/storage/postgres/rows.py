"""Convert PostgreSQL rows to contract records.

Loading never raises, so that one bad value cannot fail a whole batch. Undecodable JSON becomes an ``Opaque``,
timestamps are clamped to Python's range, and text arrays are flattened to one dimension.
"""

import re
from binascii import hexlify
from collections.abc import Sequence
from dataclasses import fields
from datetime import UTC, datetime
from decimal import Decimal
from functools import cache, lru_cache
from typing import Any

import orjson
from psycopg import DataError, adapt, adapters
from psycopg.abc import AdaptContext, Buffer
from psycopg.pq import Format
from psycopg.types.datetime import TimestamptzLoader

from django_belay.contract.envelope import Opaque
from django_belay.contract.job import Lease, flatten_text_array
from django_belay.contract.json_value import loads

EARLIEST = datetime.min.replace(tzinfo=UTC)
LATEST = datetime.max.replace(tzinfo=UTC)

_TEXT_ARRAY_OID = adapters.types["text"].array_oid
_BINARY_BYTES_DUMPER = adapters.get_dumper(bytes, adapt.PyFormat.BINARY)

# The quickest test for a float of 1e16 or more. Only newer versions of orjson write the sign of its exponent.
_EXPONENT_MARK = "e+" if b"+" in orjson.dumps(1e16) else "e"
_EXPONENT = re.compile(r"e\+?[0-9]{2,3}(?:[,\]}]|$)")
_STRING_OR_LARGE_FLOAT = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|([0-9][0-9.]*e\+?[0-9]+)')


class _JsonLoader(adapt.Loader):
    def load(self, data: Buffer) -> Any:
        if data == b"{}":
            return {}
        if data == b"[]":
            return []
        try:
            return loads(bytes(data))
        except (ValueError, RecursionError) as error:
            return Opaque(bytes(data), reason=str(error))


class _TimestampLoader(TimestamptzLoader):
    def load(self, data: Buffer) -> datetime:
        try:
            return _parse_timestamp(bytes(data))  # The fast path.
        except ValueError, OverflowError:
            pass
        try:
            return super().load(data).astimezone(UTC)
        except DataError, OverflowError:
            return EARLIEST if _is_early(bytes(data)) else LATEST


@lru_cache(maxsize=16)  # The jobs of a claim share most of their timestamps.
def _parse_timestamp(data: bytes) -> datetime:
    return datetime.fromisoformat(str(data, "ascii")).astimezone(UTC)


def _is_early(data: bytes) -> bool:
    """Return whether an out-of-range timestamp is too early. Year 1 can underflow when converted to UTC."""
    return data.startswith((b"-", b"0001-")) or data.endswith(b"BC")


class _TextArrayLoader(adapt.Loader):
    def __init__(self, oid: int, context: AdaptContext | None = None) -> None:
        super().__init__(oid, context)
        loader_class = adapters.get_loader(_TEXT_ARRAY_OID, Format.TEXT)
        assert loader_class is not None  # psycopg always provides this loader.
        self._loader = loader_class(oid, context)

    def load(self, data: Buffer) -> list[str]:
        return [] if data == b"{}" else flatten_text_array(self._loader.load(data))


class _BytesDumper(adapt.Dumper):
    """Writes bytes as text. In arrays, psycopg's dumper corrupts them without ``standard_conforming_strings``."""

    oid = adapters.types["bytea"].oid

    def dump(self, obj: bytes) -> bytes:
        return b"\\x" + hexlify(obj)


def register_adapters(context: AdaptContext) -> None:
    """Register this module's loaders and dumper on a connection or cursor."""
    context.adapters.register_dumper(bytes, _BytesDumper)
    context.adapters.register_dumper(bytes, _BINARY_BYTES_DUMPER)  # The last one is the default.
    for name in ("json", "jsonb"):
        context.adapters.register_loader(name, _JsonLoader)
    context.adapters.register_loader("timestamptz", _TimestampLoader)
    context.adapters.register_loader(_TEXT_ARRAY_OID, _TextArrayLoader)


def holder_params(lease: Lease) -> dict[str, Any]:
    return {"job_id": lease.job_id, "leased_by": lease.leased_by}


def from_row[T](cls: type[T], row: Sequence[Any]) -> T:
    """Build a dataclass from a row whose columns are in the order of its fields."""
    return cls(**dict(zip(_get_field_names(cls), row, strict=True)))  # type: ignore[arg-type]


def to_params(record: object) -> dict[str, Any]:
    """Return a dataclass's fields as statement parameters."""
    return {name: getattr(record, name) for name in _get_field_names(type(record))}  # type: ignore[arg-type]


@cache
def _get_field_names(cls: type[Any]) -> tuple[str, ...]:
    return tuple(field.name for field in fields(cls))


def json_text(value: Any) -> str:
    """Serialize a value for a ``::jsonb`` parameter."""
    text = orjson.dumps(value, default=datetime.isoformat).decode()  # orjson rejects subclasses of datetime.
    return expand_floats(text) if _EXPONENT_MARK in text else text


def json_texts(values: Sequence[Any]) -> str:
    """Serialize values for a ``::text[]`` parameter. psycopg would escape each quote in Python.

    JSON text has no control characters, and JSON escapes quotes and backslashes as an array literal does.
    """
    items = orjson.dumps([json_text(value) for value in values]).decode()[1:-1]
    return f"{{{items}}}"


def expand_floats(text: str) -> str:
    """Write the large floats in JSON text with a fraction, because ``jsonb`` returns ``1e16`` as an integer."""
    if not _EXPONENT.search(text):
        return text
    return _STRING_OR_LARGE_FLOAT.sub(
        lambda match: f"{Decimal(match[1]):.1f}" if match[1] else match[0], text
    )


def array_parameter(values: list[Any]) -> str | list[Any]:
    """Return a list as an array literal, or unchanged if psycopg's slower conversion is needed.

    JSON and PostgreSQL write numbers, nulls, timestamps and strings without escapes in the same way.
    """
    if not values:
        return "{}"
    try:
        items = orjson.dumps(values).decode()[1:-1]
    except TypeError:
        return values
    return values if "\\" in items or "[" in items else f"{{{items}}}"
