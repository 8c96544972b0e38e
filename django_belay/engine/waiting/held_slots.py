"""Keep steps that wait in place, for a backoff or a rate limit, from taking the slots that other jobs need.

Such a step *holds* its run's slot. While jobs are due but cannot start, at most half of the slots may be held,
rounded up. The claim loop finds out whether jobs are due, and parks one run at a time. A process that is being replaced
parks them all, because its replacement cannot.

A wait for a rate limit can go on indefinitely. Its run therefore also parks if it has the only slot. That is costly, so
it happens only for a due job that *outranks* the run. A job with a higher priority does.
In a fair queue, so does a job with the same priority, once the run has had its turn.
Jobs that a line has woken still pass an only slot to the one whose ticket comes first.

Woken jobs are first in their queue, so a backlog of them could take every slot that becomes free. They *crowd* a queue
if they have more than half of its slots, rounded up, or its only one. The next slot then goes to the first job that is
not woken, once no new job has started for ``MAX_KEPT_S``. There is no such delay if that many of them are waiting in
place. If the job that gets the slot parks for a limit too, it passes the slot on in the same way (``limit_usage``).

As with any wait in place, a run also parks if another job is waiting for its database connection.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from datetime import datetime
from typing import NamedTuple

from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.run import Run

#: The time that a parking run gets to release its connection before another is parked for the same request.
RELEASE_S = 0.4
#: How long woken jobs may keep new ones out of a queue. It is longer than ``step_lines.LEAD``.
MAX_KEPT_S = 1.0


class Hold(NamedTuple):
    """A run's reason to keep its slot. See ``rank``.

    Attributes:
        can_park: If false, the slot counts as held, but the run keeps it.
        served: The number of calls that the awaited rate limit has admitted since the job last parked.
        since: When the step began to wait, which may have been in an earlier run.
        is_for_limit: Whether it waits for a rate limit, rather than for a backoff.
        is_working: Whether other steps of the job are running in the slot.
        has_turn: Whether the run has calls left in its tenant's turn, which is as long as a grant.
        is_behind: Whether it was woken, and now waits behind another ticket, whose job may need this slot.
        is_woken: Whether a line has woken the job for this run.
    """

    can_park: bool
    served: int
    since: datetime
    is_for_limit: bool = False
    is_working: bool = False
    has_turn: bool = False
    is_behind: bool = False
    is_woken: bool = False

    @property
    def rank(self) -> tuple[bool, bool, int, datetime]:
        """The run with the greatest value parks first."""
        return self.can_park, not self.is_working, self.served, self.since


class Excess(NamedTuple):
    """A run that must park if a job is due, or with ``needs_rank``, if that job outranks it."""

    run: Run
    hold: Hold
    needs_rank: bool

    def is_outranked_by(self, priority: int, *, takes_turns: bool) -> bool:
        own = self.run.job.priority
        return priority < own or (priority == own and takes_turns and not self.hold.has_turn)


class HeldSlots:
    """The runs of one process that hold their slots. Any thread may use it.

    Attributes:
        on_held: Called when a run has started to hold its slot.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._held: dict[Run, Hold] = {}
        self._freed_at = -math.inf
        self._park_requests: dict[Run, list[Future[None]]] = {}
        self._busy_keys: dict[str, dict[str, datetime]] = {}
        self._woken: set[Run] = set()
        self._kept_since: dict[str, float] = {}
        self.on_held: Callable[[], None] = lambda: None

    def __bool__(self) -> bool:
        return bool(self._held)

    @contextmanager
    def hold(self, run: Run, hold: Hold) -> Iterator[Future[None]]:
        """Hold a slot, and yield a future that completes if the run must park instead."""
        request: Future[None] = Future()
        with run.uninterrupted(), self._lock:
            self._park_requests.setdefault(run, []).append(request)
            self.set_held(run, hold)
        try:
            yield request
        finally:
            with run.uninterrupted(), self._lock:
                self._park_requests[run].remove(request)
                if not self._park_requests[run]:
                    del self._park_requests[run]
                    self.set_held(run, None)

    def set_held(self, run: Run, hold: Hold | None) -> None:
        """Count a run's slot as held or, with ``None``, stop counting it."""
        if hold is None:
            self._held.pop(run, None)
        else:
            self._held[run] = hold
            if hold.is_woken:  # An isolated job reports only its holds.
                self._woken.add(run)
            self.on_held()

    def note_woken(self, run: Run) -> None:
        self._woken.add(run)
        self._forget_ended()  # Without a claim loop, nothing else does.

    def _forget_ended(self) -> None:
        self._woken.difference_update([run for run in self._woken.copy() if run.has_ended])

    def _list_woken(self) -> set[Run]:
        self._forget_ended()
        return self._woken.copy()

    def list_woken_queues(self) -> set[str]:
        return {run.job.queue for run in self._list_woken()} if self._woken else set()

    def must_pass_slot(self, queue: str, *, slots: int) -> bool:
        """Return whether the next slot of a full queue must go to a job that is not woken."""
        runs, half = [run for run in self._list_woken() if run.job.queue == queue], math.ceil(slots / 2)
        if len(runs) <= half and slots > 1:
            return False
        # A run that is behind another ticket gives its slot to that ticket's job.
        holds = filter(None, map(self._held.get, runs))
        idle, now = sum(not (hold.can_park and hold.is_behind) for hold in holds), time.monotonic()
        return now - self._kept_since.setdefault(queue, now) >= MAX_KEPT_S or idle > half

    def note_passed(self, queue: str) -> None:
        """Restart a queue's ``MAX_KEPT_S``, because its woken jobs have let another job through."""
        self._kept_since.pop(queue, None)

    def note_claimed(self, claimed: Iterable[object]) -> None:
        """Note the queues in which new jobs have got slots."""
        if self._kept_since:
            for run in claimed:
                if isinstance(run, Run) and run.is_first:
                    self.note_passed(run.job.queue)

    def has_slot_for_key(self, queue: str, key: str, *, slots: int, until: datetime, now: datetime) -> bool:
        """Count a key of a rate limit as busy until a time. Return whether the queue has a slot for each busy key."""
        with self._lock:
            others = self._busy_keys.get(queue, {}).items()
            busy = [(other, end) for other, end in others if end > now and other != key]
            self._busy_keys[queue] = dict([*busy, (key, until)][-slots - 1 :])
            return len(busy) < slots

    def find_excess(self, slots: int, queue: str | None = None) -> Excess | None:
        """If too many slots of a queue or the process are held, return the run to park first."""
        held = self._held.copy()
        runs = [run for run in held if queue in (None, run.job.queue)]
        is_within_half = len(runs) <= math.ceil(slots / 2)
        if is_within_half and not (slots == 1 and any(held[run].is_for_limit for run in runs)):
            return None
        first = max(runs, key=lambda run: held[run].rank)
        hold = held[first]
        needs_rank = is_within_half and (hold.is_working or not hold.is_behind)
        return Excess(first, hold, needs_rank) if hold.can_park else None

    def free_scarce_resource(self) -> None:
        """Park the first of the runs whose connection another job is waiting for."""
        held = self._held.copy()
        runs = [run for run, hold in held.items() if hold.can_park and run.holds_scarce_resource()]
        if runs and time.monotonic() - self._freed_at > RELEASE_S:
            self._freed_at = time.monotonic()
            self.park(max(runs, key=lambda run: held[run].rank))

    def park_all(self) -> None:
        for run, hold in self._held.copy().items():
            if hold.can_park:
                self.park(run)

    def park(self, run: Run) -> None:
        """End all of a run's current waits."""
        self._held.pop(run, None)
        if isinstance(run, IsolatedRun):
            run.request_park()
        with self._lock:
            for request in self._park_requests.get(run, ()):
                if not request.done():
                    request.set_result(None)
