"""Wake the parked jobs that are next in line for the rate limit of a step.

Any number of wakers may run, because each search of a line holds its lock.
A line whose limit has left ``RATES`` is searched with the quotas that it last had, until it is empty.
"""

import random
from collections.abc import Collection
from datetime import datetime, timedelta
from typing import Final

from django_belay.engine.limits.lines import search_line
from django_belay.engine.services import Services
from django_belay.exceptions import Contended
from django_belay.records.step_limits import StepLimit, get_signatures
from django_belay.records.step_lines import LEAD, SEARCH_INTERVAL, WaiterName, get_queue_prefix

#: How often a worker checks for lines that are due.
INTERVAL_S: Final = SEARCH_INTERVAL.total_seconds()
#: How often it reads every line. In between, it reads only those that have become due since its last read.
FULL_INTERVAL_S: Final = 60.0
#: Those reads overlap by this much, for slow commits and clocks that disagree.
OVERLAP: Final = timedelta(seconds=5)


class Waker:
    """A supervisor's loop."""

    def __init__(self, services: Services) -> None:
        self._services, self._is_needed = services, True
        self._paused: set[str] | None = None
        self._looked_at = self._next_full_at = services.clock.now()

    def run(self) -> None:
        services, now = self._services, self._services.clock.now()
        is_full = now >= self._next_full_at or not self._is_needed
        if is_full:
            self._is_needed = bool(services.options.rates or _list_limits(services, None))
        if not self._is_needed:
            return
        paused = set(services.queues.paused_everywhere)
        if self._paused is None or self._paused - paused:  # A queue may have been resumed.
            for limit in _list_limits(services, None):
                services.storage.make_step_line_due(limit, now=services.clock.now())
            is_full = True
        self._paused = paused
        if wake_due(services, paused, None if is_full else self._looked_at - OVERLAP):
            self._looked_at = now
            if is_full:
                self._next_full_at = now + timedelta(seconds=FULL_INTERVAL_S)

    def get_delay_s(self) -> float:
        return INTERVAL_S if self._is_needed else FULL_INTERVAL_S


def wake_due(services: Services, skipped: Collection[str] = (), since: datetime | None = None) -> bool:
    """Search each line that may have room soon. Return whether all of them could be locked."""
    limits, is_complete = _list_limits(services, services.clock.now(), since), True
    random.shuffle(limits)  # Other workers are going through the same list.
    for limit in limits:
        try:
            search_line(services, limit, skipped, LEAD)
        except Contended:  # The line stays due.
            is_complete = False
    return is_complete


def wake_all(services: Services, skipped: Collection[str]) -> datetime | None:
    """For ``drain()``, wake only the jobs whose units are free. Return when a full limit will next have room."""
    times = [search_line(services, limit, skipped, timedelta(0)) for limit in _list_limits(services, None)]
    return min(filter(None, times), default=None)


def has_waiters(services: Services, queues: Collection[str]) -> bool:
    """Return whether a line has a job of these queues that it has yet to wake. A spent cap's line doesn't count."""

    def is_spent(limit: StepLimit) -> bool:
        cap, now = limit.cap, services.clock.now()
        return cap is not None and services.storage.read_step_limit(limit, now=now).is_spent(cap)

    def is_at_front(limit: StepLimit) -> bool:
        prefixes = {get_queue_prefix(limit.key_hash, queue) for queue in queues}
        front = map(WaiterName.parse, services.storage.list_first_waiters(limit))
        return any(name.queue in prefixes for name in front)

    limits = [limit for limit in _list_limits(services, None) if not is_spent(limit)]
    if any(map(is_at_front, limits)):
        return True
    for limit in limits:  # Jobs may have joined or been cancelled since the last search.
        search_line(services, limit, services.queues.paused_everywhere, LEAD)
    return any(map(is_at_front, limits))


def _list_limits(
    services: Services, due_at: datetime | None, since: datetime | None = None
) -> list[StepLimit]:
    signatures = get_signatures(services.options.rates)
    return [
        StepLimit.from_signature(name, signatures.get(name, stored), key_hash)
        for name, key_hash, stored in services.storage.list_step_lines(signatures, due_at=due_at, since=since)
    ]
