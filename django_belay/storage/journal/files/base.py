"""Write the base segments of a new generation."""

import hashlib
import os
import time
from typing import Final

from crc32c import crc32c

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.limits import MAX_SEALED_BYTES
from django_belay.storage.journal.format.manifest import BaseSegment
from django_belay.storage.journal.format.record import OVERHEAD_BYTES, pack_record
from django_belay.storage.journal.format.segment import (
    FOOTER_BYTES,
    HEADER_BYTES,
    SegmentHeader,
    encode_footer,
    encode_header,
    segment_name,
)

from . import disk
from .disk import Directory, File
from .filesystem import DiskSpace

_FLUSH_BYTES: Final = 1 << 18
# File timestamps only advance once per kernel tick, which is at most 10 ms.
_TICK_NS: Final = 20_000_000


def get_fingerprint(file: File) -> tuple[int, ...] | None:
    """Return file metadata that changes on every write.

    Return None if the file changed so recently that another write could get the same timestamp.
    """
    info = os.fstat(file.fd)
    if time.time_ns() - max(info.st_mtime_ns, info.st_ctime_ns) < _TICK_NS:
        return None
    return info.st_dev, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns


class BaseWriter:
    """A writer that packs records into sealed segments using bounded memory."""

    def __init__(self, segments: Directory, store_id: bytes, *, target: int, space: DiskSpace) -> None:
        self.sealed: list[BaseSegment] = []
        self.next_sequence = 1
        self._segments = segments
        self._store_id = store_id
        self._target = target
        self._space = space
        self._file: File | None = None
        self._buffer = bytearray()
        self._flushed = 0

    def add(self, record_type: int, schema: int, payload: bytes) -> None:
        """Write a record, starting a new segment if this one is full."""
        size = OVERHEAD_BYTES + len(payload)
        if HEADER_BYTES + size + FOOTER_BYTES > MAX_SEALED_BYTES:
            raise journal_error("invalid_payload", "snapshot_exceeds_segment", size)
        if self._file is not None and self._flushed + len(self._buffer) + size + FOOTER_BYTES > self._target:
            self._seal()
        if self._file is None:
            self._start_segment()
        self._buffer += pack_record(record_type, schema, self.next_sequence, payload)
        self.next_sequence += 1
        if len(self._buffer) >= _FLUSH_BYTES:
            self._flush()

    def finish(self) -> tuple[BaseSegment, ...]:
        """Seal the last segment and return the manifest entries for all segments."""
        if self._file is not None:
            self._seal()
        return tuple(self.sealed)

    def close(self) -> None:
        """Close the current segment file without sealing it."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _start_segment(self) -> None:
        segment_id, first = len(self.sealed) + 1, self.next_sequence
        self._file = disk.create(self._segments, segment_name(segment_id), "compact.base.create")
        self._header = SegmentHeader(segment_id=segment_id, first_sequence=first, store_id=self._store_id)
        self._flushed = self._crc = 0
        self._sha = hashlib.sha256()
        self._buffer += encode_header(self._header)

    def _flush(self) -> None:
        assert self._file is not None
        data = bytes(self._buffer)
        self._buffer.clear()
        self._space.take(len(data))
        disk.write(self._file, self._flushed, data, "compact.base.write")
        self._flushed += len(data)
        self._crc = crc32c(data, self._crc)
        self._sha.update(data)

    def _seal(self) -> None:
        assert self._file is not None
        self._flush()
        footer = self._header.make_footer(self.next_sequence - self._header.first_sequence, self._crc)
        data = encode_footer(footer)
        disk.write(self._file, self._flushed, data, "compact.base.footer.write")
        self._sha.update(data)
        disk.fsync(self._file, "compact.base.fsync")
        self.close()
        self.sealed.append(
            BaseSegment(
                size=self._flushed + FOOTER_BYTES,
                sha256=self._sha.digest(),
                first_sequence=footer.first_sequence,
                segment_id=footer.segment_id,
                last_sequence=footer.last_sequence,
            )
        )
