"""Keep a replay from applying a step's patch before the changes that the job's other tasks made during that step.

A patch has those changes too (see ``arguments/job_changes.py``)::

    fetching = asyncio.create_task(fetch(state))
    await asyncio.sleep(0.1)
    state["done"] += 1
    await fetching

A replay that applied the patch at once would add 1 to a value that already includes it. Until a call with a patch has
its outcome, tasks that work outside steps therefore get as much time between outcomes as they had in the first run.
"""

from __future__ import annotations

import asyncio
from time import monotonic
from weakref import WeakSet

from django_belay._compat.event_loop import get_awaited
from django_belay.contract.job import Step
from django_belay.engine.durable.concurrency.activity import BACKGROUND_GRACE_S, TASK_DELAY_S, JobActivity


class Pace:
    """Compares the time in a replay with the timestamps of its records."""

    def __init__(self, activity: JobActivity) -> None:
        self._activity = activity
        self._background_until = monotonic() + BACKGROUND_GRACE_S
        # When the first run recorded the latest of the patched calls that the replay has made.
        self._last_patch = 0.0
        # The latest timestamp that the replay has reached, and the monotonic time at which it did.
        self._reached = self._reached_at = 0.0
        # The futures that the tasks awaited when all were last idle. Checking the tasks for each outcome would be slow.
        self._idle: WeakSet[asyncio.Future[object]] = WeakSet()

    def note_call(self, record: Step, duration_s: float) -> None:
        """Note that the replay has made a call with a patch."""
        if record.inserted_at:
            self._last_patch = max(self._last_patch, record.inserted_at.timestamp())
            self._reach(record.inserted_at.timestamp() - duration_s)

    def note_outcome(self, record: Step) -> None:
        if record.inserted_at:
            self._reach(record.inserted_at.timestamp())

    def _reach(self, timestamp: float) -> None:
        if timestamp > self._reached:
            self._reached, self._reached_at = timestamp, monotonic()

    def get_delay(self, record: Step | None) -> float:
        """Return the seconds for which to hold back an outcome, unless the tasks finish their work earlier."""
        if not (record and record.inserted_at) or record.inserted_at.timestamp() > self._last_patch:
            return 0
        gap_s = min(record.inserted_at.timestamp() - self._reached, TASK_DELAY_S)
        delay_s = self._reached_at + gap_s - monotonic()
        return delay_s if delay_s > 0 and self._has_work() else 0

    def _has_work(self) -> bool:
        activity = self._activity
        if all(get_awaited(task) in self._idle for task in activity.list_unblocked()):
            return False
        find = activity.find_busy if monotonic() < self._background_until else activity.find_needed
        if find(with_timeouts=False):
            return True
        self._idle = WeakSet(filter(None, map(get_awaited, activity.list_unblocked())))
        return False
