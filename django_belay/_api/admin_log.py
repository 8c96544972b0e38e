"""Django's admin log, which records who acted on a job but holds no payloads."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from .timezones import to_project_time, to_utc


def add_entries(user_id: Any, rows: Iterable[Any], message: str, *, at: datetime) -> None:
    """Log a change to each row. ``at`` is when the action began, so that its entry precedes its effects."""
    from django.contrib.admin.models import CHANGE, LogEntry  # The admin is optional.

    entries = LogEntry.objects.log_actions(user_id, rows, CHANGE, message)
    LogEntry.objects.filter(pk__in=[entry.pk for entry in entries]).update(
        action_time=to_project_time(to_utc(at))
    )
