"""The values that the history page derives from roll-up counters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final

from django.utils.translation import get_language, gettext_lazy
from django.utils.translation import gettext as _

from django_belay.admin.formatting import format_dollars, format_number, format_seconds
from django_belay.engine.histogram import RUN_TIME, WAIT_TIME
from django_belay.inspection.history import Counts

if TYPE_CHECKING:
    from django.utils.functional import _StrOrPromise

NO_VALUE: Final = "\N{EN DASH}"


@dataclass(frozen=True, slots=True)
class Measure:
    """A value that is computed from counters. ``compute`` returns ``None`` if there are no samples."""

    label: _StrOrPromise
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


def _failure_rate(counts: Counts) -> float | None:
    failures = counts.get("retried", 0) + counts.get("failed", 0)
    attempts = failures + counts.get("succeeded", 0)
    return 100 * failures / attempts if attempts else None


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

#: The columns of the page's tables.
MEASURES: Final = (
    SUCCEEDED, RETRIED, FAILED, FAILURE_RATE, WAIT_P50, WAIT_P95, RUN_P50, RUN_P95, SPEND, TOKENS,
)  # fmt: skip
