"""Which damage at the end of a segment counts as an interrupted write."""

from __future__ import annotations

from itertools import count

import pytest

from django_belay.storage.journal.files.replacement import is_interrupted_write
from django_belay.storage.journal.format.record import pack_record
from django_belay.storage.journal.format.segment import (
    SegmentFooter,
    SegmentHeader,
    encode_footer,
    encode_header,
)

OFFSET = 1000  # 24 bytes before the end of a sector.
RECORD = pack_record(1, 1, 7, b"x" * 1500)
NEXT = pack_record(1, 1, 8, b"y" * 50)
HEADER = encode_header(SegmentHeader(segment_id=2, first_sequence=7, store_id=b"s" * 16))
FOOTER = encode_footer(
    SegmentFooter(
        segment_id=1, first_sequence=1, last_sequence=6, record_count=6, store_id=b"s" * 16, segment_crc=1
    )
)


def zeroed(data: bytes, start: int, end: int) -> bytes:
    return data[:start] + bytes(end - start) + data[end:]


@pytest.mark.parametrize(
    ("whole", "offset"), [(RECORD, OFFSET), (FOOTER, OFFSET), (HEADER, 0)], ids=["record", "footer", "header"]
)
def test_structure_that_is_truncated_or_zero_filled_at_any_byte(whole: bytes, offset: int) -> None:
    for size in range(len(whole)):
        assert is_interrupted_write(whole[:size], offset)
        assert is_interrupted_write(zeroed(whole, size, len(whole)), offset)


@pytest.mark.parametrize(("start", "end"), [(0, 24), (24, 536), (536, 1048)])
def test_unwritten_sector_is_accepted_unless_intact_data_follows(start: int, end: int) -> None:
    damaged = zeroed(RECORD, start, end)
    assert is_interrupted_write(damaged, OFFSET)
    assert is_interrupted_write(damaged + NEXT[:-1], OFFSET)
    assert not is_interrupted_write(damaged + NEXT, OFFSET)
    assert not is_interrupted_write(damaged + NEXT + bytes(100), OFFSET)
    assert not is_interrupted_write(damaged + FOOTER, OFFSET)


def test_changed_byte_is_rejected() -> None:
    """The record's checksum ends in a zero, so the record looks zero-filled unless the rest is compared."""
    records = (pack_record(1, 1, 7, b"payload %d" % number) for number in count())
    record = next(record for record in records if record[-1] == 0)
    for index in range(len(record)):
        damaged = record[:index] + bytes([record[index] ^ 0x10]) + record[index + 1 :]
        assert not is_interrupted_write(damaged, OFFSET), index


@pytest.mark.parametrize(
    ("data", "offset"),
    [(b"garbage", OFFSET), (zeroed(RECORD, 100, 110), OFFSET), (FOOTER + b"\0", OFFSET), (bytes(45), 0)],
    ids=["garbage", "zeros within a sector", "data after a footer", "data after a zero-filled header"],
)
def test_other_damage_is_rejected(data: bytes, offset: int) -> None:
    assert not is_interrupted_write(data, offset)
