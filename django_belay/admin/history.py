"""Who did what: entries in the histories of jobs, queues and schedules."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, Final

from django.conf import settings
from django.contrib.admin.models import CHANGE, LogEntry
from django.db.models import Max, QuerySet
from django.http import HttpRequest
from django.utils import translation

from .job_query import SKEW

#: Entries, evenly spread, whose times say where to begin.
PROBES: Final = 100


def entries_since(entries: QuerySet[LogEntry], instant: datetime) -> QuerySet[LogEntry]:
    """Those of the entries that were made since an instant, and few others.

    Django has an index neither for what an entry is about nor for its time. But ids rise with time: of a
    million entries only those are read that are younger than the job in question.
    """
    newest = LogEntry.objects.aggregate(pk=Max("pk"))["pk"] or 0
    probes = LogEntry.objects.filter(pk__in=range(1, newest, newest // PROBES + 1))
    earlier = probes.filter(action_time__lt=instant - SKEW).aggregate(pk=Max("pk"))["pk"] or 0
    return entries.filter(pk__gt=earlier)


def log(request: HttpRequest, rows: Sequence[Any], say: Callable[[], str]) -> None:
    """An entry for each row, in the site's language: others will read it."""
    if not rows:
        return
    with translation.override(settings.LANGUAGE_CODE):
        said = say()
    LogEntry.objects.log_actions(request.user.pk, rows, CHANGE, said)  # type: ignore[arg-type]
