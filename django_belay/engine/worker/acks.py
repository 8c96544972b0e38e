"""The acknowledger: writes the ends of runs in groups, through outages (§7, rules 15, 21)."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from queue import Empty, SimpleQueue

from django_belay.contract.backoff import Patience
from django_belay.contract.job import Lease, LeaseKey
from django_belay.contract.outcome import Outcome
from django_belay.engine.clock import Clock
from django_belay.engine.telemetry import worker_log
from django_belay.exceptions import Contended, StorageError, Unavailable
from django_belay.storage.base import Ack, AckGroupError, AckResult, Applied, Storage

GROUP = 200
IDLE_WAIT_S = 0.5
#: While jobs end side by side, a group waits so long for more: each costs a commit.
GATHER_S = 0.002
#: For as long at least an end is tried again while the storage answers: a renewal holds a job's row for a moment.
LEAST_RETRY_S = 5.0


@dataclass(slots=True, frozen=True)
class Stored:
    """The outcome that an ack stored, and the storage's response."""

    outcome: Outcome
    result: Applied

    @classmethod
    def of(cls, ack: Ack, result: AckResult | None) -> Stored | None:
        """Return ``None`` unless the ack was applied."""
        return cls(ack.outcome, result) if isinstance(result, Applied) else None


@dataclass(slots=True)
class _Delayed:
    """An ack that could not be written yet."""

    ack: Ack
    give_up_at: float
    is_simplified: bool = False


class Acknowledger:
    """Takes acks from any thread; one thread of its own writes them.

    Acks that arrive while a group is being written make up the next group, so groups
    grow with the load. In an outage acks are kept for ``retry_s``; one that the storage
    refuses for itself is replaced by a plain failure, then dropped, and holds up no other.
    """

    def __init__(
        self,
        storage: Storage,
        clock: Clock,
        *,
        retry_s: float,
        simplify: Callable[[Ack, Exception], Ack],
        on_done: Callable[[Sequence[Lease]], None],
        on_delayed: Callable[[Sequence[Lease]], None] = lambda leases: None,
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._retry_s = retry_s
        self._simplify = simplify
        self._on_done = on_done
        self._on_delayed = on_delayed
        self._inbox: SimpleQueue[Ack | None] = SimpleQueue()
        self._delayed: deque[_Delayed] = deque()
        self._lock = threading.Lock()
        self._unwritten: dict[LeaseKey, Ack] = {}
        self._awaited: dict[LeaseKey, Future[Stored | None]] = {}
        self._noting = threading.Lock()
        self._patience = Patience(0.1, 5.0)
        self._contention = Patience(0.02, 5.0)
        self._retry_at = 0.0
        self._is_down = False
        self._is_busy = False

    def put(self, ack: Ack) -> None:
        """Queue an ack; called by the thread that ran the job."""
        self._note(ack)
        self._inbox.put(ack)

    def submit(self, acks: Sequence[Ack], wait: bool) -> list[Stored | None]:
        """Queue acks. With ``wait``, block until they are written and return what each one stored."""
        futures = [self._awaited.setdefault(ack.lease.key, Future()) for ack in acks if wait]
        for ack in acks:
            self.put(ack)
        return [future.result() for future in futures]

    @property
    def pending(self) -> int:
        """How many acks are not written yet."""
        return len(self._unwritten)

    def unwritten(self) -> list[Ack]:
        """Those acks; some may be on their way."""
        with self._noting:
            return list(self._unwritten.values())

    def forget(self, job_ids: Collection[int]) -> None:
        """Drop delayed acks of jobs that this process has claimed again (rule 15)."""
        if not self._delayed:
            return
        with self._lock:
            dropped = [entry for entry in self._delayed if entry.ack.lease.job_id in job_ids]
            self._delayed = deque(e for e in self._delayed if e.ack.lease.job_id not in job_ids)
        self._finish([entry.ack.lease for entry in dropped])

    def wake(self) -> None:
        """Let a waiting turn end."""
        self._inbox.put(None)

    def turn(self) -> None:
        """Write one group, or wait for something to write."""
        if self._delayed and time.monotonic() >= self._retry_at:
            self._send_delayed()
            return
        group = self._collect()
        if group and self._is_down:
            self._delay([_Delayed(ack, 0.0) for ack in group])
        elif group:
            self._send([_Delayed(ack, 0.0) for ack in group])

    def flush(self, timeout_s: float) -> bool:
        """Wait until everything is written; whether it was in time. For other threads."""
        deadline = time.monotonic() + timeout_s
        pause = threading.Event()
        while self.pending and time.monotonic() < deadline:
            pause.wait(0.01)
        return not self.pending

    # -- collecting ----------------------------------------------------------------

    def _collect(self) -> list[Ack]:
        wait_s = IDLE_WAIT_S
        if self._delayed:
            wait_s = min(wait_s, max(self._retry_at - time.monotonic(), 0.001))
        group: list[Ack] = []
        try:
            first = self._inbox.get(timeout=wait_s)
            if first is not None:
                group.append(first)
                if self._is_busy:
                    time.sleep(GATHER_S)
            while len(group) < GROUP:
                ack = self._inbox.get_nowait()
                if ack is not None:
                    group.append(ack)
        except Empty:
            pass
        self._is_busy = len(group) > 1
        return group

    def _send_delayed(self) -> None:
        with self._lock:
            group = [self._delayed.popleft() for _ in range(min(GROUP, len(self._delayed)))]
        now = time.monotonic()
        if expired := [entry for entry in group if entry.give_up_at < now]:
            self._give_up(expired)
        if current := [entry for entry in group if entry.give_up_at >= now]:
            self._send(current)

    # -- sending -------------------------------------------------------------------

    def _send(self, entries: list[_Delayed]) -> None:
        acks = [entry.ack for entry in entries]
        try:
            results = self._storage.ack_group(acks, now=self._clock.now())
        except AckGroupError as error:
            self._settle(entries, error.results)
            self._sort_out(entries, error)
        except Unavailable as error:
            self._went_down(error)
            self._delay(entries)
        except Exception as error:
            self._send_alone(entries, error)
        else:
            self._settle(entries, results)
            self._came_up()
            if not self._delayed:
                self._contention.reset()

    def _send_alone(self, entries: list[_Delayed], error: Exception) -> None:
        """The storage did not say which member it refuses: ask one by one."""
        if len(entries) == 1:
            self._refused(entries[0], error)
            return
        for index, entry in enumerate(entries):
            try:
                result = self._storage.ack(entry.ack, now=self._clock.now())
            except Unavailable as failure:
                self._went_down(failure)
                self._delay(entries[index:])
                return
            except Exception as failure:
                self._refused(entry, failure)
            else:
                self._settle([entry], [result])

    def _sort_out(self, entries: list[_Delayed], error: AckGroupError) -> None:
        outages = [
            failure
            for failure in error.failures.values()
            if isinstance(failure, Unavailable) and not isinstance(failure, Contended)
        ]
        if outages and not any(result is not None for result in error.results):
            self._went_down(outages[0])
        else:  # others of the group were written, or rows alone are held: the storage answers
            self._came_up()
        for index, failure in error.failures.items():
            if isinstance(failure, Contended):
                self._delay([entries[index]], least_s=LEAST_RETRY_S)
            elif isinstance(failure, Unavailable):
                self._delay([entries[index]])
            else:
                self._refused(entries[index], failure)
        if not self._is_down and self._delayed:
            self._retry_at = time.monotonic() + self._contention.next_s()

    def _settle(self, entries: Sequence[_Delayed], results: Sequence[AckResult | None]) -> None:
        # A stale one is discarded silently (§7).
        pairs = zip(entries, results, strict=True)
        written = [(entry.ack, result) for entry, result in pairs if result is not None]
        for ack, result in written:
            if future := self._awaited.pop(ack.lease.key, None):
                future.set_result(Stored.of(ack, result))
        self._finish([ack.lease for ack, _ in written])

    def _finish(self, leases: Sequence[Lease]) -> None:
        if leases:
            with self._noting:
                for lease in leases:
                    self._unwritten.pop(lease.key, None)
                    if dropped := self._awaited.pop(lease.key, None):
                        dropped.set_result(None)
            self._on_done(leases)

    def _note(self, ack: Ack) -> None:
        with self._noting:
            self._unwritten[ack.lease.key] = ack

    # -- failing -------------------------------------------------------------------

    def _refused(self, entry: _Delayed, error: Exception) -> None:
        """The storage refuses this ack for itself: end the attempt without what it carries."""
        job_id = entry.ack.lease.job_id
        if entry.is_simplified and entry.ack.enqueue:
            self._replace(entry, replace(entry.ack, enqueue=()))
            return
        if entry.is_simplified:
            worker_log.error("job %s: its end cannot be stored (%s); its lease will run out", job_id, error)
            self._finish([entry.ack.lease])
            return
        try:
            plain = self._simplify(entry.ack, error)
        except Unavailable as failure:
            self._went_down(failure)
            self._delay([entry])
            return
        worker_log.error(
            "job %s: its end cannot be stored (%s: %s); it is recorded as failed",
            job_id,
            type(error).__name__,
            error,
        )
        self._replace(entry, plain)

    def _replace(self, entry: _Delayed, plain: Ack) -> None:
        self._note(plain)
        self._delay([_Delayed(plain, self._give_up_at(LEAST_RETRY_S), is_simplified=True)])

    def _delay(self, entries: Sequence[_Delayed], *, least_s: float = 0.0) -> None:
        fresh = [entry for entry in entries if not entry.give_up_at]
        for entry in fresh:
            entry.give_up_at = self._give_up_at(least_s)
        with self._lock:
            self._delayed.extend(entries)
        self._on_delayed([entry.ack.lease for entry in fresh])

    def _give_up(self, entries: Sequence[_Delayed]) -> None:
        worker_log.error(
            "%d ends of jobs could not be written in time and are dropped; their leases run out: %s",
            len(entries),
            ", ".join(str(entry.ack.lease.job_id) for entry in entries[:20]),
        )
        self._finish([entry.ack.lease for entry in entries])

    def _give_up_at(self, least_s: float) -> float:
        return time.monotonic() + max(self._retry_s, least_s)

    def _went_down(self, error: StorageError) -> None:
        self._retry_at = time.monotonic() + self._patience.next_s()
        if not self._is_down:
            self._is_down = True
            worker_log.warning("acks are kept back until the storage answers: %s", error)

    def _came_up(self) -> None:
        if self._is_down:
            self._is_down = False
            self._patience.reset()
            self._retry_at = 0.0
            worker_log.warning("acks are written again")
