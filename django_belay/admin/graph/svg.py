"""A graph of jobs as SVG: boxes with links, and the lines between them."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.formatting import number, span
from django_belay.admin.payload import legible
from django_belay.admin.urls import page_url
from django_belay.models import Job, JobState

from .layout import Line, Place, arrange
from .members import Family, Node

HEIGHT: Final = 44
GAP_X: Final = 44
GAP_Y: Final = 14
MARGIN: Final = 8
#: Characters that a box has room for, and pixels that one takes at most; wide ones count twice.
NAME_LENGTH: Final = 24
NOTE_LENGTH: Final = 30
NAME_PIXELS: Final = 7.6
NOTE_PIXELS: Final = 6.4
PADDING: Final = 10
#: A picture of more lines shows nothing, and no browser likes it.
MAX_LINES: Final = 4_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Box:
    """A node in pixels; ``label`` says everything that it shows, and more."""

    key: str
    url: str
    name: str
    note: str
    label: str
    state: str
    is_stack: bool = False
    x: int = 0
    y: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Stroke:
    """A line between boxes."""

    path: str
    is_back: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Picture:
    """What the template draws; the boxes stand in reading order."""

    width: int
    height: int
    boxes: Sequence[Box]
    strokes: Sequence[Stroke]
    box_width: int
    box_height: int = HEIGHT

    @property
    def has_circle(self) -> bool:
        return any(stroke.is_back for stroke in self.strokes)


def draw(family: Family, now: datetime) -> Picture | None:
    """The picture of a family; ``None`` where it has too many lines to be one."""
    if len(family.edges) > MAX_LINES:
        return None
    layout = arrange([node.key for node in family.nodes], family.edges)
    places = layout.places
    boxes = [_box(node, now) for node in family.nodes]
    boxes.sort(key=lambda box: (places[box.key].column, places[box.key].row))
    grid = _Grid(_width(boxes))
    return Picture(
        width=grid.left(layout.columns) - GAP_X + MARGIN,
        height=grid.middle(layout.rows) + MARGIN,
        boxes=[
            replace(
                box, x=grid.left(places[box.key].column), y=grid.middle(places[box.key].row) - HEIGHT // 2
            )
            for box in boxes
        ],
        strokes=[Stroke(path=grid.path(line, places), is_back=line.is_back) for line in layout.lines],
        box_width=grid.width,
    )


def _width(boxes: Sequence[Box]) -> int:
    """All boxes are as wide as the one with the most to say."""
    names = max((_length(box.name) for box in boxes), default=0) * NAME_PIXELS
    notes = max((_length(box.note) for box in boxes), default=0) * NOTE_PIXELS
    return round(max(names, notes)) + 2 * PADDING


def _box(node: Node, now: datetime) -> Box:
    name = legible(node.name)
    if not node.jobs:
        note = _("not there any more")
        return Box(key=node.key, url="", name=_cut(name), note=note, label=f"{name}: {note}", state="gone")
    job, count = node.jobs[0], len(node.jobs)
    known = job.state if job.state in JobState.values else "unknown"
    state = str(JobState(job.state).label) if known == job.state else legible(job.state)[:NOTE_LENGTH]
    if count > 1:
        kind = legible(job.kind)
        text = ngettext("%(count)s job", "%(count)s jobs", count) % {"count": number(count)}
        note = f"{state} · {text}"
        return Box(
            key=node.key, url=f"#job-{job.pk}", name=_cut(kind.rpartition(".")[2]), note=note, label=f"{kind}: {note}",
            state=known, is_stack=True,
        )  # fmt: skip
    time = took(job, now)
    note = f"{state} · {time}" if time else state
    label = f"{name}: {note} ({legible(job.kind)} {job.pk})"
    url = page_url("job_change", job.pk)
    return Box(key=node.key, url=url, name=_cut(name), note=note, label=label, state=known)


def took(job: Job, now: datetime) -> str:
    """How long it took from the first claim, or has taken so far; nothing while it waits."""
    if job.started_at is None or not (job.finished_at or job.state == "running"):
        return ""
    return span((job.finished_at or now) - job.started_at)


class _Grid:
    """From columns and rows to pixels, for boxes of one width."""

    def __init__(self, width: int) -> None:
        self.width = width

    def left(self, column: int) -> int:
        return MARGIN + column * (self.width + GAP_X)

    def middle(self, row: float) -> int:
        return round(MARGIN + row * (HEIGHT + GAP_Y))

    def path(self, line: Line[str], places: dict[str, Place]) -> str:
        """A curve from side to side; one that closes a circle runs from right to left."""
        enter, leave = (self.width, 0) if line.is_back else (0, self.width)
        start, end = places[line.source], places[line.target]
        x, y = self.left(start.column) + leave, self.middle(start.row)
        parts = [f"M{x} {y}"]
        for bend in line.bends:
            height = self.middle(bend.row)
            parts.append(_curve(x, y, self.left(bend.column) + enter, height))
            x, y = self.left(bend.column) + leave, height
            parts.append(f"H{x}")
        parts.append(_curve(x, y, self.left(end.column) + enter, self.middle(end.row)))
        return "".join(parts)


def _curve(x: int, y: int, to_x: int, to_y: int) -> str:
    if y == to_y:
        return f"H{to_x}"
    half = (x + to_x) // 2
    return f"C{half} {y} {half} {to_y} {to_x} {to_y}"


def _cut(text: str) -> str:
    """The text as far as it fits into a box: its beginning, and its end, by which siblings differ."""
    if _length(text) <= NAME_LENGTH:
        return text
    head, tail = text[:NAME_LENGTH], text[-NAME_LENGTH:]
    while _length(head + tail) >= NAME_LENGTH:
        head, tail = (head, tail[1:]) if len(head) < len(tail) else (head[:-1], tail)
    return f"{head}…{tail}"


def _length(text: str) -> int:
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in text)
