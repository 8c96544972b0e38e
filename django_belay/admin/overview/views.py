"""The overview page, showing alerts, queues, workers, schedules, costs and storage statistics."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final
from urllib.parse import quote

from django.db import transaction
from django.db.models import Q
from django.http import HttpRequest, HttpResponse
from django.template.defaultfilters import filesizeformat
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.decorators import method_decorator
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext, pgettext

from django_belay import conf
from django_belay.admin.approval_query import count_waiting
from django_belay.admin.base import PageAdmin, has_perm
from django_belay.admin.charts import render_bars
from django_belay.admin.formatting import (
    DisplayCount,
    format_cost,
    format_dollars,
    format_duration,
    format_number,
    format_relative,
    format_seconds,
    format_tokens,
    schedule_badge,
    schedule_expression,
    state_badge,
    time_tag,
    tone_badge,
)
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import jobs_url, link, page_url
from django_belay.contract.job import JSON
from django_belay.inspection.recent import (
    QueueOutcomes,
    RecentOutcomes,
    recent_outcomes,
    recent_spend,
    recent_spenders,
)
from django_belay.models import Job, JobState
from django_belay.problems.base import Link, Problem
from django_belay.problems.metrics import Metrics, QueueMetrics
from django_belay.problems.rules import examine, running_jobs_link
from django_belay.schedules import Schedule

HOUR: Final = timedelta(hours=1)
#: Maximum number of schedules in the overview. The schedule list shows all of them.
MAX_SCHEDULES: Final = 100


#: Alerts and tiles beyond these numbers are collapsed.
VISIBLE_ALERTS = 8
VISIBLE_TILES = 24

#: Tile colors in display order, meaning error, warning, active and idle.
TONES: Final = ("bad", "wait", "run", "still")
LEVEL_TONES: Final = {"error": "bad", "warning": "wait"}

#: The template context of a tile, or of a part of one.
Context = dict[str, Any]


class OverviewAdmin(PageAdmin):
    """Admin for the overview page, which refreshes automatically if JavaScript is enabled."""

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(self.overview_view)
        return [
            path("", view, name="belay_overview"),
            path("", view, name="belay_overview_changelist"),  # The admin index links to this name.
            path("part/", self.admin_site.admin_view(self.fragment_view), name="belay_overview_part"),
        ]

    @method_decorator(transaction.non_atomic_requests)  # The page must render even after a storage error.
    def overview_view(self, request: HttpRequest) -> HttpResponse:
        return self.render_page(request, "overview", _("Overview"), **self._context(request))

    @method_decorator(transaction.non_atomic_requests)
    def fragment_view(self, request: HttpRequest) -> HttpResponse:
        """Return the fragment of the page that follow.js refreshes."""
        return TemplateResponse(request, "django_belay/admin/overview_part.html", self._context(request))

    def _context(self, request: HttpRequest) -> dict[str, Any]:
        self.require_view_permission(request)
        metrics, problems = examine()
        alerts = [_describe_problem(request, problem) for problem in problems]
        if metrics is None:
            return {"heading": _heading(alerts), "alerts": alerts, "metrics": None}
        outcomes = recent_outcomes(now=metrics.now, within=_reporting_window())
        tiles = _make_tiles(metrics.queues, outcomes, problems, now=metrics.now)
        return {
            "heading": _heading(alerts),
            "alerts": alerts[:VISIBLE_ALERTS],
            "more_alerts": alerts[VISIBLE_ALERTS:],
            "metrics": metrics,
            "approvals": count_waiting(),
            "approvals_url": page_url("approval_changelist"),
            "can_view_queues": has_perm(request, "view_queue"),
            "tiles": tiles[:VISIBLE_TILES],
            "more_tiles": tiles[VISIBLE_TILES:],
            "has_charts": any(tile["chart"] for tile in tiles),
            "legend": _legend(outcomes),
            "workers": list(_workers(metrics)),
            "worker_numbers": (_("Running"), _("Free slots"), _("Processed")),
            "schedules": list(_schedules(request, metrics)),
            "spend": list(_spend(metrics)),
            "storage": list(_storage(metrics)),
        }


def _describe_problem(request: HttpRequest, problem: Problem) -> Context:
    """Describe a problem with the links that the user has permission to follow."""
    links = [
        link(item.label, _link_url(item)) for item in problem.links if has_perm(request, item.permission)
    ]
    return {"tone": LEVEL_TONES[problem.level], "text": problem.text, "links": links}


def _link_url(item: Link) -> str:
    return page_url(item.page, *item.args, **item.query)


def _reporting_window() -> timedelta:
    """Return the reporting window, which is one hour or the retention period if that is shorter."""
    retention = conf.get().retention
    return min(
        HOUR, *(max(retention.get(state) or HOUR, timedelta(minutes=1)) for state in ("succeeded", "failed"))
    )


def _heading(alerts: Sequence[Context]) -> str:
    if not alerts:
        return _("No problems detected")
    text = ngettext("%(count)s problem needs attention", "%(count)s problems need attention", len(alerts))
    return text % {"count": len(alerts)}


def _legend(outcomes: RecentOutcomes) -> str:
    covered = timedelta(seconds=round(outcomes.covered.total_seconds()))
    if covered == HOUR:
        return _("Upper bars show jobs finished in the last hour. Lower bars show the failure rate.")
    text = _("Upper bars show jobs finished in the last %(duration)s. Lower bars show the failure rate.")
    return text % {"duration": format_duration(covered)}


def _spend(metrics: Metrics) -> Iterator[dict[str, Any]]:
    spend = recent_spend(now=metrics.now, hours=24)
    if not any(spend.usd_micros) and not any(spend.tokens):
        return
    partial_title = _("Last %(duration)s") % {"duration": format_duration(spend.covered)}
    is_full_day = spend.covered >= len(spend.usd_micros) * HOUR
    yield {
        "title": _("Last hour") if spend.covered >= HOUR else partial_title,
        "sum": format_dollars(spend.usd_micros[-1]),
        "tokens": format_tokens(spend.tokens[-1]),
        "kinds": [
            (sanitize(item.kind), format_cost(item.usd_micros) or format_tokens(item.tokens))
            for item in recent_spenders(now=metrics.now, within=HOUR)
        ],
    }
    yield {
        "title": _("Last 24 hours") if is_full_day else partial_title,
        "sum": format_dollars(sum(spend.usd_micros)),
        "tokens": format_tokens(sum(spend.tokens)),
        "chart": render_bars(spend.usd_micros if any(spend.usd_micros) else spend.tokens),
    }


def _workers(metrics: Metrics) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield a table row for each live worker process."""
    badges = {
        "working": ("good", _("active")),
        "draining": ("wait", _("draining")),
        "stuck": ("bad", _("stuck")),
    }
    for worker in metrics.workers:
        if worker.status in badges:
            node, stats = worker.node, worker.stats
            cells = {
                _("State"): tone_badge(*badges[worker.status]),
                _("Last claim"): format_relative(node.claimed_at, metrics.now) or _("never"),
                _("Running"): _format_count(stats.get("running")),
                _("Free slots"): _format_count(stats.get("free")),
                _("Processed"): _format_count(stats.get("ran")),
                _("Started"): format_relative(node.started_at, metrics.now),
            }
            yield link(node.incarnation, _link_url(running_jobs_link(worker))), cells


def _format_count(value: JSON) -> str:
    """Format a count reported by a worker, or return an empty string if it is not an integer."""
    return format_number(value) if type(value) is int else ""


def _schedules(request: HttpRequest, metrics: Metrics) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield a table row for each schedule."""
    can_view = has_perm(request, "view_cron")
    listed, last = metrics.schedules[:MAX_SCHEDULES], Q()
    for schedule in listed:
        if schedule.last_slot is not None:
            last |= Q(cron_name=schedule.name, cron_slot=schedule.last_slot)
    jobs = (
        {job.cron_name: job for job in Job.objects.filter(last).only("state", "kind", "cron_name")}
        if last
        else {}
    )
    for schedule in listed:
        name = schedule.name
        cells = {
            _("Expression"): schedule_expression(schedule),
            _("Next run"): _next_run(schedule, metrics),
            _("Last run"): _last_run(schedule, jobs.get(name), metrics.now),
        }
        yield link(name, page_url("cron_change", name) if can_view else ""), cells


def _next_run(schedule: Schedule, metrics: Metrics) -> str:
    if schedule.problem is not None or schedule.paused:
        return schedule_badge(schedule)
    at = schedule.next_run
    text = "" if at is None else time_tag(format_relative(at, metrics.now), at)
    return (
        text
        if schedule.name not in metrics.missed_runs
        else format_html("{} {}", text, tone_badge("bad", _("missed")))
    )


def _last_run(schedule: Schedule, last: Job | None, now: datetime) -> str:
    at = schedule.last_slot
    if at is None:
        return _("never")
    job = link(state_badge(last.state), page_url("job_change", last.pk)) if last else ""
    return format_html("{} {}", time_tag(format_relative(at, now), at), job)


def _storage(metrics: Metrics) -> Iterator[tuple[str, str]]:
    """Yield the storage statistics as (label, value) pairs."""
    lag = metrics.now - metrics.oldest_expired_lease if metrics.oldest_expired_lease else None
    oldest = _("oldest expired %(duration)s ago") % {"duration": format_duration(lag)}
    yield _("Expired leases"), oldest if lag else _("none")
    stats: dict[str, Any] = dict(metrics.storage)
    yield from _journal(stats) if "generation" in stats else _postgres(stats)


def _postgres(stats: dict[str, Any]) -> Iterator[tuple[str, str]]:
    counts = {"rows": format_number(stats["rows"]), "dead": format_number(stats["dead_rows"])}
    yield _("Rows in belay_jobs"), _("about %(rows)s live, %(dead)s dead") % counts
    age = format_seconds(stats["vacuumed_s"])
    yield _("Last vacuum"), _("%(duration)s ago") % {"duration": age} if age else _("never")
    yield _("Oldest open transaction"), format_seconds(stats["transaction_s"]) or _("none")


def _journal(stats: dict[str, Any]) -> Iterator[tuple[str, str]]:
    yield _("Generation"), stats["generation"]
    sizes = {"base": filesizeformat(stats["base_bytes"]), "tail": filesizeformat(stats["bytes"])}
    yield _("Size"), _("%(base)s base, %(tail)s appended") % sizes
    yield _("Records since the last compaction"), format_number(stats["last_sequence"])
    yield _("Last write duration"), format_seconds(stats["last_write_s"]) or _("no writes yet")
    yield _("Index lag"), format_seconds(stats["index_lag_s"]) or _("index is not being updated")
    yield _("Available space"), filesizeformat(stats["room_bytes"])


def _make_tiles(
    queues: Sequence[QueueMetrics], outcomes: RecentOutcomes, problems: Sequence[Problem], *, now: datetime
) -> list[Context]:
    """Build the tiles, sorted by tone. Within a tone they keep their order, so refreshes are stable."""
    levels = {problem.queue: LEVEL_TONES[problem.level] for problem in reversed(problems)}
    # Translate the labels once, since there may be hundreds of tiles.
    labels = {
        "ready": str(JobState.READY.label),
        "scheduled": _("scheduled"),
        "retrying": pgettext("jobs", "retrying"),
        "running": str(JobState.RUNNING.label),
        "awaiting": str(JobState.AWAITING.label),
        "held": str(JobState.HELD.label),
        "failed": str(JobState.FAILED.label),
        "paused": str(JobState.PAUSED.label),
    }
    base_url = jobs_url(queue="")
    tiles = [
        _tile(
            queue,
            outcomes.queues.get(queue.name) or QueueOutcomes(),
            levels.get(queue.name),
            now,
            base_url + quote(queue.name),
            labels,
        )
        for queue in queues
    ]
    return sorted(tiles, key=lambda tile: TONES.index(tile["tone"]))


def _tile(
    queue: QueueMetrics,
    finished: QueueOutcomes,
    level: str | None,
    now: datetime,
    url: str,
    labels: Mapping[str, str],
) -> Context:
    has_finished = any(finished.succeeded) or any(finished.failed)
    oldest = queue.stats.oldest_ready_at
    waited = format_duration(now - oldest) if oldest and queue.stats.ready else ""
    return {
        "name": sanitize(queue.name),
        "change_url": page_url("queue_change", queue.name),
        "url": url,
        "tone": level or ("still" if queue.is_idle and not has_finished else "run"),
        "badges": list(_badges(queue)),
        "cells": [] if queue.is_idle else list(_cells(queue, url, labels)),
        "longest_wait": _("Longest wait: %(duration)s") % {"duration": waited} if waited else "",
        "chart": _chart(finished) if has_finished else None,
        "finished": _describe_finished(finished) if has_finished else "",
        "usages": [] if queue.is_idle else list(_usages(queue)),
    }


def _badges(queue: QueueMetrics) -> Iterator[str]:
    if queue.info.is_paused:
        yield _("paused")
    elif queue.info.paused_nodes:
        yield _("paused on %(nodes)s") % {"nodes": ", ".join(queue.info.paused_nodes)}
    if queue.info.problems:
        yield _("invalid options")


def _cells(queue: QueueMetrics, url: str, labels: Mapping[str, str]) -> Iterator[Context]:
    """Yield each job count with a link to the jobs. ``url`` is empty if the count is zero."""
    stats = queue.stats
    split = {"scheduled": max(stats.scheduled - queue.retrying, 0), "retrying": queue.retrying}
    for name, label in labels.items():
        count: int = split[name] if name in split else getattr(stats, name)
        if count:
            has_more = getattr(stats, name, count) == stats.stopped_at and name != "running"
            text = str(DisplayCount(count, has_more=has_more))
            yield {"label": label, "count": text, "url": f"{url}&state={name}"}
        elif name not in ("paused", "retrying"):
            yield {"label": label, "count": "0", "url": ""}


def _chart(outcomes: QueueOutcomes) -> SafeString:
    pairs = list(zip(outcomes.succeeded, outcomes.failed, strict=True))
    finished = [succeeded + failed for succeeded, failed in pairs]
    ratios = [failed / (succeeded + failed) if failed else 0.0 for succeeded, failed in pairs]
    return render_bars(finished, ratios=ratios)


def _describe_finished(outcomes: QueueOutcomes) -> str:
    failed = sum(outcomes.failed)
    finished = failed + sum(outcomes.succeeded)
    text = ngettext("%(count)s finished", "%(count)s finished", finished) % {"count": format_number(finished)}
    if not failed:
        return text
    share = 100 * failed / finished
    percent = format_number(share, places=0 if share >= 10 else 1)
    return _("%(finished)s, %(percent)s%% failed") % {"finished": text, "percent": percent}


def _usages(queue: QueueMetrics) -> Iterator[Context]:
    """Yield the current usage of each concurrency or rate limit."""
    limits, running = queue.info.effective.limits, queue.stats.running
    if limits.global_limit is not None and limits.partition is None:
        text = _("Global concurrency: %(used)s of %(max)s")
        yield _usage(text, running, limits.global_limit)
    elif queue.slots:
        yield _usage(_("Slots in use: %(used)s of %(max)s"), running, queue.slots)
    if limits.partition is not None and limits.global_limit is not None:
        params = {"max": format_number(limits.global_limit), "key": limits.partition.key}
        yield {"text": _("Global concurrency: %(max)s per %(key)s") % params, "used": 0, "limit": 0}
    if limits.rate is not None:
        text = _("Rate limit: %(used)s of %(max)s %(unit)s per %(period)s s")
        if limits.rate.per_key:
            text = _("Rate limit of the busiest key: %(used)s of %(max)s %(unit)s per %(period)s s")
        unit = limits.rate.resource or _("jobs")
        period = format_number(limits.rate.period_s)
        yield _usage(text, queue.rate_spent, limits.rate.allowed, unit=unit, period=period)


def _usage(text: str, used: int, limit: int, **params: object) -> Context:
    text %= {"used": format_number(used), "max": format_number(limit), **params}
    return {"text": text, "used": used, "limit": limit}
