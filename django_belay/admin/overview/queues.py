"""The overview's table of queues."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Final, NamedTuple
from urllib.parse import quote

from django.utils.html import format_html, format_html_join
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import pgettext

from django_belay._api.formatting import DisplayCount, format_duration, format_number
from django_belay.admin.charts import render_bars
from django_belay.admin.formatting import tone_badge
from django_belay.admin.urls import jobs_url, link, page_url
from django_belay.models import JobState
from django_belay.problems.base import Problem
from django_belay.problems.metrics import Metrics, QueueMetrics
from django_belay.problems.obstacles import describe_obstacles
from django_belay.queries.recent import QueueOutcomes, RecentOutcomes
from django_belay.queues import QueueInfo
from django_belay.storage.base import QueueStats

LEVEL_TONES: Final = {"error": "bad", "warning": "wait"}

_ZERO: Final = format_html('<span class="belay-zero">{}</span>', 0)


class QueueTable:
    """The rows and columns for ``table.html``. The less common states have a column only if they have jobs."""

    def __init__(
        self,
        metrics: Metrics,
        outcomes: RecentOutcomes,
        problems: Sequence[Problem],
        *,
        can_view_queues: bool,
        with_keys: bool,
    ) -> None:
        self.rates, self.with_keys = metrics.step_rates, with_keys
        self.now, self.outcomes, self.can_view_queues = metrics.now, outcomes.queues, can_view_queues
        self.levels = {problem.queue: problem.level for problem in reversed(problems)}
        self.queues = list(metrics.queues)
        for name in outcomes.queues.keys() - {queue.name for queue in self.queues}:
            self.queues.append(
                QueueMetrics(name=name, stats=QueueStats(queue=name), info=QueueInfo(name=name))
            )
        labels = dict(JobState.choices, scheduled=_("scheduled"), retrying=pgettext("jobs", "retrying"))
        self.states = {
            state: capfirst(str(labels[state]))
            for state in ("ready", "running", "scheduled", "retrying", "awaiting", "held", "paused", "failed")
            if state in ("ready", "running", "failed")
            or any(_has_jobs(queue.count(state)) for queue in self.queues)
        }
        self.numeric_columns = {*self.states.values(), _("Longest wait")}
        self.jobs_url = jobs_url(queue="")

    def get_rows(self, limit: int | None) -> list[tuple[str, dict[str, str]]]:
        return [self._get_row(queue) for queue in sorted(self.queues, key=self._rank)[:limit]]

    def _rank(self, queue: QueueMetrics) -> tuple[int, bool, int, bool, str]:
        """Sort the worst first. Waits count in whole minutes, so that healthy queues don't swap places."""
        finished = self.outcomes.get(queue.name)
        return (
            ("error", "warning", None).index(self.levels.get(queue.name)),
            not (queue.retrying or (finished and any(finished.failed))),
            -((self._get_wait(queue) or timedelta()) // timedelta(minutes=1)),
            queue.is_idle and finished is None,
            queue.name,
        )

    def _get_wait(self, queue: QueueMetrics) -> timedelta | None:
        oldest = queue.stats.oldest_ready_at
        return self.now - oldest if oldest and queue.stats.ready else None

    def _get_row(self, queue: QueueMetrics) -> tuple[str, dict[str, str]]:
        url = self.jobs_url + quote(queue.name)
        cells: dict[str, str] = {}
        for state, label in self.states.items():
            count, choice = queue.count(state), "due" if state == "ready" else state
            cells[label] = link(count, f"{url}&state={choice}") if _has_jobs(count) else _ZERO
        cells[_("Longest wait")] = format_duration(self._get_wait(queue))
        cells[_("Finished")] = _render_trend(self.outcomes[queue.name]) if queue.name in self.outcomes else ""
        cells[_("Limits")] = _render_limits(
            queue, page_url("queue_change", queue.name) if self.can_view_queues else ""
        )
        if text := describe_obstacles(queue, self.now, rates=self.rates, with_keys=self.with_keys):
            cells[_("Limits")] = format_html('{}<div class="quiet">{}</div>', cells[_("Limits")], text)
        badges = format_html_join("", " {}", zip(_badges(queue, self.levels.get(queue.name))))
        return format_html("{}{}", link(queue.name, url), badges), cells


def _has_jobs(count: DisplayCount) -> bool:
    """Return whether a count is positive, or is incomplete and may be."""
    return count > 0 or count.has_more


def _badges(queue: QueueMetrics, level: str | None) -> Iterator[str]:
    if level == "error" or (level and not (queue.info.is_paused or queue.info.problems)):
        yield tone_badge(LEVEL_TONES[level], _("Error") if level == "error" else _("Warning"))
    if queue.info.is_paused:
        yield tone_badge("wait", _("paused"))
    elif queue.info.paused_nodes:
        yield tone_badge("wait", _("paused on %(nodes)s") % {"nodes": ", ".join(queue.info.paused_nodes)})
    if queue.info.problems:
        yield tone_badge("wait", _("invalid options"))


def _render_trend(outcomes: QueueOutcomes) -> str:
    """Render the recently finished jobs as a chart, a total and a failure rate."""
    finished = [sum(pair) for pair in zip(outcomes.succeeded, outcomes.failed, strict=True)]
    ratios = [
        failed / total if failed else 0.0 for failed, total in zip(outcomes.failed, finished, strict=True)
    ]
    rate = ""
    if share := 100 * sum(outcomes.failed) / sum(finished):
        rate = _("%(percent)s%% failed") % {
            "percent": format_number(max(share, 0.1), places=0 if share >= 10 else 1)
        }
    return format_html(
        '<span class="belay-use">{} {} <span class="belay-error">{}</span></span>',
        render_bars(finished, ratios=ratios),
        format_number(sum(finished)),
        rate,
    )


class Usage(NamedTuple):
    """A description of a limit, and the part of it that is in use, from 0 to 1."""

    text: str
    share: float


def _render_limits(queue: QueueMetrics, url: str) -> str:
    """Render the limits, starting with the one that is closest to being reached, which the meter shows."""
    usages = sorted(_usages(queue), key=lambda usage: -usage.share)
    if not usages:
        return link(_("View queue"), url) if url else ""
    text = "; ".join(usage.text for usage in usages)
    return format_html(
        '<span class="belay-use"><meter value="{}" aria-hidden="true"></meter> <span>{}</span></span>',
        f"{usages[0].share:.2f}",
        link(text, url),
    )


def _usages(queue: QueueMetrics) -> Iterator[Usage]:
    """Yield the current usage of each concurrency or rate limit."""
    limits, running = queue.info.effective.limits, queue.stats.running
    if limits.queue_limit is not None:
        text = _("Global concurrency: %(used)s of %(max)s")
        if limits.partition is not None:
            text = _("Total limit: %(used)s of %(max)s")
        yield _usage(text, running, limits.queue_limit)
    elif queue.slots:
        yield _usage(_("Slots in use: %(used)s of %(max)s"), running, queue.slots)
    if limits.partition is not None and limits.global_limit is not None:
        params = {"max": format_number(limits.global_limit), "key": limits.partition.key}
        yield Usage(_("Global concurrency: %(max)s per %(key)s") % params, 0)
    if limits.fair:
        yield Usage(_("Keys take turns"), 0)
    if limits.rate is not None:
        text = _("Rate limit: %(used)s of %(max)s %(unit)s per %(period)s s")
        if limits.rate.per_key:
            text = _("Rate limit of the busiest key: %(used)s of %(max)s %(unit)s per %(period)s s")
        unit = limits.rate.resource or _("jobs")
        period = format_number(limits.rate.period_s)
        yield _usage(text, queue.rate_spent, limits.rate.allowed, unit=unit, period=period)


def _usage(text: str, used: int, limit: int, **params: object) -> Usage:
    text %= {"used": format_number(used), "max": format_number(limit), **params}
    return Usage(text, min(used / limit, 1) if limit else 1)
