"""Read how much of each rate limit is in use."""

from collections.abc import Mapping
from datetime import datetime

from django.db.models import QuerySet, Sum

from django_belay.contract.admission import Rate, WindowUsage, units_spent, window_start
from django_belay.failures import stored_jobs
from django_belay.models import RateWindow
from django_belay.records.slices import Slices


def read_units_spent(rates: Mapping[str, Rate], now: datetime, *, key: str | None = None) -> dict[str, int]:
    """Return the units that each queue has used of its rate limit. Limits that aren't strict share one query.

    A limit per key is counted for the partition key ``key``, which defaults to the busiest one.
    """
    starts = {
        window_start(now, rate.period_s) - back * rate.period_s for rate in rates.values() for back in (0, 1)
    }
    buckets = {rate.bucket(queue) for queue, rate in rates.items() if not rate.strict}
    windows = _windows().filter(bucket__in=buckets, window_start__in=starts)
    counts = {
        (bucket, start): count
        for bucket, start, count in windows.values_list("bucket", "window_start", "count")
    }
    return {
        queue: _count_slices(Slices(rate, queue, now), key)
        if rate.strict
        else _count_windows(rate, rate.bucket(queue), counts, now)
        for queue, rate in rates.items()
    }


def _count_windows(rate: Rate, bucket: str, counts: Mapping[tuple[str, int], int], now: datetime) -> int:
    start = window_start(now, rate.period_s)
    used = WindowUsage(
        current=counts.get((bucket, start), 0), previous=counts.get((bucket, start - rate.period_s), 0)
    )
    return units_spent(rate, used, now=now)


def _count_slices(slices: Slices, key: str | None) -> int:
    unsliced = slices.count_unsliced(_read_counts)
    if key is not None:
        return unsliced + slices.count_sliced(_read_counts, key)
    return unsliced + count_busiest_key(slices.slice_prefix, slices.slice_range)


def count_busiest_key(slice_prefix: str, slice_range: tuple[int, int]) -> int:
    """Return the most units that one key has in a range of slices."""
    rows = _windows().filter(bucket__startswith=slice_prefix, window_start__range=slice_range, count__gt=0)
    by_key = rows.values("bucket").annotate(units=Sum("count")).order_by("-units")
    return int(by_key.values_list("units", flat=True).first() or 0)


def _read_counts(bucket: str, first: int, last: int) -> dict[int, int]:
    windows = _windows().filter(bucket=bucket, window_start__range=(first, last))
    return dict(windows.values_list("window_start", "count"))


def _windows() -> QuerySet[RateWindow]:
    """Return all rate windows, ignoring the project's routers as client calls do."""
    return RateWindow.objects.using(stored_jobs().db)
