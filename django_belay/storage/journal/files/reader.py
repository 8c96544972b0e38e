"""Read individual records from segment files by location."""

from __future__ import annotations

import copy
import os
import threading
from collections import OrderedDict
from typing import Any, Final

from django_belay.storage.journal.format.definition import JobDefinition
from django_belay.storage.journal.format.errors import journal_error, with_location
from django_belay.storage.journal.format.event_v1 import Inserted
from django_belay.storage.journal.format.event_v2 import ResultRecorded, decode_event_v2
from django_belay.storage.journal.format.extension import decode_extension
from django_belay.storage.journal.format.limits import STORED_LIMITS
from django_belay.storage.journal.format.mutation import decode_mutation
from django_belay.storage.journal.format.record import DecodedRecord, IncompleteRecord, Record, decode_record
from django_belay.storage.journal.format.segment import segment_name
from django_belay.storage.journal.format.snapshot import decode_snapshot
from django_belay.storage.journal.state.finished import unpack_position
from django_belay.storage.journal.state.rows import get_job_columns, read_columns_by_job

from . import disk
from .disk import Directory, File

_FIRST_READ_BYTES: Final = 1024
_MAX_OPEN_FILES: Final = 64
#: The number of decoded multi-job operations to cache per size class. Their jobs are often read together.
_CACHE_SIZE: Final = 4


class SegmentReader:
    """A thread-safe, random-access reader that verifies each record as it is read.

    Segment numbers in locations keep increasing across compactions, so a location also identifies its
    generation.
    """

    def __init__(self, segments: Directory) -> None:
        # Pairs of (segment count of all earlier generations, directory). The descriptors are duplicated
        # so that the reader still works after the caller closes its own.
        self._generations = [(0, _duplicate(segments))]
        self._files: OrderedDict[int, File] = OrderedDict()
        self._cache: OrderedDict[int, dict[bytes, dict[str, Any]]] = OrderedDict()
        self._lock = threading.RLock()

    def add_generation(self, segments: Directory, prior_segments: int) -> None:
        """Add a generation whose segment numbers start after ``prior_segments``."""
        with self._lock:
            self._generations.append((prior_segments, _duplicate(segments)))

    @property
    def has_old_generations(self) -> bool:
        """Whether any generation other than the newest is still open."""
        return len(self._generations) > 1

    def close_old_generations(self) -> None:
        """Close all generations except the newest. No locations in them may still be in use."""
        with self._lock:
            *others, (prior_segments, segments) = self._generations
            self._generations = [(prior_segments, segments)]
            for number in [number for number in self._files if number <= prior_segments]:
                self._files.pop(number).close()
            for _, directory in others:
                directory.close()

    def close(self) -> None:
        with self._lock:
            for file in self._files.values():
                file.close()
            self._files.clear()
            self._cache.clear()
            for _, segments in self._generations:
                segments.close()

    def record(self, location: int) -> Record:
        with self._lock:
            return self._read_record(location)

    def _read_record(self, location: int) -> Record:
        number, offset = unpack_position(location)
        file = self._open(number)
        try:
            decoded = decode_record(os.pread(file.fd, _FIRST_READ_BYTES, offset))
            if isinstance(decoded, IncompleteRecord) and decoded.record_bytes is not None:
                decoded = decode_record(disk.read_exactly(file.fd, offset, decoded.record_bytes))
        except OSError as error:
            raise with_location(disk.io_error(error, file.path), offset=offset) from error
        if not isinstance(decoded, DecodedRecord):
            raise journal_error("physical_corruption", "incomplete_record", path=file.path, offset=offset)
        return decoded.record

    def definition(self, location: int) -> JobDefinition:
        """Return the job definition from the snapshot or insert record at a location."""
        record = self.record(location)
        if (record.record_type, record.payload_schema) == (7, 1):
            return decode_snapshot(record.payload, STORED_LIMITS).definition
        event = decode_mutation(record.payload, STORED_LIMITS)
        if not isinstance(event, Inserted):
            raise journal_error("physical_corruption", "record_profile", record.record_type)
        return event.definition

    def columns(self, location: int, job_id: bytes) -> dict[str, Any]:
        """Return a job's column values from the row or operation record at a location."""
        with self._lock:
            columns_by_job = self._cache.get(location)
            if columns_by_job is None:
                record = self._read_record(location)
                item = decode_extension(record.record_type, record.payload_schema, record.payload)
                columns_by_job = read_columns_by_job(item)
                if len(columns_by_job) > 1:
                    self._add_to_cache(location, columns_by_job)
            columns = get_job_columns(columns_by_job, job_id)
            return copy.deepcopy(columns) if len(columns_by_job) > 1 else columns

    def _add_to_cache(self, location: int, columns_by_job: dict[bytes, dict[str, Any]]) -> None:
        self._cache[location] = columns_by_job
        # Evict only a record of similar size, so that small ones can't displace one that is slow to decode.
        size_class = len(columns_by_job).bit_length() // 3
        similar = [key for key, jobs in self._cache.items() if len(jobs).bit_length() // 3 == size_class]
        if len(similar) > _CACHE_SIZE:
            del self._cache[similar[0]]

    def result(self, location: int) -> ResultRecorded:
        """Return the job result stored at a location."""
        record = self.record(location)
        event = decode_event_v2(record.record_type, record.payload_schema, record.payload, STORED_LIMITS)
        assert isinstance(event, ResultRecorded)
        return event

    def _open(self, number: int) -> File:
        file = self._files.get(number)
        if file is not None:
            self._files.move_to_end(number)
            return file
        prior_segments, segments = next(item for item in reversed(self._generations) if number > item[0])
        name = segment_name(number - prior_segments)
        try:
            file = disk.open_file(segments, name)
        except OSError as error:
            raise disk.io_error(error, segments.child(name)) from error
        self._files[number] = file
        if len(self._files) > _MAX_OPEN_FILES:
            _, oldest = self._files.popitem(last=False)
            oldest.close()
        return file


def _duplicate(directory: Directory) -> Directory:
    return Directory(fd=os.dup(directory.fd), path=directory.path)
