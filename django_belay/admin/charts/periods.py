"""The periods that the history page offers, divided into slots in the current time zone."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta
from typing import Final

from django.utils import formats, timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

PERIODS: Final = {
    "hour": gettext_lazy("Last hour"),
    "day": gettext_lazy("Last 24 hours"),
    "yesterday": gettext_lazy("Yesterday"),
    "month": gettext_lazy("Last 30 days"),
}
DEFAULT_PERIOD: Final = "day"

_MINUTE: Final = timedelta(minutes=1)
_HOUR: Final = timedelta(hours=1)


@dataclass(frozen=True, slots=True)
class Slots:
    """Consecutive time ranges.

    Attributes:
        edges: The start of each slot, followed by the end of the last one.
        unit: Describes the length of a slot, as in "per hour".
        labels: The name of each slot.
        ticks: Short labels for the time axis, by slot number.
    """

    edges: list[datetime]
    unit: str
    labels: list[str]
    ticks: dict[int, str]


def get_slots(period: str, now: datetime) -> Slots:
    """Divide one of ``PERIODS`` into slots. Except for yesterday, the last slot is still in progress."""
    local = timezone.localtime(now)
    if period == "month":
        edges = [midnight(now, days) for days in range(-29, 2)]
        days = [timezone.localtime(edge) for edge in edges[:-1]]
        ticks = {number: formats.date_format(days[number], _short_date()) for number in range(1, 30, 7)}
        return Slots(edges, _("per day"), [formats.date_format(day) for day in days], ticks)
    if period == "hour":
        start = local.replace(second=0, microsecond=0).astimezone(UTC) - 59 * _MINUTE
        return _divide(start, start + _HOUR, _MINUTE, _("per minute"), tick_minutes=15)
    if period == "yesterday":
        start, end = midnight(now, -1), midnight(now, 0)
    else:
        start = local.replace(minute=0, second=0, microsecond=0).astimezone(UTC) - 23 * _HOUR
        end = start + 24 * _HOUR
    return _divide(start, end, _HOUR, _("per hour"), tick_minutes=360)


def midnight(now: datetime, days: int) -> datetime:
    """Return the start of the calendar day that is ``days`` after today, in UTC."""
    day = timezone.localdate(now) + timedelta(days=days)
    return datetime.combine(day, time(), timezone.get_current_timezone()).astimezone(UTC)


def _divide(start: datetime, end: datetime, size: timedelta, unit: str, *, tick_minutes: int) -> Slots:
    starts = [start + number * size for number in range(-((start - end) // size))]
    times = [timezone.localtime(edge) for edge in starts]
    labels = [f"{formats.date_format(at, _short_date())}, {at:%H:%M}" for at in times]
    ticks = {
        number: f"{at:%H:%M}"
        for number, at in enumerate(times)
        if (at.hour * 60 + at.minute) % tick_minutes == 0
    }
    return Slots([*starts, end], unit, labels, ticks)


def _short_date() -> str:
    # Translators: A date format for a chart's axis, such as "Jan 5". See Django's "date" template filter.
    return _("M j")
