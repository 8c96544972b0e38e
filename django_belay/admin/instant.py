"""Instants as the models give them, and as the desk's pages show them."""

from __future__ import annotations

from datetime import datetime

from django.utils import formats, timezone
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api.timezones import as_projects
from django_belay.contract.job import JSON
from django_belay.contract.wait_record import instant_of
from django_belay.fields import EARLIEST, LATEST

from .words import ago


def current() -> datetime:
    """Now, to be compared with the models' instants: naive where the project's are."""
    return as_projects(conf.clock().now())


def read(text: JSON) -> datetime | None:
    """The instant that a text within a payload names; ``None`` for anything else."""
    found = instant_of(text)
    return None if found is None or not EARLIEST < found < LATEST else as_projects(found)


def is_endless(instant: datetime) -> bool:
    """Whether it stands for ``infinity``, or for what no calendar holds."""
    return instant.year >= LATEST.year


def clock_time(instant: datetime | None, now: datetime) -> SafeString | str:
    """The time of day, with the day where it is not today's."""
    if instant is None:
        return ""
    if is_endless(instant):
        return _("never")
    local, today = (timezone.localtime(at) if timezone.is_aware(at) else at for at in (instant, now))
    text = formats.localize_input(local.time())  # the formats for display leave out the seconds
    if local.date() != today.date():
        form = "MONTH_DAY_FORMAT" if local.year == today.year else "DATE_FORMAT"
        text = f"{formats.date_format(local, form)}, {text}"
    return marked(text, local)


def marked(text: str, instant: datetime) -> SafeString:
    """What is said of an instant, with the instant itself for who points at it."""
    local = timezone.localtime(instant) if timezone.is_aware(instant) else instant
    exact = local.isoformat(sep=" ", timespec="milliseconds")
    return format_html('<time datetime="{}" title="{}">{}</time>', local.isoformat(), exact, text)


def with_distance(instant: datetime, now: datetime) -> SafeString | str:
    """The time, and how far off it is: ``14:03:21 (in 2 h)``."""
    if is_endless(instant):
        return _("never")
    return format_html("{} ({})", clock_time(instant, now), ago(instant, now))
