"""Reading and writing the admin log entries of jobs, queues and schedules."""

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import Any, Final

from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.db.models import Max, QuerySet
from django.http import HttpRequest
from django.utils import timezone, translation
from django.utils.translation import gettext as _
from django.utils.translation import gettext_noop

from django_belay._api import admin_log, legacy
from django_belay._api.timezones import to_project_time, to_utc

from .job_query import MAX_SKEW

#: Number of evenly spaced log entries sampled to find a starting ID.
PROBES: Final = 100

_CANCELLED: Final = (
    gettext_noop("Cancelled."),
    gettext_noop("Cancellation requested."),
    "Cancelled through MCP.",
    "Cancellation requested through MCP.",
)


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


def translate_messages(templates: Iterable[str]) -> set[str]:
    """Return the forms in which messages may have been logged: in English and in the site's language."""
    with translation.override(settings.LANGUAGE_CODE):
        return {text for template in templates for text in (template, _(template))}


def prepare_entries(job: Any, entries: Iterable[LogEntry], *, with_payloads: bool) -> None:
    """Change a job's entries for display. Hide old cancel reasons, and don't call a job cancelled that wasn't."""
    is_pending = job.cancel_requested and job.state != "cancelled"
    cancellations = translate_messages(_CANCELLED) if is_pending else set()
    for entry in entries:
        message = legacy.remove_reason(entry.change_message)
        # An entry from before the job last became due is about an earlier run.
        if message in cancellations and entry.action_time >= (job.ready_at or job.inserted_at):
            is_late = job.state == "succeeded"
            entry.change_message = (
                _("Cancellation requested, but too late.") if is_late else _("Cancellation requested.")
            )
        elif not with_payloads:
            entry.change_message = message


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
