"""The overview's costs. They come from the history, because pruning deletes steps."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from django.utils.translation import gettext as _

from django_belay._api.formatting import format_dollars
from django_belay.admin.charts import PERIODS, get_slots, render_bars
from django_belay.admin.formatting import format_cost, format_tokens
from django_belay.admin.payload import sanitize
from django_belay.exceptions import SchemaError, StorageError
from django_belay.queries.history import Counts, add_up, read_series, read_slots

#: The costs of further kinds are added up in one line.
MAX_KINDS: Final = 3


def get_cost_context(now: datetime) -> dict[str, Any]:
    """Return a tile for the last hour and one for the last day, or the reason why there are none."""
    try:
        return {"spend": list(_get_tiles(now))}
    except (SchemaError, StorageError) as error:
        return {"spend_problem": str(error)}


def _get_tiles(now: datetime) -> Iterator[dict[str, Any]]:
    hours = read_slots(get_slots("day", now).edges, now=now)
    dollars, tokens = zip(*map(_get_cost, hours), strict=True)
    if not any(dollars) and not any(tokens):
        return
    minutes = get_slots("hour", now).edges
    by_kind: defaultdict[str, list[Counts]] = defaultdict(list)
    for (_queue, kind), counts in read_series(minutes[0], minutes[-1], now=now).items():
        by_kind[sanitize(kind)].append(counts)
    totals = {kind: add_up(items) for kind, items in sorted(by_kind.items())}
    spenders = [(kind, counts) for kind, counts in totals.items() if any(_get_cost(counts))]
    spenders.sort(key=lambda item: _get_cost(item[1]), reverse=True)
    if others := spenders[MAX_KINDS:]:
        spenders[MAX_KINDS:] = [(_("All others"), add_up(counts for _kind, counts in others))]
    yield {
        **_describe("hour", list(totals.values())),
        "kinds": [(kind, _format_share(counts)) for kind, counts in spenders],
    }
    yield {**_describe("day", hours), "chart": render_bars(dollars if any(dollars) else tokens)}


def _get_cost(counts: Counts) -> tuple[int, int]:
    return counts.get("usd_micros", 0), counts.get("tokens", 0)


def _describe(period: str, parts: Sequence[Counts]) -> dict[str, Any]:
    usd_micros, tokens = _get_cost(add_up(parts))
    return {"title": PERIODS[period], "sum": format_dollars(usd_micros), "tokens": format_tokens(tokens)}


def _format_share(counts: Counts) -> str:
    usd_micros, tokens = _get_cost(counts)
    return format_cost(usd_micros) or format_tokens(tokens)
