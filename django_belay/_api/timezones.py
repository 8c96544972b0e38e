"""Convert datetimes according to the project's ``USE_TZ`` setting."""

from __future__ import annotations

from datetime import datetime

from django.conf import settings
from django.utils.timezone import get_default_timezone, is_naive, make_aware, make_naive

MUST_BE_AWARE = "must be an aware datetime. Use django.utils.timezone.now() or make_aware()."


def to_aware(value: datetime) -> datetime | None:
    """Return ``value`` as an aware datetime, or ``None`` if it is naive and ``USE_TZ`` is on."""
    if not is_naive(value):
        return value
    return None if settings.USE_TZ else make_aware(value, get_default_timezone())


def to_project_time(value: datetime) -> datetime:
    """Convert an aware datetime to naive local time if ``USE_TZ`` is off, to match ``timezone.now()``."""
    return value if settings.USE_TZ else make_naive(value, get_default_timezone())
