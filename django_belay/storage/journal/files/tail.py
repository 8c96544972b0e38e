"""Append records to the active segment, and rotate to a new segment when it is full.

``Tail.plan()`` assigns file positions under the journal lock. ``Tail.write()`` writes the records later,
in the same order.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from crc32c import crc32c

from django_belay._platform import files
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.limits import MAX_SEALED_BYTES, MAX_SEGMENT_RECORDS, MAX_U64
from django_belay.storage.journal.format.record import OVERHEAD_BYTES, pack_record
from django_belay.storage.journal.format.segment import (
    FOOTER_BYTES,
    HEADER_BYTES,
    SegmentHeader,
    encode_footer,
    encode_header,
    segment_name,
)

from . import disk, layout
from .disk import Directory, File
from .writer import SegmentWriter
from .writer_process import PAGE_BYTES

ROTATION_TARGET_BYTES: Final = 67_108_864


class Position(NamedTuple):
    """The segment, offset and sequence number for the next record."""

    segment_id: int
    size: int
    first_sequence: int
    next_sequence: int

    @property
    def records(self) -> int:
        """The number of records in the segment."""
        return self.next_sequence - self.first_sequence


@dataclass(slots=True)
class PendingWrite:
    """Records of one segment that will be written together."""

    segment_id: int
    offset: int
    sequence: int
    frames: list[bytes] = field(default_factory=list)


def cut_at_pages(offset: int, sizes: list[int]) -> list[int]:
    """Group records into writes and return the length of each write.

    Every write ends at a record boundary. A record that crosses a page boundary is written on its own.
    """
    cuts: list[int] = []
    pending_bytes = 0
    for size in sizes:
        page_remaining = PAGE_BYTES - (offset + pending_bytes) % PAGE_BYTES
        if pending_bytes and size > page_remaining:
            cuts.append(pending_bytes)
            offset += pending_bytes
            pending_bytes = 0
        pending_bytes += size
        if (offset + pending_bytes) % PAGE_BYTES == 0 or size > page_remaining:
            cuts.append(pending_bytes)
            offset += pending_bytes
            pending_bytes = 0
    if pending_bytes:
        cuts.append(pending_bytes)
    return cuts


class Tail:
    """The writable end of a generation. A failed write poisons it, so that all later writes are rejected.

    Args:
        exhausted: The error code to raise on writes if sequence numbers or segment IDs are exhausted.
    """

    def __init__(
        self,
        writer: SegmentWriter,
        segments: Directory,
        store_id: bytes,
        position: Position,
        *,
        crc: int,
        target: int = ROTATION_TARGET_BYTES,
        sync: bool = True,
        exhausted: str | None = None,
    ) -> None:
        self.planned = position
        self.written = position
        self.poisoned = False
        self._writer = writer
        self._segments = segments
        self._store_id = store_id
        self._crc = crc
        self._target = min(target, MAX_SEALED_BYTES)
        self._sync = sync
        self.exhausted = exhausted
        self.file = self._open_segment(position.segment_id)
        self._is_open = True

    def plan(self, records: Iterable[tuple[int, int, bytes]], runs: list[PendingWrite]) -> None:
        """Add (type, schema, payload) records to ``runs``, starting a new segment when one is full."""
        self._check_counters()
        segment_id, offset, first, sequence = self.planned
        for record_type, schema, payload in records:
            if sequence > MAX_U64:
                raise journal_error("resource_limit", "sequence_exhausted")
            size = OVERHEAD_BYTES + len(payload)
            sealed = offset + size + FOOTER_BYTES
            if offset == HEADER_BYTES:
                if sealed > MAX_SEALED_BYTES:
                    raise journal_error("argument", "record_exceeds_segment", size)
            elif sealed > self._target or sequence - first >= MAX_SEGMENT_RECORDS:
                if segment_id >= MAX_U64:
                    raise journal_error("resource_limit", "segment_id_exhausted")
                segment_id, offset, first = segment_id + 1, HEADER_BYTES, sequence
            if not runs or runs[-1].segment_id != segment_id:
                runs.append(PendingWrite(segment_id, offset, sequence))
            runs[-1].frames.append(pack_record(record_type, schema, sequence, payload))
            offset += size
            sequence += 1
        self.planned = Position(segment_id, offset, first, sequence)

    def _check_counters(self) -> None:
        if self.exhausted is not None:
            raise journal_error("resource_limit", self.exhausted, path=self.file.path)

    def write(self, runs: list[PendingWrite]) -> None:
        """Write the planned records, rotating segments as needed.

        Raises:
            JournalError: This write or an earlier one failed. Some of the data may have reached the
                disk, and it is not removed.
        """
        with self._poison_on_error():
            for run in runs:
                if run.segment_id != self.written.segment_id:
                    self._rotate()
                self._append(run)

    def rotate(self) -> None:
        """Seal the active segment and start a new one. Do nothing if the segment is empty."""
        self._check_counters()
        with self._poison_on_error():
            if self.written.size != HEADER_BYTES:
                self._rotate()
                self.planned = self.written

    @contextmanager
    def _poison_on_error(self) -> Iterator[None]:
        if self.poisoned:
            raise journal_error("io", "poisoned", path=self.file.path)
        try:
            yield
        except BaseException as error:
            self.poisoned = True
            if isinstance(error, OSError):
                raise disk.io_error(error, self.file.path) from error
            raise

    def sync(self) -> None:
        """Sync the active segment to disk, regardless of the durability setting."""
        self._writer.fsync(self.file, "append.fsync")

    def close(self) -> None:
        """Close the active segment. Safe to call twice or after a failed rotation."""
        if self._is_open:
            self._is_open = False
            self.file.close()

    def _append(self, run: PendingWrite) -> None:
        data = b"".join(run.frames)
        cuts = cut_at_pages(run.offset, [len(item) for item in run.frames])
        pos = self.written
        actual, planned = (
            (pos.segment_id, pos.size, pos.next_sequence),
            (run.segment_id, run.offset, run.sequence),
        )
        if actual != planned:
            raise journal_error("io", "writer_state_mismatch", *actual, *planned, path=self.file.path)
        self._writer.append(self.file, run.offset, data, cuts, sync=self._sync)
        self._crc = crc32c(data, self._crc)
        self.written = Position(
            pos.segment_id, pos.size + len(data), pos.first_sequence, pos.next_sequence + len(run.frames)
        )

    def _rotate(self) -> None:
        pos = self.written
        self._check_active(pos)
        header = SegmentHeader(
            segment_id=pos.segment_id, first_sequence=pos.first_sequence, store_id=self._store_id
        )
        footer = encode_footer(header.make_footer(pos.records, self._crc))
        self._writer.append(self.file, pos.size, footer, [len(footer)], sync=False, point="rotate.footer")
        self._writer.fsync(self.file, "rotate.footer.fsync")
        self._writer.release(self.file)
        self.close()
        self._crc = create_segment(
            self._writer, self._segments, self._store_id, pos.segment_id + 1, pos.next_sequence
        )
        self.written = Position(pos.segment_id + 1, HEADER_BYTES, pos.next_sequence, pos.next_sequence)
        self.file = self._open_segment(self.written.segment_id)
        self._is_open = True

    def _check_active(self, pos: Position) -> None:
        """Verify the active segment's size and checksum before sealing it."""
        crc = disk.compute_crc(self.file, pos.size)
        if os.fstat(self.file.fd).st_size != pos.size or crc != self._crc:
            raise journal_error("changed_view", "writer_state_mismatch", path=self.file.path)

    def _open_segment(self, segment_id: int) -> File:
        file = disk.open_file(self._segments, segment_name(segment_id), os.O_RDWR | files.NOFOLLOW_FLAGS)
        self._writer.register(file)
        return file


def create_segment(
    writer: SegmentWriter, segments: Directory, store_id: bytes, segment_id: int, first_sequence: int
) -> int:
    """Create an empty segment atomically and return the CRC of its header."""
    header = encode_header(
        SegmentHeader(segment_id=segment_id, first_sequence=first_sequence, store_id=store_id)
    )
    stage = layout.stage_name(f"new-{segment_id:020d}")
    writer.create(segments, stage, header, "rotate.stage")
    try:
        writer.rename_new(segments, stage, segment_name(segment_id), "rotate")
    except FileExistsError as error:
        raise journal_error(
            "io", "successor_mismatch", path=segments.child(segment_name(segment_id))
        ) from error
    return crc32c(header)
