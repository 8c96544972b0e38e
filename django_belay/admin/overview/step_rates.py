"""The overview's table of the rate limits of steps."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_belay._api.formatting import format_duration, format_number
from django_belay._api.step_rates import lift_pause
from django_belay.admin.formatting import time_tag, tone_badge
from django_belay.admin.object_actions import ObjectAction, Result
from django_belay.admin.payload import sanitize
from django_belay.contract.admission import Rate
from django_belay.explanation.times import format_relative
from django_belay.problems.metrics import Metrics
from django_belay.problems.step_rates import RateUsage


def _lift(name: str, data: dict[str, Any]) -> Result:
    if not lift_pause(name):
        return Result(_("The rate limit is not paused."))
    return Result.logged(_("Pause lifted."), gettext_lazy("Pause lifted."))


RATE_ACTIONS: Final[Sequence[ObjectAction]] = (
    ObjectAction(
        name="lift",
        label=gettext_lazy("Lift pause"),
        permission="change_queue",
        title=gettext_lazy("Lift the pause of rate limit %(name)s"),
        description=gettext_lazy(
            "The waiting jobs of all keys will continue. A job that raised RetryAfter keeps its own delay "
            "unless you reschedule it."
        ),
        perform=_lift,
    ),
)


def get_rate_rows(
    metrics: Metrics, render_buttons: Callable[[str, Sequence[str]], str]
) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield a row of ``table.html`` for each limit."""
    now = metrics.now
    for usage in metrics.step_rates:
        buttons = render_buttons(usage.name, ["lift"]) if usage.paused_keys else ""
        cells = {
            _("Calls"): format_html_join(
                "", "<div>{}</div> ", ([_render_calls(*one)] for one in usage.used.items())
            ),
            _("Waiting jobs"): format_number(usage.waiting),
            _("Backlog"): format_duration(usage.backlog) if usage.backlog else "-",
            _("Pause ends"): format_html("{}{}", _render_time(usage.paused_until, now), buttons),
        }
        yield format_html("{} {}", sanitize(usage.name), _render_badge(usage)), cells


def _render_calls(rate: Rate, used: int) -> str:
    text = _("%(used)s of %(max)s per %(period)s s")
    if rate.per_key:
        text = _("Busiest key: %(used)s of %(max)s per %(period)s s")
    numbers = {"used": used, "max": rate.allowed, "period": rate.period_s}
    return format_html(
        '<span class="belay-use"><meter value="{}" max="{}" aria-hidden="true"></meter> {}</span>',
        used,
        rate.allowed,
        text % {name: format_number(number) for name, number in numbers.items()},
    )


def _render_time(at: datetime | None, now: datetime) -> str:
    return "-" if at is None else time_tag(format_relative(at, now), at)


def _render_badge(usage: RateUsage) -> str:
    if not usage.paused_keys:
        return ""
    keys = _("paused keys: %(number)s") % {"number": format_number(usage.paused_keys)}
    return tone_badge("wait", keys if usage.per_key else _("paused"))
