"""A queue as a tile of the overview: figures in words, each a way to the jobs behind it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final
from urllib.parse import quote

from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import Amount, number, span
from django_belay.admin.payload import legible
from django_belay.admin.urls import jobs_url, page_url
from django_belay.models import JobState
from django_belay.storage.base import QueueStats

from .alerts import Alarm
from .metrics import QueueFigures
from .sparkline import bars

#: An alarm, something to look at, work, and nothing of it, in the order in which they are shown.
TONES: Final = ("bad", "wait", "run", "still")


@dataclass(slots=True, frozen=True)
class Cell:
    """A count of jobs; ``url`` is empty where there are none to look at."""

    label: str
    count: str
    url: str


@dataclass(slots=True, frozen=True)
class Use:
    """How much of a limit is taken."""

    text: str
    used: int
    most: int


@dataclass(slots=True, kw_only=True, frozen=True)
class Tile:
    """What a tile says; ``tone`` is one of ``TONES``."""

    name: str
    url: str
    page: str
    tone: str
    marks: Sequence[str]
    cells: Sequence[Cell]
    waits: str
    chart: SafeString | None
    ended: str
    uses: Sequence[Use]


def make_tiles(queues: Sequence[QueueFigures], alarms: Sequence[Alarm], *, now: datetime) -> list[Tile]:
    """Those with an alarm first, then those with work, then the others; by name, so that they stay in place."""
    levels = {alarm.queue: alarm.level for alarm in reversed(alarms) if alarm.queue is not None}
    # Made once: there may be hundreds of tiles.
    labels = {
        "ready": str(JobState.READY.label),
        "scheduled": _("scheduled"),
        "running": str(JobState.RUNNING.label),
        "awaiting": str(JobState.AWAITING.label),
        "held": str(JobState.HELD.label),
        "failed": str(JobState.FAILED.label),
        "paused": str(JobState.PAUSED.label),
    }
    every = jobs_url(queue="")
    tiles = [_tile(queue, levels.get(queue.name), now, every + quote(queue.name), labels) for queue in queues]
    return sorted(tiles, key=lambda tile: TONES.index(tile.tone))


def _tile(queue: QueueFigures, level: str | None, now: datetime, url: str, labels: Mapping[str, str]) -> Tile:
    ended = queue.ends
    has_ended = any(ended.succeeded) or any(ended.failed)
    oldest = queue.stats.oldest_ready_at
    return Tile(
        name=legible(queue.name),
        page=page_url("queue_change", queue.name),
        url=url,
        tone=level or ("still" if queue.is_idle and not has_ended else "run"),
        marks=list(_marks(queue)),
        cells=[] if queue.is_idle else _cells(queue.stats, url, labels),
        waits=_("The oldest waits for %(span)s") % {"span": span(now - oldest)}
        if oldest and queue.stats.ready
        else "",
        chart=_chart(queue) if has_ended else None,
        ended=_ended(queue) if has_ended else "",
        uses=[] if queue.is_idle else list(_uses(queue)),
    )


def _marks(queue: QueueFigures) -> Iterator[str]:
    if queue.info.is_paused:
        yield _("paused")
    elif queue.info.paused_nodes:
        yield _("paused on %(nodes)s") % {"nodes": ", ".join(queue.info.paused_nodes)}
    if queue.info.problems:
        yield _("wrong options")


def _cells(stats: QueueStats, url: str, labels: Mapping[str, str]) -> list[Cell]:
    cells = []
    for name, label in labels.items():
        count: int = getattr(stats, name)
        if count:
            is_more = count == stats.stopped_at and name != "running"
            cells.append(Cell(label, str(Amount(count, is_more=is_more)), f"{url}&state={name}"))
        elif name != "paused":
            cells.append(Cell(label, "0", ""))
    return cells


def _chart(queue: QueueFigures) -> SafeString:
    pairs = list(zip(queue.ends.succeeded, queue.ends.failed, strict=True))
    ended = [succeeded + failed for succeeded, failed in pairs]
    shares = [failed / (succeeded + failed) if failed else 0.0 for succeeded, failed in pairs]
    return bars(ended, shares=shares)


def _ended(queue: QueueFigures) -> str:
    failed = sum(queue.ends.failed)
    ended = failed + sum(queue.ends.succeeded)
    text = ngettext("%(count)s ended", "%(count)s ended", ended) % {"count": number(ended)}
    if not failed:
        return text
    share = 100 * failed / ended
    shown = number(share, places=0 if share >= 10 else 1)
    return _("%(ended)s, %(share)s %% failed") % {"ended": text, "share": shown}


def _uses(queue: QueueFigures) -> Iterator[Use]:
    limits, running = queue.info.effective.limits, queue.stats.running
    if limits.global_limit is not None and limits.partition is None:
        text = _("%(used)s of %(most)s at a time")
        yield _use(text, running, limits.global_limit)
    elif queue.slots:
        yield _use(_("%(used)s of %(most)s slots"), running, queue.slots)
    if limits.partition is not None:
        most = limits.global_limit
        if most is not None:
            yield Use(
                _("%(most)s at a time for each %(key)s")
                % {"most": number(most), "key": limits.partition.key},
                0,
                0,
            )
    if limits.rate is not None:
        text = _("%(used)s of %(most)s %(unit)s in %(period)s s")
        unit = limits.rate.resource or _("jobs")
        yield _use(
            text, queue.rate_spent, limits.rate.allowed, unit=unit, period=number(limits.rate.period_s)
        )


def _use(text: str, used: int, most: int, **more: object) -> Use:
    return Use(text % {"used": number(used), "most": number(most), **more}, used, most)
