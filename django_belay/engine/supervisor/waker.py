"""Wake the parked jobs that are next in line for the rate limit of a step.

Any number of wakers may run, because each search of a line holds its lock.
A line whose limit has left ``RATES`` is searched with the quota that it last had, until it is empty.
"""

from __future__ import annotations

import random
from collections.abc import Collection
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final

from django_belay.engine.services import Services
from django_belay.exceptions import Contended
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import LEAD

#: How often a worker looks for lines that are due. It is less than ``LEAD``, so that no unit waits for its job.
INTERVAL_S: Final = 0.25
#: The same if ``RATES`` is empty and there are no lines.
UNUSED_INTERVAL_S: Final = 60.0


class Waker:
    """A supervisor's loop."""

    def __init__(self, services: Services) -> None:
        self._services, self._is_needed = services, True

    def run(self) -> None:
        self._is_needed = bool(self._services.options.rates or _list_limits(self._services, None))
        if self._is_needed:
            wake_due(self._services)

    def get_delay_s(self) -> float:
        return INTERVAL_S if self._is_needed else UNUSED_INTERVAL_S


def wake_due(services: Services) -> None:
    """Search each line that may have room soon."""
    limits = _list_limits(services, services.clock.now())
    random.shuffle(limits)  # Other workers are going through the same list.
    for limit in limits:
        with suppress(Contended):  # The line stays due.
            _wake(services, limit, services.queues.paused_everywhere, LEAD)


def wake_all(services: Services, skipped: Collection[str]) -> datetime | None:
    """Wake only the jobs whose units are free, and return when a limit that is full will next have room."""
    times = [_wake(services, limit, skipped, timedelta(0)) for limit in _list_limits(services, None)]
    return min(filter(None, times), default=None)


def _list_limits(services: Services, due_at: datetime | None) -> list[StepLimit]:
    rates = services.options.rates
    quotas = {name: StepLimit.from_rates(name, rate, "").quota for name, rate in rates.items()}
    lines = services.storage.list_step_lines(quotas, due_at=due_at)
    return [StepLimit.from_quota(name, quotas.get(name, quota), key_hash) for name, key_hash, quota in lines]


def _wake(services: Services, limit: StepLimit, skipped: Collection[str], lead: timedelta) -> datetime | None:
    while True:
        now = services.clock.now()
        room_at = services.storage.wake_step_waiters(limit, skipped=list(skipped), lead=lead, now=now)
        if room_at is None or room_at > now:
            return room_at
