"""Decide which scheduled times (slots) to enqueue now, including catch-up after downtime (§8.5)."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Literal, TypeAlias

from django_belay.contract.cron import Schedule
from django_belay.contract.cron.interval import Interval

CatchUp: TypeAlias = Literal["latest", "all", "none"]

CATCH_UP: tuple[CatchUp, ...] = ("latest", "all", "none")

#: Missed slots older than this are not caught up.
MAX_AGE = timedelta(days=7)
#: The maximum number of missed slots per schedule that the ``all`` policy enqueues.
MAX_CAUGHT_UP = 100


def due_slots(
    schedule: Schedule | Interval,
    *,
    since: datetime,
    on_time_since: datetime,
    now: datetime,
    catch_up: CatchUp,
) -> list[datetime]:
    """Return the scheduled times (slots) to enqueue now, oldest first.

    Args:
        since: The newest slot already handled. Only later slots are considered.
        on_time_since: Slots after this time are always included. Earlier slots count as missed, as
            do all but the newest slot of an interval, so that a short interval does not fire in bursts.
        catch_up: The policy for missed slots. ``all`` includes the newest ``MAX_CAUGHT_UP``, ``latest``
            includes the newest unless another slot is on time, and ``none`` skips them.
    """
    since = max(since, now - MAX_AGE)
    if isinstance(schedule, Interval):
        on_time_since = max(on_time_since, now - schedule.every)
    on_time: list[datetime] = []
    missed: list[datetime] = []
    for slot in schedule.until(now):
        if slot <= since:
            break
        if slot > on_time_since:
            on_time.append(slot)
        elif len(missed) < {"all": MAX_CAUGHT_UP, "latest": 0 if on_time else 1, "none": 0}[catch_up]:
            missed.append(slot)
        else:
            break
    return [*reversed(missed), *reversed(on_time)]
