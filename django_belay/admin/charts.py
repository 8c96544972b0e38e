"""The history page, with charts of throughput, failures, durations and costs, and other pages' bar charts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, time, timedelta
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final

from django.core.exceptions import BadRequest
from django.http import HttpRequest, HttpResponse
from django.utils import formats, timezone
from django.utils.functional import Promise
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import get_language, gettext_lazy
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api.formatting import format_dollars, format_number, format_seconds
from django_belay.engine.metrics.histogram import RUN_TIME, WAIT_TIME
from django_belay.exceptions import SchemaError, StorageError
from django_belay.queries.history import Counts, add_up, read_series, read_slots

from .payload import sanitize
from .urls import link, page_url

if TYPE_CHECKING:
    from django_belay.admin.single_pages import HistoryAdmin

PERIODS: Final = {
    "hour": gettext_lazy("Last hour"),
    "day": gettext_lazy("Last 24 hours"),
    "yesterday": gettext_lazy("Yesterday"),
    "month": gettext_lazy("Last 30 days"),
}
DEFAULT_PERIOD: Final = "day"

_MINUTE: Final = timedelta(minutes=1)
_HOUR: Final = timedelta(hours=1)

NO_VALUE: Final = "\N{EN DASH}"

MAX_INTERVALS: Final = 4
#: The possible distances between the labels of a value axis.
NUMBER_STEPS: Final = tuple(digit * 10**power for power in range(20) for digit in (1, 2, 5))
PERCENT_STEPS: Final = (0.5, 1, 2, 5, 10, 25)
TIME_STEPS: Final = (
    *(step / 1000 for step in NUMBER_STEPS[:12]),
    10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 10_800, 21_600, 43_200,
    *(86_400 * step for step in NUMBER_STEPS[:3]),
)  # fmt: skip

MAX_ROWS: Final = 100

#: The size of a small bar chart, in SVG units.
WIDTH: Final = 120
HEIGHT: Final = 24
RATIO_HEIGHT: Final = 10


@dataclass(frozen=True, slots=True)
class Slots:
    """Consecutive time ranges.

    Attributes:
        edges: The start of each slot, followed by the end of the last one.
        unit: Describes the length of a slot, as in "per hour".
        labels: The name of each slot.
        ticks: Short labels for the time axis, by slot number.
    """

    edges: list[datetime]
    unit: str
    labels: list[str]
    ticks: dict[int, str]


def get_slots(period: str, now: datetime) -> Slots:
    """Divide one of ``PERIODS`` into slots. Except for yesterday, the last slot is still in progress."""
    local = timezone.localtime(now)
    if period == "month":
        edges = [midnight(now, days) for days in range(-29, 2)]
        days = [timezone.localtime(edge) for edge in edges[:-1]]
        ticks = {number: formats.date_format(days[number], _short_date()) for number in range(1, 30, 7)}
        return Slots(edges, _("per day"), [formats.date_format(day) for day in days], ticks)
    if period == "hour":
        start = local.replace(second=0, microsecond=0).astimezone(UTC) - 59 * _MINUTE
        return _divide(start, start + _HOUR, _MINUTE, _("per minute"), tick_minutes=15)
    if period == "yesterday":
        start, end = midnight(now, -1), midnight(now, 0)
    else:
        start = local.replace(minute=0, second=0, microsecond=0).astimezone(UTC) - 23 * _HOUR
        end = start + 24 * _HOUR
    return _divide(start, end, _HOUR, _("per hour"), tick_minutes=360)


def midnight(now: datetime, days: int) -> datetime:
    """Return the start of the calendar day that is ``days`` after today, in UTC."""
    day = timezone.localdate(now) + timedelta(days=days)
    return datetime.combine(day, time(), timezone.get_current_timezone()).astimezone(UTC)


def _divide(start: datetime, end: datetime, size: timedelta, unit: str, *, tick_minutes: int) -> Slots:
    starts = [start + number * size for number in range(-((start - end) // size))]
    times = [timezone.localtime(edge) for edge in starts]
    labels = [f"{formats.date_format(at, _short_date())}, {at:%H:%M}" for at in times]
    ticks = {
        number: f"{at:%H:%M}"
        for number, at in enumerate(times)
        if (at.hour * 60 + at.minute) % tick_minutes == 0
    }
    return Slots([*starts, end], unit, labels, ticks)


def _short_date() -> str:
    # Translators: A date format for a chart's axis, such as "Jan 5". See Django's "date" template filter.
    return _("M j")


@dataclass(frozen=True, slots=True)
class Measure:
    """A value that is computed from counters. ``compute`` returns ``None`` if there are no samples."""

    label: str | Promise
    compute: Callable[[Counts], float | None]
    format: Callable[[float], str]
    tone: str = "run"

    def display(self, counts: Counts) -> str:
        value = self.compute(counts)
        return NO_VALUE if value is None else _format(self.format, value, get_language())


@lru_cache(maxsize=2048)  # A page has about 2,000 values, and most of them repeat.
def _format(format_: Callable[[float], str], value: float, _language: str) -> str:
    return format_(value)


def _counter(name: str) -> Callable[[Counts], int]:
    return lambda counts: counts.get(name, 0)


def _count_attempts(counts: Counts) -> int:
    return sum(counts.get(outcome, 0) for outcome in ("succeeded", "retried", "failed", "frozen"))


def _failure_rate(counts: Counts) -> float | None:
    attempts = _count_attempts(counts)
    return 100 * (attempts - counts.get("succeeded", 0)) / attempts if attempts else None


def _format_percent(value: float) -> str:
    number = format_number(max(value, 0.1) if value else 0, places=0 if value == int(value) else 1)
    return _("%(number)s%%") % {"number": number}


def _format_time(seconds: float) -> str:
    """Format a duration, rounded to the two significant digits that a histogram can justify."""
    unit = max((unit for unit in (60, 3_600, 86_400) if unit <= seconds), default=1)
    return format_seconds(unit * float(f"{seconds / unit:.2g}"))


def _format_micros(micros: float) -> str:
    return format_dollars(round(micros))


SUCCEEDED: Final = Measure(gettext_lazy("Succeeded"), _counter("succeeded"), format_number)
RETRIED: Final = Measure(gettext_lazy("Retried"), _counter("retried"), format_number, "wait")
FAILED: Final = Measure(gettext_lazy("Failed"), _counter("failed"), format_number, "bad")
FROZEN: Final = Measure(gettext_lazy("Frozen"), _counter("frozen"), format_number, "still")
FAILURE_RATE: Final = Measure(gettext_lazy("Failure rate"), _failure_rate, _format_percent, "bad")
WAIT_P50: Final = Measure(gettext_lazy("Wait p50"), partial(WAIT_TIME.percentile, percent=50), _format_time)
WAIT_P95: Final = Measure(
    gettext_lazy("Wait p95"), partial(WAIT_TIME.percentile, percent=95), _format_time, "wait"
)
RUN_P50: Final = Measure(gettext_lazy("Run p50"), partial(RUN_TIME.percentile, percent=50), _format_time)
RUN_P95: Final = Measure(
    gettext_lazy("Run p95"), partial(RUN_TIME.percentile, percent=95), _format_time, "wait"
)
SPEND: Final = Measure(gettext_lazy("Spend"), _counter("usd_micros"), _format_micros)
TOKENS: Final = Measure(gettext_lazy("Tokens"), _counter("tokens"), format_number)

#: The columns of the page's tables that follow the outcomes.
MEASURES: Final = (FAILURE_RATE, WAIT_P50, WAIT_P95, RUN_P50, RUN_P95, SPEND, TOKENS)


def _build_chart(
    slots: Slots,
    counts: Sequence[Counts],
    total: Counts,
    title: str,
    *measures: Measure,
    steps: Sequence[float] = NUMBER_STEPS,
    has_lines: bool = False,
) -> dict[str, Any]:
    """Lay out one line per measure, or stacked bars. Negative values are drawn as zero.

    Coordinates are percentages of the plot area, so that a chart fills any width without scaling its text.
    The result is the context of ``history_chart.html``. Its ticks and tooltips are (position, text) pairs.
    """
    values = [[measure.compute(slot) for slot in counts] for measure in measures]
    heights = [[max(value or 0, 0) for value in column] for column in zip(*values, strict=True)]
    highest = max(max(column) if has_lines else sum(column) for column in heights)
    step = next((step for step in steps if step * MAX_INTERVALS >= highest), highest / MAX_INTERVALS)
    intervals = max(int(-(-highest // step)), 1)
    scale, width = 100 / (step * intervals), 100 / len(counts)
    series = []
    for number, measure in enumerate(measures):
        path = _line(values[number], scale, width) if has_lines else _bars(heights, number, scale, width)
        series.append({"measure": measure, "total": measure.display(total), "path": path})
    return {
        "title": title,
        "has_lines": has_lines,
        "series": series,
        "x_ticks": [(_percent((number + 0.5) * width), text) for number, text in slots.ticks.items()],
        "y_ticks": [
            (_percent(100 - 100 * number / intervals), measures[0].format(number * step))
            for number in range(intervals + 1 if highest else 1)
        ],
        "tooltips": [
            (_percent(number * width), _describe(slots.labels[number], measures, slot))
            for number, slot in enumerate(counts)
        ],
        "slot_width": _percent(width),
    }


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


def render_bars(values: Sequence[int], *, ratios: Sequence[float] = ()) -> SafeString:
    """Render ``values`` as upward bars scaled to the largest, and ``ratios`` (0 to 1) as downward bars.

    The chart is hidden from screen readers, so the page must also give the data as text.
    """
    ratio_height = RATIO_HEIGHT if ratios else 0
    paths = _bar_path(values, top=max(values, default=0), height=HEIGHT, base=HEIGHT, direction=-1)
    below = _bar_path(ratios, top=1, height=RATIO_HEIGHT, base=HEIGHT + 1, direction=1)
    return format_html(
        '<svg class="belay-bars" viewBox="0 0 {} {}" preserveAspectRatio="none" aria-hidden="true" '
        'focusable="false"><path class="belay-bars-up" d="{}"/><path class="belay-bars-down" d="{}"/></svg>',
        WIDTH,
        HEIGHT + ratio_height + 1,
        paths,
        below,
    )


def _bar_path(values: Sequence[float], *, top: float, height: int, base: int, direction: int) -> str:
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


@dataclass(frozen=True, slots=True)
class Selection:
    """The page's query parameters."""

    period: str
    queue: str | None
    kind: str | None

    @classmethod
    def from_request(cls, request: HttpRequest) -> Selection:
        period, queue, kind = (request.GET.get(name) or None for name in ("period", "queue", "kind"))
        if period is not None and period not in PERIODS:
            raise BadRequest(f"'period' must be one of {', '.join(PERIODS)}.")
        if "\0" in f"{queue}{kind}":
            raise BadRequest("'queue' and 'kind' must not contain NUL characters.")
        return cls(period or DEFAULT_PERIOD, queue, kind)

    def url(self, **changes: Any) -> str:
        """Return the page's URL with some parameters changed."""
        new = replace(self, **changes)
        return page_url("history_changelist", period=new.period, queue=new.queue, kind=new.kind)


def page_view(model_admin: HistoryAdmin, request: HttpRequest) -> HttpResponse:
    model_admin.require_view_permission(request)
    selection = Selection.from_request(request)
    try:
        context = _get_context(selection)
    except (SchemaError, StorageError) as error:
        context = {"problem": str(error)}
    return model_admin.render_page(request, "history", _("History"), **context)


def _get_context(selection: Selection) -> dict[str, Any]:
    now, queue, kind = conf.clock().now(), selection.queue, selection.kind
    slots = get_slots(selection.period, now)
    counts = read_slots(slots.edges, now=now, queue=queue, kind=kind)
    total = add_up(counts)
    yesterday, today = read_slots([midnight(now, day) for day in (-1, 0, 1)], now=now, queue=queue, kind=kind)
    series = read_series(slots.edges[0], slots.edges[-1], now=now)
    selected = {
        key: item for key, item in series.items() if queue in (None, key[0]) and kind in (None, key[1])
    }
    outcomes = [SUCCEEDED, RETRIED, FAILED, *([FROZEN] if total.get("frozen") else [])]
    columns = [*outcomes, *MEASURES]
    return {
        "selection": selection,
        "period_name": PERIODS[selection.period],
        "periods": [(name, label, selection.url(period=name)) for name, label in PERIODS.items()],
        "filters": [
            ("queue", _("Queue"), queue, _get_choices(queue, (key[0] for key in series))),
            ("kind", _("Kind"), kind, _get_choices(kind, (key[1] for key in series))),
        ],
        "time_zone": timezone.get_current_timezone_name(),
        "spend_today": SPEND.display(today),
        "spend_yesterday": link(SPEND.display(yesterday), selection.url(period="yesterday")),
        "charts": _build_charts(slots, counts, total, outcomes) if total else [],
        "columns": [measure.label for measure in columns],
        "breakdowns": [
            _break_down(selected, "queue", _("By queue"), _("Queue"), selection, columns),
            _break_down(selected, "kind", _("By kind"), _("Kind"), selection, columns),
        ],
        "slot_rows": [
            _row(_("Total"), total, columns),
            *(
                _row(label, slot, columns)
                for label, slot in zip(slots.labels[::-1], counts[::-1], strict=True)
            ),
        ],
    }


def _get_choices(current: str | None, names: Iterable[str]) -> list[tuple[str, str]]:
    return [(name, sanitize(name)) for name in sorted({*names, current or ""}) if name]


def _build_charts(
    slots: Slots, counts: Sequence[Counts], total: Counts, outcomes: Sequence[Measure]
) -> list[dict[str, Any]]:
    chart = partial(_build_chart, slots, counts, total)
    unit = {"per_unit": slots.unit}
    charts = [
        # Translators: The placeholder is "per minute", "per hour" or "per day".
        chart(_("Throughput (attempts %(per_unit)s)") % unit, *outcomes),
        chart(_("Failure rate"), FAILURE_RATE, steps=PERCENT_STEPS, has_lines=True),
        chart(_("Wait time"), WAIT_P50, WAIT_P95, steps=TIME_STEPS, has_lines=True),
        chart(_("Run time"), RUN_P50, RUN_P95, steps=TIME_STEPS, has_lines=True),
        chart(_("Spend %(per_unit)s") % unit, SPEND),
    ]
    if total.get("tokens"):
        charts.append(chart(_("Tokens %(per_unit)s") % unit, TOKENS))
    return charts


def _break_down(
    series: Mapping[tuple[str, str], Counts],
    parameter: str,
    title: str,
    heading: str,
    selection: Selection,
    columns: Sequence[Measure],
) -> dict[str, Any]:
    """Return a table with one row per queue or kind, ordered by spend and then by attempts."""
    groups: defaultdict[str, list[Counts]] = defaultdict(list)
    for (queue, kind), counts in series.items():
        groups[queue if parameter == "queue" else kind].append(counts)
    totals = {name: add_up(items) for name, items in groups.items()}

    def rank(name: str) -> tuple[int, int, str]:
        return -totals[name].get("usd_micros", 0), -_count_attempts(totals[name]), name

    names = sorted(totals, key=rank)
    rows = [
        _row(link(name, selection.url(**{parameter: name})), totals[name], columns)
        for name in names[:MAX_ROWS]
    ]
    if others := names[MAX_ROWS:]:
        rows.append(_row(_("All others"), add_up(totals[name] for name in others), columns))
    return {"title": title, "heading": heading, "rows": rows}


def _row(name: str, counts: Counts, columns: Sequence[Measure]) -> tuple[str, list[str]]:
    return name, [measure.display(counts) for measure in columns]
