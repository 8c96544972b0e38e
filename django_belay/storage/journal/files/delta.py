"""Copy the delta, the records committed during a compaction, to the new generation's tail."""

import os
from collections.abc import Iterator
from typing import TypeAlias

from crc32c import crc32c

from django_belay._platform import files
from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Frame, Operation, Row
from django_belay.storage.journal.format.limits import MAX_ACTIVE_BYTES
from django_belay.storage.journal.format.manifest import Manifest
from django_belay.storage.journal.format.mutation import PREFIX, decode_mutation
from django_belay.storage.journal.format.payloads import decode_payload
from django_belay.storage.journal.format.record import OVERHEAD_BYTES, pack_record
from django_belay.storage.journal.format.segment import HEADER_BYTES
from django_belay.storage.journal.state.rows import JobEffect, read_effects

from . import disk
from .disk import File
from .retained import Selection
from .tail import Position

Delta: TypeAlias = list[tuple[int, int, bytes]]
_FLUSH_BYTES = 1 << 18


class DeltaWriter:
    """A writer that validates the records committed during a compaction and appends them to the new tail.

    A record must not refer to an expired job. Mutations must match the job's revision and have increasing
    availability orders.
    """

    def __init__(self, manifest: Manifest, tail: File, selection: Selection, next_order: int) -> None:
        self.records_written = 0
        self.crc = crc32c(files.pread(tail.fd, HEADER_BYTES, 0))
        self._manifest = manifest
        self._tail = tail
        self._selection = selection
        self._revisions: dict[bytes, int] = {}
        self._next_order = next_order
        self._framed: Delta | None = None
        self._checked_size = self._size = self._read_size = HEADER_BYTES
        self._read_crc = self.crc
        self._sequence = manifest.tail_first_sequence

    @property
    def position(self) -> Position:
        """The position after the last record copied to the compacted journal."""
        manifest = self._manifest
        return Position(manifest.tail_segment_id, self._size, manifest.tail_first_sequence, self._sequence)

    def check(self, records: Delta) -> None:
        """Reject records that conflict with the new base. Pass each record exactly once, in order."""
        if records and self._selection.orders is not None:
            raise journal_error("argument", "candidate_mismatch", "concurrent writes", path=self._tail.path)
        for kind, schema, payload in records:
            self._checked_size += len(payload) + OVERHEAD_BYTES
            if self._checked_size > MAX_ACTIVE_BYTES:
                raise journal_error(
                    "resource_limit", "online_delta_too_large", self._checked_size, path=self._tail.path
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
            if job_id in self._selection.state.expired:
                raise self._mismatch_error(job_id, "expired job")

    def _check_mutation(self, payload: bytes) -> None:
        job_id, _, expected, revision, _ = PREFIX.unpack_from(payload)
        current = self._revisions.get(job_id) or self._selection.get_revision(job_id)
        order = getattr(decode_mutation(payload), "availability_order", None)
        if current != expected:
            raise self._mismatch_error(job_id, "revision", expected, current)
        if order is not None and order < self._next_order:
            raise self._mismatch_error(job_id, "availability_order", self._next_order, order)
        self._revisions[job_id] = revision
        self._next_order = self._next_order if order is None else order + 1

    def write(self, records: Delta) -> None:
        """Append validated records with new sequence numbers, reading back each write."""
        buffer = bytearray()
        for number, (kind, schema, payload) in enumerate(records, start=1):
            buffer += pack_record(kind, schema, self._sequence, payload)
            self._sequence += 1
            if len(buffer) >= _FLUSH_BYTES or number == len(records):
                data, buffer = bytes(buffer), bytearray()
                disk.write(self._tail, self._size, data, "compact.delta.write")
                self._size += len(data)
                self.crc = crc32c(data, self.crc)
        self.records_written += len(records)

    def check_bytes(self, *, full: bool = False) -> None:
        """Verify the checksum of the bytes written since the last check, or of all bytes if ``full``."""
        file = self._tail
        if not full and os.fstat(file.fd).st_size != self._size:
            raise journal_error("physical_corruption", "published_candidate_mismatch", path=file.path)
        begin, crc = (0, 0) if full else (self._read_size, self._read_crc)
        self._read_crc, self._read_size = disk.compute_crc(file, self._size, begin=begin, crc=crc), self._size
        if self._read_crc != self.crc:
            raise journal_error("physical_corruption", "published_candidate_mismatch", path=file.path)

    def _mismatch_error(self, job_id: bytes, *details: object) -> JournalError:
        return journal_error("argument", "candidate_mismatch", job_id.hex(), *details, path=self._tail.path)


def _get_affected_jobs(kind: int, schema: int, payload: bytes) -> Iterator[bytes]:
    item = decode_payload(kind, schema, payload, "tail")
    if isinstance(item, Row | ResultRecorded):
        yield item.job_id
    elif isinstance(item, Operation):
        for effect in read_effects(item):
            if isinstance(effect, JobEffect):
                yield effect.job_id
