"""Numbers, spans, money and tokens as the reader's language writes them; sizes are Django's ``filesizeformat``."""

from __future__ import annotations

from datetime import datetime, timedelta
from decimal import Decimal
from typing import Final, Self

from django.utils import formats, timezone
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.timezone import is_naive, make_aware
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_belay import conf
from django_belay._api.timezones import as_projects
from django_belay.contract.job import JSON
from django_belay.contract.money import to_dollars
from django_belay.contract.wait_record import instant_of
from django_belay.fields import EARLIEST, LATEST
from django_belay.models import JobState

_UNITS: Final = (
    # Translators: a span of days, as short as it is understood
    (86_400, gettext_lazy("%(count)s d")),
    # Translators: hours
    (3_600, gettext_lazy("%(count)s h")),
    # Translators: minutes
    (60, gettext_lazy("%(count)s min")),
    # Translators: seconds
    (1, gettext_lazy("%(count)s s")),
)


class Amount(int):
    """A number of things within a sentence, which goes by it; with a plus where there may be more."""

    is_more: bool

    def __new__(cls, count: int, *, is_more: bool = False) -> Self:
        found = super().__new__(cls, count)
        found.is_more = is_more
        return found

    def __str__(self) -> str:
        return f"{number(int(self))}+" if self.is_more else number(int(self))


def number(value: float | Decimal, *, places: int = 0) -> str:
    """A number with its thousands set apart, rounded to so many decimal places."""
    if not isinstance(value, int):
        value = round(Decimal(value), places)  # Django would cut it
    return formats.number_format(value, places, force_grouping=True)


def span(duration: timedelta | None) -> str:
    """A duration in its two largest units, such as ``2 h 5 min`` or ``1.4 s``."""
    if duration is None:
        return ""
    seconds = abs(duration.total_seconds())
    if seconds < 1:
        # Translators: milliseconds
        return _("%(count)s ms") % {"count": number(1000 * seconds)}
    if seconds < 60:
        return _("%(count)s s") % {"count": number(seconds, places=1)}
    parts: list[str] = []
    left = round(seconds)
    for size, unit in _UNITS:
        if left >= size and len(parts) < 2:
            parts.append(unit % {"count": number(left // size)})
            left %= size
        elif parts:
            break
    return " ".join(parts)


def dollars(micros: int) -> str:
    """Micro-dollars as money, in cents or as finely as it takes."""
    amount = to_dollars(micros)
    if not micros or abs(micros) >= 10_000:
        shown = number(amount, places=2 if micros else 0)
    else:
        shown = number(amount, places=6).rstrip("0")
    return _("$%(amount)s") % {"amount": shown}


def spent(micros: int | None) -> str:
    """The same for what a job has cost; nothing where it was nothing."""
    return dollars(micros) if micros else ""


def tokens(count: int) -> str:
    """A number of tokens; nothing where there is none."""
    return ngettext("%(count)s token", "%(count)s tokens", count) % {"count": number(count)} if count else ""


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


def badge(state: str) -> SafeString:
    """A job's state as a label: a word first, a colour besides."""
    known = state in JobState.values
    label = JobState(state).label if known else state
    return format_html('<span class="belay-state belay-{}">{}</span>', state if known else "unknown", label)


def mark(tone: str, word: str) -> SafeString:
    """A label of how anything else stands; ``tone`` is its colour."""
    return format_html('<span class="belay-state belay-tone-{}">{}</span>', tone, word)


def with_problem(text: str, problem: str) -> str:
    """A text, and after it what is wrong, if anything is."""
    return format_html('{} <span class="belay-error">{}</span>', text, problem) if problem else text


def ago(instant: datetime | None, now: datetime) -> str:
    """How long ago something was, or in how long it will be."""
    if instant is None:
        return ""
    # Without USE_TZ the models give local time.
    instant, now = (make_aware(at) if is_naive(at) else at for at in (instant, now))
    text = span(now - instant)
    return _("%(span)s ago") % {"span": text} if instant <= now else _("in %(span)s") % {"span": text}
