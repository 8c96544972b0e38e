"""Headers, footers and names of segment files. A segment is sealed once it has a footer.

Header, 44 bytes:

====== ===== ==============
offset width field
====== ===== ==============
0      4     ``TAYS``
4      1     version, 1
5      1     flags, 0
6      2     reserved, 0
8      8     segment id
16     8     first sequence
24     16    store id
40     4     header CRC
====== ===== ==============

Footer, 64 bytes:

====== ===== ==============
offset width field
====== ===== ==============
0      4     ``TAYF``
4      1     version, 1
5      1     flags, 0
6      2     reserved, 0
8      8     segment id
16     8     first sequence
24     8     last sequence
32     8     record count
40     16    store id
56     4     segment CRC
60     4     footer CRC
====== ===== ==============
"""

import re
import struct
from dataclasses import dataclass
from typing import Final

from .errors import journal_error
from .limits import MAX_SEGMENT_RECORDS, MAX_U64
from .metadata import append_crc, has_valid_crc
from .validators import ZERO_ID

HEADER_MAGIC: Final = b"TAYS"
FOOTER_MAGIC: Final = b"TAYF"
HEADER: Final = struct.Struct(">4sBBHQQ16sI")
FOOTER: Final = struct.Struct(">4sBBHQQQQ16sII")
HEADER_BYTES: Final = 44
FOOTER_BYTES: Final = 64
_NAME: Final = re.compile(r"([0-9]{20})\.tay")


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentHeader:
    """The first 44 bytes of a segment file."""

    segment_id: int
    first_sequence: int
    store_id: bytes

    def make_footer(self, count: int, crc: int) -> SegmentFooter:
        """Return the footer that seals this segment after ``count`` records."""
        return SegmentFooter(
            segment_id=self.segment_id,
            first_sequence=self.first_sequence,
            last_sequence=self.first_sequence + count - 1,
            record_count=count,
            store_id=self.store_id,
            segment_crc=crc,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentFooter:
    """The last 64 bytes of a sealed segment file."""

    segment_id: int
    first_sequence: int
    last_sequence: int
    record_count: int
    store_id: bytes
    segment_crc: int


def encode_header(header: SegmentHeader) -> bytes:
    _check_header_fields(header)
    body = HEADER.pack(HEADER_MAGIC, 1, 0, 0, header.segment_id, header.first_sequence, header.store_id, 0)
    return append_crc(body[:-4])


def decode_header(
    data: bytes | memoryview, *, expected_id: int | None = None, expected_store: bytes | None = None
) -> SegmentHeader:
    """Decode a segment header, then compare it with the expected segment and store IDs."""
    view = memoryview(data)
    check_block(view, HEADER_MAGIC, HEADER_BYTES)
    fields = HEADER.unpack_from(view)
    header = SegmentHeader(segment_id=fields[4], first_sequence=fields[5], store_id=fields[6])
    _check_header_fields(header)
    if expected_id is not None:
        _compare("id", expected_id, header.segment_id)
    if expected_store is not None:
        _compare("store_id", expected_store.hex(), header.store_id.hex())
    return header


def encode_footer(footer: SegmentFooter) -> bytes:
    _check_footer_ranges(footer)
    _check_store_id(footer.store_id)
    _check_record_count(footer)
    body = FOOTER.pack(
        FOOTER_MAGIC, 1, 0, 0, footer.segment_id, footer.first_sequence, footer.last_sequence,
        footer.record_count, footer.store_id, footer.segment_crc, 0,
    )[:-4]  # fmt: skip
    return append_crc(body)


def decode_footer(data: bytes | memoryview, *, observed: SegmentFooter) -> SegmentFooter:
    """Decode a segment footer and compare it with the values observed while scanning the segment.

    For an empty segment, ``observed.last_sequence`` is ``observed.first_sequence - 1``.
    """
    view = memoryview(data)
    check_block(view, FOOTER_MAGIC, FOOTER_BYTES)
    if len(view) > FOOTER_BYTES:
        raise journal_error("physical_corruption", "trailing_footer_bytes", len(view) - FOOTER_BYTES)
    fields = FOOTER.unpack_from(view)
    footer = SegmentFooter(
        segment_id=fields[4], first_sequence=fields[5], last_sequence=fields[6], record_count=fields[7],
        store_id=fields[8], segment_crc=fields[9],
    )  # fmt: skip
    _check_footer_ranges(footer)
    _compare("id", observed.segment_id, footer.segment_id)
    _compare("first_sequence", observed.first_sequence, footer.first_sequence)
    _check_store_id(footer.store_id)
    _compare("store_id", observed.store_id.hex(), footer.store_id.hex())
    _check_record_count(footer)
    _compare("record_count", observed.record_count, footer.record_count)
    _compare("last_sequence", observed.last_sequence, footer.last_sequence)
    if footer.segment_crc != observed.segment_crc:
        raise journal_error("physical_corruption", "segment_crc")
    return footer


def check_block(view: memoryview, magic: bytes, size: int) -> None:
    """Validate the magic bytes, version, length, checksum and flags of a header or footer."""
    if bytes(view[:4]) != magic[: len(view[:4])]:
        raise journal_error("physical_corruption", "invalid_magic")
    if len(view) < 5:
        raise journal_error("incomplete_tail", "incomplete", len(view), size)
    if view[4] == 0:
        raise journal_error("physical_corruption", "invalid_version", 0)
    if view[4] != 1:
        raise journal_error("unsupported_physical", "unsupported_version", view[4])
    if len(view) < size:
        raise journal_error("incomplete_tail", "incomplete", len(view), size)
    if not has_valid_crc(view[:size]):
        raise journal_error("physical_corruption", "checksum")
    if view[5]:
        raise journal_error("unsupported_physical", "unsupported_flags", view[5])
    if view[6] or view[7]:
        raise journal_error("physical_corruption", "reserved_bytes")


def segment_name(segment_id: int) -> str:
    """Return a segment's file name, such as ``00000000000000000001.tay``."""
    if not 1 <= segment_id <= MAX_U64:
        raise journal_error("argument", "invalid_segment_id", segment_id)
    return f"{segment_id:020d}.tay"


def parse_segment_name(name: str) -> int | None:
    """Return the ID in a segment's file name, or None if the name is not a valid segment name."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    number = int(match[1])
    return number if 1 <= number <= MAX_U64 else None


def check_continuity(segments: list[tuple[int, int, int]]) -> int:
    """Check that segment IDs and sequence numbers have no gaps, and return the next sequence number.

    ``segments`` holds (ID, first sequence number, record count) for each segment, in order.
    """
    next_sequence = 1
    for expected_id, (segment_id, first, count) in enumerate(segments, start=1):
        if segment_id != expected_id:
            raise journal_error("discovery", "noncontiguous_ids", expected_id, segment_id)
        if first != next_sequence:
            raise journal_error("continuity", "first_sequence", segment_id, next_sequence, first)
        next_sequence = first + count
    return next_sequence


def _check_header_fields(header: SegmentHeader) -> None:
    _check_range("invalid_segment_id", header.segment_id)
    _check_range("invalid_first_sequence", header.first_sequence)
    _check_store_id(header.store_id)


def _check_footer_ranges(footer: SegmentFooter) -> None:
    _check_range("invalid_segment_id", footer.segment_id)
    _check_range("invalid_first_sequence", footer.first_sequence)
    _check_range("invalid_last_sequence", footer.last_sequence)
    _check_range("invalid_record_count", footer.record_count, MAX_SEGMENT_RECORDS)


def _check_range(code: str, number: int, maximum: int = MAX_U64) -> None:
    if not 1 <= number <= maximum:
        raise journal_error("physical_corruption", code, number)


def _check_store_id(store_id: bytes) -> None:
    if len(store_id) != 16 or store_id == ZERO_ID:
        raise journal_error("physical_corruption", "invalid_store_id")


def _check_record_count(footer: SegmentFooter) -> None:
    if footer.first_sequence + footer.record_count - 1 != footer.last_sequence:
        raise journal_error("physical_corruption", "count_sequence_relation")


def _compare(field: str, expected: object, actual: object) -> None:
    if expected != actual:
        raise journal_error("physical_corruption", "mismatch", field, expected, actual)
