"""Reading and writing the admin log entries of jobs, queues and schedules."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, Final

from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.db.models import Max, QuerySet
from django.http import HttpRequest
from django.utils import timezone, translation

from django_belay._api import admin_log
from django_belay._api.timezones import to_project_time, to_utc

from .job_query import MAX_SKEW

#: Number of evenly spaced log entries sampled to find a starting ID.
PROBES: Final = 100


def entries_since(entries: QuerySet[LogEntry], timestamp: datetime) -> QuerySet[LogEntry]:
    """Narrow ``entries`` to those created since ``timestamp``. Some older entries may remain.

    ``LogEntry`` has no index on the object or the time. IDs increase over time, so a lower bound on the
    primary key avoids scanning the whole table.
    """
    newest = LogEntry.objects.aggregate(pk=Max("pk"))["pk"] or 0
    probes = LogEntry.objects.filter(pk__in=range(1, newest, newest // PROBES + 1))
    before = to_project_time(to_utc(timestamp) - MAX_SKEW)
    earlier = probes.filter(action_time__lt=before).aggregate(pk=Max("pk"))["pk"] or 0
    return entries.filter(pk__gt=earlier)


def log_changes(
    request: HttpRequest, rows: Sequence[Any], get_message: Callable[[], str], *, at: datetime | None = None
) -> None:
    """Add a log entry for each row, in the site's default language because other users will read it.

    The message must not contain a payload, such as text that the user typed. ``at`` is when the action began.
    """
    if not rows:
        return
    with translation.override(settings.LANGUAGE_CODE):
        message = get_message()
    admin_log.add_entries(request.user.pk, rows, message, at=at or timezone.now())
