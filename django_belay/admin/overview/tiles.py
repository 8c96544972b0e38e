"""The per-queue tiles on the overview page, and the small bar charts in tiles."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote

from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext, pgettext

from django_belay.admin.formatting import DisplayCount, format_duration, format_number
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import jobs_url, page_url
from django_belay.models import JobState

from .alerts import Alert
from .metrics import QueueMetrics

#: Tile colors in display order, meaning error, warning, active and idle.
TONES: Final = ("bad", "wait", "run", "still")

#: The size of a bar chart, in SVG units.
WIDTH = 120
HEIGHT = 24
RATIO_HEIGHT = 10

#: The template context of a tile, or of a part of one.
Context = dict[str, Any]


def make_tiles(queues: Sequence[QueueMetrics], alerts: Sequence[Alert], *, now: datetime) -> list[Context]:
    """Build the tiles, sorted by tone. Within a tone they keep their order, so refreshes are stable."""
    levels = {alert.queue: alert.level for alert in reversed(alerts) if alert.queue is not None}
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
        _tile(queue, levels.get(queue.name), now, base_url + quote(queue.name), labels) for queue in queues
    ]
    return sorted(tiles, key=lambda tile: TONES.index(tile["tone"]))


def _tile(
    queue: QueueMetrics, level: str | None, now: datetime, url: str, labels: Mapping[str, str]
) -> Context:
    finished = queue.outcomes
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
        "chart": _chart(queue) if has_finished else None,
        "finished": _describe_finished(queue) if has_finished else "",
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


def _chart(queue: QueueMetrics) -> SafeString:
    pairs = list(zip(queue.outcomes.succeeded, queue.outcomes.failed, strict=True))
    finished = [succeeded + failed for succeeded, failed in pairs]
    ratios = [failed / (succeeded + failed) if failed else 0.0 for succeeded, failed in pairs]
    return render_bars(finished, ratios=ratios)


def _describe_finished(queue: QueueMetrics) -> str:
    failed = sum(queue.outcomes.failed)
    finished = failed + sum(queue.outcomes.succeeded)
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
        unit = limits.rate.resource or _("jobs")
        period = format_number(limits.rate.period_s)
        yield _usage(text, queue.rate_spent, limits.rate.allowed, unit=unit, period=period)


def _usage(text: str, used: int, limit: int, **params: object) -> Context:
    text %= {"used": format_number(used), "max": format_number(limit), **params}
    return {"text": text, "used": used, "limit": limit}


def render_bars(values: Sequence[int], *, ratios: Sequence[float] = ()) -> SafeString:
    """Render ``values`` as upward bars scaled to the largest, and ``ratios`` (0 to 1) as downward bars.

    The chart is hidden from screen readers, so the page must also give the data as text.
    """
    ratio_height = RATIO_HEIGHT if ratios else 0
    paths = _path(values, top=max(values, default=0), height=HEIGHT, base=HEIGHT, direction=-1)
    below = _path(ratios, top=1, height=RATIO_HEIGHT, base=HEIGHT + 1, direction=1)
    return format_html(
        '<svg class="belay-bars" viewBox="0 0 {} {}" preserveAspectRatio="none" aria-hidden="true" '
        'focusable="false"><path class="belay-bars-up" d="{}"/><path class="belay-bars-down" d="{}"/></svg>',
        WIDTH,
        HEIGHT + ratio_height + 1,
        paths,
        below,
    )


def _path(values: Sequence[float], *, top: float, height: int, base: int, direction: int) -> str:
    """Return the SVG path for bars extending from ``base``. Every positive value gets a visible bar."""
    if not any(value > 0 for value in values):  # Negative costs are not drawn.
        return ""
    width = WIDTH / len(values)
    bar = f"h{width * 0.8:.2f}"
    parts = (
        f"M{index * width:.2f} {base}v{direction * max(value / top * height, 1.5):.1f}{bar}V{base}z"
        for index, value in enumerate(values)
        if value > 0
    )
    return "".join(parts)
