"""Convert Celery's schedule objects to schedule expressions."""

import re
from collections.abc import Collection
from contextlib import suppress
from itertools import groupby
from typing import Any

from celery import schedules
from celery.utils.time import timezone
from django.conf import settings

from django_belay.exceptions import InvalidCron
from django_belay.parsing.cron import parse_schedule, to_expression
from django_belay.parsing.cron.wall_clock import BOTH_DAYS


def find_timing(schedule: Any) -> tuple[str, str | None] | None:
    """Return the expression and time zone of a Celery schedule, or ``None`` if no expression has its times."""
    with suppress(InvalidCron):
        parse_schedule(*(timing := convert_timing(schedule)))
        return timing
    return None


def describe_timing(schedule: Any) -> str:
    """Return a description of any Celery schedule that is the same in every process."""
    text = re.sub(r"( object)? at 0x\w+", "", repr(schedule))
    return " ".join(text.strip().strip("<>").split())


def convert_timing(schedule: Any) -> tuple[str, str | None]:
    """Return the expression and time zone of a Celery schedule, or raise ``InvalidCron``."""
    # A subclass can override is_due(), so its times are unknown.
    if type(schedule) is schedules.schedule and not schedule.relative:
        return to_expression(schedule.run_every), None
    if type(schedule) is schedules.crontab or type(schedule).__module__ == "django_celery_beat.tzcrontab":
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
