"""Convert Celery's schedule objects to schedule expressions."""

from __future__ import annotations

from collections.abc import Collection
from itertools import groupby
from typing import Any

from celery import schedules
from celery.utils.time import timezone
from django.conf import settings

from django_belay.contract.cron import to_expression
from django_belay.contract.cron.wall_clock import BOTH_DAYS
from django_belay.exceptions import InvalidCron


def convert_timing(schedule: Any) -> tuple[str, str | None]:
    """Return the expression and time zone of a Celery schedule, or raise ``InvalidCron``."""
    # A subclass can override is_due(), so its times are unknown.
    if type(schedule) is schedules.schedule:
        return to_expression(schedule.run_every), None
    if type(schedule) is schedules.crontab:
        # Django sets the process's local time zone to TIME_ZONE.
        zone = settings.TIME_ZONE if schedule.tz is timezone.local else str(schedule.tz)
        return _format_crontab(schedule), zone
    raise InvalidCron(f"Only crontabs and intervals are supported, not {type(schedule).__name__}.")


def _format_crontab(crontab: schedules.crontab) -> str:
    """Format the values that Celery parsed, because its syntax differs from cron's."""
    minute = _format_field(crontab.minute, 60)
    hour = _format_field(crontab.hour, 24)
    day = _format_field(crontab.day_of_month, 31)
    month = _format_field(crontab.month_of_year, 12)
    weekday = _format_field(crontab.day_of_week, 7)
    if day != "*" and weekday != "*":
        weekday = BOTH_DAYS + weekday
    # A step is easier to read, but with specific hours it would change the daylight saving behavior.
    if hour == "*":
        steps = (f"*/{step}" for step in range(2, 31) if crontab.minute == set(range(0, 60, step)))
        minute = next(steps, minute)
    return f"{minute} {hour} {day} {month} {weekday}"


def _format_field(values: Collection[int], size: int) -> str:
    if len(values) == size:
        return "*"
    groups = groupby(enumerate(sorted(values)), key=lambda item: item[1] - item[0])
    runs = ([value for _, value in group] for _, group in groups)
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
