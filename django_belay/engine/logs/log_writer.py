"""Store the logs of running jobs, for ``JOB_LOGS``.

A job only appends to a buffer. One thread per worker process writes the buffers of all its jobs together, through
the worker's storage, so a job's rollback cannot undo a write. Each write replaces the job's whole tail, which makes
it safe to repeat. It needs the job's lease, so a run waits for its last write before it submits its ack.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final

from django_belay.contract.encryption import Key, encrypt
from django_belay.contract.job import JSON, Lease
from django_belay.contract.json_value import dumps
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.clock import Clock
from django_belay.engine.run import Run, has_secrets
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import BelayError
from django_belay.records.job_log import MAX_BYTES, MAX_LINES, LogLine, LogMessage, Tail, trim
from django_belay.storage.base import Storage

#: The time between the writes of a running job. A long tail waits longer, to stay under ``BYTES_PER_S``.
INTERVAL_S = 2.0
BYTES_PER_S: Final = 6_500
#: The longest that a run waits for its last write.
CLOSE_S = 5.0
#: The delay before another attempt at a last write.
RETRY_S: Final = 0.05
MAX_BATCH_BYTES: Final = 262_144
#: The number of tails in one read.
MAX_READ: Final = 32
_NO_LINES: Final = Tail()


class BufferedLog:
    """The messages of one run. Each job of a chunk gets all of them, within its share of the size limit.

    Attributes:
        earlier: The tail that earlier runs left, by job ID, once it is known.
        due_at: The monotonic time of the next write, unless the run finishes first.
        closed: Exists once the run has finished, and is set after its last write.
        has_failed: Whether that write has raised an exception. It is then tried once more.
    """

    __slots__ = ("_lines", "_writer", "closed", "due_at", "earlier", "has_failed", "is_secret", "leases")

    def __init__(self, writer: LogWriter, run: Run) -> None:
        # Every run calls this, and most log nothing, so it avoids loops, properties and costly containers.
        if type(run) is ChunkRun:
            self.leases: Sequence[Lease] = run.leases
            self.earlier = {member.job.id: _NO_LINES for member in run.members if member.is_first}
        else:
            self.leases = (run.lease,)
            self.earlier = {run.job.id: _NO_LINES} if run.is_first else {}
        self.due_at = run.created_at + INTERVAL_S
        self.closed: threading.Event | None = None
        self.has_failed = False
        self.is_secret = has_secrets(run.job, run.definition)
        self._writer = writer
        self._lines: list[LogLine] = []

    @property
    def is_empty(self) -> bool:
        return not self._lines

    def add(self, message: LogMessage) -> None:
        # No lock is taken, because an interrupt or a signal handler can arrive at any point of the job's code.
        if self.closed is None:
            self._lines.append(LogLine(self._writer.clock.now(), 0, message))
            del self._lines[: -MAX_LINES - 1]  # The extra line shows that some were dropped.
            self._writer.changed[self] = None

    def close(self) -> None:
        if self._lines and self.closed is None:
            self._writer.finish(self)

    def build_tails(self) -> dict[Lease, Tail]:
        """Return the tail of each job to which this run has added something."""
        own = trim(self._lines.copy(), MAX_BYTES // len(self.leases))
        tails = {}
        for lease in self.leases:
            earlier = self.earlier[lease.job_id]
            lines = tuple(LogLine(line.at, lease.attempt, line.message) for line in own.lines)
            tail = earlier.extend(Tail(lines, own.is_truncated))
            if tail != earlier:
                tails[lease] = tail
        return tails


class LogWriter:
    """Writes logs when a thread calls ``run_once()``. Without ``has_thread``, each run writes as it finishes.

    Attributes:
        changed: The logs that have unwritten messages.
        open: Returns the log of a run.
    """

    def __init__(
        self, storage: Storage, clock: Clock, keys: Sequence[Key] = (), *, has_thread: bool = False
    ) -> None:
        self.clock = clock
        self.open = partial(BufferedLog, self)
        self.changed: dict[BufferedLog, None] = {}
        self._storage = storage
        self._keys = keys
        self._has_thread = has_thread
        self._woken = threading.Event()
        self._writing_since: float | None = None
        self._is_failing = False

    def wake(self) -> None:
        self._woken.set()

    def write_soon(self) -> None:
        """Make all unwritten messages due, without waiting for the write."""
        for log in self.changed.copy():
            log.due_at = 0.0
        self.wake()

    def finish(self, log: BufferedLog) -> None:
        """Close a log and write it. Do not wait for a storage that has stopped responding."""
        log.closed = threading.Event()
        if self._has_thread:
            self.changed[log] = None
            self.wake()
            deadline = (self._writing_since or monotonic()) + CLOSE_S
            log.closed.wait(deadline - monotonic())
        else:
            self._write([log])
        self.changed.pop(log, None)

    def run_once(self) -> None:
        """Wait briefly, and write the logs that are due."""
        is_awaited = any(log.closed for log in self.changed.copy())
        self._woken.wait(RETRY_S if is_awaited else INTERVAL_S / 4)
        self._woken.clear()
        due = [log for log in self.changed.copy() if log.closed or log.due_at <= monotonic()]
        if due:
            self._write(due)

    def _write(self, logs: Sequence[BufferedLog]) -> None:
        last = {log: log.closed for log in logs if log.closed}
        self._writing_since = monotonic()
        for log in logs:
            self.changed.pop(log, None)
            log.due_at = self._writing_since + INTERVAL_S
        try:
            unwritten = self._store(logs)
        except Exception as error:
            if not self._is_failing:  # The exception's message could quote the lines.
                worker_log.warning("Could not store job logs (%s); some may be lost.", type(error).__name__)
            self._is_failing = True
            unwritten = {log for log in logs if not log.has_failed}
            for log in last:
                log.has_failed = True
        else:
            self._is_failing = False
        finally:
            self._writing_since = None
        for log in logs:
            # A log that was closed during the write needs another.
            if log in unwritten or (log.closed and log not in last):
                self.changed[log] = None
            elif log in last:
                last[log].set()

    def _store(self, logs: Sequence[BufferedLog]) -> set[BufferedLog]:
        """Write the tails of logs, and return the logs of the jobs that were locked."""
        self._read_earlier(logs)
        tails: dict[Lease, Tail] = {}
        payloads: dict[Lease, JSON] = {}
        for log in logs:
            own = log.build_tails()
            size = sum(tail.size for tail in own.values())
            log.due_at = max(log.due_at, monotonic() + size / BYTES_PER_S)
            with suppress(BelayError):  # Without a key, only this log is lost. The job's errors say why.
                payloads |= {lease: self._encode(tail, log) for lease, tail in own.items()}
                tails |= own
        locked: set[int] = set()
        for leases in _split(tails):
            batch = [payloads[lease] for lease in leases]
            locked.update(self._storage.put_logs(leases, batch, now=self.clock.now()))
        return {log for log in logs if any(lease.job_id in locked for lease in log.leases)}

    def _encode(self, tail: Tail, log: BufferedLog) -> JSON:
        return encrypt(dumps(tail.encode()), self._keys) if log.is_secret else tail.encode()

    def _read_earlier(self, logs: Sequence[BufferedLog]) -> None:
        unread = [(log, one.job_id) for log in logs for one in log.leases if one.job_id not in log.earlier]
        for start in range(0, len(unread), MAX_READ):
            batch = unread[start : start + MAX_READ]
            payloads = self._storage.get_logs([job_id for _, job_id in batch])
            for (log, job_id), payload in zip(batch, payloads, strict=True):
                log.earlier[job_id] = Tail.decode(payload, self._keys)


def _split(tails: dict[Lease, Tail]) -> Iterator[list[Lease]]:
    """Yield the leases whose tails to send in each request."""
    batch: list[Lease] = []
    size = 0
    for lease, tail in tails.items():
        batch.append(lease)
        size += tail.size
        if size >= MAX_BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
