"""Decode stored results (§2), which are JSON or, if the first byte is 131, Erlang's external term format."""

from __future__ import annotations

import json
import struct
from typing import Any, Final

ETF: Final = 131
_ATOMS: Final = {b"nil": None, b"true": True, b"false": False}


def read_value(data: bytes | None) -> Any:
    """Decode a stored value, or return ``None`` if the column is NULL."""
    if data is None:
        return None
    if data[:1] != bytes([ETF]):
        return json.loads(data)
    value, rest = _term(data[1:])
    if rest:
        raise ValueError(f"Unexpected data of length {len(rest)} after the Erlang term.")
    return value


def _term(data: bytes) -> tuple[Any, bytes]:
    """Decode one term and return it with the remaining bytes. Supports only the types in soak results."""
    tag, data = data[0], data[1:]
    if tag == 97:  # small integer
        return data[0], data[1:]
    if tag == 98:  # integer
        return struct.unpack(">i", data[:4])[0], data[4:]
    if tag == 110:  # small big
        size, sign = data[0], data[1]
        number = int.from_bytes(data[2 : 2 + size], "little")
        return -number if sign else number, data[2 + size :]
    if tag in (100, 119, 118, 115):  # atoms
        head = 2 if tag in (100, 118) else 1
        size = int.from_bytes(data[:head])
        name = data[head : head + size]
        return _ATOMS.get(name, name.decode()), data[head + size :]
    if tag == 109:  # binary
        size = int.from_bytes(data[:4])
        return data[4 : 4 + size].decode(), data[4 + size :]
    if tag == 106:  # empty list
        return [], data
    if tag == 107:  # a list of small integers, written as bytes
        size = int.from_bytes(data[:2])
        return list(data[2 : 2 + size]), data[2 + size :]
    if tag == 108:  # list, followed by its tail
        items, data = _terms(int.from_bytes(data[:4]), data[4:])
        _, data = _term(data)
        return items, data
    if tag == 116:  # map
        cells, data = _terms(2 * int.from_bytes(data[:4]), data[4:])
        return dict(zip(cells[::2], cells[1::2], strict=True)), data
    raise ValueError(f"Unsupported Erlang term type {tag}.")


def _terms(count: int, data: bytes) -> tuple[list[Any], bytes]:
    values = []
    for _ in range(count):
        value, data = _term(data)
        values.append(value)
    return values, data
