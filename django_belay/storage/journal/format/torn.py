"""Tell an interrupted write at the end of a segment from other damage.

An interrupted write leaves the start of a structure. The rest is cut off, or reads as zeros because the
file's size reached the disk before its data. Sectors can reach the disk in any order.
"""

from __future__ import annotations

import re
from typing import Final

from crc32c import crc32c

from django_belay.exceptions import JournalError

from .record import CRC, MAGIC, PREFIX, DecodedRecord, IncompleteRecord, decode_record
from .record import HEADER_BYTES as RECORD_HEADER_BYTES
from .segment import FOOTER_BYTES, FOOTER_MAGIC, HEADER_BYTES, HEADER_MAGIC

SECTOR_BYTES: Final = 512


def is_interrupted_write(data: bytes, offset: int) -> bool:
    """Return whether ``data``, a segment's bytes from its first fault at ``offset``, is an interrupted write.

    Damage that is followed by an intact record or a footer is not. The format doesn't mark where a batch
    begins, so such records may have been confirmed.
    """
    written = data[: _find_unwritten(data, offset)]
    if offset == 0:
        return _is_partial_block(data, written, HEADER_MAGIC, HEADER_BYTES)
    if _is_partial_block(data, written, FOOTER_MAGIC, FOOTER_BYTES):
        return True
    starts = (match.start() for match in re.finditer(MAGIC, data))
    has_record = any(isinstance(_decode(data, start), DecodedRecord) for start in starts)
    return (
        _is_partial_record(written) and not has_record and not data[-FOOTER_BYTES:].startswith(FOOTER_MAGIC)
    )


def _find_unwritten(data: bytes, offset: int) -> int:
    """Return the start of the first sector that is all zeros, or else of the trailing zeros."""
    end = len(data.rstrip(b"\0"))
    for start in range(-(offset % SECTOR_BYTES), end, SECTOR_BYTES):
        if not any(data[max(start, 0) : start + SECTOR_BYTES]):
            return max(start, 0)
    return end


def _is_partial_block(data: bytes, written: bytes, magic: bytes, size: int) -> bool:
    """Return whether ``data`` is part of a header or footer, which is synced before anything follows it."""
    return len(data) <= size and len(written) < size and magic.startswith(written[: len(magic)])


def _is_partial_record(written: bytes) -> bool:
    record = _decode(written, 0)
    if not isinstance(record, IncompleteRecord):
        return False
    if record.stage != "checksum":
        return True
    # A whole record with a damaged payload also gets here, if its checksum happens to end in a zero.
    end = len(written) + record.missing_bytes - CRC.size
    checksum = crc32c(written[: PREFIX.size] + written[RECORD_HEADER_BYTES:end])
    return CRC.pack(checksum).startswith(written[end:])


def _decode(data: bytes, start: int) -> DecodedRecord | IncompleteRecord | None:
    try:
        return decode_record(memoryview(data)[start:])
    except JournalError:
        return None
