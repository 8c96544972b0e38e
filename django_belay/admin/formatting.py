"""Localized formatting of numbers, durations, timestamps and status badges."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from django.utils import formats, timezone
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext, pgettext

from django_belay import conf
from django_belay._api.formatting import format_duration, format_number
from django_belay._api.timezones import to_project_time
from django_belay.contract.job import JSON
from django_belay.contract.money import to_dollars
from django_belay.fields import EARLIEST, LATEST
from django_belay.models import JobState
from django_belay.records.wait_record import parse_utc_timestamp
from django_belay.schedules import Schedule


def format_dollars(micros: int) -> str:
    """Format micro-dollars as dollars with two decimal places, or up to six for amounts below one cent."""
    amount = to_dollars(micros)
    if not micros or abs(micros) >= 10_000:
        text = format_number(amount, places=2 if micros else 0)
    else:
        text = format_number(amount, places=6).rstrip("0")
    return _("$%(amount)s") % {"amount": text}


def format_cost(micros: int | None) -> str:
    """Format a cost in dollars, or return an empty string if there is no cost."""
    return format_dollars(micros) if micros else ""


def format_tokens(count: int) -> str:
    """Format a token count, or return an empty string for zero."""
    return (
        ngettext("%(count)s token", "%(count)s tokens", count) % {"count": format_number(count)}
        if count
        else ""
    )


def get_now() -> datetime:
    """Return the current time for comparison with model fields (naive if ``USE_TZ`` is off)."""
    return to_project_time(conf.clock().now())


def parse_timestamp(text: JSON) -> datetime | None:
    """Parse a timestamp stored in a payload. Return ``None`` if it is invalid or out of range."""
    parsed = parse_utc_timestamp(text)
    return None if parsed is None or not EARLIEST < parsed < LATEST else to_project_time(parsed)


def is_infinite(timestamp: datetime) -> bool:
    """Return whether the timestamp was clamped from ``infinity`` or a date too late for Python."""
    return timestamp.year >= LATEST.year


def format_time(timestamp: datetime | None, now: datetime) -> SafeString | str:
    """Format the time of day, including the date unless it is today."""
    if timestamp is None:
        return ""
    if is_infinite(timestamp):
        return _("never")
    local, today = (timezone.localtime(at) if timezone.is_aware(at) else at for at in (timestamp, now))
    text = formats.localize_input(local.time())  # The display formats omit seconds.
    if local.date() != today.date():
        format_name = "MONTH_DAY_FORMAT" if local.year == today.year else "DATE_FORMAT"
        text = f"{formats.date_format(local, format_name)}, {text}"
    return time_tag(text, local)


def time_tag(text: str, timestamp: datetime) -> SafeString:
    """Wrap ``text`` in a ``<time>`` element whose tooltip is the exact timestamp."""
    local = timezone.localtime(timestamp) if timezone.is_aware(timestamp) else timestamp
    exact = local.isoformat(sep=" ", timespec="milliseconds")
    return format_html('<time datetime="{}" title="{}">{}</time>', local.isoformat(), exact, text)


def format_relative(timestamp: datetime | None, now: datetime) -> str:
    """Format a timestamp relative to ``now``, such as ``5 min ago`` or ``in 2 h``."""
    if timestamp is None:
        return ""
    # Without USE_TZ, model fields hold naive local times.
    timestamp, now = (timezone.make_aware(at) if timezone.is_naive(at) else at for at in (timestamp, now))
    text = _("%(duration)s ago") if timestamp <= now else _("in %(duration)s")
    return text % {"duration": format_duration(now - timestamp)}


def format_elapsed(job: Any, now: datetime) -> str:
    """Format the time from a job's first start to its finish, or to now if it is running. Waits count."""
    if job.started_at is None or not (job.finished_at or job.state == "running"):
        return ""
    return format_duration((job.finished_at or now) - job.started_at)


def format_timestamp(timestamp: datetime, now: datetime) -> SafeString | str:
    """Format a timestamp as both absolute and relative time, such as ``14:03:21 (in 2 h)``."""
    if is_infinite(timestamp):
        return _("never")
    return format_html("{} ({})", format_time(timestamp, now), format_relative(timestamp, now))


def state_badge(state: str) -> SafeString:
    """Render a job state as a colored badge."""
    known = state in JobState.values
    label = JobState(state).label if known else state
    return format_html('<span class="belay-state belay-{}">{}</span>', state if known else "unknown", label)


def job_badge(job: Any) -> SafeString:
    """Render the state of a job that may have the annotations ``is_retrying`` and ``has_continued``."""
    if getattr(job, "has_continued", False):
        return tone_badge("still", pgettext("job state", "continued"))
    if getattr(job, "is_retrying", False):
        return tone_badge("wait", pgettext("job state", "retrying"))
    return state_badge(job.state)


def tone_badge(tone: str, label: str) -> SafeString:
    """Render a badge in the color of the CSS class ``belay-tone-<tone>``."""
    return format_html('<span class="belay-state belay-tone-{}">{}</span>', tone, label)


def schedule_badge(schedule: Schedule) -> SafeString:
    if schedule.problem is not None:
        return format_html('<span class="belay-state belay-failed">{}</span>', _("invalid"))
    if schedule.paused:
        return format_html('<span class="belay-state belay-paused">{}</span>', _("paused"))
    return format_html('<span class="belay-state">{}</span>', _("active"))


def schedule_expression(schedule: Schedule) -> SafeString:
    """Render a schedule's cron expression and time zone."""
    return format_html("<code>{}</code> {}", schedule.expression, schedule.timezone)


def with_problem(text: str, problem: str) -> str:
    """Return ``text``, followed by ``problem`` styled as an error if there is one."""
    return format_html('{} <span class="belay-error">{}</span>', text, problem) if problem else text
