"""Instants as a project's code gives and takes them."""

from __future__ import annotations

from datetime import datetime

from django.conf import settings
from django.utils.timezone import get_default_timezone, is_naive, make_aware, make_naive


def zoned(instant: datetime) -> datetime | None:
    """The instant with its time zone; without ``USE_TZ`` a naive one is local time, as ``timezone.now()`` is.

    ``None`` for one whose zone nobody can know.
    """
    if not is_naive(instant):
        return instant
    return None if settings.USE_TZ else make_aware(instant, get_default_timezone())


def as_projects(instant: datetime) -> datetime:
    """An aware instant as ``timezone.now()`` would give it: without ``USE_TZ`` naive, in local time."""
    return instant if settings.USE_TZ else make_naive(instant, get_default_timezone())
