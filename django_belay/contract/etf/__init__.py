"""Decode the Erlang external term format (ETF) to JSON values, in bounded time and memory (§2).

The decoder makes one pass without recursion and checks each length against the remaining data before using
it. Atoms are never interned. Functions, process IDs, references and ports are skipped, never constructed.

* ``nil``, ``true`` and ``false`` become null, true and false. Other atoms and UTF-8 binaries become strings.
* Lists and tuples become arrays. Maps with string, atom or integer keys become objects.
* Elixir dates, times and decimals become strings. Other structs become objects with a ``__struct__`` key.

A term with no JSON equivalent is still read to the end, so that malformed data is reported as an error.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from django_belay.contract.etf.containers import Container, Map, ProperList, Tuple
from django_belay.contract.etf.scalars import EtfError, NoJsonView, ScalarReader, Tag
from django_belay.contract.json_value import MAX_DEPTH

__all__ = ["DEFAULT_LIMITS", "VERSION", "EtfError", "Limits", "NoJsonView", "loads"]

#: The first byte of all ETF data, which distinguishes it from JSON.
VERSION: Final = 131

_HEADER_BYTES = 6  # A compressed term starts with the version, tag and uncompressed size.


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
        return _Reader(_inflate(data, limits), 0, limits).read()
    return _Reader(data, 1, limits).read()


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


class _Reader(ScalarReader):
    """Decodes one Erlang term, keeping incomplete containers on an explicit stack."""

    __slots__ = ("max_depth",)

    def __init__(self, data: bytes, position: int, limits: Limits) -> None:
        super().__init__(data, position, max_elements=limits.max_elements)
        self.max_depth = limits.max_depth

    def read(self) -> Any:
        value = self._read_term()
        if self.remaining():
            raise EtfError(f"unexpected data of length {self.remaining():,} after the end of the Erlang term")
        if self.unsupported_reason:
            raise NoJsonView(self.unsupported_reason)
        return value

    def _read_term(self) -> Any:
        stack: list[Container] = []
        while True:
            tag = self.read_tag()
            if stack:
                stack[-1].tag = tag
            opener = _OPENERS.get(tag)
            if opener is None:
                value = self.read_scalar(tag)
            else:
                container = opener(self)
                if len(stack) >= self.max_depth:
                    raise EtfError(f"the Erlang term exceeds the maximum nesting depth of {self.max_depth}")
                if container.remaining:
                    stack.append(container)
                    continue
                value = container.value()
            while stack:
                if not stack[-1].add(value, self):
                    break
                value = stack.pop().value()
            else:
                return value


_OPENERS: Final[dict[int, Callable[[_Reader], Container]]] = {
    Tag.LIST: lambda reader: ProperList(reader.read_count(terms_each=1)),
    Tag.MAP: lambda reader: Map(reader.read_count(terms_each=2)),
    Tag.SMALL_TUPLE: lambda reader: Tuple(reader.read_arity()),
    Tag.LARGE_TUPLE: lambda reader: Tuple(reader.read_count(terms_each=1)),
}
