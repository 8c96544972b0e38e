"""Search the line of a step's limit, for a supervisor, for ``drain()`` and for a call that has freed a running unit."""

from collections.abc import Collection
from datetime import datetime, timedelta

from django_belay.engine.services import Services
from django_belay.records.step_limits import StepLimit


def search_line(
    services: Services, limit: StepLimit, skipped: Collection[str], lead: timedelta
) -> datetime | None:
    """Wake the jobs that the limit has room for within ``lead``. Return when a full limit will next have room."""
    while True:
        now = services.clock.now()
        room_at = services.storage.wake_step_waiters(
            limit, skipped=list(skipped), weights=services.queues.weights, lead=lead, now=now
        )
        if room_at is None or room_at > now:
            return room_at
