"""Compaction: write a new generation (the candidate) next to the old one, then switch atomically.

The old generation stays valid until CURRENT is replaced. Writes continue while the new base is built and
are then copied to the new tail. Writes pause only for the switch. The pause does not grow with the size of
the store, because the slow work happens before or after it.
"""

import hashlib
import itertools
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from typing import Final

from django_belay.exceptions import JournalError, JournalFull
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.limits import ValueLimits
from django_belay.storage.journal.format.manifest import Manifest, Retention, SourceSegment, encode_manifest
from django_belay.storage.journal.format.metadata import Current
from django_belay.storage.journal.format.payloads import decode_payload
from django_belay.storage.journal.format.record import OVERHEAD_BYTES
from django_belay.storage.journal.format.segment import segment_name
from django_belay.storage.journal.state.store_state import UndoLog

from . import disk, layout
from .base import BaseWriter, get_fingerprint
from .cleanup import remove_abandoned_candidates, remove_candidate, remove_previous_generation
from .creation import publish_current
from .delta import DeltaWriter
from .disk import Directory, File, compute_sha256
from .filesystem import DiskSpace
from .generations import open_generation, read_metadata
from .journal import Journal
from .retained import Pruner, Selection, renumber_orders

# Records to process between pauses. A step takes about 1 ms, and concurrent writers may wait that long.
STEP_RECORDS: Final = 16
# A backlog of this many records is small enough to copy while writes are paused.
LAST_ROUND_RECORDS: Final = 256
# The longest time to hold the journal lock during each round of cleanup after the switch.
SLICE_S: Final = 0.001
# The pause between cleanup rounds. Without it, waiting threads would never get the lock.
YIELD_S: Final = 0.0001


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactionReport:
    kept_records: int
    expired_jobs: int
    caught_up_records: int
    base_bytes: int
    epoch_id: bytes
    reclaimed: bool


@dataclass(slots=True)
class _StartPoint:
    """The journal's position when the compaction started."""

    log: UndoLog
    sequence: int
    next_order: int
    sealed_below: int


@dataclass(slots=True)
class _Build:
    """A new generation that is being built."""

    name: str
    directory: Directory
    segments: Directory
    tail: File
    manifest_bytes: bytes
    manifest: Manifest
    selection: Selection
    digest: bytes
    fingerprints: dict[int, tuple[int, ...] | None] = field(default_factory=dict)


def make_throttle(share: float) -> Callable[[int], None]:
    """Return a callback that sleeps so that compaction runs only for the fraction ``share`` of the time."""
    resumed = time.perf_counter()

    def throttle(count: int) -> None:
        nonlocal resumed
        worked = time.perf_counter() - resumed
        time.sleep(worked * (1 / share - 1))
        resumed = time.perf_counter()

    return throttle


def compact(
    journal: Journal,
    *,
    now_ms: int,
    retention: Retention,
    offline: bool = False,
    pruner: Pruner | None = None,
    candidate_limit: int | None = None,
    is_cancelled: Callable[[], bool] = lambda: False,
    throttle: Callable[[int], None] | None = None,
) -> CompactionReport:
    """Rewrite the store without expired jobs, switch to the new generation and delete the old one.

    Args:
        now_ms: The timestamp to record in the manifest.
        retention: The retention period to record in the manifest.
        offline: Renumber availability orders from 1. There must be no concurrent writes.
        pruner: Decides which finished jobs to remove. Without one, all jobs are kept.
        candidate_limit: Abort if the new base exceeds this many bytes.
        is_cancelled: Polled regularly. If it returns True after the switch, the caller must close the
            journal. The old generation is then deleted when the store is next opened.
        throttle: Called regularly with the record count. It can sleep to leave CPU time for writers.

    Raises:
        JournalError: Compaction failed. Before the switch, the old generation stays in use. Once the
            switch has begun, the journal rejects all writes and must be reopened to determine which
            generation is current.
    """
    throttle = throttle or (lambda count: None)

    def checkpoint(count: int) -> None:
        if journal.closed or is_cancelled():
            raise journal_error("argument", "compaction_cancelled", count, path=journal.path)
        throttle(count)

    if not journal.compaction_lock.acquire(blocking=False):
        raise journal_error("argument", "compaction_not_admitted", path=journal.path)
    try:
        if journal.closed:
            raise journal_error("argument", "compaction_not_admitted", "closed", path=journal.path)
        if journal.has_old_generation:  # The previous compaction stopped after its switch.
            raise journal_error(
                "argument",
                "compaction_not_admitted",
                "reopen the store before compacting it",
                path=journal.path,
            )
        with disk.wrap_os_errors(journal.path), ExitStack() as stack:
            name = layout.candidate_name()
            start_point = _begin(journal)
            try:
                orders = renumber_orders(journal.state) if offline else None
                selection = Selection(journal.state, start_point.log, now_ms, retention, orders, pruner)
                build = _build(journal, start_point, selection, name, candidate_limit, checkpoint, stack)
                delta_writer = DeltaWriter(
                    build.manifest, build.tail, build.selection, start_point.next_order
                )
                _drain(journal, delta_writer, checkpoint)
            except BaseException as error:
                _abort(journal)
                stack.close()  # Windows may not delete what is open.
                remove_candidate(journal.recovered.generation.epochs, name)
                if isinstance(error, JournalFull):
                    raise journal_error(
                        "resource_limit", "insufficient_headroom", path=journal.path
                    ) from error
                raise
            _switch(journal, build, delta_writer)
            reclaimed = _clean_up(journal, build, delta_writer, is_cancelled=is_cancelled, throttle=throttle)
            return CompactionReport(
                kept_records=build.manifest.tail_first_sequence - 1,
                expired_jobs=build.selection.expired_count,
                caught_up_records=delta_writer.records_written,
                base_bytes=sum(base.size for base in build.manifest.base_segments),
                epoch_id=build.manifest.epoch_id,
                reclaimed=reclaimed,
            )
    finally:
        journal.compaction_lock.release()


def _begin(journal: Journal) -> _StartPoint:
    with journal.lock_when_idle():
        if journal.state.open_frame is not None:
            raise journal_error("argument", "compaction_not_admitted", "open frame", path=journal.path)
        journal.tail.rotate()
        journal.delta = []
        return _StartPoint(
            log=journal.state.start_snapshot(),
            sequence=journal.tail.planned.next_sequence - 1,
            next_order=journal.state.next_order,
            sealed_below=journal.tail.planned.segment_id,
        )


def _abort(journal: Journal) -> None:
    with journal.lock:
        journal.state.expired.clear()
        journal.state.expired_prefixes.clear()
        journal.state.stop_snapshot()
        journal.delta = None
        journal.resume_writes()  # The interruption may have come just after writes were paused.


def _digest_sources(
    segments: Directory, below: int, throttle: Callable[[int], None]
) -> tuple[SourceSegment, ...]:
    result = []
    for segment_id, name, _ in layout.list_segments(segments):
        if segment_id >= below:
            break
        with closing(disk.open_file(segments, name)) as file:
            result.append(SourceSegment(sha256=compute_sha256(file), segment_id=segment_id))
        throttle(0)
    if len(result) != below - 1:
        raise journal_error("changed_view", "source_segments_missing", path=segments.path)
    return tuple(result)


def _build(
    journal: Journal,
    start_point: _StartPoint,
    selection: Selection,
    name: str,
    limit: int | None,
    throttle: Callable[[int], None],
    stack: ExitStack,
) -> _Build:
    generation = journal.recovered.generation
    remove_abandoned_candidates(generation.epochs)
    sources = _digest_sources(generation.segments, start_point.sealed_below, throttle)
    candidate = disk.mkdir(generation.epochs, name, "compact.mkdir")
    stack.callback(candidate.close)
    disk.fsync_dir(generation.epochs, "compact.mkdir.fsync_dir")
    segments = disk.mkdir(candidate, layout.SEGMENTS, "compact.segments.mkdir")
    stack.callback(segments.close)
    disk.fsync_dir(candidate, "compact.segments.fsync_dir")
    space = DiskSpace(generation.epochs, max(journal.options.reserve_bytes, 0))
    writer = BaseWriter(
        segments, generation.store_id, target=journal.options.rotation_target_bytes, space=space
    )
    digest = hashlib.sha256()
    written, entries = 0, itertools.count(1)
    selection.on_entry = lambda: None if (number := next(entries)) % STEP_RECORDS else throttle(number)
    with closing(writer):
        for kind, schema, payload in selection.records():
            writer.add(kind, schema, payload)
            digest.update(b"%d.%d.%d." % (kind, schema, len(payload)))
            digest.update(payload)
            written += len(payload) + OVERHEAD_BYTES
            if limit is not None and written > limit:
                raise journal_error("resource_limit", "candidate_limit", limit, path=candidate.path)
        bases = writer.finish()
    manifest = Manifest(
        base_segments=bases,
        captured_at=selection.captured_at,
        epoch_id=layout.generate_id(),
        source_epoch_id=generation.current.epoch_id,
        source_frontier=start_point.sequence,
        source_segments=sources,
        store_id=generation.store_id,
        tail_first_sequence=writer.next_sequence,
        tail_segment_id=len(bases) + 1,
        terminal_retention=selection.retention.rounded,
        availability_frontier=None if selection.orders is not None else start_point.next_order - 1,
    )
    manifest_bytes = encode_manifest(manifest)
    disk.write_new(candidate, layout.MANIFEST, manifest_bytes, "compact.manifest")
    disk.fsync_dir(candidate, "compact.manifest.fsync_dir")
    tail = disk.create(segments, segment_name(manifest.tail_segment_id), "compact.tail.create")
    stack.callback(tail.close)
    disk.write(tail, 0, manifest.encode_tail_header(), "compact.tail.write")
    disk.fsync(tail, "compact.tail.fsync")
    disk.fsync_dir(segments, "compact.tail.fsync_dir")
    build = _Build(name, candidate, segments, tail, manifest_bytes, manifest, selection, digest.digest())
    _check_base(build, journal.options.budgets.values, throttle)
    return build


def _check_base(build: _Build, limits: ValueLimits, throttle: Callable[[int], None]) -> None:
    """Check that the new base has the records written, and that it can be opened within ``limits``."""
    segments, reason = build.segments, "candidate_mismatch"
    digest = hashlib.sha256()
    expected = 1
    for base in build.manifest.base_segments:
        with closing(disk.open_file(segments, segment_name(base.segment_id))) as file:
            build.fingerprints[base.segment_id] = get_fingerprint(file)
            scan = disk.scan(file, base.size, base.segment_id, build.manifest.store_id, is_last=False)
            for kind, schema, sequence, payload, _ in scan:
                if sequence != expected:
                    raise journal_error("physical_corruption", reason, sequence, path=file.path)
                expected += 1
                decode_payload(kind, schema, payload, "base", limits)
                digest.update(b"%d.%d.%d." % (kind, schema, len(payload)))
                digest.update(payload)
                if expected % STEP_RECORDS == 0:
                    throttle(expected)
    if digest.digest() != build.digest:
        raise journal_error("physical_corruption", reason, path=segments.path)
    _check_digests(segments, build, reason, throttle)


def _check_digests(segments: Directory, build: _Build, reason: str, throttle: Callable[[int], None]) -> None:
    """Check each base segment against its SHA-256 digest in the manifest."""
    for base in build.manifest.base_segments:
        with closing(disk.open_file(segments, segment_name(base.segment_id))) as file:
            if compute_sha256(file) != base.sha256:
                raise journal_error("physical_corruption", reason, path=file.path)
        throttle(base.last_sequence)


def _check_untouched(build: _Build, reason: str) -> None:
    """Check that the base segments have not changed since they were verified.

    Writes are paused during this check, so only files that may have been modified are read again.
    """
    for base in build.manifest.base_segments:
        with closing(disk.open_file(build.segments, segment_name(base.segment_id))) as file:
            fingerprint = build.fingerprints[base.segment_id]
            if (fingerprint is None or get_fingerprint(file) != fingerprint) and compute_sha256(
                file
            ) != base.sha256:
                raise journal_error("physical_corruption", reason, path=file.path)


def _drain(journal: Journal, delta_writer: DeltaWriter, throttle: Callable[[int], None]) -> None:
    """Copy new records to the candidate until the backlog is small or stops shrinking, then pause writes."""
    previous_size = sys.maxsize
    while True:
        with journal.lock:
            delta = journal.delta or []
            backlog = delta[delta_writer.records_written :]
            if len(backlog) <= LAST_ROUND_RECORDS or len(backlog) >= previous_size:
                delta_writer.check(backlog)
                journal.pause_writes()
                return
        previous_size = len(backlog)
        for start in range(0, previous_size, STEP_RECORDS):
            chunk = backlog[start : start + STEP_RECORDS]
            delta_writer.check(chunk)
            delta_writer.write(chunk)
            throttle(delta_writer.records_written)
        delta_writer.check_bytes()


def _switch(journal: Journal, build: _Build, delta_writer: DeltaWriter) -> None:
    """Publish the new generation and switch to it."""
    try:
        journal.pause_and_sync()
        delta = journal.delta or []
        delta_writer.write(delta[delta_writer.records_written :])
        disk.fsync(build.tail, "compact.delta.fsync")
        disk.fsync_dir(build.segments, "compact.delta.fsync_segments")
        disk.fsync_dir(build.directory, "compact.delta.fsync_dir")
        _publish(journal, build)
        _check_untouched(build, "published_candidate_mismatch")
        delta_writer.check_bytes()
        _resume_in_new_generation(journal, build, delta_writer)
    except BaseException:
        journal.tail.poisoned = True
        raise


def _resume_in_new_generation(journal: Journal, build: _Build, delta_writer: DeltaWriter) -> None:
    """Resume writes in the published generation. If this fails, the journal must be reopened."""
    with journal.lock:
        generation = open_generation(journal.ownership.root)
        try:
            if build.selection.orders is not None:
                journal.state.renumber(build.selection.orders)
            journal.state.stop_snapshot()
            journal.delta = None
            journal.switch_generation(generation, delta_writer.position, delta_writer.crc)
        except BaseException:
            if journal.recovered.generation is not generation:
                generation.close()
            raise
        journal.resume_writes()


def _clean_up(
    journal: Journal,
    build: _Build,
    delta_writer: DeltaWriter,
    *,
    is_cancelled: Callable[[], bool],
    throttle: Callable[[int], None],
) -> bool:
    """Drop the expired jobs from the state, then delete the old generation. Return whether it was deleted."""
    steps = build.selection.drop_expired()
    is_done = False
    try:
        while not is_done:
            with journal.lock:
                if journal.closed or is_cancelled():
                    return False
                is_done = _run_time_slice(steps)
            time.sleep(YIELD_S)
            throttle(0)
        _check_digests(journal.recovered.generation.segments, build, "published_candidate_mismatch", throttle)
        delta_writer.check_bytes(full=True)
    except BaseException:
        # The state may be partly updated or wrong. The next journal owner rebuilds it from disk.
        journal.tail.poisoned = True
        raise
    journal.has_old_generation = False
    return remove_previous_generation(journal.ownership.root, journal.recovered.generation)


def _run_time_slice(steps: Iterator[None]) -> bool:
    """Run cleanup steps for one time slice and return whether all steps are done."""
    deadline = time.perf_counter() + SLICE_S
    return all(time.perf_counter() < deadline for _ in steps)


def _publish(journal: Journal, build: _Build) -> None:
    root, generation = journal.ownership.root, journal.recovered.generation
    disk.rename_new(
        generation.epochs,
        build.name,
        layout.epoch_name(build.manifest.epoch_id),
        "compact.generation.rename",
        opened=(build.directory, build.segments, build.tail),
    )
    disk.fsync_dir(generation.epochs, "compact.generation.fsync_dir")
    _check_untouched(build, "renamed_candidate_mismatch")
    if read_metadata(root, layout.CURRENT) != generation.current_bytes:
        raise journal_error("changed_view", "source_current_changed", path=root.path)
    current = Current(
        store_id=build.manifest.store_id,
        epoch_id=build.manifest.epoch_id,
        manifest_sha256=hashlib.sha256(build.manifest_bytes).digest(),
    )
    try:
        publish_current(root, current, point="compact.current", replacing=True)
    except (OSError, JournalError) as error:
        raise journal_error("io", "unknown_publication_outcome", path=root.path) from error
