"""The history page."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from django.core.exceptions import BadRequest
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils import timezone
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay.admin.base import PageAdmin
from django_belay.admin.charts import measures
from django_belay.admin.charts.layout import PERCENT_STEPS, TIME_STEPS, Chart, build_chart
from django_belay.admin.charts.periods import DEFAULT_PERIOD, PERIODS, Slots, get_slots, midnight
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import link, page_url
from django_belay.exceptions import SchemaError, StorageError
from django_belay.inspection.history import Counts, add_up, read_series, read_slots

MAX_ROWS: Final = 100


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


class HistoryAdmin(PageAdmin):
    def page_view(self, request: HttpRequest) -> HttpResponse:
        self.require_view_permission(request)
        selection = Selection.from_request(request)
        try:
            context = _get_context(selection)
        except (SchemaError, StorageError) as error:
            context = {"problem": str(error)}
        return TemplateResponse(
            request,
            "django_belay/admin/history.html",
            self.get_page_context(request, _("History"), **context),
        )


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
    return {
        "selection": selection,
        "period_name": PERIODS[selection.period],
        "periods": [(name, label, selection.url(period=name)) for name, label in PERIODS.items()],
        "filters": [
            ("queue", _("Queue"), queue, _get_choices(queue, (key[0] for key in series))),
            ("kind", _("Kind"), kind, _get_choices(kind, (key[1] for key in series))),
        ],
        "time_zone": timezone.get_current_timezone_name(),
        "spend_today": measures.SPEND.display(today),
        "spend_yesterday": link(measures.SPEND.display(yesterday), selection.url(period="yesterday")),
        "charts": _build_charts(slots, counts, total) if total else [],
        "columns": [measure.label for measure in measures.MEASURES],
        "breakdowns": [
            _break_down(selected, "queue", _("By queue"), _("Queue"), selection),
            _break_down(selected, "kind", _("By kind"), _("Kind"), selection),
        ],
        "slot_rows": [
            _row(_("Total"), total),
            *(_row(label, slot) for label, slot in zip(slots.labels[::-1], counts[::-1], strict=True)),
        ],
    }


def _get_choices(current: str | None, names: Iterable[str]) -> list[tuple[str, str]]:
    return [(name, sanitize(name)) for name in sorted({*names, current or ""}) if name]


def _build_charts(slots: Slots, counts: Sequence[Counts], total: Counts) -> list[Chart]:
    def chart(title: str, *items: measures.Measure, **options: Any) -> Chart:
        return build_chart(title, items, slots, counts, total, **options)

    unit = {"per_unit": slots.unit}
    charts = [
        # Translators: The placeholder is "per minute", "per hour" or "per day".
        chart(
            _("Throughput (attempts %(per_unit)s)") % unit,
            measures.SUCCEEDED,
            measures.RETRIED,
            measures.FAILED,
        ),
        chart(_("Failure rate"), measures.FAILURE_RATE, steps=PERCENT_STEPS, has_lines=True),
        chart(_("Wait time"), measures.WAIT_P50, measures.WAIT_P95, steps=TIME_STEPS, has_lines=True),
        chart(_("Run time"), measures.RUN_P50, measures.RUN_P95, steps=TIME_STEPS, has_lines=True),
        chart(_("Spend %(per_unit)s") % unit, measures.SPEND),
    ]
    if total.get("tokens"):
        charts.append(chart(_("Tokens %(per_unit)s") % unit, measures.TOKENS))
    return charts


def _break_down(
    series: Mapping[tuple[str, str], Counts],
    parameter: str,
    title: str,
    heading: str,
    selection: Selection,
) -> dict[str, Any]:
    """Return a table with one row per queue or kind, ordered by spend and then by attempts."""
    groups: defaultdict[str, list[Counts]] = defaultdict(list)
    for (queue, kind), counts in series.items():
        groups[queue if parameter == "queue" else kind].append(counts)
    totals = {name: add_up(items) for name, items in groups.items()}

    def rank(name: str) -> tuple[int, int, str]:
        counts = totals[name]
        attempts = sum(counts.get(outcome, 0) for outcome in ("succeeded", "retried", "failed"))
        return -counts.get("usd_micros", 0), -attempts, name

    names = sorted(totals, key=rank)
    rows = [_row(link(name, selection.url(**{parameter: name})), totals[name]) for name in names[:MAX_ROWS]]
    if others := names[MAX_ROWS:]:
        rows.append(_row(_("All others"), add_up(totals[name] for name in others)))
    return {"title": title, "heading": heading, "rows": rows}


def _row(name: str, counts: Counts) -> tuple[str, list[str]]:
    return name, [measure.display(counts) for measure in measures.MEASURES]
