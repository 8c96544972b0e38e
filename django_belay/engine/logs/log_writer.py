"""Store the logs of jobs, for ``JOB_LOGS``.

A job only appends to a buffer, which its first message creates. When the run ends, its log goes with its ack. One thread
per worker process writes the logs of longer runs meanwhile, through the worker's storage, so a job's rollback cannot undo
a write. Each write replaces the job's whole tail, which makes it safe to repeat, and needs the job's lease.
"""

import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final, NamedTuple

from django_belay.contract.encryption import Key, encrypt
from django_belay.contract.job import JSON, Lease
from django_belay.contract.json_value import dumps
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.clock import Clock
from django_belay.engine.run import Run, bind_keys, has_secrets
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import BelayError, Contended, StatementTimeout, Unavailable
from django_belay.records.job_log import MAX_BYTES, MAX_LINES, LogLine, LogMessage, Tail, trim
from django_belay.storage.base import Ack, Storage

#: The time between the writes of a running job. A long tail waits longer, to stay under ``BYTES_PER_S``.
INTERVAL_S = 2.0
BYTES_PER_S: Final = 6_500
#: The longest that the logs of finished runs wait for a lock on their table, in all, or for an earlier write.
MAX_WAIT_S = 5.0
#: What a run still waits for a lock after that, or at shutdown.
MIN_WAIT_S: Final = 0.1
#: The wait for an earlier write at shutdown, which gives a run a second to end.
STOPPING_WAIT_S: Final = 0.5
#: A lock that is met again within this time counts as the same one.
SAME_LOCK_S: Final = 10.0
MAX_BATCH_BYTES: Final = 262_144
#: The number of tails in one read.
MAX_READ: Final = 32
_NO_LINES: Final = Tail()


class _EncodedLog(NamedTuple):
    """A job's tail as it is stored, and its approximate size in bytes."""

    payload: JSON
    size: int


class _Buffer:
    """The messages of one run. Each job of a chunk gets all of them, within its share of the size limit.

    Attributes:
        earlier: The tail that earlier runs left, by job ID, once it is known.
        due_at: The monotonic time of the next write, unless the run finishes first.
        written: Exists once such a write has begun, and is set when the latest one has ended.
    """

    __slots__ = ("due_at", "earlier", "is_closed", "keys", "leases", "lines", "written")

    def __init__(self, run: Run, keys: Sequence[Key]) -> None:
        members = run.members if type(run) is ChunkRun else [run]
        self.leases = run.leases
        self.earlier = {member.job.id: _NO_LINES for member in members if member.is_first}
        self.due_at = run.started_at + INTERVAL_S
        self.keys = bind_keys(run, keys) if has_secrets(run.job, run.definition) else None
        self.lines: list[LogLine] = []
        self.written: threading.Event | None = None
        self.is_closed = False

    def build_tails(self) -> dict[Lease, Tail]:
        """Return the tail of each job to which this run has added something."""
        own = trim(self.lines.copy(), MAX_BYTES // len(self.leases))
        tails = {}
        for lease in self.leases:
            earlier = self.earlier[lease.job_id]
            lines = tuple([LogLine(line.at, lease.attempt, line.message) for line in own.lines])
            tail = Tail(lines, own.is_truncated)
            if earlier is _NO_LINES or (tail := earlier.extend(tail)) != earlier:
                tails[lease] = tail
        return tails


class LogWriter:
    """Keeps the logs of a process's runs, and writes those that are due when a thread calls ``run_once()``.

    With ``keeps_closed``, the log of a run that has ended waits here for its ack. Otherwise the run writes it.
    """

    def __init__(
        self, storage: Storage, clock: Clock, keys: Sequence[Key] = (), *, keeps_closed: bool = False
    ) -> None:
        self._closed: dict[Lease, _EncodedLog] = {}
        self._on_closed = self._closed.update if keeps_closed else self._write
        self._storage = storage
        self._clock = clock
        self._keys = keys
        self._changed: dict[_Buffer, None] = {}
        self._woken = threading.Event()
        self._is_failing = self._is_stopping = False
        self._locked_since = self._locked_at = -math.inf  # When the table's lock was first and last met.

    def add(self, run: Run, message: LogMessage) -> None:
        # No lock is taken, because an interrupt or a signal handler can arrive at any point of the job's code.
        if run.log_buffer is None:
            created = _Buffer(run, self._keys)
            run.log_buffer = run.log_buffer or created  # Another of its threads may have been faster.
        buffer = run.log_buffer
        buffer.lines.append(LogLine(self._clock.now(), 0, message))
        del buffer.lines[: -MAX_LINES - 1]  # The extra line shows that some were dropped.
        self._changed[buffer] = None

    def may_block(self, run: Run) -> bool:
        buffer = run.log_buffer
        if buffer is None:
            return False
        is_long = monotonic() - run.started_at > INTERVAL_S / 2  # Its log may be being written by then.
        return buffer.keys is not None or is_long or self._is_stopping or not run.is_first

    def close(self, run: Run) -> None:
        if buffer := run.log_buffer:
            buffer.is_closed = True
            self._changed.pop(buffer, None)
            if buffer.written:  # An earlier tail must not be stored after the last one.
                buffer.written.wait(STOPPING_WAIT_S if self._is_stopping else MAX_WAIT_S)
            try:
                self._on_closed(self._encode([buffer]))
            except Exception as error:
                self._report(error)

    def measure(self, lease: Lease) -> int:
        """Return the approximate bytes of the log that waits for a lease's ack."""
        log = self._closed.get(lease) if self._closed else None
        return log.size if log else 0

    def get_closed(self, acks: Sequence[Ack]) -> dict[Lease, JSON]:
        """Return the logs to store with these acks."""
        return {lease: log.payload for lease, log in self._find_closed(acks).items()}

    def write_closed(self, acks: Sequence[Ack]) -> set[int]:
        """Store the logs of acks that no claim takes, and return the IDs of the jobs whose logs met a lock.

        Only an outage is raised. After any other failure, or once the table has been locked for ``MAX_WAIT_S``, the acks
        go without their logs.
        """
        logs = self._find_closed(acks)
        locked: set[int] = set()
        try:
            locked = self._write(logs)
        except Contended as error:
            self._note_lock(monotonic())
            if self._get_wait_s() > 0:
                return {lease.job_id for lease in logs}
            self._report(error)
        except Exception as error:
            if isinstance(error, Unavailable) and not isinstance(error, StatementTimeout):
                raise
            self._report(error)
        self.drop([lease for lease in logs if lease.job_id not in locked])
        return locked

    def drop(self, leases: Sequence[Lease]) -> None:
        """Forget the logs of jobs whose acks have been written, or that have none."""
        for lease in leases if self._closed else ():
            self._closed.pop(lease, None)

    def _find_closed(self, acks: Sequence[Ack]) -> dict[Lease, _EncodedLog]:
        if not self._closed:
            return {}
        return {ack.lease: log for ack in acks if (log := self._closed.get(ack.lease))}

    def wake(self) -> None:
        self._woken.set()

    def write_soon(self) -> None:
        """Make all unwritten messages due, without waiting for the write, because the process is stopping."""
        self._is_stopping = True
        for buffer in self._changed.copy():
            buffer.due_at = 0.0
        self.wake()

    def run_once(self) -> None:
        """Wait briefly, and write the logs that are due."""
        self._woken.wait(INTERVAL_S / 4)
        self._woken.clear()
        now = monotonic()
        due = [buffer for buffer in self._changed.copy() if buffer.due_at <= now]
        written = threading.Event()
        for buffer in due:
            self._changed.pop(buffer, None)
            buffer.due_at, buffer.written = now + INTERVAL_S, written
        # close() sets is_closed before it reads written, so one side sees the other.
        due = [buffer for buffer in due if not buffer.is_closed]
        try:
            locked = self._write(self._encode(due))
            due = [buffer for buffer in due if any(lease.job_id in locked for lease in buffer.leases)]
        except Contended:
            pass
        except Exception as error:
            self._report(error)
        finally:
            written.set()
        self._changed.update(dict.fromkeys(due))

    def _write(self, logs: Mapping[Lease, _EncodedLog]) -> set[int]:
        """Store logs, and return the IDs of the jobs that were skipped because they are locked."""
        locked: set[int] = set()
        for leases in _split(logs):
            payloads = [logs[lease].payload for lease in leases]
            locked.update(self._storage.put_logs(leases, payloads, now=self._clock.now()))
            self._is_failing = False
        return locked

    def _note_lock(self, since: float) -> None:
        if since - self._locked_at > SAME_LOCK_S:
            self._locked_since = since
        self._locked_at = monotonic()

    def _get_wait_s(self) -> float:
        """Return for how much longer logs may wait for a lock on their table."""
        if self._is_stopping:
            return 0.0
        now = monotonic()
        return MAX_WAIT_S if now - self._locked_at > SAME_LOCK_S else self._locked_since + MAX_WAIT_S - now

    def _report(self, error: Exception) -> None:
        """Warn of the first of a series of failures. The exception's message could quote the lines."""
        if not self._is_failing:
            self._is_failing = True
            worker_log.warning("Could not store job logs (%s); some may be lost.", type(error).__name__)

    def _encode(self, buffers: Sequence[_Buffer]) -> dict[Lease, _EncodedLog]:
        self._read_earlier(buffers)
        logs = {}
        for buffer in buffers:
            size = 0
            for lease, tail in buffer.build_tails().items():
                with suppress(BelayError):  # Without a key, only this log is lost. The job's errors say why.
                    payload = (
                        tail.encode() if buffer.keys is None else encrypt(dumps(tail.encode()), buffer.keys)
                    )
                    logs[lease] = _EncodedLog(payload, tail.size)
                    size += logs[lease].size
            buffer.due_at = max(buffer.due_at, monotonic() + size / BYTES_PER_S)
        return logs

    def _read_earlier(self, buffers: Sequence[_Buffer]) -> None:
        unread = [
            (one, lease.job_id) for one in buffers for lease in one.leases if lease.job_id not in one.earlier
        ]
        for start in range(0, len(unread), MAX_READ):
            batch = unread[start : start + MAX_READ]
            since, wait_s = monotonic(), max(self._get_wait_s(), MIN_WAIT_S)
            try:
                payloads = self._storage.get_logs([job_id for _, job_id in batch], wait_s=wait_s)
            except Contended:
                self._note_lock(since)
                raise
            for (buffer, job_id), payload in zip(batch, payloads, strict=True):
                # A write that close() has given up on may have added this run's lines to the stored tail.
                buffer.earlier.setdefault(job_id, Tail.decode(payload, self._keys))


def _split(logs: Mapping[Lease, _EncodedLog]) -> Iterator[list[Lease]]:
    """Yield the leases whose logs to send in each request."""
    batch: list[Lease] = []
    size = 0
    for lease, log in logs.items():
        batch.append(lease)
        size += log.size
        if size >= MAX_BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
