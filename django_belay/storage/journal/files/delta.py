"""Copy the delta, the records committed during a compaction, to the new generation's tail."""

from __future__ import annotations

import os
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TypeAlias

from crc32c import crc32c

from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Frame, Operation, Row
from django_belay.storage.journal.format.limits import MAX_ACTIVE_BYTES, STORED_LIMITS
from django_belay.storage.journal.format.manifest import Manifest
from django_belay.storage.journal.format.mutation import PREFIX, decode_mutation
from django_belay.storage.journal.format.payloads import decode_payload
from django_belay.storage.journal.format.record import OVERHEAD_BYTES, pack_record
from django_belay.storage.journal.format.segment import HEADER_BYTES
from django_belay.storage.journal.format.snapshot import decode_snapshot
from django_belay.storage.journal.state.finished import pack_position
from django_belay.storage.journal.state.rows import JobEffect, read_effects

from . import disk
from .disk import Directory, File
from .reader import SegmentReader
from .tail import Position

Delta: TypeAlias = list[tuple[int, int, bytes]]
_FLUSH_BYTES = 1 << 18


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactedBase:
    """The files of a newly compacted base and the locations of its records."""

    manifest: Manifest
    directory: Directory
    segments: Directory
    tail: File
    keys: dict[str, list[bytes]]
    locations: dict[str, array[int]]
    expired: set[bytes]
    dropped: list[tuple[str, str]]
    orders: dict[bytes, int] | None

    def get_location(self, table: str, key: bytes) -> int:
        """Return the location of a table entry in the new base, or 0 if it is absent."""
        keys = self.keys[table]
        index = bisect_left(keys, key)
        return self.locations[table][index] if index < len(keys) and keys[index] == key else 0


class DeltaWriter:
    """A writer that validates the records committed during a compaction and appends them to the new tail.

    A record must not refer to an expired job. Mutations must match the job's revision and have increasing
    availability orders. Revisions are read from the new base files, independently of the in-memory state.
    """

    def __init__(self, base: CompactedBase, next_order: int) -> None:
        manifest = base.manifest
        self.records_written = 0
        self.locations: list[int] = []
        self.crc = crc32c(os.pread(base.tail.fd, HEADER_BYTES, 0))
        self._base = base
        self._reader = SegmentReader(base.segments)
        self._revisions: dict[bytes, int] = {}
        self._next_order = next_order
        self._framed: Delta | None = None
        self._checked_size = self._size = self._read_size = HEADER_BYTES
        self._read_crc = self.crc
        self._sequence = manifest.tail_first_sequence

    @property
    def position(self) -> Position:
        """The position after the last record copied to the compacted journal."""
        manifest = self._base.manifest
        return Position(manifest.tail_segment_id, self._size, manifest.tail_first_sequence, self._sequence)

    def check(self, records: Delta) -> None:
        """Reject records that conflict with the new base. Pass each record exactly once, in order."""
        if records and self._base.orders is not None:
            raise journal_error(
                "argument", "candidate_mismatch", "concurrent writes", path=self._base.tail.path
            )
        for kind, schema, payload in records:
            self._checked_size += len(payload) + OVERHEAD_BYTES
            if self._checked_size > MAX_ACTIVE_BYTES:
                raise journal_error(
                    "resource_limit", "online_delta_too_large", self._checked_size, path=self._base.tail.path
                )
            if (kind, schema) == (131, 1):
                self._check_frame(payload)
            elif self._framed is not None:
                self._framed.append((kind, schema, payload))
            else:
                self._check_record(kind, schema, payload)

    def _check_frame(self, payload: bytes) -> None:
        """Handle a frame marker. A frame's records are checked on commit and ignored on abort."""
        mark = decode_payload(131, 1, payload, "tail")
        assert isinstance(mark, Frame)
        framed, self._framed = self._framed, [] if mark.mark == "begin" else None
        if mark.mark == "commit":
            for kind, schema, payload in framed or ():
                self._check_record(kind, schema, payload)

    def _check_record(self, kind: int, schema: int, payload: bytes) -> None:
        if (kind, schema) == (8, 1):
            self._check_mutation(payload)
            return
        for job_id in _get_affected_jobs(kind, schema, payload):
            if job_id in self._base.expired:
                raise _mismatch_error(self._base, job_id, "expired job")

    def _check_mutation(self, payload: bytes) -> None:
        job_id, _, expected, revision, _ = PREFIX.unpack_from(payload)
        current = self._revisions.get(job_id)
        if current is None:
            record_location = self._base.get_location("jobs", job_id)
            current = (
                decode_snapshot(self._reader.record(record_location).payload, STORED_LIMITS).revision
                if record_location
                else 0
            )
        order = getattr(decode_mutation(payload), "availability_order", None)
        if current != expected:
            raise _mismatch_error(self._base, job_id, "revision", expected, current)
        if order is not None and order < self._next_order:
            raise _mismatch_error(self._base, job_id, "availability_order", self._next_order, order)
        self._revisions[job_id] = revision
        self._next_order = self._next_order if order is None else order + 1

    def write(self, records: Delta) -> None:
        """Append validated records with new sequence numbers, reading back each write."""
        parts: list[bytes] = []
        start, pending = self._size, 0
        for kind, schema, payload in records:
            data = pack_record(kind, schema, self._sequence, payload)
            self.locations.append(pack_position(self._base.manifest.tail_segment_id, self._size))
            parts.append(data)
            self._sequence += 1
            self._size += len(data)
            pending += len(data)
            if pending >= _FLUSH_BYTES:
                self._append(start, parts)
                parts, start, pending = [], self._size, 0
        if parts:
            self._append(start, parts)
        self.records_written += len(records)

    def _append(self, offset: int, parts: list[bytes]) -> None:
        data = b"".join(parts)
        disk.write(self._base.tail, offset, data, "compact.delta.write")
        self.crc = crc32c(data, self.crc)

    def sync(self) -> None:
        """Make the tail and its directories durable."""
        disk.fsync(self._base.tail, "compact.delta.fsync")
        disk.fsync_dir(self._base.segments, "compact.delta.fsync_segments")
        disk.fsync_dir(self._base.directory, "compact.delta.fsync_dir")

    def check_bytes(self, *, full: bool = False) -> None:
        """Verify the checksum of the bytes written since the last check, or of all bytes if ``full``."""
        file = self._base.tail
        if not full and os.fstat(file.fd).st_size != self._size:
            raise journal_error("physical_corruption", "published_candidate_mismatch", path=file.path)
        begin, crc = (0, 0) if full else (self._read_size, self._read_crc)
        self._read_crc, self._read_size = disk.compute_crc(file, self._size, begin=begin, crc=crc), self._size
        if self._read_crc != self.crc:
            raise journal_error("physical_corruption", "published_candidate_mismatch", path=file.path)

    def close(self) -> None:
        self._reader.close()


def _get_affected_jobs(kind: int, schema: int, payload: bytes) -> Iterator[bytes]:
    item = decode_payload(kind, schema, payload, "tail")
    if isinstance(item, Row | ResultRecorded):
        yield item.job_id
    elif isinstance(item, Operation):
        for effect in read_effects(item):
            if isinstance(effect, JobEffect):
                yield effect.job_id


def _mismatch_error(base: CompactedBase, job_id: bytes, *details: object) -> JournalError:
    return journal_error("argument", "candidate_mismatch", job_id.hex(), *details, path=base.directory.path)
