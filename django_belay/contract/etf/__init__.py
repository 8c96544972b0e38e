"""Decode the Erlang external term format (ETF) to JSON values, in bounded time and memory (§2).

The decoder makes one pass without recursion and checks each length against the remaining data before using
it. Atoms are never interned. Functions, process IDs, references and ports are skipped, never constructed.

* ``nil``, ``true`` and ``false`` become null, true and false. Other atoms and UTF-8 binaries become strings.
* Lists and tuples become arrays. Maps with string, atom or integer keys become objects.
* Elixir dates, times and decimals become strings. Other structs become objects with a ``__struct__`` key.

A term with no JSON equivalent is still read to the end, so that malformed data is reported as an error.
"""

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from django_belay.contract.etf.scalars import ATOM_TAGS, EtfError, NoJsonView, ScalarReader, Tag
from django_belay.contract.etf.structs import format_struct
from django_belay.contract.json_value import MAX_DEPTH

__all__ = ["DEFAULT_LIMITS", "VERSION", "EtfError", "Limits", "NoJsonView", "loads"]

#: The first byte of all ETF data, which distinguishes it from JSON.
VERSION: Final = 131

_HEADER_BYTES = 6  # A compressed term starts with the version, tag and uncompressed size.

_KEY_KINDS: Final[dict[int, str]] = {
    **dict.fromkeys(ATOM_TAGS, "atom"),
    **dict.fromkeys((Tag.BINARY, Tag.BIT_BINARY), "text"),
    **dict.fromkeys((Tag.SMALL_INTEGER, Tag.INTEGER, Tag.SMALL_BIG, Tag.LARGE_BIG), "integer"),
}
_ATOM_NAMES: Final[dict[bool | None, str]] = {None: "nil", True: "true", False: "false"}
_NO_KEY: Final = object()
# Below 640 digits, the lowest limit that Python can be configured to put on str(int).
_MAX_KEY_BITS = 2_100


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Resource limits for decoding a stored value.

    Attributes:
        max_bytes: The maximum size of the encoded data.
        max_inflated_bytes: The maximum size of a compressed term after decompression.
        max_depth: The maximum nesting depth of lists, tuples and maps.
        max_elements: The maximum number of Erlang terms, counting each integer in a byte list.
    """

    max_bytes: int = 268_435_456
    max_inflated_bytes: int = 16_777_216
    max_depth: int = MAX_DEPTH
    max_elements: int = 1_000_000


DEFAULT_LIMITS: Final = Limits()


def loads(data: bytes, *, limits: Limits = DEFAULT_LIMITS) -> Any:
    """Decode one Erlang term, including its version byte, to a JSON value.

    Raises:
        EtfError: The data is malformed, has trailing bytes or exceeds ``limits``.
        NoJsonView: The term is valid but has no JSON equivalent. For example, it contains a process ID,
            a non-UTF-8 binary, an improper list or an integer over 4,300 digits.
    """
    if len(data) > limits.max_bytes:
        raise EtfError(f"the Erlang term is {len(data):,} bytes; the limit is {limits.max_bytes:,}")
    if not data or data[0] != VERSION:
        raise EtfError("an Erlang term must start with the version byte 131")
    if len(data) > 1 and data[1] == Tag.COMPRESSED:
        reader = ScalarReader(_inflate(data, limits), 0, max_elements=limits.max_elements)
    else:
        reader = ScalarReader(data, 1, max_elements=limits.max_elements)
    value = _read_term(reader, limits.max_depth)
    if reader.remaining():
        raise EtfError(f"unexpected data of length {reader.remaining():,} after the end of the Erlang term")
    if reader.unsupported_reason:
        raise NoJsonView(reader.unsupported_reason)
    return value


def _inflate(data: bytes, limits: Limits) -> bytes:
    if len(data) < _HEADER_BYTES:
        raise EtfError("the header of a compressed Erlang term is truncated")
    size = int.from_bytes(data[2:_HEADER_BYTES], "big")
    if size > limits.max_inflated_bytes:
        raise EtfError(
            f"the Erlang term decompresses to {size:,} bytes; the limit is {limits.max_inflated_bytes:,}"
        )
    inflater = zlib.decompressobj()
    try:
        # One extra byte is enough to detect a wrong declared size without decompressing everything.
        inflated = inflater.decompress(memoryview(data)[_HEADER_BYTES:], size + 1)
    except zlib.error:
        raise EtfError("the compressed Erlang term is not valid zlib data") from None
    if len(inflated) != size or not inflater.eof:
        raise EtfError(f"the Erlang term does not decompress to its declared size of {size:,}")
    if inflater.unused_data:
        raise EtfError(
            f"unexpected data of length {len(inflater.unused_data):,} after the compressed Erlang term"
        )
    return inflated


class _Tuple:
    """An Erlang tuple, decoded as a JSON array. ``tag`` is the tag of the element currently being read."""

    __slots__ = ("_items", "remaining", "tag")

    def __init__(self, remaining: int) -> None:
        self.remaining = remaining
        self.tag = 0
        self._items: list[Any] = []

    def add(self, value: Any, reader: ScalarReader) -> bool:
        """Add the next element and return whether the container is complete."""
        self._items.append(value)
        self.remaining -= 1
        return not self.remaining

    def value(self) -> list[Any]:
        return self._items


class _ProperList(_Tuple):
    """An Erlang list. Its elements are followed by a tail, which is usually the empty list."""

    __slots__ = ("_improper",)

    def __init__(self, remaining: int) -> None:
        super().__init__(remaining)
        self._improper = False

    def add(self, value: Any, reader: ScalarReader) -> bool:
        self._items.append(value)
        self.remaining -= 1
        return not self.remaining and (self._improper or self._read_tail(reader))

    def _read_tail(self, reader: ScalarReader) -> bool:
        tag = reader.peek_tag()
        if tag in (Tag.NIL, Tag.STRING):
            self._items += reader.read_scalar(reader.read_tag())
            return True
        if tag == Tag.LIST:
            reader.read_tag()
            self.remaining = reader.read_count(terms_each=1)
            return False
        reader.mark_unsupported("an improper list")
        self._improper = True
        self.remaining = 1
        return False


class _Map:
    """An Erlang map, decoded as a JSON object from alternating keys and values."""

    __slots__ = ("_key", "_kinds", "_members", "_struct", "remaining", "tag")

    def __init__(self, remaining: int) -> None:
        self.remaining = remaining
        self.tag = 0
        self._key: Any = None  # The key whose value is read next.
        self._kinds: dict[str, str] = {}
        self._members: dict[str, Any] = {}
        self._struct = False

    def add(self, value: Any, reader: ScalarReader) -> bool:
        self.remaining -= 1
        if self._key is None:
            self._key = self._take_key(value, reader)
            return False
        if self._key is not _NO_KEY:
            self._members[self._key] = value
            if self._key == "__struct__" and self._kinds[self._key] == "atom":
                self._struct = self.tag in ATOM_TAGS
        self._key = None
        return not self.remaining

    def _take_key(self, value: Any, reader: ScalarReader) -> Any:
        kind = _KEY_KINDS.get(self.tag)
        if kind is None:
            reader.mark_unsupported("a map key that is not text, an atom or an integer")
            return _NO_KEY
        text = _key_text(kind, value, reader)
        if text is None:
            return _NO_KEY
        if self._kinds.setdefault(text, kind) != kind:
            reader.mark_unsupported("two map keys whose text is the same")
        elif text in self._members:
            raise EtfError("an Erlang map contains a duplicate key")
        return text

    def value(self) -> Any:
        text = format_struct(self._members) if self._struct else None
        return self._members if text is None else text


def _key_text(kind: str, value: Any, reader: ScalarReader) -> str | None:
    if kind == "atom":
        return value if isinstance(value, str) else _ATOM_NAMES[value]
    if kind == "integer" and value is not None:
        if value.bit_length() > _MAX_KEY_BITS:
            reader.mark_unsupported(f"a map key that is an integer of {value.bit_length():,} bits")
            return None
        return str(value)
    return value if isinstance(value, str) else None


def _read_term(reader: ScalarReader, max_depth: int) -> Any:
    """Decode one Erlang term, keeping incomplete containers on an explicit stack."""
    stack: list[_Tuple | _Map] = []
    while True:
        tag = reader.read_tag()
        if stack:
            stack[-1].tag = tag
        opener = _OPENERS.get(tag)
        if opener is None:
            value = reader.read_scalar(tag)
        else:
            container = opener(reader)
            if len(stack) >= max_depth:
                raise EtfError(f"the Erlang term exceeds the maximum nesting depth of {max_depth}")
            if container.remaining:
                stack.append(container)
                continue
            value = container.value()
        while stack:
            if not stack[-1].add(value, reader):
                break
            value = stack.pop().value()
        else:
            return value


_OPENERS: Final[dict[int, Callable[[ScalarReader], _Tuple | _Map]]] = {
    Tag.LIST: lambda reader: _ProperList(reader.read_count(terms_each=1)),
    Tag.MAP: lambda reader: _Map(reader.read_count(terms_each=2)),
    Tag.SMALL_TUPLE: lambda reader: _Tuple(reader.read_arity()),
    Tag.LARGE_TUPLE: lambda reader: _Tuple(reader.read_count(terms_each=1)),
}
