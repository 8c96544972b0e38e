"""Decode Erlang terms that are not containers, such as numbers, atoms and binaries."""

import math
import re
from collections.abc import Callable
from struct import Struct
from typing import Any, Final

from django_belay.contract.json_value import MAX_INT_BITS


class EtfError(ValueError):
    """The data is not a valid Erlang term or exceeds the decoder's limits."""


class NoJsonView(ValueError):
    """A valid Erlang term has no JSON equivalent. The message names the unsupported value."""


class Tag:
    """The type tags of Erlang terms, named as in the Erlang documentation without the ``_EXT`` suffix."""

    NEW_FLOAT: Final = 70
    BIT_BINARY: Final = 77
    COMPRESSED: Final = 80
    NEW_PID: Final = 88
    NEW_PORT: Final = 89
    NEWER_REFERENCE: Final = 90
    SMALL_INTEGER: Final = 97
    INTEGER: Final = 98
    FLOAT: Final = 99
    ATOM: Final = 100
    REFERENCE: Final = 101
    PORT: Final = 102
    PID: Final = 103
    SMALL_TUPLE: Final = 104
    LARGE_TUPLE: Final = 105
    NIL: Final = 106
    STRING: Final = 107
    LIST: Final = 108
    BINARY: Final = 109
    SMALL_BIG: Final = 110
    LARGE_BIG: Final = 111
    NEW_FUN: Final = 112
    EXPORT: Final = 113
    NEW_REFERENCE: Final = 114
    SMALL_ATOM: Final = 115
    MAP: Final = 116
    ATOM_UTF8: Final = 118
    SMALL_ATOM_UTF8: Final = 119
    V4_PORT: Final = 120
    LOCAL: Final = 121


ATOM_TAGS: Final = frozenset({Tag.ATOM, Tag.SMALL_ATOM, Tag.ATOM_UTF8, Tag.SMALL_ATOM_UTF8})

_LIST = Tag.LIST
_EMPTY_LIST = bytes([Tag.LIST]) + bytes(4)

_U16 = Struct(">H")
_U32 = Struct(">I")
_I32 = Struct(">i")
_F64 = Struct(">d")

_OLD_FLOAT_BYTES = 31
_OLD_FLOAT = re.compile(rb" *[+-]?\d+\.\d+(?:[eE][+-]?\d+)?\0*", re.ASCII)
_MAX_ATOM_CHARACTERS = 255
_MAX_REFERENCE_WORDS = 5
_ATOM_VALUES: Final[dict[str, bool | None]] = {"nil": None, "true": True, "false": False}


class ScalarReader:
    """A cursor over encoded Erlang data that reads tags, lengths and scalar terms.

    Attributes:
        unsupported_reason: A description of the first value with no JSON equivalent, or an empty string.
    """

    __slots__ = ("_data", "_elements_left", "_end", "_max_elements", "_position", "unsupported_reason")

    def __init__(self, data: bytes, position: int, *, max_elements: int) -> None:
        self._data = data
        self._position = position
        self._end = len(data)
        self._max_elements = max_elements
        self._elements_left = max_elements
        self.unsupported_reason = ""

    def remaining(self) -> int:
        """Return the number of unread bytes."""
        return self._end - self._position

    def mark_unsupported(self, reason: str) -> None:
        """Record that the term has no JSON equivalent. Only the first reason is kept."""
        self.unsupported_reason = self.unsupported_reason or reason

    def _truncated_error(self, size: int) -> EtfError:
        return EtfError(f"the Erlang term is truncated inside a {size:,}-byte field")

    def _take(self, size: int) -> bytes:
        start = self._position
        if size > self._end - start:
            raise self._truncated_error(size)
        self._position = start + size
        return self._data[start : start + size]

    def _read(self, layout: Struct) -> Any:
        start = self._position
        if layout.size > self._end - start:
            raise self._truncated_error(layout.size)
        self._position = start + layout.size
        return layout.unpack_from(self._data, start)[0]

    def _count(self, terms: int) -> None:
        self._elements_left -= terms
        if self._elements_left < 0:
            raise EtfError(f"the data contains more than {self._max_elements:,} Erlang terms")

    def read_tag(self) -> int:
        """Consume and return the next tag. A zero-length list header is skipped, as it equals its tail."""
        tag = self.peek_tag()
        self._position += 1
        self._count(1)
        return tag

    def peek_tag(self) -> int:
        """Return the next tag without consuming it."""
        while self._position < self._end:
            tag = self._data[self._position]
            if tag != _LIST or not self._data.startswith(_EMPTY_LIST, self._position):
                return tag
            self._position += len(_EMPTY_LIST)
        raise EtfError("expected an Erlang term but reached the end of the data")

    def read_arity(self) -> int:
        """Read the one-byte length of a small tuple."""
        return self._check_term_count(self.read_byte())

    def read_count(self, *, terms_each: int) -> int:
        """Read a container's 32-bit item count and return the number of terms that follow."""
        return self._check_term_count(int(self._read(_U32)) * terms_each)

    def _check_term_count(self, terms: int) -> int:
        # Each term takes at least one byte, so an impossible count can be rejected early.
        if terms > self.remaining():
            raise EtfError(
                f"an Erlang container's term count ({terms:,}) exceeds the "
                f"bytes remaining ({self.remaining():,})"
            )
        return terms

    def read_scalar(self, tag: int) -> Any:
        """Decode a scalar term. If it has no JSON equivalent, record the reason and return ``None``."""
        read = _SCALAR_READERS.get(tag)
        if read is None:
            raise EtfError(f"unknown Erlang term tag {tag}")
        return read(self)

    def read_byte(self) -> int:
        start = self._position
        if start >= self._end:
            raise self._truncated_error(1)
        self._position = start + 1
        return self._data[start]

    def _big(self, size: int) -> int | None:
        sign = self.read_byte()
        value = int.from_bytes(self._take(size), "little")
        if value.bit_length() > MAX_INT_BITS:
            self.mark_unsupported(f"an integer of {value.bit_length():,} bits")
            return None
        return -value if sign else value

    def _old_float(self) -> float:
        text = self._take(_OLD_FLOAT_BYTES)
        if _OLD_FLOAT.fullmatch(text) is None:
            raise EtfError("a text-encoded Erlang float is not a valid number")
        return _require_finite(float(text.rstrip(b"\0")))

    def _bit_binary(self) -> str | None:
        size, bits = self._read(_U32), self.read_byte()
        data = self._take(size)
        if bits == 8:
            return self._text(data)
        if not 0 < bits < 8 or not size:
            raise EtfError(f"an Erlang bit string has an invalid trailing bit count of {bits}")
        self.mark_unsupported("a bit string")
        return None

    def _text(self, data: bytes) -> str | None:
        try:
            return data.decode()
        except UnicodeDecodeError:
            self.mark_unsupported("a binary that is not UTF-8")
            return None

    def _string(self) -> list[int]:
        size = self._read(_U16)
        self._count(size)
        return list(self._take(size))

    def _atom(self, size: int, encoding: str) -> str | bool | None:
        try:
            name = self._take(size).decode(encoding)
        except UnicodeDecodeError:
            raise EtfError("an Erlang atom is not valid UTF-8") from None
        if len(name) > _MAX_ATOM_CHARACTERS:
            raise EtfError(
                f"an Erlang atom has {len(name):,} characters; the limit is {_MAX_ATOM_CHARACTERS}"
            )
        return _ATOM_VALUES.get(name, name)

    def _skip_atom(self) -> None:
        tag = self.read_tag()
        if tag not in ATOM_TAGS:
            raise EtfError(f"expected an Erlang atom, got tag {tag}")
        self.read_scalar(tag)

    def _skip_node(self, reason: str, *, trailing_bytes: int) -> None:
        self._skip_atom()
        self._take(trailing_bytes)
        self.mark_unsupported(reason)

    def _skip_reference(self, *, creation: int) -> None:
        words = self._read(_U16)
        if not 0 < words <= _MAX_REFERENCE_WORDS:
            raise EtfError(f"an Erlang reference has an invalid length of {words} words")
        self._skip_node("a reference", trailing_bytes=creation + 4 * words)

    def _export(self) -> None:
        self._skip_atom()
        self._skip_atom()
        if self.read_tag() != Tag.SMALL_INTEGER:
            raise EtfError("an Erlang function is missing its arity")
        self.read_byte()
        self.mark_unsupported("a function")

    def _new_fun(self) -> None:
        # The size includes its own four bytes. The function's contents are not validated.
        size = self._read(_U32)
        if size < 4:
            raise EtfError(f"an Erlang function has an invalid size of {size}")
        self._take(size - 4)
        self.mark_unsupported("a function")

    def _local(self) -> None:
        # Only the Erlang node that wrote this format can read it, so it cannot be validated.
        self._take(self.remaining())
        self.mark_unsupported("a term in a node's own format")


def _require_finite(value: float) -> float:
    if not math.isfinite(value):
        raise EtfError("an Erlang float is not finite")
    return value


_SCALAR_READERS: Final[dict[int, Callable[[ScalarReader], Any]]] = {
    Tag.SMALL_INTEGER: ScalarReader.read_byte,
    Tag.INTEGER: lambda reader: reader._read(_I32),
    Tag.SMALL_BIG: lambda reader: reader._big(reader.read_byte()),
    Tag.LARGE_BIG: lambda reader: reader._big(reader._read(_U32)),
    Tag.NEW_FLOAT: lambda reader: _require_finite(reader._read(_F64)),
    Tag.FLOAT: ScalarReader._old_float,
    Tag.BINARY: lambda reader: reader._text(reader._take(reader._read(_U32))),
    Tag.BIT_BINARY: ScalarReader._bit_binary,
    Tag.NIL: lambda reader: [],
    Tag.STRING: ScalarReader._string,
    Tag.ATOM: lambda reader: reader._atom(reader._read(_U16), "latin-1"),
    Tag.SMALL_ATOM: lambda reader: reader._atom(reader.read_byte(), "latin-1"),
    Tag.ATOM_UTF8: lambda reader: reader._atom(reader._read(_U16), "utf-8"),
    Tag.SMALL_ATOM_UTF8: lambda reader: reader._atom(reader.read_byte(), "utf-8"),
    Tag.PID: lambda reader: reader._skip_node("a process id", trailing_bytes=9),
    Tag.NEW_PID: lambda reader: reader._skip_node("a process id", trailing_bytes=12),
    Tag.PORT: lambda reader: reader._skip_node("a port", trailing_bytes=5),
    Tag.NEW_PORT: lambda reader: reader._skip_node("a port", trailing_bytes=8),
    Tag.V4_PORT: lambda reader: reader._skip_node("a port", trailing_bytes=12),
    Tag.REFERENCE: lambda reader: reader._skip_node("a reference", trailing_bytes=5),
    Tag.NEW_REFERENCE: lambda reader: reader._skip_reference(creation=1),
    Tag.NEWER_REFERENCE: lambda reader: reader._skip_reference(creation=4),
    Tag.EXPORT: ScalarReader._export,
    Tag.NEW_FUN: ScalarReader._new_fun,
    Tag.LOCAL: ScalarReader._local,
}
