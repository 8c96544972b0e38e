"""Write acks in groups, and retry them during storage outages (§7)."""

import concurrent.futures
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import zip_longest

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.contract.job import Lease, LeaseKey
from django_belay.contract.outcome import Awaiting, Frozen, Outcome, Retried, Snoozed, Succeeded
from django_belay.engine.clock import Clock
from django_belay.engine.hooks import StoredOutcome
from django_belay.engine.logs.log_writer import MAX_WAIT_S, LogWriter
from django_belay.engine.outage import is_disk_full
from django_belay.engine.telemetry import describe_outage, format_count, worker_log
from django_belay.exceptions import Contended, Unavailable
from django_belay.storage.base import Ack, AckGroupError, AckResult, Applied, Storage

MAX_GROUP_SIZE = 200
IDLE_WAIT_S = 0.5
#: The longest that an ack waits for the next claim. With the write, an outcome is stored within about 25 ms.
DEFER_S = 0.02
#: An ack whose result and log are larger than this would delay a claim.
MAX_DEFERRED_BYTES = 16_384
#: The minimum retry period while storage is available. A lease renewal can briefly lock a job's row.
MIN_RETRY_S = 5.0
#: The same for an ack whose log is waiting for a lock. It must outlast that wait.
LOG_RETRY_S = 3 * MAX_WAIT_S
LOG_PAUSE_S = 0.2


@dataclass(slots=True)
class _Delayed:
    """An ack that could not be written yet."""

    ack: Ack
    give_up_at: float
    is_simplified: bool = False


class AckWriter:
    """Accepts acks from any thread and writes them from a single thread.

    Acks that arrive during a write form the next group, so groups grow with the load. During an outage, acks
    are retried for ``retry_s``, or without limit while the journal's disk is full. A rejected ack is replaced
    by a failure ack, and dropped if that is rejected too. It does not delay other acks.

    While there is a backlog, simple acks are deferred, so that they and their logs go with the next claim.
    """

    def __init__(
        self,
        storage: Storage,
        clock: Clock,
        logs: LogWriter,
        *,
        retry_s: float,
        simplify: Callable[[Ack, Exception], Ack],
        on_done: Callable[[Sequence[Lease]], None],
        on_delayed: Callable[[Sequence[Lease]], None] = lambda leases: None,
        on_released: Callable[[], None] = lambda: None,
        on_due_later: Callable[[datetime], None] = lambda due: None,
    ) -> None:
        self._storage = storage
        self._clock = clock
        self.logs = logs
        self._retry_s = retry_s
        self._simplify = simplify
        self._on_done = on_done
        self._on_delayed = on_delayed
        self._on_released = on_released
        self._on_due_later = on_due_later
        self._inbox: deque[Ack] = deque()
        self._woken = threading.Event()
        self._delayed: deque[_Delayed] = deque()
        self._lock = threading.Lock()
        self._unwritten: dict[LeaseKey, Ack] = {}
        self._awaited: dict[LeaseKey, Future[StoredOutcome | None]] = {}
        self._unwritten_lock = threading.Lock()
        self._outage_backoff = ExponentialBackoff(0.1, 5.0)
        self._contention_backoff = ExponentialBackoff(0.02, 5.0)
        self._retry_at = 0.0
        self._is_retry_pending = False  # Whether some delayed acks already wait for _retry_at.
        self._is_down = False
        self._is_disk_full = False
        self._deferred: list[Ack] = []
        self._is_deferring = False
        self._write_at = 0.0

    def put(self, ack: Ack) -> None:
        """Queue an ack without waiting for it to be written."""
        key = ack.lease.key
        # A job that waits for its ack keeps its slot, so no claim would follow.
        can_wait = ack.is_simple and key not in self._awaited and self._measure(ack) <= MAX_DEFERRED_BYTES
        with self._unwritten_lock:
            self._unwritten[key] = ack
            if can_wait and self._is_deferring and len(self._deferred) < MAX_GROUP_SIZE:
                self._deferred.append(ack)
                if len(self._deferred) == 1:
                    now = time.monotonic()
                    has_timer = self._write_at > now  # The writer thread then wakes up by itself.
                    self._write_at = now + DEFER_S
                    if not has_timer:
                        self.wake()
                return
        self._inbox.append(ack)
        self.wake()

    def _measure(self, ack: Ack) -> int:
        size = len(ack.outcome.result or b"") if type(ack.outcome) is Succeeded else 0
        return size + self.logs.measure(ack.lease)

    def set_deferring(self, is_deferring: bool) -> None:
        """Start or stop keeping simple acks for up to ``DEFER_S``."""
        self._is_deferring = is_deferring
        if not is_deferring:
            self.complete(self.take_deferred(), ())

    def take_deferred(self) -> list[Ack]:
        """Remove and return the deferred acks. The caller must pass them to ``complete()``."""
        with self._unwritten_lock:
            acks, self._deferred = self._deferred, []
        return acks

    def complete(self, acks: Sequence[Ack], results: Sequence[AckResult | None]) -> None:
        """Record the results of deferred acks, and queue those without a result for the writer thread."""
        written = []
        for ack, result in zip_longest(acks, results):
            if result is None:
                self._inbox.append(ack)
            else:
                written.append(ack.lease)
        if len(written) < len(acks):
            self.wake()
        self._finish(written)

    def submit(self, acks: Sequence[Ack], wait: bool) -> list[StoredOutcome | None]:
        """Queue acks. With ``wait``, block until they are written and return what each one stored."""
        futures = self._watch(acks) if wait else ()
        for ack in acks:
            self.put(ack)
        return [future.result() for future in futures] if wait else []

    def _watch(self, acks: Sequence[Ack]) -> list[Future[StoredOutcome | None]]:
        return [self._awaited.setdefault(ack.lease.key, Future()) for ack in acks]

    def put_and_wait(self, acks: Sequence[Ack], timeout_s: float) -> None:
        """Queue acks, and wait up to ``timeout_s`` for them to be written."""
        written = self._watch(acks)
        self.submit(acks, wait=False)
        concurrent.futures.wait(written, timeout_s)

    @property
    def pending(self) -> int:
        """The number of acks that have not been written yet."""
        return len(self._unwritten)

    def unwritten(self) -> list[Ack]:
        """Return the pending acks, including those that are being written."""
        with self._unwritten_lock:
            return list(self._unwritten.values())

    def forget(self, job_ids: Collection[int]) -> None:
        """Drop the delayed acks of jobs that this process has claimed again, because they are stale."""
        if not self._delayed:
            return
        with self._lock:
            dropped = [entry for entry in self._delayed if entry.ack.lease.job_id in job_ids]
            self._delayed = deque(e for e in self._delayed if e.ack.lease.job_id not in job_ids)
        self._finish([entry.ack.lease for entry in dropped])

    def wake(self) -> None:
        """Wake the writer thread if it is waiting for acks."""
        if not self._woken.is_set():
            self._woken.set()

    def run_once(self) -> None:
        """Write one group of acks, or wait for acks to arrive."""
        if self._delayed and time.monotonic() >= self._retry_at:
            self._is_retry_pending = False
            self._send_delayed()
            return
        group = self._collect()
        self._is_retry_pending = bool(self._delayed)
        if group and self._is_down:
            self._delay([_Delayed(ack, 0.0) for ack in group])
        elif group:
            self._send([_Delayed(ack, 0.0) for ack in group])

    def _queue_overdue(self) -> float:
        """Queue the deferred acks if their time is up. Return the seconds until the next check."""
        with self._unwritten_lock:
            if (wait_s := self._write_at - time.monotonic()) > 0:  # Even if a claim has taken them.
                return wait_s
            overdue, self._deferred = self._deferred, []
        self.complete(overdue, ())
        return IDLE_WAIT_S

    def _collect(self) -> list[Ack]:
        wait_s = self._queue_overdue()
        if self._delayed:
            wait_s = min(wait_s, max(self._retry_at - time.monotonic(), 0.001))
        if not self._inbox:
            self._woken.wait(wait_s)
        self._woken.clear()
        return [self._inbox.popleft() for _ in range(min(len(self._inbox), MAX_GROUP_SIZE))]

    def _send_delayed(self) -> None:
        with self._lock:
            group = [self._delayed.popleft() for _ in range(min(MAX_GROUP_SIZE, len(self._delayed)))]
        now = time.monotonic()
        if expired := [entry for entry in group if entry.give_up_at < now]:
            self._give_up(expired)
        if current := [entry for entry in group if entry.give_up_at >= now]:
            self._send(current)

    def _send(self, entries: list[_Delayed]) -> None:
        try:
            if locked := self.logs.write_closed([entry.ack for entry in entries]):
                self._delay(
                    [one for one in entries if one.ack.lease.job_id in locked], min_retry_s=LOG_RETRY_S
                )
                self._retry_within(LOG_PAUSE_S)
                entries = [one for one in entries if one.ack.lease.job_id not in locked]
            results = self._storage.ack_group([entry.ack for entry in entries], now=self._clock.now())
        except AckGroupError as error:
            self._mark_written(entries, error.results)
            self._handle_group_error(entries, error)
        except Unavailable as error:
            self._begin_outage(error)
            self._delay(entries)
        except Exception as error:
            self._send_individually(entries, error)
        else:
            self._mark_written(entries, results)
            self._end_outage()
            if not self._delayed:
                self._contention_backoff.reset()

    def _send_individually(self, entries: list[_Delayed], error: Exception) -> None:
        """Write the acks of a failed group one at a time, to find out which are rejected."""
        if len(entries) == 1:
            self._handle_rejection(entries[0], error)
            return
        for index, entry in enumerate(entries):
            try:
                result = self._storage.ack(entry.ack, now=self._clock.now())
            except Unavailable as failure:
                self._begin_outage(failure)
                self._delay(entries[index:])
                return
            except Exception as failure:
                self._handle_rejection(entry, failure)
            else:
                self._mark_written([entry], [result])

    def _handle_group_error(self, entries: list[_Delayed], error: AckGroupError) -> None:
        outages = [
            failure
            for failure in error.failures.values()
            if is_disk_full(failure)
            or (isinstance(failure, Unavailable) and not isinstance(failure, Contended))
        ]
        if outages and not any(result is not None for result in error.results):
            self._begin_outage(outages[0])
        else:  # Storage is available: other acks were written, or only individual rows failed.
            self._end_outage()
        for index, failure in error.failures.items():
            if isinstance(failure, Contended):
                self._delay([entries[index]], min_retry_s=MIN_RETRY_S)
            elif isinstance(failure, Unavailable):
                self._delay([entries[index]])
            else:
                self._handle_rejection(entries[index], failure)
        if not self._is_down and self._delayed:
            self._retry_within(self._contention_backoff.next_s())

    def _retry_within(self, seconds: float) -> None:
        """Schedule the next try of the delayed acks. New failures must not keep postponing it."""
        due = time.monotonic() + seconds
        self._retry_at = min(self._retry_at, due) if self._is_retry_pending else due
        self._is_retry_pending = True

    def _mark_written(self, entries: Sequence[_Delayed], results: Sequence[AckResult | None]) -> None:
        # Stale acks are discarded silently (§7).
        written, has_released = [], False
        for entry, result in zip(entries, results, strict=True):
            if result is None:
                continue
            ack = entry.ack
            written.append(ack.lease)
            if self._awaited and (future := self._awaited.pop(ack.lease.key, None)):
                future.set_result(StoredOutcome.from_ack(ack, result))
            if not ack.is_simple:
                has_released |= isinstance(result, Applied) and result.state != "awaiting"
                if due := _get_due_time(ack.outcome):
                    self._on_due_later(due)
        self._finish(written)
        if has_released:
            self._on_released()  # A dependent, a parent, a follow-up or the job itself may be claimable now.

    def _finish(self, leases: Sequence[Lease]) -> None:
        if leases:
            with self._unwritten_lock:
                for lease in leases:
                    self._unwritten.pop(key := lease.key, None)
                    if dropped := self._awaited.pop(key, None):
                        dropped.set_result(None)
            self.logs.drop(leases)
            self._on_done(leases)

    def _handle_rejection(self, entry: _Delayed, error: Exception) -> None:
        """Replace a rejected ack with a simpler failure ack, or drop it if none is left to try."""
        if is_disk_full(error):
            entry.give_up_at = math.inf
            self._begin_outage(error)
            self._delay([entry])
            return
        job_id = entry.ack.lease.job_id
        if entry.is_simplified and entry.ack.enqueue:
            self._replace(replace(entry.ack, enqueue=()))
            return
        if entry.is_simplified:
            worker_log.error(
                "Could not mark job %s as failed; it will be reclaimed when its lease expires: %s",
                job_id,
                error,
            )
            self._finish([entry.ack.lease])
            return
        try:
            fallback = self._simplify(entry.ack, error)
        except Unavailable as failure:
            self._begin_outage(failure)
            self._delay([entry])
            return
        worker_log.error(
            "Could not store the outcome of job %s (%s: %s); %s.",
            job_id,
            type(error).__name__,
            error,
            "freezing the job" if type(fallback.outcome) is Frozen else "marking the job as failed",
        )
        self._replace(fallback)

    def _replace(self, fallback: Ack) -> None:
        with self._unwritten_lock:
            self._unwritten[fallback.lease.key] = fallback
        self._delay([_Delayed(fallback, self._give_up_at(MIN_RETRY_S), is_simplified=True)])

    def _delay(self, entries: Sequence[_Delayed], *, min_retry_s: float = 0.0) -> None:
        fresh = [entry for entry in entries if not entry.give_up_at]
        for entry in fresh:
            entry.give_up_at = self._give_up_at(min_retry_s)
        with self._lock:
            self._delayed.extend(entries)
        self._on_delayed([entry.ack.lease for entry in fresh if entry.give_up_at < math.inf])

    def _give_up(self, entries: Sequence[_Delayed]) -> None:
        worker_log.error(
            "Dropped the outcome of %s after the retry period. Each job will be reclaimed when its lease "
            "expires. Job ids: %s",
            format_count(len(entries), "job"),
            ", ".join(str(entry.ack.lease.job_id) for entry in entries[:20]),
        )
        self._finish([entry.ack.lease for entry in entries])

    def _give_up_at(self, min_retry_s: float) -> float:
        return math.inf if self._is_disk_full else time.monotonic() + max(self._retry_s, min_retry_s)

    def _begin_outage(self, error: Exception) -> None:
        self._retry_at = time.monotonic() + self._outage_backoff.next_s()
        self._is_disk_full = is_disk_full(error)
        if not self._is_down:
            self._is_down = True
            worker_log.warning("%s; keeping job outcomes in memory: %s", describe_outage(error), error)

    def _end_outage(self) -> None:
        if self._is_down:
            self._is_down = self._is_disk_full = False
            self._outage_backoff.reset()
            self._retry_at = 0.0
            worker_log.warning("Storage is available again; resumed writing job outcomes.")


def _get_due_time(outcome: Outcome) -> datetime | None:
    """Return when to claim again. A timer for a declined job would beat the polls of workers that can run it."""
    match outcome:
        case Snoozed(until=due, is_declined=False) | Retried(ready_at=due) | Awaiting(deadline=due):
            return due
    return None
