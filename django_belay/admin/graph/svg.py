"""Converting a job graph to the boxes and paths of an SVG diagram."""

import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.formatting import format_number
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import page_url
from django_belay.explanation.states import get_display_state, get_label
from django_belay.explanation.times import format_elapsed
from django_belay.models import JobState

from .layout import Position, Route, arrange
from .members import JobGraph, Node

HEIGHT: Final = 44
GAP_X: Final = 44
GAP_Y: Final = 14
MARGIN: Final = 8
#: Maximum characters per line of a box, and maximum pixels per character. Wide characters count twice.
NAME_LENGTH: Final = 24
NOTE_LENGTH: Final = 30
NAME_PIXELS: Final = 7.6
NOTE_PIXELS: Final = 6.4
PADDING: Final = 10
#: A graph with more edges is unreadable and slow to render, so it is not drawn.
MAX_LINES: Final = 4_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Box:
    """A node positioned in pixels. ``label`` is its full description, used as the tooltip."""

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
class Diagram:
    """The data for the SVG template. Boxes are in reading order, and ``strokes`` connect them."""

    width: int
    height: int
    boxes: Sequence[Box]
    strokes: Sequence[dict[str, Any]]
    has_cycle: bool
    box_width: int
    box_height: int = HEIGHT


def draw(graph: JobGraph, now: datetime) -> Diagram | None:
    """Lay out the graph in pixels. Return ``None`` if it has too many edges."""
    if len(graph.edges) > MAX_LINES:
        return None
    layout = arrange([node.key for node in graph.nodes], graph.edges)
    positions = layout.positions
    boxes = [_box(node, now) for node in graph.nodes]
    boxes.sort(key=lambda box: (positions[box.key].column, positions[box.key].row))
    grid = _Grid(_width(boxes))
    return Diagram(
        width=grid.left(layout.columns) - GAP_X + MARGIN,
        height=grid.middle(layout.rows) + MARGIN,
        boxes=[
            replace(
                box,
                x=grid.left(positions[box.key].column),
                y=grid.middle(positions[box.key].row) - HEIGHT // 2,
            )
            for box in boxes
        ],
        strokes=[{"path": grid.path(route, positions), "is_back": route.is_back} for route in layout.routes],
        has_cycle=any(route.is_back for route in layout.routes),
        box_width=grid.width,
    )


def _width(boxes: Sequence[Box]) -> int:
    """Return the common box width, which fits the longest text."""
    names = max((_display_width(box.name) for box in boxes), default=0) * NAME_PIXELS
    notes = max((_display_width(box.note) for box in boxes), default=0) * NOTE_PIXELS
    return round(max(names, notes)) + 2 * PADDING


def _box(node: Node, now: datetime) -> Box:
    name = sanitize(node.name)
    if not node.jobs:
        note = _("no longer exists")
        return Box(
            key=node.key, url="", name=_truncate(name), note=note, label=f"{name}: {note}", state="gone"
        )
    job, count = node.jobs[0], len(node.jobs)
    known = job.state if job.state in JobState.values else "unknown"
    state = sanitize(get_label(get_display_state(job)))[:NOTE_LENGTH]
    if count > 1:
        kind = sanitize(job.kind)
        text = ngettext("%(count)s job", "%(count)s jobs", count) % {"count": format_number(count)}
        note = f"{state} · {text}"
        return Box(
            key=node.key, url=f"#job-{job.pk}", name=_truncate(kind.rpartition(".")[2]), note=note,
            label=f"{kind}: {note}", state=known, is_stack=True,
        )  # fmt: skip
    time = format_elapsed(job, now)
    note = f"{state} · {time}" if time else state
    label = f"{name}: {note} ({sanitize(job.kind)} {job.pk})"
    url = page_url("job_change", job.pk)
    return Box(key=node.key, url=url, name=_truncate(name), note=note, label=label, state=known)


class _Grid:
    """A converter from layout columns and rows to pixels."""

    def __init__(self, width: int) -> None:
        self.width = width

    def left(self, column: int) -> int:
        return MARGIN + column * (self.width + GAP_X)

    def middle(self, row: float) -> int:
        return round(MARGIN + row * (HEIGHT + GAP_Y))

    def path(self, route: Route[str], positions: dict[str, Position]) -> str:
        """Return the SVG path for an edge. An edge that closes a cycle runs from right to left."""
        enter, leave = (self.width, 0) if route.is_back else (0, self.width)
        start, end = positions[route.source], positions[route.target]
        x, y = self.left(start.column) + leave, self.middle(start.row)
        parts = [f"M{x} {y}"]
        for bend in route.bends:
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


def _truncate(text: str) -> str:
    """Shorten text to fit a box by removing the middle, since sibling names often differ only at the end."""
    if _display_width(text) <= NAME_LENGTH:
        return text
    head, tail = text[:NAME_LENGTH], text[-NAME_LENGTH:]
    while _display_width(head + tail) >= NAME_LENGTH:
        head, tail = (head, tail[1:]) if len(head) < len(tail) else (head[:-1], tail)
    return f"{head}…{tail}"


def _display_width(text: str) -> int:
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in text)
