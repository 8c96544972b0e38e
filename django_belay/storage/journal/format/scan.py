"""Read and validate all records of a segment in bounded memory."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from crc32c import crc32c

from django_belay.exceptions import JournalError

from .errors import journal_error, with_location
from .limits import MAX_ACTIVE_BYTES, MAX_PAYLOAD_BYTES, MAX_SEALED_BYTES, MAX_SEGMENT_RECORDS
from .record import CRC, HEADER, MAGIC, OVERHEAD_BYTES, IncompleteRecord, decode_record
from .record import HEADER_BYTES as RECORD_HEADER_BYTES
from .segment import (
    FOOTER_BYTES,
    FOOTER_MAGIC,
    HEADER_BYTES,
    SegmentHeader,
    decode_footer,
    decode_header,
)

CHUNK_BYTES: Final = 1 << 20
ReadAt: TypeAlias = Callable[[int, int], bytes]


#: A record's type, schema, sequence number, payload and file offset. A plain tuple is the fastest to create.
ScannedRecord: TypeAlias = tuple[int, int, int, bytes, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentSummary:
    """The result of scanning a segment. ``crc`` covers the entire file, including any footer."""

    state: Literal["active", "sealed"]
    segment_id: int
    first_sequence: int
    record_count: int
    size: int
    crc: int

    @property
    def last_sequence(self) -> int | None:
        """The sequence number of the last record, or None if the segment is empty."""
        return self.first_sequence + self.record_count - 1 if self.record_count else None

    @property
    def next_sequence(self) -> int:
        """The first sequence number after this segment."""
        return self.first_sequence + self.record_count


class SegmentScan:
    """An iterator over the records of a segment file. ``summary`` is set when the scan completes.

    After an error, ``position``, ``count`` and ``header`` show how far the scan got.
    """

    def __init__(
        self, read_at: ReadAt, size: int, *, expected_id: int, expected_store: bytes | None, is_last: bool
    ) -> None:
        self._read_at = read_at
        self._size = size
        self._expected_id = expected_id
        self._expected_store = expected_store
        self._is_last = is_last
        self._buffer = b""
        self._buffer_offset = 0  # File offset of the buffer's first byte.
        self._crc = 0  # Checksum of all bytes before the buffer.
        self.position = 0
        self.count = 0
        self.header: SegmentHeader | None = None
        self.summary: SegmentSummary | None = None

    def __iter__(self) -> Iterator[ScannedRecord]:
        header = self._read_header()
        first = header.first_sequence
        unpack, header_bytes, overhead = HEADER.unpack_from, RECORD_HEADER_BYTES, OVERHEAD_BYTES
        self.position = HEADER_BYTES
        while self._at_record_start():
            start = self.position
            buffer, at = self._buffer, self.position - self._buffer_offset
            # Fast path for valid records that are fully buffered. For an invalid record,
            # _raise_record_error() repeats the checks in the order that the format requires.
            limit = len(buffer)
            while at + overhead <= limit:
                magic, version, kind, flags, schema, sequence, length, head_crc = unpack(buffer, at)
                body = at + header_bytes
                end = body + length
                if magic != MAGIC or end + 4 > limit or version != 1 or flags:
                    break
                prefix_crc = crc32c(buffer[at : at + 20])
                payload = buffer[body:end]
                if (
                    prefix_crc != head_crc
                    or crc32c(payload, prefix_crc) != CRC.unpack_from(buffer, end)[0]
                    or sequence != first + self.count
                    or length > MAX_PAYLOAD_BYTES
                    or kind in (0, 255)
                    or not schema
                    or self.count >= MAX_SEGMENT_RECORDS
                ):
                    break
                offset = self._buffer_offset + at
                at = end + 4
                self.position = self._buffer_offset + at
                self.count += 1
                yield kind, schema, sequence, payload, offset
            if self.position == start and not self._refill_record(at):
                self._raise_record_error()

    def _read_header(self) -> SegmentHeader:
        self._fill(0, HEADER_BYTES)
        try:
            header = decode_header(
                self._buffer[:HEADER_BYTES],
                expected_id=self._expected_id,
                expected_store=self._expected_store,
            )
        except JournalError as error:
            raise self._block_error(
                error, "corrupt_segment_header", mismatch="id_or_store_mismatch"
            ) from None
        if self._size > MAX_SEALED_BYTES:
            raise self._error("physical_corruption", "corrupt_segment_header", "segment_size_exceeds_format")
        self.header = header
        return header

    def _block_error(self, error: JournalError, default: str, **names: str) -> JournalError:
        """Report an invalid header or footer under the name for its code, which becomes the first detail."""
        if error.refusal == "incomplete":
            return self._incomplete("incomplete_segment_header", *error.details)
        names.update(
            unsupported_version="unsupported_segment_version", unsupported_flags="unsupported_segment_flags"
        )
        return self._error(error.kind, names.get(error.refusal, default), error.refusal, *error.details)

    def _at_record_start(self) -> bool:
        """Return True at the start of a record and False at the end of the segment. Raise otherwise."""
        remaining = self._size - self.position
        if remaining == 0:
            self._end_active()
            return False
        if len(self._buffer) - (self.position - self._buffer_offset) < min(remaining, OVERHEAD_BYTES):
            self._fill(self.position, min(remaining, CHUNK_BYTES))
        at = self.position - self._buffer_offset
        mark = self._buffer[at : at + 4]
        if mark == MAGIC:
            return True
        if mark == FOOTER_MAGIC:
            self._end_sealed()
            return False
        if len(mark) < 4 and b"TAY".startswith(mark):
            raise self._incomplete("ambiguous_short_tail", remaining)
        raise self._error("physical_corruption", "invalid_magic")

    def _end_active(self) -> None:
        if not self._is_last:
            raise self._error("physical_corruption", "sealed_history_error", "earlier_active_segment")
        if self._size > MAX_ACTIVE_BYTES:
            raise self._error("physical_corruption", "active_size_exceeds_format", self._size)
        self._finish("active")

    def _end_sealed(self) -> None:
        remaining = self._size - self.position
        self._fill(self.position, min(remaining, FOOTER_BYTES))
        assert self.header is not None
        if remaining < FOOTER_BYTES:
            raise self._incomplete("incomplete_footer", remaining, FOOTER_BYTES)
        if remaining > FOOTER_BYTES:
            raise self._error("physical_corruption", "corrupt_footer", "trailing_footer_bytes")
        try:
            decode_footer(
                self._buffer[:FOOTER_BYTES], observed=self.header.make_footer(self.count, self._crc)
            )
        except JournalError as error:
            raise self._block_error(error, "corrupt_footer", segment_crc="segment_crc") from None
        self._finish("sealed")

    def _finish(self, state: Literal["active", "sealed"]) -> None:
        assert self.header is not None
        self._advance(self._size)  # Include the footer in the checksum now that it has been verified.
        self.summary = SegmentSummary(
            state=state, segment_id=self.header.segment_id, first_sequence=self.header.first_sequence,
            record_count=self.count, size=self._size, crc=self._crc,
        )  # fmt: skip

    def _refill_record(self, at: int) -> bool:
        """Load the rest of a partly buffered record. Return False if reading more would not help."""
        remaining = self._size - self.position
        buffer = self._buffer
        if remaining < RECORD_HEADER_BYTES:
            return False
        if crc32c(buffer[at : at + 20]) != int.from_bytes(buffer[at + 20 : at + 24]):
            return False
        length = int.from_bytes(buffer[at + 16 : at + 20])
        size = OVERHEAD_BYTES + length
        if length > MAX_PAYLOAD_BYTES or size > remaining or len(buffer) - at >= size:
            return False
        self._fill(self.position, min(remaining, max(size, CHUNK_BYTES)))
        return True

    def _raise_record_error(self) -> None:
        """Raise the first validation error of the record at ``position``."""
        remaining = self._size - self.position
        self._fill(self.position, min(remaining, RECORD_HEADER_BYTES))
        try:
            decoded = decode_record(self._buffer[:RECORD_HEADER_BYTES])
            if isinstance(decoded, IncompleteRecord) and decoded.record_bytes is not None:
                self._fill(self.position, min(remaining, decoded.record_bytes))
                decoded = decode_record(self._buffer[: decoded.record_bytes])
        except JournalError as error:
            raise with_location(error, offset=self.position) from None
        if isinstance(decoded, IncompleteRecord):
            missing = decoded.missing_bytes
            raise self._incomplete("incomplete_record", decoded.stage, remaining, remaining + missing)
        assert self.header is not None
        expected = self.header.first_sequence + self.count
        if self.count >= MAX_SEGMENT_RECORDS:
            raise self._error("physical_corruption", "record_count_exceeds_format", self.count + 1)
        raise self._error("continuity", "sequence", expected, decoded.record.sequence)

    def _incomplete(self, name: str, *details: object) -> JournalError:
        if self._is_last:
            return self._error("incomplete_tail", name, *details)
        return self._error("physical_corruption", "sealed_history_error", name, *details)

    def _error(self, kind: str, name: str, *details: object) -> JournalError:
        return journal_error(kind, name, *details, offset=self.position)

    def _fill(self, position: int, size: int) -> None:
        """Make the buffer start at ``position`` and hold at least ``size`` bytes of the file."""
        self._advance(position)
        size = min(size, self._size - position)
        buffered = len(self._buffer)
        if buffered < size:
            chunk = self._read_at(position + buffered, size - buffered)
            if len(chunk) != size - buffered:
                raise self._error("io", "changed_file_or_short_read", size - buffered, len(chunk))
            self._buffer += chunk

    def _advance(self, position: int) -> None:
        used = position - self._buffer_offset
        if used:
            self._crc = crc32c(memoryview(self._buffer)[:used], self._crc)
            self._buffer = self._buffer[used:]
            self._buffer_offset = position
