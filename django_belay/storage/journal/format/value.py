"""The canonical binary encoding of values, used in record payloads and the manifest.

=== ============================================ ====================
tag body                                         Python
=== ============================================ ====================
00                                               ``None``
01                                               ``False``
02                                               ``True``
03  8 bytes two's complement, strictly negative  ``int``
04  8 bytes unsigned                             ``int``
05  8 bytes IEEE-754 binary64, finite            ``float``
06  u32 length and UTF-8                         ``str``
07  u32 length and bytes                         ``bytes``
08  u32 count and that many values               ``list``
09  u32 count and that many (text, value) pairs  ``dict``
=== ============================================ ====================
"""

import struct
from typing import Final, TypeAlias

from .errors import journal_error
from .limits import MAX_PAYLOAD_BYTES, MAX_U64, READ_LIMITS, ValueLimits

Value: TypeAlias = "bool | int | float | str | bytes | list[Value] | dict[str, Value] | None"

_U32: Final = struct.Struct(">I")
_U64: Final = struct.Struct(">Q")
_I64: Final = struct.Struct(">q")
_F64: Final = struct.Struct(">d")
_TAGGED_U64: Final = struct.Struct(">BQ")
_TAGGED_U32: Final = struct.Struct(">BI")


class _Reader:
    """A single-use value decoder that tracks its position and remaining limits."""

    __slots__ = ("binary", "data", "depth", "end", "nodes", "pos")

    def __init__(self, data: bytes, pos: int, limits: ValueLimits) -> None:
        self.data = data
        self.pos = pos
        self.end = len(data)
        self.depth = limits.depth
        self.nodes = limits.nodes
        self.binary = limits.binary_bytes

    def read(self, depth: int) -> Value:
        if depth > self.depth:
            raise journal_error("resource_limit", "resource_limit", "depth")
        if self.nodes == 0:
            raise journal_error("resource_limit", "resource_limit", "output_nodes")
        self.nodes -= 1
        if self.pos >= self.end:
            raise journal_error("invalid_payload", "truncated_value")
        tag = self.data[self.pos]
        self.pos += 1
        if tag == 6:
            return self._text()
        if tag == 4:
            return int(_U64.unpack_from(self.data, self._take(8))[0])
        if tag < 3:
            return _SCALARS[tag]
        if tag == 9:
            return self._map(depth + 1)
        if tag == 8:
            return self._list(depth + 1)
        return self._read_uncommon(tag)

    def _read_uncommon(self, tag: int) -> Value:
        if tag == 7:
            return self._body()
        if tag == 3:
            number = int(_I64.unpack_from(self.data, self._take(8))[0])
            if number >= 0:
                raise journal_error("invalid_payload", "noncanonical_integer")
            return number
        if tag == 5:
            start = self._take(8)
            if self.data[start] & 0x7F == 0x7F and self.data[start + 1] & 0xF0 == 0xF0:
                raise journal_error("invalid_payload", "nonfinite_float")
            return float(_F64.unpack_from(self.data, start)[0])
        raise journal_error("invalid_payload", "unknown_tag", tag)

    def _take(self, size: int) -> int:
        start = self.pos
        if self.end - start < size:
            raise journal_error("invalid_payload", "truncated_value")
        self.pos = start + size
        return start

    def _body(self) -> bytes:
        (length,) = _U32.unpack_from(self.data, self._take(4))
        start = self._take(length)
        if length > self.binary:
            raise journal_error("resource_limit", "resource_limit", "binary_bytes")
        self.binary -= length
        return self.data[start : start + length]

    def _text(self) -> str:
        try:
            return self._body().decode()
        except UnicodeDecodeError:
            raise journal_error("invalid_payload", "utf8") from None

    def _count(self, each_bytes: int, each_nodes: int) -> int:
        (count,) = _U32.unpack_from(self.data, self._take(4))
        if count * each_bytes > self.end - self.pos:
            raise journal_error("invalid_payload", "truncated_value")
        if count * each_nodes > self.nodes:
            raise journal_error("resource_limit", "resource_limit", "output_nodes")
        return int(count)

    def _list(self, depth: int) -> list[Value]:
        return [self.read(depth) for _ in range(self._count(1, 1))]

    def _map(self, depth: int) -> dict[str, Value]:
        result: dict[str, Value] = {}
        previous: bytes | None = None
        for _ in range(self._count(6, 2)):
            start = self.pos
            key = self.read(depth)
            if type(key) is not str:
                raise journal_error("invalid_payload", "map_key")
            body = self.data[start + 5 : self.pos]
            if previous is not None and body <= previous:
                raise journal_error("invalid_payload", "map_order")
            previous = body
            result[key] = self.read(depth)
        return result


_SCALARS: Final[tuple[None, bool, bool]] = (None, False, True)


def decode_value(data: bytes | memoryview, limits: ValueLimits = READ_LIMITS) -> Value:
    """Decode ``data`` as exactly one value.

    Raises:
        CorruptRecord: The data is not a canonically encoded value.
        JournalError: A limit was exceeded. The data may still be valid.
    """
    size = len(data)
    if size > MAX_PAYLOAD_BYTES:
        raise journal_error("invalid_payload", "payload_hard_limit", size)
    if size > limits.encoded_bytes:
        raise journal_error("resource_limit", "resource_limit", "encoded_bytes")
    reader = _Reader(bytes(data), 0, limits)
    value = reader.read(1)
    if reader.pos != reader.end:
        raise journal_error("invalid_payload", "trailing_bytes")
    return value


def decode_value_at(data: bytes, pos: int, limits: ValueLimits = READ_LIMITS) -> tuple[Value, int]:
    """Decode the value that starts at ``pos`` and return it with its end offset."""
    reader = _Reader(data, pos, limits)
    value = reader.read(1)
    return value, reader.pos


class _Writer:
    """A single-use value encoder that tracks its output and remaining limits."""

    __slots__ = ("binary", "depth", "nodes", "parts")

    def __init__(self, limits: ValueLimits) -> None:
        self.parts: list[bytes] = []
        self.depth = limits.depth
        self.nodes = limits.nodes
        self.binary = limits.binary_bytes

    def write(self, value: object, depth: int) -> None:
        if depth > self.depth:
            raise journal_error("resource_limit", "resource_limit", "depth")
        if self.nodes == 0:
            raise journal_error("resource_limit", "resource_limit", "output_nodes")
        self.nodes -= 1
        kind = type(value)
        if value is None:
            self.parts.append(b"\x00")
        elif kind is bool:
            self.parts.append(b"\x02" if value else b"\x01")
        elif kind is int:
            self.parts.append(_encode_integer(value))  # type: ignore[arg-type]
        elif kind is float:
            self.parts.append(_encode_float(value))  # type: ignore[arg-type]
        elif kind is str:
            self._body(6, _encode_utf8(value))  # type: ignore[arg-type]
        elif kind is bytes:
            self._body(7, value)  # type: ignore[arg-type]
        elif kind is list or kind is tuple:
            self._list(value, depth + 1)  # type: ignore[arg-type]
        elif kind is dict:
            self._map(value, depth + 1)  # type: ignore[arg-type]
        else:
            raise journal_error("invalid_payload", "invalid_value", kind.__name__)

    def _body(self, tag: int, body: bytes) -> None:
        if len(body) > self.binary:
            raise journal_error("resource_limit", "resource_limit", "binary_bytes")
        self.binary -= len(body)
        self.parts.append(_TAGGED_U32.pack(tag, len(body)))
        self.parts.append(body)

    def _list(self, items: list[object] | tuple[object, ...], depth: int) -> None:
        if len(items) > self.nodes:
            raise journal_error("resource_limit", "resource_limit", "output_nodes")
        self.parts.append(_TAGGED_U32.pack(8, len(items)))
        for item in items:
            self.write(item, depth)

    def _map(self, items: dict[object, object], depth: int) -> None:
        if 2 * len(items) > self.nodes:
            raise journal_error("resource_limit", "resource_limit", "output_nodes")
        if items and depth > self.depth:
            raise journal_error("resource_limit", "resource_limit", "depth")
        pairs = sorted((_encode_key(key), key) for key in items)
        self.parts.append(_TAGGED_U32.pack(9, len(pairs)))
        for body, key in pairs:
            if self.nodes == 0:
                raise journal_error("resource_limit", "resource_limit", "output_nodes")
            self.nodes -= 1
            self._body(6, body)
            self.write(items[key], depth)


def encode_value(value: object, limits: ValueLimits = READ_LIMITS) -> bytes:
    """Encode a value in canonical form. Raise JournalError if it is unsupported or exceeds the limits."""
    writer = _Writer(limits)
    writer.write(value, 1)
    encoded = b"".join(writer.parts)
    if len(encoded) > limits.encoded_bytes:
        raise journal_error("resource_limit", "resource_limit", "encoded_bytes")
    if len(encoded) > MAX_PAYLOAD_BYTES:
        raise journal_error("invalid_payload", "payload_hard_limit", len(encoded))
    return encoded


def contains_bytes(value: Value) -> bool:
    """Return whether ``value`` contains a ``bytes`` object at any depth."""
    if type(value) is bytes:
        return True
    if type(value) is list:
        return any(map(contains_bytes, value))
    if type(value) is dict:
        return any(map(contains_bytes, value.values()))
    return False


def _encode_integer(number: int) -> bytes:
    if 0 <= number <= MAX_U64:
        return _TAGGED_U64.pack(4, number)
    if -(2**63) <= number < 0:
        return b"\x03" + _I64.pack(number)
    raise journal_error("invalid_payload", "invalid_value", "integer outside -2^63..2^64-1")


def _encode_float(number: float) -> bytes:
    if number != number or number in (float("inf"), float("-inf")):
        raise journal_error("invalid_payload", "nonfinite_float")
    return b"\x05" + _F64.pack(number)


def _encode_utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise journal_error("invalid_payload", "utf8") from None


def _encode_key(key: object) -> bytes:
    if type(key) is not str:
        raise journal_error("invalid_payload", "map_key")
    return _encode_utf8(key)
