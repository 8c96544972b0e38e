"""Localized formatting of numbers and durations."""

from collections.abc import Iterable
from datetime import timedelta
from decimal import Decimal
from typing import Final, Self

from django.utils import formats
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_belay.contract.money import to_dollars

_UNITS: Final = (
    # Translators: Abbreviation of "days".
    (86_400, gettext_lazy("%(count)s d")),
    # Translators: Abbreviation of "hours".
    (3_600, gettext_lazy("%(count)s h")),
    # Translators: Abbreviation of "minutes".
    (60, gettext_lazy("%(count)s min")),
    # Translators: Abbreviation of "seconds".
    (1, gettext_lazy("%(count)s s")),
)


class DisplayCount(int):
    """A count that works with ``ngettext()`` and renders localized, with a "+" if it is a lower bound."""

    has_more: bool

    def __new__(cls, count: int, *, has_more: bool = False) -> Self:
        instance = super().__new__(cls, count)
        instance.has_more = has_more
        return instance

    @classmethod
    def add_up(cls, counts: Iterable[DisplayCount]) -> Self:
        """Return the sum, which is a lower bound if any of the counts is."""
        parts = list(counts)
        return cls(sum(parts), has_more=any(part.has_more for part in parts))

    def __str__(self) -> str:
        return f"{format_number(int(self))}+" if self.has_more else format_number(int(self))


def format_number(value: float | Decimal, *, places: int = 0) -> str:
    """Format a number with thousand separators, rounded to ``places`` decimal places."""
    if not isinstance(value, int):
        value = round(Decimal(value), places)  # number_format() truncates instead of rounding.
    return formats.number_format(value, places, force_grouping=True)


def format_dollars(micros: int) -> str:
    """Format micro-dollars as dollars with two decimal places, or up to six for amounts below one cent."""
    amount = to_dollars(micros)
    if not micros or abs(micros) >= 10_000:
        text = format_number(amount, places=2 if micros else 0)
    else:
        text = format_number(amount, places=6).rstrip("0")
    return _("$%(amount)s") % {"amount": text}


def format_duration(duration: timedelta | None) -> str:
    """Format a duration in at most two units, such as ``2 h 5 min`` or ``1.4 s``."""
    if duration is None:
        return ""
    seconds = abs(duration.total_seconds())
    if seconds < 1:
        # Translators: Abbreviation of "milliseconds".
        return _("%(count)s ms") % {"count": format_number(1000 * seconds)}
    if seconds < 60:
        return _("%(count)s s") % {"count": format_number(seconds, places=1)}
    parts: list[str] = []
    remaining = round(seconds)
    for size, unit in _UNITS:
        if remaining >= size and len(parts) < 2:
            parts.append(unit % {"count": format_number(remaining // size)})
            remaining %= size
        elif parts:
            break
    return " ".join(parts)


def format_seconds(seconds: float | None) -> str:
    return "" if seconds is None else format_duration(timedelta(seconds=seconds))
