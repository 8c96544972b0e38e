"""Open a store for writing and append records from multiple threads.

Records are applied to the state and assigned their file positions under one lock. The
``commit`` module then writes them in batches.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from typing import Final, Literal, Self

from django_belay._platform import files
from django_belay.exceptions import JournalError, JournalLocked
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.extension import Frame
from django_belay.storage.journal.format.limits import MAX_U64
from django_belay.storage.journal.format.payloads import Payload, encode_payload
from django_belay.storage.journal.format.record import OVERHEAD_BYTES
from django_belay.storage.journal.format.segment import FOOTER_BYTES, HEADER_BYTES

from . import disk, forked, layout
from .cleanup import remove_previous_generation
from .commit import CommitCallback, GroupCommit
from .filesystem import RESERVE_BYTES, DiskSpace, Durability, check_durable
from .generations import Generation, recheck_generation
from .ownership import Ownership, acquire
from .recovery import (
    Progress,
    ReadBudgets,
    RecoveredStore,
    check_unchanged,
    get_checksum,
    recover,
    revalidate,
)
from .tail import ROTATION_TARGET_BYTES, PendingWrite, Position, Tail, create_segment
from .writer import SegmentWriter, SubprocessWriter

# A compaction switch that takes longer than this is assumed to be stuck.
_SWITCH_TIMEOUT_S: Final = 30.0
_POLL_INTERVAL_S: Final = 0.1


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalOptions:
    """Options for opening a store for writing. The defaults are suitable for production."""

    durability: Durability = "sync"
    validated_filesystem: bool = False
    rotation_target_bytes: int = ROTATION_TARGET_BYTES
    reserve_bytes: int = RESERVE_BYTES
    writer: Literal["subprocess", "inline"] = "subprocess"
    lock_wait_s: float = 0.0
    budgets: ReadBudgets = field(default_factory=ReadBudgets)


class Journal:
    """A store that is locked and open for writing. Use :func:`open_journal` to create an instance.

    ``state`` is the store's contents. Hold ``lock`` while reading it.
    """

    def __init__(
        self,
        ownership: Ownership,
        recovered: RecoveredStore,
        tail: Tail,
        writer: SegmentWriter,
        options: JournalOptions,
    ) -> None:
        self.ownership = ownership
        self.recovered = recovered
        self.state = recovered.state
        self.state.projection.on_failure = self._poison
        self.options = options
        self.writer = writer
        self.lock = threading.RLock()
        self._writes_resumed = threading.Condition(self.lock)
        self.tail = tail
        #: False during a compaction switch.
        self.accepts_writes = True
        self._space = DiskSpace(ownership.root, options.reserve_bytes)
        self._commit = GroupCommit(
            lambda runs: self.tail.write(runs),
            self._space,
            last_sequence=tail.written.next_sequence - 1,
            check=self._check_writable,
            poison=self._poison,
        )
        self.delta: list[tuple[int, int, bytes]] | None = None
        self.compaction_lock = threading.Lock()
        #: Whether a compaction has switched generations but not yet cleaned up.
        self.has_old_generation = False
        #: The size in bytes of the records that were submitted last.
        self.last_size = 0
        #: The result of ``get_checksum()`` for the last record after the base, if there is one.
        self.last_checksum = recovered.last_checksum
        self.closed = False
        self._frame_thread = threading.get_ident() if recovered.state.open_frame is not None else None
        self._process_id = forked.process_id()

    @property
    def store_id(self) -> bytes:
        return self.recovered.generation.store_id

    @property
    def path(self) -> str:
        """The store's root directory."""
        return self.ownership.root.path

    @property
    def durable_sequence(self) -> int:
        """The highest sequence number synced to disk, or only written if durability is "write"."""
        return self._commit.durable_sequence

    @property
    def last_write_s(self) -> float | None:
        """The time in seconds taken to write and sync the last batch, or None before the first batch."""
        return self._commit.last_write_s

    def submit(self, items: Sequence[Payload], *, is_new_work: bool = False) -> int:
        """Apply records atomically, queue them for writing, and return the last sequence number.

        Pass that number to :meth:`wait`. A caller that leaves a frame open must hold ``lock`` until it
        closes the frame. Records from other threads are rejected meanwhile, as they would join the frame.
        Only records that are not new work may use the reserve of disk space.

        Raises:
            JournalFull: There is not enough disk space. Nothing was changed.
            JournalError: A record is invalid, the journal is closed, or an earlier write failed.
        """
        encoded = [encode_payload(item) for item in items]
        size = 2 * (HEADER_BYTES + FOOTER_BYTES)
        for _, _, payload in encoded:
            size += len(payload) + OVERHEAD_BYTES
        with self.lock:
            self._check_accepting()
            self._space.reserve(size, is_new_work=is_new_work)
            planned = self.tail.planned
            runs: list[PendingWrite] = []
            try:
                self.tail.plan(encoded, runs)
                if len(items) == 1:
                    self.state.apply(items[0], encoded[0][2])
                else:
                    self.state.apply_atomically(
                        [(item, record[2]) for item, record in zip(items, encoded, strict=True)]
                    )
                self._frame_thread = threading.get_ident() if self.state.open_frame is not None else None
                if self.delta is not None:
                    self.delta.extend(encoded)
                sequence = self.tail.planned.next_sequence - 1
                self._commit.add(runs, sequence)
                self.last_size = size
                for kind, _, payload in encoded[-2:]:  # The last record may be a frame marker.
                    self.last_checksum = get_checksum(kind, payload, previous=self.last_checksum)
            except BaseException as error:
                self.tail.planned = planned
                self._space.cancel_reservation(size)
                # After an unexpected error, the state may be partly updated and may never reach the disk.
                self.tail.poisoned = self.tail.poisoned or not isinstance(error, JournalError)
                raise
            return sequence

    def check_space(self, size: int) -> None:
        """Raise ``JournalFull`` unless the disk has room for new work. Requires the lock."""
        self._space.take(size)

    @property
    def generation(self) -> int:
        """The number of compaction switches since opening. Sequence numbers restart after each switch."""
        return self._commit.generation

    def wait(self, sequence: int, generation: int | None = None) -> None:
        """Block until all records up to ``sequence`` are synced, or written if durability is "write".

        Args:
            generation: The value of :attr:`generation` when the records were submitted, read without
                releasing the lock. Defaults to the current value.
        """
        self._commit.wait(sequence, self.generation if generation is None else generation)

    def subscribe(self, callback: CommitCallback) -> Callable[[], None]:
        """Call ``callback(durable_sequence, error)`` after each batch. Return an unsubscribe function.

        Event loops use this instead of blocking in :meth:`wait`. The first call starts a background thread
        that writes all later batches. The callback runs in the writing thread, so it must return quickly
        and must not raise. After an error, no further records become durable.
        """
        return self._commit.subscribe(callback)

    def append(self, items: Sequence[Payload]) -> int:
        """Submit records, wait until they are durable, and return the last sequence number."""
        with self.lock:
            sequence, generation = self.submit(items), self.generation
        self._commit.wait(sequence, generation)
        return sequence

    def flush(self) -> None:
        """Wait until all submitted records are durable."""
        with self.lock:
            sequence, generation = self.tail.planned.next_sequence - 1, self.generation
        self.wait(sequence, generation)

    @contextmanager
    def lock_for_write(self) -> Iterator[None]:
        """Hold the journal lock, first waiting for any compaction switch to finish.

        Do not call this while a frame is open.
        """
        deadline = time.monotonic() + _SWITCH_TIMEOUT_S
        with self.lock:
            while not self.accepts_writes and not self.closed and not self.tail.poisoned:
                if not self._writes_resumed.wait(_POLL_INTERVAL_S) and time.monotonic() >= deadline:
                    break  # submit() will raise the appropriate error.
            yield

    def pause_and_sync(self) -> None:
        """Stop accepting records, then write and sync all pending records."""
        self.pause_writes()
        self.flush()
        with self.lock:
            try:
                self.tail.sync()
            except OSError as error:
                self.tail.poisoned = True
                raise disk.io_error(error, self.path) from error

    def pause_writes(self) -> None:
        """Stop accepting records without waiting for pending writes."""
        with self.lock:
            self.accepts_writes = False

    @contextmanager
    def lock_when_idle(self) -> Iterator[None]:
        """Wait until no writes are pending or in progress, then hold the journal lock."""
        self._check_process()
        while True:
            self.flush()
            with self.lock:
                if not self._commit.is_idle:
                    continue
                yield
                return

    def switch_generation(self, generation: Generation, position: Position, crc: int) -> None:
        """Switch to a new generation. The caller must hold the lock and have paused writes."""
        self.writer.release(self.tail.file)
        self.tail.close()
        self.recovered.generation.close()
        self.recovered.generation = generation
        self.has_old_generation = True
        if position.next_sequence == position.first_sequence:  # The new tail is empty.
            self.last_checksum = None
        self.tail = _new_tail(generation, position, crc, self.writer, self.options)
        self._commit.restart(position.next_sequence - 1)

    def recheck(self) -> None:
        """Raise JournalError if the store's directories, lock file or CURRENT file have been replaced.

        It is also raised if the projection has failed. The journal owner calls this periodically and before
        reporting that it is ready.
        """
        with self.lock:
            recheck_generation(self.ownership.root, self.recovered.generation)
        self.ownership.recheck()
        self.state.projection.check()

    def resume_writes(self) -> None:
        with self.lock:
            self.accepts_writes = True
            self._writes_resumed.notify_all()

    def close(self) -> None:
        """Abort any compaction, write pending records and unlock the store. Safe to call twice."""
        if self.closed:
            return
        self.closed = True
        if self._process_id != forked.process_id():
            self._close_files()
            return
        # Wait for compaction to stop, or it could use descriptors that have been closed and reused.
        with self.compaction_lock:
            try:
                if not self.tail.poisoned:
                    self.flush()
            finally:
                self._commit.close()
                self._close_files()

    def _close_files(self) -> None:
        self.tail.close()
        self.writer.close()
        self.recovered.close()
        self.ownership.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _check_process(self) -> None:
        """Reject calls from a forked child process, which does not own the store."""
        if self._process_id != forked.process_id():
            raise journal_error("ownership_unavailable", "caller_lost", path=self.path)

    def _check_accepting(self) -> None:
        self._check_process()
        if self.closed or not self.accepts_writes:
            raise journal_error("argument", "mutation_not_admitted", path=self.path)
        if self._frame_thread is not None and self._frame_thread != threading.get_ident():
            raise journal_error(
                "argument", "mutation_not_admitted", "another thread is in an atomic write", path=self.path
            )
        self._check_writable()

    def _check_writable(self) -> None:
        self._check_process()
        if self.tail.poisoned:
            raise journal_error("io", "poisoned", path=self.path)

    def _poison(self) -> None:
        self.tail.poisoned = True


def open_journal(
    path: str,
    options: JournalOptions | None = None,
    *,
    progress: Progress | None = None,
    has_owner: Callable[[], bool] = lambda: False,
) -> Journal:
    """Lock a store, replay its records and open it for writing.

    Args:
        has_owner: Returns whether the lock's holder is serving the store, so that waiting is pointless.

    Raises:
        JournalLocked: Another journal owner or its writer process holds the lock.
        JournalError: The store cannot be opened. A store that fails validation is not modified.
    """
    options = options or JournalOptions()
    with ExitStack() as on_error:
        ownership = on_error.enter_context(_acquire_within(path, options.lock_wait_s, has_owner))
        with disk.wrap_os_errors(ownership.root.path):
            check_durable(ownership.root, options.durability, validated=options.validated_filesystem)
            recovered = recover(ownership, options.budgets, progress=progress)
            on_error.callback(recovered.close)
            journal = activate(ownership, recovered, options)
        on_error.pop_all()
    return journal


def _acquire_within(path: str, wait_s: float, has_owner: Callable[[], bool]) -> Ownership:
    """Lock the store, waiting up to ``wait_s`` for a previous owner's writer process to exit."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            return acquire(path)
        except JournalLocked:
            if time.monotonic() >= deadline or has_owner():
                raise
        time.sleep(0.005)


def activate(ownership: Ownership, recovered: RecoveredStore, options: JournalOptions) -> Journal:
    """Make the store that ``open_journal()`` has just recovered writable.

    Raises:
        JournalError: The files no longer match the recovery. Later failures have the kind
            ``uncertain_activation``.
    """
    check_unchanged(recovered)
    revalidate(ownership, recovered)
    ownership.check_noreplace()
    is_inline = options.writer == "inline" or not files.CAN_SHARE_LOCKS
    writer = SegmentWriter() if is_inline else SubprocessWriter(ownership)
    try:
        _prepare_files(ownership, recovered)
        journal = Journal(ownership, recovered, _open_tail(recovered, writer, options), writer, options)
        _abort_open_frame(journal)
    except BaseException as error:
        writer.close()
        cause = disk.io_error(error, ownership.root.path) if isinstance(error, OSError) else error
        if isinstance(cause, JournalError):
            # Writing has begun, which means that the process must restart.
            raise journal_error(
                "uncertain_activation", cause.refusal, *cause.details,
                path=cause.path, offset=cause.offset, last_good_sequence=cause.last_good_sequence,
            ) from error  # fmt: skip
        raise
    return journal


def _prepare_files(ownership: Ownership, recovered: RecoveredStore) -> None:
    generation, root = recovered.generation, ownership.root
    disk.fsync_ancestors(root.path, "activate.ancestor.fsync_dir")
    disk.fsync(ownership.lock, "activate.lock.fsync")
    disk.fsync_dir(root, "activate.root.fsync_dir")
    disk.fsync_dir(generation.segments, "activate.segments.fsync_dir")
    remove_previous_generation(root, generation)
    for directory, name in (
        (root, layout.MARKER),
        (root, layout.CURRENT),
        (generation.epoch, layout.MANIFEST),
    ):
        with closing(disk.open_file(directory, name)) as file:
            disk.fsync(file, "activate.metadata.fsync")
    for directory in (generation.epoch, generation.epochs, root, generation.segments):
        disk.fsync_dir(directory, "activate.fsync_dir")


def _find_exhausted_counter(recovered: RecoveredStore) -> str | None:
    """Return an error code if sequence numbers or segment IDs are exhausted, making the store read-only."""
    last = recovered.segments[-1]
    if recovered.next_sequence > MAX_U64:
        return "sequence_exhausted"
    return "segment_id_exhausted" if last.state == "sealed" and last.segment_id >= MAX_U64 else None


def _open_tail(recovered: RecoveredStore, writer: SegmentWriter, options: JournalOptions) -> Tail:
    last = recovered.segments[-1]
    segments, store_id = recovered.generation.segments, recovered.generation.store_id
    exhausted = _find_exhausted_counter(recovered)
    if last.state == "sealed" and exhausted is None:
        crc = create_segment(writer, segments, store_id, last.segment_id + 1, last.next_sequence)
        position = Position(last.segment_id + 1, HEADER_BYTES, last.next_sequence, last.next_sequence)
    else:
        crc = last.crc
        position = Position(last.segment_id, last.size, last.first_sequence, last.next_sequence)
    tail = _new_tail(recovered.generation, position, crc, writer, options, exhausted=exhausted)
    if last.state == "active":
        tail.sync()
    return tail


def _new_tail(
    generation: Generation,
    position: Position,
    crc: int,
    writer: SegmentWriter,
    options: JournalOptions,
    *,
    exhausted: str | None = None,
) -> Tail:
    return Tail(
        writer,
        generation.segments,
        generation.store_id,
        position,
        crc=crc,
        target=options.rotation_target_bytes,
        sync=options.durability == "sync",
        exhausted=exhausted,
    )


def _abort_open_frame(journal: Journal) -> None:
    """Abort a multi-record operation that a crash left incomplete. This must precede any other write."""
    operation = journal.state.open_frame
    if operation is not None and journal.tail.exhausted is None:
        journal.append([Frame(mark="abort", operation=operation)])
