"""Read and format timestamps."""

from datetime import datetime
from typing import Any

from django.utils.translation import gettext as _

from django_belay._api.formatting import format_duration
from django_belay._api.timezones import to_utc
from django_belay.contract.job import JSON
from django_belay.fields import EARLIEST, LATEST
from django_belay.records.wait_record import parse_utc_timestamp


def parse_timestamp(text: JSON) -> datetime | None:
    """Parse a timestamp stored in a payload. Return ``None`` if it is invalid or out of range."""
    parsed = parse_utc_timestamp(text)
    return None if parsed is None or not EARLIEST < parsed < LATEST else parsed


def is_infinite(timestamp: datetime) -> bool:
    """Return whether the timestamp was clamped from ``infinity`` or a date too late for Python."""
    return timestamp.year >= LATEST.year


def format_relative(timestamp: datetime | None, now: datetime) -> str:
    """Format a timestamp relative to ``now``, such as ``5 min ago`` or ``in 2 h``."""
    if timestamp is None:
        return ""
    timestamp = to_utc(timestamp)
    text = _("%(duration)s ago") if timestamp <= now else _("in %(duration)s")
    return text % {"duration": format_duration(now - timestamp)}


def format_elapsed(job: Any, now: datetime) -> str:
    """Format the time from a job's first start to its finish, or to now if it is running. Waits count."""
    if job.started_at is None or not (job.finished_at or job.state == "running"):
        return ""
    return format_duration(to_utc(job.finished_at or now) - to_utc(job.started_at))
