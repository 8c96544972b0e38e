"""Convert times between the package and a project, which may have ``USE_TZ`` off.

The package computes only with aware times, such as ``conf.clock().now()``. Without ``USE_TZ``, models and the project's
code hold naive local times, which repeat or skip an hour when the clocks change. So a time that is read from a model
goes through ``to_utc()`` before it is compared, subtracted or passed to the storage. Filters on our models accept
aware times in every project.
"""

from datetime import UTC, datetime, timedelta
from typing import overload

from django.conf import settings
from django.utils.timezone import get_default_timezone, is_naive, localtime, make_aware, make_naive

from django_belay.exceptions import InvalidCron
from django_belay.parsing.cron import Schedule, parse_schedule

MUST_BE_AWARE = "must be an aware datetime. Use django.utils.timezone.now() or make_aware()."


def is_project_in_utc() -> bool:
    """Return whether ``TIME_ZONE`` is UTC, under any of its names. Only a fixed zone has an offset without a date."""
    return not settings.TIME_ZONE or get_default_timezone().utcoffset(None) == timedelta(0)


def require_zone(expression: str, timezone: str | None) -> None:
    """Raise ``InvalidCron`` if a schedule without a time zone could mean either UTC or ``TIME_ZONE``."""
    schedule = parse_schedule(expression)
    if not timezone and isinstance(schedule, Schedule) and schedule.is_local and not is_project_in_utc():
        raise InvalidCron(
            f"A schedule at {expression!r:.80} needs a timezone, because TIME_ZONE is not UTC. Use "
            f"{settings.TIME_ZONE!r} for local time, or 'UTC' to keep the times of an existing schedule."
        )


def to_aware(value: datetime) -> datetime | None:
    """Return a caller's argument as an aware datetime, or ``None`` if it is naive and ``USE_TZ`` is on."""
    if not is_naive(value):
        return value
    return None if settings.USE_TZ else make_aware(value, get_default_timezone())


@overload
def to_utc(value: datetime) -> datetime: ...
@overload
def to_utc(value: datetime | None) -> datetime | None: ...
def to_utc(value: datetime | None) -> datetime | None:
    """Convert a model's time, or any aware datetime, to UTC."""
    if value is None:
        return None
    try:
        return (make_aware(value, get_default_timezone()) if is_naive(value) else value).astimezone(UTC)
    except OverflowError:
        return value.replace(tzinfo=UTC)


def to_project_time(value: datetime) -> datetime:
    """Convert an aware datetime to naive local time if ``USE_TZ`` is off, to match ``timezone.now()``."""
    if settings.USE_TZ:
        return value
    try:
        return make_naive(value, get_default_timezone())
    except OverflowError:  # The storage reads an infinite timestamp as the first or last datetime.
        return value.replace(tzinfo=None)


def to_local(value: datetime) -> datetime:
    """Convert a time to the zone in which Django shows times. Without ``USE_TZ``, it ignores the active zone."""
    return localtime(to_utc(value), None if settings.USE_TZ else get_default_timezone())
