"""Django's admin log, which records who acted on a job but holds no payloads."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final

from django.apps import apps

#: Earlier versions appended a cancel reason to the message. Their French text has two forms.
_REASON: Final = re.compile(
    r"(Cancelled(?: through MCP)?\.|Abgebrochen\.|Annulée?\.|İptal edildi\.) (?:Reason|Grund|Motif\s|Neden): "
)


def add_entries(user_id: Any, rows: Iterable[Any], message: str, *, at: datetime) -> None:
    """Log a change to each row. ``at`` is when the action began, so that its entry precedes its effects."""
    from django.contrib.admin.models import CHANGE, LogEntry  # The admin is optional.

    entries = LogEntry.objects.log_actions(user_id, rows, CHANGE, message)
    LogEntry.objects.filter(pk__in=[entry.pk for entry in entries]).update(action_time=at)


def remove_reason(message: str) -> str:
    """Return a log message without the cancel reason that an earlier version put in it."""
    return match[1] if (match := _REASON.match(message)) else message


def erase_reasons(job_ids: Iterable[int]) -> None:
    """Remove the cancel reasons from the log entries of jobs."""
    if not apps.is_installed("django.contrib.admin"):
        return
    entries = apps.get_model("admin", "LogEntry").objects
    of_jobs = entries.filter(content_type__app_label="belay", object_id__in=[str(pk) for pk in job_ids])
    for pk, message in list(of_jobs.filter(content_type__model="job").values_list("pk", "change_message")):
        if (rest := remove_reason(message)) != message:
            entries.filter(pk=pk).update(change_message=rest)
