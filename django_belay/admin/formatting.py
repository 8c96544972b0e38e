"""Localized formatting of numbers, durations, timestamps and status badges."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final

from django.utils import formats
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext, pgettext

from django_belay._api.formatting import format_dollars, format_number
from django_belay._api.timezones import to_local
from django_belay.explanation.requests import label_point
from django_belay.explanation.states import DELAYS, get_display_state, get_label
from django_belay.explanation.style import Style
from django_belay.explanation.times import format_relative, is_infinite
from django_belay.models import JobState
from django_belay.schedules import Schedule

from .payload import format_name, sanitize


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


def format_time(timestamp: datetime | None, now: datetime) -> SafeString | str:
    """Format the time of day, including the date unless it is today."""
    if timestamp is None:
        return ""
    if is_infinite(timestamp):
        return _("never")
    local, today = to_local(timestamp), to_local(now)
    text = formats.localize_input(local.time())  # The display formats omit seconds.
    if local.date() != today.date():
        format_name = "MONTH_DAY_FORMAT" if local.year == today.year else "DATE_FORMAT"
        text = f"{formats.date_format(local, format_name)}, {text}"
    return time_tag(text, local)


def time_tag(text: str, timestamp: datetime) -> SafeString:
    """Wrap ``text`` in a ``<time>`` element whose tooltip is the exact timestamp."""
    local = to_local(timestamp)
    exact = local.isoformat(sep=" ", timespec="milliseconds")
    return format_html('<time datetime="{}" title="{}">{}</time>', local.isoformat(), exact, text)


def format_timestamp(timestamp: datetime, now: datetime) -> SafeString | str:
    """Format a timestamp as both absolute and relative time, such as ``14:03:21 (in 2 h)``."""
    if is_infinite(timestamp):
        return _("never")
    return format_html("{} ({})", format_time(timestamp, now), format_relative(timestamp, now))


class HtmlStyle(Style):
    """The style of the admin's sentences. Values are escaped."""

    def format(self, template: str, /, **values: object) -> str:
        return format_html(template, **values)

    def join(self, separator: str, parts: Iterable[str]) -> str:
        return format_html_join(separator, "{}", ((part,) for part in parts))

    def text(self, text: str | None) -> str:
        return sanitize(text)

    def name(self, name: str) -> str:
        return format_name(label_point(name))  # Only a command needs the stored name.

    def timestamp(self, timestamp: datetime, now: datetime) -> str:
        return format_timestamp(timestamp, now)


HTML: Final = HtmlStyle()


def get_member_name(job: Any) -> str:
    """Return a workflow member's name, unless it has none or only the number that a batch gives it."""
    return str(job.wf_name if job.wf_name and not job.wf_name.isdigit() else job)


def state_badge(state: str) -> SafeString:
    """Render a stored state or a display state as a colored badge."""
    if state in DELAYS:
        return tone_badge("still" if state == "scheduled" else "wait", get_label(state))
    css_name = state if state in JobState.values else "unknown"
    return format_html('<span class="belay-state belay-{}">{}</span>', css_name, get_label(state))


def job_badge(job: Any) -> SafeString:
    """Render the state of a job that may have the annotations ``display_state`` and ``has_continued``."""
    if getattr(job, "has_continued", False):
        return tone_badge("still", pgettext("job state", "continued"))
    return state_badge(get_display_state(job))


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
