"""The layout of the timeline: when each record began and ended, which records share a row, and their bars."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import pairwise
from math import inf
from typing import Any, Final

from django_belay._api.timezones import to_utc
from django_belay.contract.names import is_reserved
from django_belay.explanation.timers import get_until
from django_belay.records.reserved import ANSWER, AWAIT, CHILDREN_WAIT, REQUEST
from django_belay.records.step_history import read_duration, without_until

from .queries import HistoryPage, get_request_id

#: This many records of a series or more share a row.
MIN_FOLDED: Final = 4
#: The steps of any earlier series share one row, so that the page stays small.
MAX_STEP_SERIES: Final = 40
OTHER_STEPS: Final = "#0"  # No other series has a digit.
#: The number of units that the time axis is divided into.
WIDTH: Final = 200

_NUMBER: Final = re.compile("[0-9]+")


@dataclass(slots=True)  # Freezing it would slow down long histories.
class Span:
    """A step, wait, attempt, event, signal or related job on the time axis.

    Attributes:
        kind: The name of the ``Timeline`` method that describes ``source``, without its underscore.
        series: The spans that can share a row have the same value.
        at: The time at which to list the span.
        start: When it began, or ``None`` if that was not recorded.
        end: When it ended, or ``None`` if that was not recorded.
        is_estimate: Whether one of those times is that of a neighboring record.
    """

    kind: str
    series: str
    source: Any
    at: datetime
    start: datetime | None = None
    end: datetime | None = None
    is_estimate: bool = False

    def __post_init__(self) -> None:
        self.at, self.start, self.end = to_utc(self.at), to_utc(self.start), to_utc(self.end)


def trace_steps(
    history: HistoryPage,
    approvals: Collection[str],
    since: datetime,
    stops: Sequence[datetime],
    until: datetime,
) -> tuple[list[Span], datetime | None]:
    """Return the spans of a page's steps and waits, and when the job began the work that follows them.

    A step without a stored duration starts where the job's previous activity ended. That is unknown after a
    wait without a recorded end, and after any of ``stops``, the times at which attempts failed.
    """
    spans: list[Span] = []
    waits: dict[str, Span] = {}  # By the name of the record that ends each.
    starts: dict[str, datetime | None] = {}  # Of the steps that contain others, which are recorded last.
    working_since, at, last_work = None if history.before else since, since, since
    for row in history.steps:
        name, at = row["name"], to_utc(row["inserted_at"] or at)
        if stops and working_since and any(working_since < stop < at for stop in stops):
            working_since = None
        if get_request_id(name) in approvals and not name.startswith((REQUEST, ANSWER)):
            continue  # The request and its answer have spans of their own.
        is_internal, call = is_reserved(name), without_until(name)
        span = Span("step", _NUMBER.sub("*", call), row, at, end=at)
        path = name.partition(":")[2] if is_internal else name
        duration = None if is_internal else read_duration(bytes(row["head"] or b""))
        start = working_since if duration is None else at - duration
        while path := path.rpartition("/")[0]:
            starts.setdefault(path, start)
        if not is_internal:
            # A step that waited inside began in an earlier run, before the part that it timed.
            span.start = min(filter(None, (starts.get(name), start)), default=None)
            span.is_estimate, working_since, last_work = duration is None, at, at
        elif wakes_at := get_until(row):
            span.start, span.end, working_since = at, min(wakes_at, until), wakes_at
        elif name.startswith(REQUEST) or call != name:
            span.start, span.end, working_since = at, until, None
            waits[call.replace(REQUEST, ANSWER, 1)] = span
        else:
            working_since = at
            if wait := waits.pop(name, None):
                wait.end = at
                if name.startswith(AWAIT):  # The outcome replaces the start of the wait.
                    wait.source = row
                    continue
        spans.append(span)
    child_ends = [to_utc(child.finished_at) for child in history.children if child.finished_at]
    for wait, after in pairwise(spans):
        # A wait for child jobs has no outcome, and neither has one that lost a race.
        if wait.source["name"].startswith(CHILDREN_WAIT):
            wait.end = max((at for at in child_ends if wait.at <= at <= after.at), default=after.at)
            wait.is_estimate = wait.end not in child_ends
        elif wait.at < last_work and without_until(wait.source["name"]) in waits:
            wait.start, wait.end = None, wait.at
    return spans, working_since


def fold(spans: Iterable[Span]) -> list[list[Span]]:
    """Return the spans of each row, in the order in which the rows are listed."""
    series: defaultdict[tuple[str, str], list[Span]] = defaultdict(list)
    for span in spans:
        series[span.kind, span.series].append(span)
    steps = sorted((key for key in series if key[0] == "step"), key=lambda key: series[key][-1].at)
    for key in steps[:-MAX_STEP_SERIES]:
        for span in series.pop(key):
            span.series = OTHER_STEPS
            series["step", OTHER_STEPS].append(span)
    rows = [group for group in series.values() if len(group) >= MIN_FOLDED]
    rows += ([span] for group in series.values() if len(group) < MIN_FOLDED for span in group)
    return sorted(rows, key=lambda row: (min(span.at for span in row), _get_rank(row[0])))


def _get_rank(span: Span) -> float:
    """Order the spans of the same instant: the queue, the steps as recorded, the rest, and the job's end."""
    ranks = {"queued": -inf, "running": inf, "succeeded": inf}
    return span.source["seq"] if span.kind == "step" else ranks.get(span.kind, 2**63)


def measure(spans: Iterable[Span]) -> timedelta | None:
    """Return the time that the spans cover, counting overlaps once, or ``None`` if it is unknown."""
    known = sorted((one.start, one.end) for one in spans if one.start and one.end and one.start <= one.end)
    total, reached = timedelta(0), None
    for start, end in known:
        since = max(start, reached or start)
        reached = max(since, end)
        total += reached - since
    return total if known else None


def draw(spans: Iterable[Span], start: datetime, end: datetime) -> str:
    """Return an SVG path with the bars of ``spans`` on an axis from ``start`` to ``end``."""
    unit_s = ((end - start).total_seconds() or 1) / (WIDTH - 1)
    cells = bytearray(WIDTH)
    for span in spans:
        if span.end is not None:
            first = min(max(round(((span.start or span.end) - start).total_seconds() / unit_s), 0), WIDTH - 1)
            width = max(min(round((span.end - start).total_seconds() / unit_s), WIDTH - 1) - first, 1)
            cells[first : first + width] = b"x" * width
    return "".join(f"M{bar.start()} 0H{bar.end()}V1H{bar.start()}z" for bar in re.finditer(b"x+", cells))
