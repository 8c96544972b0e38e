"""Create a new store from the intact records of a damaged store, without modifying the source.

Records are copied in order up to the first corruption, except for a multi-record operation that is
incomplete at that point. The base segments must be intact. Data in an unsupported format is rejected
instead of being treated as corrupt.
"""

import math
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from crc32c import crc32c

from django_belay.exceptions import CorruptRecord, JournalError
from django_belay.storage.journal.format.errors import journal_error, with_location
from django_belay.storage.journal.format.manifest import Manifest
from django_belay.storage.journal.format.record import OVERHEAD_BYTES
from django_belay.storage.journal.format.scan import ScannedRecord
from django_belay.storage.journal.format.segment import HEADER_BYTES, segment_name

from . import disk, layout
from .base import BaseWriter
from .creation import fill_store, make_root
from .disk import Directory
from .filesystem import DiskSpace, Durability, check_store_path
from .generations import Generation, open_generation
from .inspection import Summary, inspect
from .ownership import Ownership, acquire, create_lock
from .recovery import PROGRESS_RECORDS, Progress, ReadBudgets, Replay, check_base, create_state
from .tail import ROTATION_TARGET_BYTES, PendingWrite, Position, Tail
from .writer import SegmentWriter

_BATCH_RECORDS: Final = 1024
_BATCH_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class SalvageReport:
    """The result of a salvage, including the amount of data skipped after the first corruption."""

    summary: Summary
    fault: JournalError | None
    last_good_sequence: int
    bytes_behind: int
    segments_behind: int
    frame_dropped: bool


@dataclass(slots=True)
class IntactPrefix:
    """The intact records of a store, up to its first corruption."""

    generation: Generation
    last_good: int = 0
    frame_from: int | None = None
    fault: JournalError | None = None
    bytes_behind: int = 0
    segments_behind: int = 0

    @property
    def keep_through(self) -> int:
        """The sequence number of the last record to copy to the new store."""
        return self.last_good if self.frame_from is None else self.frame_from - 1

    def report_progress(self, progress: Progress | None, sequence: int) -> None:
        """Report write progress periodically and after the last record."""
        end = self.keep_through
        if progress is not None and (sequence % PROGRESS_RECORDS == 0 or sequence == end):
            progress(sequence, sequence, end)

    def run(self, replay: Replay) -> None:
        """Replay the store to find its last intact record."""
        # Allow gaps here. A missing segment counts as the point of corruption.
        listing = layout.list_segments(self.generation.segments, contiguous=False)
        try:
            replay.read(listing)
        except CorruptRecord as error:  # Unreadable or unsupported data may be intact, so it is not skipped.
            behind = listing[len(replay.summaries) :]
            if not behind or len(replay.summaries) < len(self.generation.manifest.base_segments):
                raise
            advice = "The records from this point on were not copied."
            self.fault = with_location(error, last_good_sequence=replay.next_sequence - 1, advice=advice)
            self.bytes_behind = sum(size for _, _, size in behind) - (error.offset or 0)
            self.segments_behind = len(behind) - 1
        self.last_good, self.frame_from = replay.next_sequence - 1, replay.frame_from


def salvage(
    source: str,
    destination: str,
    *,
    durability: Durability = "sync",
    validated_filesystem: bool = False,
    budgets: ReadBudgets | None = None,
    progress: Progress | None = None,
    write_progress: Progress | None = None,
    verify_progress: Progress | None = None,
) -> SalvageReport:
    """Copy the intact records of ``source`` to a new store with a new ID. The source is never modified.

    Args:
        progress: Called with (records read, bytes read, total bytes) while reading the source.
        write_progress: Called with (records written, records written, total records) while writing.
        verify_progress: Called like ``progress`` while verifying the new store.

    Raises:
        JournalError: The metadata or base is corrupt, the destination exists, a file is unreadable,
            a limit is exceeded or the format is unsupported.
    """
    source, destination = os.path.abspath(source), os.path.abspath(destination)
    if layout.is_within(destination, source):
        raise journal_error("argument", "overlapping_paths", path=destination)
    if os.path.lexists(destination):
        raise journal_error("argument", "destination_exists", path=destination)
    with acquire(source) as ownership, read_prefix(ownership, budgets, progress) as prefix:
        check_store_path(destination, durability, validated=validated_filesystem)
        with disk.wrap_os_errors(destination):
            write_store(prefix, destination, layout.generate_id(), write_progress)
    return SalvageReport(
        summary=inspect(destination, budgets, progress=verify_progress),
        fault=prefix.fault,
        last_good_sequence=prefix.last_good,
        bytes_behind=prefix.bytes_behind,
        segments_behind=prefix.segments_behind,
        frame_dropped=prefix.frame_from is not None,
    )


@contextmanager
def read_prefix(
    ownership: Ownership, budgets: ReadBudgets | None, progress: Progress | None
) -> Iterator[IntactPrefix]:
    """Replay a locked store and yield its intact records."""
    layout.check_root(ownership.root)
    with closing(open_generation(ownership.root)) as generation:
        state = create_state(ownership.root)
        prefix = IntactPrefix(generation)
        budgets = ReadBudgets(values=(budgets or ReadBudgets()).values, deadline_s=math.inf)
        with closing(state.projection), disk.wrap_os_errors(ownership.root.path):
            prefix.run(Replay(generation, state, budgets, progress))
        yield prefix


def scan_segment(generation: Generation, segment_id: int, *, is_last: bool) -> Iterator[ScannedRecord]:
    """Yield a segment's records. Base segments are first verified against the manifest."""
    name = segment_name(segment_id)
    segments, bases = generation.segments, generation.manifest.base_segments
    with disk.wrap_os_errors(segments.child(name)), closing(disk.open_file(segments, name)) as file:
        size = os.fstat(file.fd).st_size
        if segment_id <= len(bases):
            check_base(file, bases[segment_id - 1], size)
        yield from disk.scan(file, size, segment_id, generation.store_id, is_last=is_last)


def write_store(prefix: IntactPrefix, destination: str, store_id: bytes, progress: Progress | None) -> None:
    """Write and sync a new store that holds the intact records."""
    with create_lock(make_root(destination, use_empty=False), "salvage.lock") as ownership:
        fill_store(ownership, store_id, partial(_write_segments, prefix, store_id, progress), "salvage.store")


def _write_segments(
    prefix: IntactPrefix, store_id: bytes, progress: Progress | None, epochs: Directory, segments: Directory
) -> Manifest:
    source, space = prefix.generation.manifest, DiskSpace(epochs)
    writer = BaseWriter(segments, store_id, target=ROTATION_TARGET_BYTES, space=space)
    for base in source.base_segments:
        for kind, schema, sequence, payload, _ in scan_segment(
            prefix.generation, base.segment_id, is_last=False
        ):
            writer.add(kind, schema, payload)
            prefix.report_progress(progress, sequence)
    bases = writer.finish()
    manifest = replace(
        source,
        base_segments=bases,
        epoch_id=layout.generate_id(),
        store_id=store_id,
        source_epoch_id=None,
        source_frontier=0,
        source_segments=(),
        tail_segment_id=len(bases) + 1,
        terminal_retention=source.terminal_retention.rounded,
    )
    _write_tail(prefix, segments, manifest, space, progress)
    return manifest


def _write_tail(
    prefix: IntactPrefix,
    segments: Directory,
    manifest: Manifest,
    space: DiskSpace,
    progress: Progress | None,
) -> None:
    first = manifest.tail_first_sequence
    header = manifest.encode_tail_header()
    disk.write_new(segments, segment_name(manifest.tail_segment_id), header, "salvage.tail")
    position = Position(manifest.tail_segment_id, HEADER_BYTES, first, first)
    tail = Tail(SegmentWriter(), segments, manifest.store_id, position, crc=crc32c(header), sync=False)
    with closing(tail):
        runs: list[PendingWrite] = []
        size = 0
        for kind, schema, sequence, payload, _ in _tail_records(prefix):
            size += len(payload) + OVERHEAD_BYTES
            space.take(len(payload) + OVERHEAD_BYTES)
            tail.plan([(kind, schema, payload)], runs)
            prefix.report_progress(progress, sequence)
            records = tail.planned.next_sequence - tail.written.next_sequence
            if records >= _BATCH_RECORDS or size >= _BATCH_BYTES:
                tail.write(runs)
                runs, size = [], 0
        tail.write(runs)
        tail.sync()


def _tail_records(prefix: IntactPrefix) -> Iterator[ScannedRecord]:
    segment_id = prefix.generation.manifest.tail_segment_id
    sequence = prefix.generation.manifest.tail_first_sequence - 1
    while sequence < prefix.keep_through:
        for item in scan_segment(prefix.generation, segment_id, is_last=True):
            yield item
            _, _, sequence, _, _ = item
            if sequence == prefix.keep_through:
                return
        segment_id += 1
