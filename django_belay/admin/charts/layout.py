"""The geometry of a chart, which ``history_chart.html`` draws.

Coordinates are percentages of the plot area, so that a chart fills any width without scaling its text.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from django_belay.admin.charts.measures import Measure
from django_belay.admin.charts.periods import Slots
from django_belay.inspection.history import Counts

MAX_INTERVALS: Final = 4
#: The possible distances between the labels of a value axis.
NUMBER_STEPS: Final = tuple(digit * 10**power for power in range(20) for digit in (1, 2, 5))
PERCENT_STEPS: Final = (0.5, 1, 2, 5, 10, 25)
TIME_STEPS: Final = (
    *(step / 1000 for step in NUMBER_STEPS[:12]),
    10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 10_800, 21_600, 43_200,
    *(86_400 * step for step in NUMBER_STEPS[:3]),
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Series:
    """A measure, its value for the whole period, and the SVG path of its bars or line."""

    measure: Measure
    total: str
    path: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Chart:
    """A chart. The ticks and tooltips are pairs of a position and a text."""

    title: str
    has_lines: bool
    series: list[Series]
    x_ticks: list[tuple[str, str]]
    y_ticks: list[tuple[str, str]]
    tooltips: list[tuple[str, str]]
    slot_width: str


def build_chart(
    title: str,
    measures: Sequence[Measure],
    slots: Slots,
    counts: Sequence[Counts],
    total: Counts,
    *,
    steps: Sequence[float] = NUMBER_STEPS,
    has_lines: bool = False,
) -> Chart:
    """Lay out one line per measure, or stacked bars. Negative values are drawn as zero."""
    values = [[measure.compute(slot) for slot in counts] for measure in measures]
    heights = [[max(value or 0, 0) for value in column] for column in zip(*values, strict=True)]
    highest = max(max(column) if has_lines else sum(column) for column in heights)
    step = next((step for step in steps if step * MAX_INTERVALS >= highest), highest / MAX_INTERVALS)
    intervals = max(int(-(-highest // step)), 1)
    scale, width = 100 / (step * intervals), 100 / len(counts)
    paths = [
        _line(values[number], scale, width) if has_lines else _bars(heights, number, scale, width)
        for number in range(len(measures))
    ]
    return Chart(
        title=title,
        has_lines=has_lines,
        series=[Series(item, item.display(total), path) for item, path in zip(measures, paths, strict=True)],
        x_ticks=[(_percent((number + 0.5) * width), text) for number, text in slots.ticks.items()],
        y_ticks=[
            (_percent(100 - 100 * number / intervals), measures[0].format(number * step))
            for number in range(intervals + 1 if highest else 1)
        ],
        tooltips=[
            (_percent(number * width), _describe(slots.labels[number], measures, slot))
            for number, slot in enumerate(counts)
        ],
        slot_width=_percent(width),
    )


def _bars(heights: Sequence[Sequence[float]], layer: int, scale: float, width: float) -> str:
    """Return the path of one layer of the stacked bars. Every positive value is visible."""
    parts = []
    for number, column in enumerate(heights):
        sizes = [max(height * scale, 0.75) if height else 0 for height in column]
        if sizes[layer]:
            x, y = (number + 0.1) * width, 100 - sum(sizes[:layer])
            parts.append(f"M{x:.2f} {y:.2f}v{-sizes[layer]:.2f}h{0.8 * width:.2f}V{y:.2f}z")
    return "".join(parts)


def _line(values: Sequence[float | None], scale: float, width: float) -> str:
    """Return the path of a line with gaps for missing values. A lone value becomes a dot."""
    parts = []
    for number, value in enumerate(values):
        if value is not None:
            point = f"{(number + 0.5) * width:.2f} {100 - value * scale:.2f}"
            parts.append(f"L{point}" if number and values[number - 1] is not None else f"M{point}h0")
    return "".join(parts)


def _describe(label: str, measures: Sequence[Measure], counts: Counts) -> str:
    return "\n".join([label, *(f"{measure.label}: {measure.display(counts)}" for measure in measures)])


def _percent(value: float) -> str:
    return f"{value:.2f}%"
