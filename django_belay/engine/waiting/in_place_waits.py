"""Keep runs in memory during short waits, and tell each when to continue or to park."""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from math import inf
from time import monotonic

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import Awaiting
from django_belay.engine.clock import Clock
from django_belay.engine.options import WorkerOptions
from django_belay.engine.queue_table import QueueTable
from django_belay.engine.run import Run
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import StorageError
from django_belay.records.reserved import IN_PLACE, PARK_REQUEST
from django_belay.storage.base import Storage

#: How long a run keeps its marker after a wait.
MARKER_S = 0.1
#: The number of avoidable replays of a kind at which a process suggests ``wait_in_place``.
SUGGEST_AFTER = 10


@dataclass(eq=False)
class _Entry:
    """A waiting run. At the monotonic time ``until``, it continues if ``is_due``, and parks otherwise."""

    run: Run
    signal: Awaiting | None
    until: float
    is_due: bool
    records: int
    result: Future[bool] = field(default_factory=Future)


class InPlaceWaits:
    """The runs of a worker process that are waiting in place. Each keeps its lease and its slot.

    One storage call checks them all, as often as the claim loop would look for them if they were parked. A run
    waits only while another job could still start in its queue, and no job is waiting for its connection.

    Attributes:
        has_room: Returns whether a queue has a free slot.
        is_closed: Whether the process is shutting down.
    """

    def __init__(self, storage: Storage, clock: Clock, queues: QueueTable, options: WorkerOptions) -> None:
        self._storage = storage
        self._clock = clock
        self._queues = queues
        self._entries: set[_Entry] = set()
        self._marked: dict[Run, float] = {}  # When each run that has a marker was last seen waiting.
        self._replays: defaultdict[str, Iterator[int]] = defaultdict(lambda: count(1))
        self._changed = threading.Event()
        self._backoff = ExponentialBackoff(options.busy_poll_s, options.idle_poll_s)
        self._is_paused = self.is_closed = False
        self.has_room: Callable[[str], bool] = lambda queue: False

    def add(
        self, run: Run, signal: Awaiting | None, limit_s: float, due_s: float | None, records: int
    ) -> Future[bool]:
        """Let a run wait for a signal, or until ``due_s`` have passed. ``records`` is the length of its history.

        The result is true if the wait may have ended. It is false if the run must park, as it must after
        ``limit_s``. The caller may cancel it.
        """
        is_due = due_s is not None and due_s <= limit_s
        until = monotonic() + min(limit_s, inf if due_s is None else due_s)
        self._entries.add(entry := _Entry(run, signal, until, is_due, records))
        entry.result.add_done_callback(lambda _: self._entries.discard(entry))
        # Check after adding the entry, so that a concurrent claim or shutdown finds it.
        if (signal or is_due) and self._may_continue(run) and not self._is_blocking(run):
            self.poke()  # The signal may have arrived since the run looked for it.
        else:
            _resolve([entry], False)
        return entry.result

    def count_replay(self, run: Run, records: int) -> None:
        """Suggest ``wait_in_place`` once for a kind that keeps replaying, if its queue would let it wait."""
        if not self._may_continue(run) or self._is_blocking(run):
            return
        if next(self._replays[run.definition.kind]) == SUGGEST_AFTER:
            worker_log.warning(
                "Jobs of kind %r keep replaying a long step history (%s records in job %s). "
                "If their waits are short and they don't rely on code outside steps running again, set "
                "@job(wait_in_place=seconds) to keep them in memory. wait_in_place=0 silences this message.",
                run.definition.kind,
                f"{records:,}",
                run.job.id,
                extra=job_log_fields(run.job),
            )

    def poke(self) -> None:
        """Check the runs now, because a signal has been sent."""
        if self._entries:
            self._changed.set()

    def park_if_full(self) -> None:
        """If other jobs need the slot or connection of a waiting run, park the one with the shortest history."""
        if blocking := [entry for entry in list(self._entries) if self._is_blocking(entry.run)]:
            _resolve([min(blocking, key=lambda entry: entry.records)], False)

    def set_paused(self, is_paused: bool) -> None:
        self._is_paused = is_paused
        self.poke()

    def close(self) -> None:
        """Park all runs, now and at their next wait."""
        self.is_closed = True
        _resolve(list(self._entries), False)
        self._changed.set()

    def run_once(self) -> None:
        """Wait until a check is due, and end the waits that are over."""
        entries = list(self._entries)
        delays = [entry.until - monotonic() for entry in entries]
        if self._marked.keys() - {entry.run for entry in entries}:
            delays.append(MARKER_S)
        if self._changed.wait(min(self._backoff.next_s(), *delays) if delays else None):
            self._changed.clear()
            self._backoff.reset()
        parking = list(self._entries)
        try:
            with suppress(StorageError):  # All of them park, and their acks are retried.
                parking = self._check(parking) if parking else []
        finally:
            _resolve(parking, False)
        with suppress(StorageError):  # Without a marker, actions treat the job as running.
            self._update_markers()

    def _update_markers(self) -> None:
        """Show clients which runs they can ask to park. A marker outlasts a short turn, to save two writes."""
        storage, now = self._storage, self._clock.now()
        waiting = {entry.run for entry in list(self._entries)}
        for run in waiting - self._marked.keys():
            storage.write_signal(job_scope(run.job.id), IN_PLACE, run.lease.leased_by, now=now)
        self._marked |= dict.fromkeys(waiting, monotonic())
        for run in self._marked.keys() - waiting:
            if run.has_ended or monotonic() - self._marked[run] > MARKER_S:
                del self._marked[run]
                if not run.has_ended:
                    storage.clear_signal_in_run(run.lease, job_scope(run.job.id), IN_PLACE, now=now)

    def _check(self, entries: list[_Entry]) -> list[_Entry]:
        """Continue the runs whose wait may have ended, and return those that must park."""
        storage, parking = self._storage, []
        checked_at, job_ids = monotonic(), [entry.run.job.id for entry in entries]
        signals = [*(entry.signal for entry in entries), *(_get_park_request(entry.run) for entry in entries)]
        statuses, signalled = storage.check_waits(job_ids, signals)
        for index, entry in enumerate(entries):
            run, status = entry.run, statuses.get(entry.run.job.id)
            is_held = status is not None and status.is_held_by(run.lease) and not status.cancel_requested
            if len(entries) + index in signalled or not (is_held and self._may_continue(run)):
                parking.append(entry)
            elif index in signalled or (entry.is_due and entry.until <= checked_at):
                _resolve([entry], True)
            elif run.holds_scarce_resource() or (not entry.is_due and entry.until <= monotonic()):
                parking.append(entry)
        return parking

    def _is_blocking(self, run: Run) -> bool:
        return not self.has_room(run.job.queue) or run.holds_scarce_resource()

    def _may_continue(self, run: Run) -> bool:
        """Return whether a run may continue without a claim, which is where pauses and shared limits apply."""
        queues, queue = self._queues.state, run.job.queue
        is_served = queue in queues.served and queue not in queues.paused
        is_stopped = self._is_paused or self.is_closed or run.is_interrupted
        return is_served and not (is_stopped or queues.served[queue].limits.is_limited)


def _get_park_request(run: Run) -> Awaiting:
    return Awaiting(scope=job_scope(run.job.id), name=PARK_REQUEST, read_scopes=(), newer_than=run.claimed_at)


def _resolve(entries: Iterable[_Entry], may_continue: bool) -> None:
    for entry in entries:
        with suppress(InvalidStateError):  # The wait has already ended.
            entry.result.set_result(may_continue)
