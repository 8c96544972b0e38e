"""Run schedules in tests."""

from __future__ import annotations

from django_belay import schedules
from django_belay.db import storage_for_client
from django_belay.handles import JobHandle


class Crons:
    """A scheduler that a test triggers manually, for both stored schedules and those in the settings.

    Create it before advancing the clock, because it ignores earlier slots.
    """

    def __init__(self) -> None:
        self._scheduler = schedules.make_scheduler(storage_for_client().storage)
        self._scheduler.fire_due()

    def fire(self) -> list[JobHandle]:
        """Enqueue the jobs that have become due, subject to ``catch_up``, and return their handles."""
        return [JobHandle.of_inserted(fired.inserted) for fired in self._scheduler.fire_due()]
