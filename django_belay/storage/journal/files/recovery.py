"""Rebuild the state by validating and replaying all records of a store."""

import gc
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Final, TypeAlias

from crc32c import crc32c

from django_belay.exceptions import JournalError
from django_belay.storage.journal.format import extension
from django_belay.storage.journal.format.errors import journal_error, with_location
from django_belay.storage.journal.format.limits import READ_LIMITS, ValueLimits
from django_belay.storage.journal.format.manifest import BaseSegment, Manifest
from django_belay.storage.journal.format.payloads import Section, decode_payload
from django_belay.storage.journal.format.scan import SegmentScan, SegmentSummary
from django_belay.storage.journal.format.segment import check_continuity, segment_name
from django_belay.storage.journal.state.projection import Projection
from django_belay.storage.journal.state.store_state import StoreState

from . import disk, layout
from .disk import Directory, File
from .generations import Generation, open_generation, recheck_generation
from .ownership import Ownership

Progress: TypeAlias = Callable[[int, int, int], None]
PROGRESS_RECORDS: Final = 20_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadBudgets:
    """Resource limits for opening a store. Exceeding a limit does not mean that the store is corrupt."""

    values: ValueLimits = READ_LIMITS
    deadline_s: float = 900.0


@dataclass(slots=True, kw_only=True)
class RecoveredStore:
    """The state, open files and segment summaries that result from replaying a store."""

    generation: Generation
    state: StoreState
    segments: list[SegmentSummary]
    records: int
    extension_records: int
    next_sequence: int
    last_checksum: int | None
    root_names: list[str]

    @property
    def manifest(self) -> Manifest:
        return self.generation.manifest

    def close(self) -> None:
        self.state.projection.close()
        self.generation.close()


def recover(
    ownership: Ownership,
    budgets: ReadBudgets | None = None,
    *,
    progress: Progress | None = None,
    keep_in_memory: bool = False,
) -> RecoveredStore:
    """Replay a locked store into a new state, without modifying the store.

    Args:
        progress: Called periodically with (records read, bytes read, total bytes).
        keep_in_memory: Keep finished jobs in memory instead of in a temporary file.

    Raises:
        JournalError: The first error found, with its path, offset and last good sequence number.
    """
    budgets = budgets or ReadBudgets()
    names = layout.check_root(ownership.root)
    generation = open_generation(ownership.root)
    state = StoreState() if keep_in_memory else create_state(ownership.root)
    try:
        with _disable_gc():
            replay = Replay(generation, state, budgets, progress)
            replay.run()
        recovered = RecoveredStore(
            generation=generation,
            state=state,
            segments=replay.summaries,
            records=replay.next_sequence - 1,
            extension_records=replay.extension_records,
            next_sequence=replay.next_sequence,
            last_checksum=replay.last_checksum,
            root_names=names,
        )
        revalidate(ownership, recovered)
    except BaseException:
        state.projection.close()
        generation.close()
        if state.projection.failure is not None and not keep_in_memory:  # Such as an exceeded disk quota.
            return recover(ownership, budgets, progress=progress, keep_in_memory=True)
        raise
    return recovered


def get_checksum(kind: int, payload: bytes, *, previous: int | None) -> int | None:
    """Return a number that identifies a record. Frame markers are all alike, so they keep the previous one."""
    return previous if kind == extension.Frame.record_type else crc32c(payload)


def create_state(root: Directory) -> StoreState:
    """Return an empty state whose projection is next to the store, which must be locked."""
    parent, name = os.path.split(root.path)
    return StoreState(Projection(os.path.join(parent, f".{name}-finished.sqlite3")))


def revalidate(ownership: Ownership, recovered: RecoveredStore) -> None:
    """Raise JournalError if the store's directories or metadata files have changed since recovery."""
    if layout.check_root(ownership.root) != recovered.root_names:
        raise journal_error("changed_view", "root_changed", path=ownership.root.path)
    recheck_generation(ownership.root, recovered.generation)
    ownership.recheck()


def check_unchanged(recovered: RecoveredStore) -> None:
    """Reread all segments and raise JournalError if any has changed since recovery."""
    generation = recovered.generation
    listing = layout.list_segments(generation.segments)
    expected = [(summary.segment_id, summary.size) for summary in recovered.segments]
    if [(segment_id, size) for segment_id, _, size in listing] != expected:
        raise journal_error("changed_view", "v2_frozen_view_changed", path=generation.segments.path)
    for summary in recovered.segments:
        name = segment_name(summary.segment_id)
        with _open_file(generation.segments, name) as file:
            if disk.compute_crc(file, summary.size) != summary.crc:
                raise journal_error("changed_view", "v2_frozen_view_changed", path=file.path)


class Replay:
    """One pass over all segments of a generation."""

    def __init__(
        self, generation: Generation, state: StoreState, budgets: ReadBudgets, progress: Progress | None
    ) -> None:
        self.generation = generation
        self.state = state
        self.budgets = budgets
        self.progress = progress
        self.next_sequence = 1
        self.extension_records = 0
        self.last_checksum: int | None = None
        #: The sequence number at which the open frame began, if there is one.
        self.frame_from: int | None = None
        self.summaries: list[SegmentSummary] = []
        self._deadline = time.monotonic() + budgets.deadline_s
        self._bytes_before = 0
        self._bytes_total = 0

    def run(self) -> None:
        self.read(layout.list_segments(self.generation.segments))
        check_continuity([(s.segment_id, s.first_sequence, s.record_count) for s in self.summaries])

    def read(self, listing: list[tuple[int, str, int]]) -> None:
        """Replay the listed segments. After an error, ``summaries`` has those that were completed."""
        manifest = self.generation.manifest
        base = len(manifest.base_segments)
        if len(listing) < base + 1:
            raise journal_error("discovery", "tail_missing", base + 1, path=self.generation.segments.path)
        self._bytes_total = sum(size for _, _, size in listing)
        self._report()  # Report immediately so that waiting clients can see that recovery has started.
        for number, (segment_id, name, size) in enumerate(listing, start=1):
            if segment_id != number:
                path = self.generation.segments.child(name)
                raise journal_error("discovery", "noncontiguous_ids", number, segment_id, path=path)
            if segment_id == base + 1:
                self.state.finish_base(manifest.availability_frontier)
            with _open_file(self.generation.segments, name) as file:
                self._replay_segment(file, segment_id, size, is_last=segment_id == len(listing))
            self._bytes_before += size
        self._report()

    def _replay_segment(self, file: File, segment_id: int, size: int, *, is_last: bool) -> None:
        manifest = self.generation.manifest
        base = manifest.base_segments[segment_id - 1] if segment_id <= len(manifest.base_segments) else None
        if base is not None:
            check_base(file, base, size)
        scan = disk.scan(file, size, segment_id, self.generation.store_id, is_last=is_last)
        try:
            self._replay_records(scan, in_base=base is not None)
            assert scan.summary is not None
            self._check_summary(scan.summary, base, segment_id)
        except JournalError as error:
            raise with_location(
                error, path=file.path, offset=scan.position, last_good_sequence=self.next_sequence - 1
            ) from None
        except OSError as error:
            raise disk.io_error(error, file.path) from error
        self.summaries.append(scan.summary)

    def _replay_records(self, scan: SegmentScan, *, in_base: bool) -> None:
        state, values = self.state, self.budgets.values
        apply = state.apply_base if in_base else state.apply
        section: Section = "base" if in_base else "tail"
        offset = 0
        try:
            for kind, schema, sequence, payload, offset in scan:  # noqa: B007  # The handler uses offset.
                if sequence != self.next_sequence:
                    raise journal_error("continuity", "physical_sequence", self.next_sequence, sequence)
                apply(decode_payload(kind, schema, payload, section, values), payload, sequence)
                self.next_sequence = sequence + 1
                if not in_base:
                    self.last_checksum = get_checksum(kind, payload, previous=self.last_checksum)
                if kind in extension.CLASSES:
                    self.extension_records += 1
                    self.frame_from = None if state.open_frame is None else self.frame_from or sequence
                if sequence % PROGRESS_RECORDS == 0:
                    self._report(scan.position)
        except JournalError as error:
            raise with_location(error, offset=offset) from None

    def _check_summary(self, summary: SegmentSummary, base: BaseSegment | None, segment_id: int) -> None:
        if base is not None:
            expected = ("sealed", base.first_sequence, base.last_sequence, base.size)
            actual = (summary.state, summary.first_sequence, summary.last_sequence, summary.size)
            if expected != actual:
                raise journal_error("physical_corruption", "base_inventory", segment_id)
        elif segment_id == self.generation.manifest.tail_segment_id:
            first = self.generation.manifest.tail_first_sequence
            if summary.first_sequence != first:
                raise journal_error("physical_corruption", "tail_frontier", first, summary.first_sequence)

    def _report(self, position: int = 0) -> None:
        if time.monotonic() > self._deadline:
            raise journal_error("resource_limit", "recovery_deadline", self.budgets.deadline_s)
        if self.progress is not None:
            self.progress(self.next_sequence - 1, self._bytes_before + position, self._bytes_total)


def check_base(file: File, base: BaseSegment, size: int) -> None:
    """Check a base segment against its entry in the manifest."""
    if size != base.size:
        raise journal_error("physical_corruption", "base_size", base.size, size, path=file.path)
    if disk.compute_sha256(file) != base.sha256:
        last_good = base.first_sequence - 1
        raise journal_error(
            "physical_corruption", "base_digest", path=file.path, last_good_sequence=last_good
        )


def _open_file(directory: Directory, name: str) -> closing[File]:
    with disk.wrap_os_errors(directory.child(name)):
        return closing(disk.open_file(directory, name))


@contextmanager
def _disable_gc() -> Iterator[None]:
    """Disable garbage collection during a replay.

    A replay creates millions of objects without cycles, and collecting would take a third of its time.
    """
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()
