"""The overview's table of the rate limits of steps."""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_belay import conf
from django_belay._api.formatting import format_duration, format_number
from django_belay._api.step_rates import lift_pause
from django_belay.admin.formatting import time_tag, tone_badge
from django_belay.admin.object_actions import ObjectAction, Result
from django_belay.admin.urls import link, page_url
from django_belay.explanation.times import format_relative
from django_belay.problems.metrics import Metrics
from django_belay.problems.step_rates import RateUsage, describe_quota, format_units
from django_belay.records.quotas import Quota

from .caps import can_view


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
    request: HttpRequest, metrics: Metrics, render_buttons: Callable[[str, Sequence[str]], str]
) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield a row of ``table.html`` for each limit. The name of a cap leads to its page."""
    now = metrics.now
    for usage in metrics.step_rates:
        buttons = render_buttons(usage.name, ["lift"]) if usage.paused_keys else ""
        has_page = any(one.is_cap and can_view(request, one) for one in conf.get().rates.get(usage.name, ()))
        cells = {
            _("Usage"): format_html_join(
                "", "<div>{}</div> ", ([_render_use(usage, one)] for one in usage.used)
            ),
            _("Waiting jobs"): format_number(usage.waiting),
            _("Backlog"): format_duration(usage.backlog) if usage.backlog else "-",
            _("Pause ends"): format_html("{}{}", _render_time(usage.paused_until, now), buttons),
        }
        label = link(usage.name, page_url("overview_cap", usage.name) if has_page else "")
        yield format_html("{} {}", label, _render_badge(usage)), cells


def _render_use(usage: RateUsage, quota: Quota) -> str:
    text = _("Busiest key: %(used)s of %(quota)s") if quota.per_key else _("%(used)s of %(quota)s")
    used = usage.used[quota]
    return format_html(
        '<span class="belay-use"><meter value="{}" max="{}" aria-hidden="true"></meter> {}</span>',
        used,
        quota.allowed,
        text % {"used": format_units(quota, used), "quota": describe_quota(quota)},
    )


def _render_time(at: datetime | None, now: datetime) -> str:
    return "-" if at is None else time_tag(format_relative(at, now), at)


def _render_badge(usage: RateUsage) -> str:
    if not usage.paused_keys:
        return ""
    keys = _("paused keys: %(number)s") % {"number": format_number(usage.paused_keys)}
    return tone_badge("wait", keys if usage.per_key else _("paused"))
