"""Byte templates, the fast path for encoding and decoding common payloads.

Most payloads are maps with fixed keys in a fixed order, so only a few integers vary. Matching them with
one ``struct`` call is several times faster than generic decoding. A payload that does not match goes to
the full decoder, which reports any errors.
"""

import struct
from typing import Final

_U32: Final = struct.Struct(">I")


def text(body: str) -> bytes:
    """Encode a string with its type tag and length."""
    encoded = body.encode()
    return b"\x06" + _U32.pack(len(encoded)) + encoded


def map_header(count: int) -> bytes:
    """Encode the header of a map with ``count`` entries."""
    return b"\x09" + _U32.pack(count)


class Template:
    """A byte pattern in which constant pieces alternate with unsigned 64-bit integers."""

    __slots__ = ("_constants", "_struct", "size")

    def __init__(self, *pieces: bytes, ends_with_number: bool = True) -> None:
        layout = "Q".join(f"{len(piece)}s" for piece in pieces) + ("Q" if ends_with_number else "")
        self._struct = struct.Struct(">" + layout)
        self._constants = pieces
        self.size = self._struct.size

    def match(self, data: bytes, pos: int = 0) -> tuple[int, ...] | None:
        """Return the integers if the bytes at ``pos`` match the template, or None if they do not."""
        if len(data) - pos < self.size:
            return None
        fields = self._struct.unpack_from(data, pos)
        return fields[1::2] if fields[::2] == self._constants else None

    def pack(self, *numbers: int) -> bytes:
        """Return the template's bytes with the given integers filled in."""
        constants = self._constants
        if len(constants) == 2:
            return self._struct.pack(constants[0], numbers[0], constants[1], *numbers[1:])
        fields: list[bytes | int] = [b""] * (len(constants) + len(numbers))
        fields[::2] = constants
        fields[1::2] = numbers
        return self._struct.pack(*fields)
