"""Count a worker process's occupied slots, and divide the free ones among its queues."""

import heapq
import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from itertools import islice

from django_belay.engine.options import QueueOptions
from django_belay.records.turns import Turns

# Times for poke_in() that are further away than this, or beyond this many, are left to polling.
MAX_TIMER_S = 60.0
MAX_TIMERS = 1000


class Slots:
    """The number of occupied slots per queue.

    Any thread may call ``release()``, ``poke()`` and ``poke_in()``. Only the producer updates the counts, so that short
    jobs do not contend for a lock.

    Attributes:
        inherited: The part of the counts that belongs to the processes that this one replaces.
    """

    def __init__(self) -> None:
        self.running: dict[str, int] = {}
        self.total = 0
        self.finished = 0
        self.inherited: Mapping[str, int] = {}
        self._next_inherited: Mapping[str, int] = self.inherited
        self._released: deque[str] = deque()
        self._passed_on: deque[None] = deque()
        self._wake = threading.Event()
        self._wake_after = 0
        self._timers: list[float] = []  # A heap of monotonic times.

    def take(self, queue: str, count: int = 1) -> None:
        self.running[queue] = self.running.get(queue, 0) + count
        self.total += count

    def release(self, queue: str) -> None:
        """Report that a job from this queue has finished."""
        self._released.append(queue)
        if 0 < self._wake_after <= len(self._released) and not self._wake.is_set():
            self._wake.set()

    def pass_on(self) -> None:
        """Report that a job has finished, and that a successor has its slot. Any thread may call this."""
        self._passed_on.append(None)

    def inherit(self, counts: Mapping[str, int]) -> None:
        """Replace the inherited slots at the next ``apply_releases()``. Any thread may call this."""
        self._next_inherited = counts
        self.poke()

    def count_own(self) -> dict[str, int]:
        """Return the number of slots that this process's jobs occupy, for each queue that has any."""
        return Counter(self.running.copy()) - Counter(self.inherited)

    def apply_releases(self) -> set[str]:
        """Subtract the released slots from the counts, and return the affected queues."""
        inherited = self._next_inherited
        if inherited is not self.inherited:
            for queue in {*inherited, *self.inherited}:
                self.take(queue, inherited.get(queue, 0) - self.inherited.get(queue, 0))
            self.inherited = inherited
        while self._passed_on:
            self._passed_on.pop()
            self.finished += 1
        queues = set()
        while self._released:
            queue = self._released.popleft()
            self.running[queue] -= 1
            self.total -= 1
            self.finished += 1
            queues.add(queue)
        return queues

    def wait(self, timeout_s: float, *, completions: int) -> bool:
        """Wait for ``poke()`` or, if nonzero, for ``completions`` jobs to finish. Return false on timeout."""
        self._wake_after = completions
        if 0 < completions <= len(self._released):
            self._wake.set()
        timer_s = self._timers[0] - time.monotonic() if self._timers else timeout_s
        woken = self._wake.wait(min(timeout_s, timer_s))
        self._wake_after = 0
        if woken:  # Keep a wake-up that arrives just after the timeout for the next wait.
            self._wake.clear()
        while self._timers and self._timers[0] <= time.monotonic():
            heapq.heappop(self._timers)
            woken = True
        return woken

    def poke(self) -> None:
        """Wake the claim loop."""
        self._wake.set()

    def poke_in(self, seconds: float) -> None:
        """Wake the claim loop after a delay."""
        if 0 < seconds < MAX_TIMER_S and len(self._timers) < MAX_TIMERS:
            heapq.heappush(self._timers, due := time.monotonic() + seconds + 0.001)  # The journal rounds up.
            if due in self._timers[:1]:
                self.poke()  # The current wait may be too long.


class AdaptiveLimits:
    """The current concurrency of each queue in this process. Only the planner may use it.

    A queue whose limit has a minimum and a maximum starts at the minimum (§3). Its concurrency doubles when a
    claim fills all of its free slots, and halves when a claim finds it empty.
    """

    def __init__(self) -> None:
        self._current: dict[str, int] = {}

    def get_limits(self, queues: Mapping[str, QueueOptions]) -> dict[str, int]:
        """Return each queue's current concurrency, clamped to its latest minimum and maximum."""
        return {name: self._current_limit(name, queue) for name, queue in queues.items()}

    def record_round(
        self, name: str, queue: QueueOptions, *, capacity: int, requested: int, claimed: int, is_idle: bool
    ) -> None:
        """Adjust a queue's concurrency after a claim round.

        Args:
            capacity: The number of additional jobs that the queue's concurrency allowed.
            requested: The number of jobs requested, which is lower if the process had too few free slots.
            is_idle: Whether the queue had no claimable jobs, as opposed to jobs held back by a limit.
        """
        if queue.min_limit is None:
            return
        limit = self._current_limit(name, queue)
        if claimed and claimed >= requested >= capacity:
            self._current[name] = min(limit * 2, queue.limit)
        elif is_idle:
            self._current[name] = max(limit // 2, queue.min_limit)

    def _current_limit(self, name: str, queue: QueueOptions) -> int:
        if queue.min_limit is None or queue.min_limit >= queue.limit:
            return queue.limit
        return min(max(self._current.get(name, queue.min_limit), queue.min_limit), queue.limit)


def share_slots(
    free: int,
    capacities: Sequence[tuple[str, int]],
    turns: Turns | None = None,
    *,
    quiet: Collection[str] = (),
) -> dict[str, int]:
    """Divide free slots among queues in proportion to their weights, redistributing those that a queue cannot use.

    Args:
        capacities: Each queue with the number of jobs it may still start.
        turns: Has the weights, and decides who gets the slots that can't be divided. By default, earlier queues do.
        quiet: Recently empty queues. While others are busy, these get one slot each, and a quarter of the slots in all.
    """
    turns = turns or Turns({})
    open_queues = {queue: capacity for queue, capacity in capacities if capacity > 0}
    room = {queue: capacity for queue, capacity in open_queues.items() if queue not in quiet} or open_queues
    spare = max(min(max(free // 4, 1), free - len(room)), 0)
    shares = dict.fromkeys(room, 0) | dict.fromkeys(
        [queue for queue in open_queues if queue not in room][:spare], 1
    )
    free -= len(shares) - len(room)

    def grant(queue: str, count: int) -> None:
        nonlocal free
        count = min(count, room[queue])
        free -= count
        shares[queue] += count
        room[queue] -= count
        if not room[queue]:
            del room[queue]

    # A whole round of turns leaves their order as it is.
    while room and (rounds := free // sum(turns.weights.get(queue, 1) for queue in room)) > 0:
        for queue in list(room):
            grant(queue, rounds * turns.weights.get(queue, 1))
    for queue in islice(turns.order(room), max(free, 0)) if room else ():
        turns.serve(queue)
        grant(queue, 1)
    return {queue: share for queue, share in shares.items() if share}


def rotate_queues(
    capacities: Sequence[tuple[str, int]], offset: int, *, quiet: Collection[str] = ()
) -> list[tuple[str, int]]:
    """Return the queues with capacity, rotated by ``offset``, with recently empty queues last.

    Busy queues rotate separately. Otherwise a queue listed after five empty, paused or full queues would be
    first six times as often as the others.
    """
    busy = deque(entry for entry in capacities if entry[1] > 0 and entry[0] not in quiet)
    empty = deque(entry for entry in capacities if entry[1] > 0 and entry[0] in quiet)
    busy.rotate(-offset)
    empty.rotate(-offset)
    return [*busy, *empty]


def get_capacities(
    limits: Mapping[str, int], running: Mapping[str, int], order: Sequence[str]
) -> list[tuple[str, int]]:
    """Return each queue in ``order`` with the number of jobs it may still start in this process."""
    return [(queue, limits[queue] - running.get(queue, 0)) for queue in order]
