"""The record format: a 24-byte header, an opaque payload and a checksum.

====== ===== ================= =========================================
offset width field             unit
====== ===== ================= =========================================
0      4     magic             ``TAY\\0``
4      1     format version    1
5      1     record type       1..254
6      1     flags             0
7      1     payload schema    1..255
8      8     sequence          1..2^64-1
16     4     payload length N  bytes, at most 16,777,216
20     4     header CRC        CRC32C of bytes 0..19
24     N     payload           bytes
24+N   4     record CRC        CRC32C of bytes 0..19 and the payload
====== ===== ================= =========================================
"""

import struct
from dataclasses import dataclass
from typing import Final, Literal

from crc32c import crc32c

from .errors import journal_error
from .limits import MAX_PAYLOAD_BYTES

MAGIC: Final = b"TAY\x00"
HEADER: Final = struct.Struct(">4sBBBBQII")
PREFIX: Final = struct.Struct(">4sBBBBQI")
CRC: Final = struct.Struct(">I")
HEADER_BYTES: Final = 24
OVERHEAD_BYTES: Final = 28


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """A record as stored on disk. Its type and schema determine how to decode the payload."""

    record_type: int
    payload_schema: int
    sequence: int
    payload: bytes
    format_version: int = 1
    flags: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DecodedRecord:
    """A decoded record and the input bytes that follow it."""

    record: Record
    remainder: memoryview
    size: int


@dataclass(frozen=True, slots=True, kw_only=True)
class IncompleteRecord:
    """The result of decoding a truncated record. It does not imply that the record is safe to discard."""

    stage: Literal["header", "payload", "checksum"]
    available_bytes: int
    missing_bytes: int
    record_type: int | None = None
    payload_schema: int | None = None
    sequence: int | None = None
    payload_length: int | None = None
    record_bytes: int | None = None


def decode_record(data: bytes | memoryview) -> DecodedRecord | IncompleteRecord:
    """Decode the first record in ``data``, or return ``IncompleteRecord`` if the record is truncated.

    Raises:
        JournalError: The record is corrupt or unsupported.
    """
    view = memoryview(data)
    if bytes(view[:4]) != MAGIC[: len(view[:4])]:
        raise journal_error("physical_corruption", "invalid_magic")
    if len(view) > 4 and view[4] == 0:
        raise journal_error("physical_corruption", "invalid_format", 0)
    if len(view) > 4 and view[4] != 1:
        raise journal_error("unsupported_physical", "format", view[4])
    if len(view) < HEADER_BYTES:
        return IncompleteRecord(
            stage="header", available_bytes=len(view), missing_bytes=HEADER_BYTES - len(view)
        )
    record_type, schema, sequence, length = _check_header(view[:HEADER_BYTES])
    size = OVERHEAD_BYTES + length
    if len(view) < size:
        return IncompleteRecord(
            stage="payload" if len(view) < HEADER_BYTES + length else "checksum",
            available_bytes=len(view),
            missing_bytes=size - len(view),
            record_type=record_type,
            payload_schema=schema,
            sequence=sequence,
            payload_length=length,
            record_bytes=size,
        )
    payload = bytes(view[HEADER_BYTES : HEADER_BYTES + length])
    (stored,) = CRC.unpack_from(view, HEADER_BYTES + length)
    if crc32c(payload, crc32c(bytes(view[:20]))) != stored:
        raise journal_error("physical_corruption", "record_checksum")
    record = Record(record_type=record_type, payload_schema=schema, sequence=sequence, payload=payload)
    return DecodedRecord(record=record, remainder=view[size:], size=size)


def _check_header(header: bytes | memoryview) -> tuple[int, int, int, int]:
    """Validate a record header and return (type, schema, sequence number, payload length)."""
    _, _, record_type, flags, schema, sequence, length, crc = HEADER.unpack(header)
    if crc32c(bytes(header[:20])) != crc:
        raise journal_error("physical_corruption", "header_checksum")
    if flags:
        raise journal_error("unsupported_physical", "flags", flags)
    if record_type in (0, 255):
        raise journal_error("physical_corruption", "reserved_type", record_type)
    if schema == 0:
        raise journal_error("physical_corruption", "invalid_schema", 0)
    if sequence == 0:
        raise journal_error("physical_corruption", "invalid_sequence", 0)
    if length > MAX_PAYLOAD_BYTES:
        raise journal_error("physical_corruption", "payload_length_exceeds_format", length, MAX_PAYLOAD_BYTES)
    return record_type, schema, sequence, length


def pack_record(record_type: int, schema: int, sequence: int, payload: bytes) -> bytes:
    """Encode a record. The fields are not validated because this runs for every write."""
    prefix = PREFIX.pack(MAGIC, 1, record_type, 0, schema, sequence, len(payload))
    header_crc = crc32c(prefix)
    return b"".join((prefix, CRC.pack(header_crc), payload, CRC.pack(crc32c(payload, header_crc))))
