"""Group commit: write records from many callers in batches, with one sync per batch.

A caller that submitted sequence number N waits until all records up to N are durable. New records
accumulate while a batch is being written. By default, one waiting thread becomes the leader and writes
the batch for all of them. An event loop cannot block, so it subscribes instead. A background thread then
writes the batches and runs a callback after each one.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, TypeAlias

from django_belay.utils.log import get_logger

from .filesystem import DiskSpace
from .tail import PendingWrite

CommitCallback: TypeAlias = Callable[[int, BaseException | None], None]

logger = get_logger("django_belay.journal")

_BACKGROUND: Final = -1  # The value of _leader while the background thread is the leader.


@dataclass(frozen=True, slots=True)
class _Batch:
    """The pending records that are written to disk together."""

    runs: list[PendingWrite]
    through: int
    mark: int


class GroupCommit:
    """A queue of unwritten records and the threads that are waiting for them.

    This class never blocks on the journal lock, so a thread can wait while holding that lock.

    Args:
        write: Writes a batch in order and makes it durable.
        check: Raises an exception if the journal is no longer writable.
        poison: Called when a write fails or is interrupted. ``check`` must raise from then on.
    """

    def __init__(
        self,
        write: Callable[[list[PendingWrite]], None],
        space: DiskSpace,
        *,
        last_sequence: int,
        check: Callable[[], None],
        poison: Callable[[], None],
    ) -> None:
        self._write = write
        self._space = space
        self._check = check
        self._poison = poison
        self._mutex = threading.Lock()
        self._runs: list[PendingWrite] = []
        self._planned = last_sequence
        self._mark = space.mark
        self.durable_sequence = last_sequence
        self.generation = 0
        self.last_write_s: float | None = None
        self._leader: int | None = None  # ID of the thread that is writing.
        self._followers: list[_Follower] = []
        self._callbacks: list[CommitCallback] = []
        self._writer: threading.Thread | None = None
        self._write_signal = threading.Lock()
        self._write_signal.acquire()
        self._failure: BaseException | None = None
        self._stopped = False

    def add(self, runs: list[PendingWrite], last_sequence: int) -> None:
        """Queue records for the next batch. Call this in sequence order, with the journal lock held."""
        with self._mutex:
            for run in runs:
                if self._runs and self._runs[-1].segment_id == run.segment_id:
                    self._runs[-1].frames.extend(run.frames)
                else:
                    self._runs.append(run)
            self._planned = last_sequence
            self._mark = self._space.mark
            if self._writer is not None and self._leader is None:
                self._leader = _BACKGROUND
                self._write_signal.release()

    def restart(self, last_sequence: int) -> None:
        """Reset the sequence number for a new generation. No writes may be pending or in progress."""
        with self._mutex:
            self.durable_sequence = self._planned = last_sequence
            self.generation += 1

    @property
    def is_idle(self) -> bool:
        """Whether no writes are pending or in progress."""
        with self._mutex:
            return self._leader is None and not self._runs

    def wait(self, sequence: int, generation: int) -> None:
        """Block until all records up to ``sequence`` are durable, writing them if no other thread is.

        Args:
            generation: The generation in which ``sequence`` was assigned. Records of earlier
                generations are already durable, and their sequence numbers no longer apply.
        """
        try:
            while self.generation == generation and self.durable_sequence < sequence:
                self._check()
                task = self._join_batch(sequence, generation)
                if isinstance(task, _Follower):
                    self._block(task)
                elif task is not None:
                    self._lead(task)
        except BaseException as error:
            if self._leader == threading.get_ident():  # Interrupted just before or after the write.
                self._finish(self.durable_sequence, error)
            raise

    def subscribe(self, callback: CommitCallback) -> Callable[[], None]:
        """Register a callback to run after each batch. See ``Journal.subscribe()``."""
        with self._mutex:
            self._callbacks = [*self._callbacks, callback]
            if self._writer is None:
                self._writer = threading.Thread(
                    target=self._run_writer, name="belay-journal-writer", daemon=True
                )
                self._writer.start()
                if self._runs and self._leader is None:
                    self._leader = _BACKGROUND
                    self._write_signal.release()

        def unsubscribe() -> None:
            with self._mutex:
                self._callbacks = [item for item in self._callbacks if item is not callback]

        return unsubscribe

    def close(self) -> None:
        """Stop the background thread after its current batch."""
        with self._mutex:
            self._stopped = True
            if self._write_signal.locked():
                self._write_signal.release()
        if self._writer is not None and self._writer is not threading.current_thread():
            self._writer.join()

    def _join_batch(self, sequence: int, generation: int) -> _Batch | _Follower | None:
        """Return a batch for this thread to write, a follower to block on, or None if neither is needed."""
        with self._mutex:
            if (
                self.generation != generation
                or self.durable_sequence >= sequence
                or self._failure is not None
            ):
                return None
            if self._leader is not None or self._writer is not None:
                follower = _Follower(sequence)
                self._followers.append(follower)
                return follower
            self._leader = threading.get_ident()
            return self._take_batch()

    def _take_batch(self) -> _Batch:
        runs, self._runs = self._runs, []
        return _Batch(runs, self._planned, self._mark)

    def _block(self, follower: _Follower) -> None:
        try:
            follower.gate.acquire()
        except BaseException:  # If interrupted, still wake the threads that depend on this one.
            with self._mutex:
                if follower in self._followers:
                    self._followers.remove(follower)
                    raise
                next_leader = self._choose_leader()
            _wake(next_leader)
            raise
        finally:
            _wake(follower.next_follower)

    def _lead(self, batch: _Batch) -> None:
        """Write a batch, then wake the threads waiting for it and the next leader."""
        failure: BaseException | None = None
        started_at = time.monotonic()
        try:
            self._write(batch.runs)
            self.last_write_s = time.monotonic() - started_at
            self._space.mark_written(batch.mark)
        except BaseException as error:
            failure = error
            raise
        finally:
            self._finish(batch.through, failure)

    def _finish(self, last_sequence: int, failure: BaseException | None) -> None:
        if failure is not None:
            self._poison()
        with self._mutex:
            self._leader = None
            self._failure = failure
            if failure is None:
                self.durable_sequence = last_sequence
            waiting, self._followers = self._followers, []
            # After a failure, wake all followers so that each raises its own error.
            done = [item for item in waiting if failure is not None or item.sequence <= last_sequence]
            self._followers = [item for item in waiting if failure is None and item.sequence > last_sequence]
            # Each follower wakes the next. Waking all at once causes GIL contention that adds about 50% to the
            # cost of appending a record.
            for follower, next_follower in pairwise(done):
                follower.next_follower = next_follower
            next_leader = self._choose_leader()
            callbacks = self._callbacks
        _wake(next_leader)
        for callback in callbacks:
            try:
                callback(self.durable_sequence, failure)
            except Exception:
                logger.exception("A journal commit callback failed; its subscriber may miss this batch.")
        _wake(done[0] if done else None)

    def _choose_leader(self) -> _Follower | None:
        """Start the next background write, or return a follower to wake as leader. Requires the mutex."""
        if self._leader is not None or self._failure is not None or self._stopped:
            return None
        if self._writer is not None:
            if self._runs:
                self._leader = _BACKGROUND
                self._write_signal.release()
            return None
        return self._followers.pop(0) if self._followers else None

    def _run_writer(self) -> None:
        """Run the background thread, which writes a batch each time it is signaled."""
        while True:
            self._write_signal.acquire()
            if self._stopped:
                return
            with self._mutex:
                batch = self._take_batch()
            try:
                self._lead(batch)
            except Exception as error:
                logger.error("Could not write to the journal: %s", error)


class _Follower:
    """A thread that is waiting for a batch, linked to the next thread to wake."""

    __slots__ = ("gate", "next_follower", "sequence")

    def __init__(self, sequence: int) -> None:
        self.sequence = sequence
        self.next_follower: _Follower | None = None
        self.gate = threading.Lock()
        self.gate.acquire()


def _wake(follower: _Follower | None) -> None:
    if follower is not None:
        follower.gate.release()
