"""Tests for global concurrency, rate limit and partition calculations (§6)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract.admission import (
    MAX_COUNT,
    Limits,
    Partition,
    Rate,
    WindowUsage,
    admit_under_global_limit,
    admit_under_rate,
    debit,
    round_half_away,
    window_start,
)

T0 = datetime(2030, 1, 1, tzinfo=UTC)

counts = st.integers(-MAX_COUNT, MAX_COUNT)
timestamps = st.datetimes(datetime(1990, 1, 1), datetime(2090, 1, 1), timezones=st.just(UTC))
rates = st.builds(
    Rate,
    allowed=st.integers(0, MAX_COUNT),
    period_s=st.integers(1, 10**6),
    estimate=st.integers(-5, MAX_COUNT),
    resource=st.none(),
)
uses = st.builds(WindowUsage, current=counts, previous=counts)
demands = st.integers(0, 10**6)


@given(st.integers(-5, 10**6), st.integers(0, 10**6), demands)
def test_global_limit_is_bounded_by_demand_and_capacity(limit: int, running: int, demand: int) -> None:
    admitted = admit_under_global_limit(limit, running, demand=demand)
    assert 0 <= admitted <= demand
    assert running + admitted <= max(limit, running)


@given(st.integers(0, 100), st.integers(0, 100), st.integers(0, 100))
def test_global_limit_is_monotonic(limit: int, running: int, demand: int) -> None:
    admitted = admit_under_global_limit(limit, running, demand=demand)
    assert admit_under_global_limit(limit + 1, running, demand=demand) >= admitted
    assert admit_under_global_limit(limit, running + 1, demand=demand) <= admitted
    assert admit_under_global_limit(limit, running, demand=demand + 1) >= admitted


@given(rates, uses, demands, timestamps)
def test_rate_limit_is_bounded(rate: Rate, used: WindowUsage, demand: int, now: datetime) -> None:
    admitted = admit_under_rate(rate, used, demand=demand, now=now)
    assert 0 <= admitted <= demand
    assert admitted * max(rate.estimate, 1) <= rate.allowed


@given(rates, uses, demands, timestamps, st.integers(1, 1000))
def test_rate_limit_is_monotonic(
    rate: Rate, used: WindowUsage, demand: int, now: datetime, more: int
) -> None:
    admitted = admit_under_rate(rate, used, demand=demand, now=now)
    spent = WindowUsage(current=used.current + more, previous=used.previous)
    before = WindowUsage(current=used.current, previous=used.previous + more)
    wider = Rate(allowed=rate.allowed + more, period_s=rate.period_s, estimate=rate.estimate)
    costlier = Rate(allowed=rate.allowed, period_s=rate.period_s, estimate=max(rate.estimate, 1) + more)
    assert admit_under_rate(rate, spent, demand=demand, now=now) <= admitted
    assert admit_under_rate(rate, before, demand=demand, now=now) <= admitted
    assert admit_under_rate(wider, used, demand=demand, now=now) >= admitted
    assert admit_under_rate(costlier, used, demand=demand, now=now) <= admitted
    assert admit_under_rate(rate, used, demand=demand + more, now=now) >= admitted


@given(st.integers(0, 1000), st.integers(0, 1000), st.integers(0, 59), st.integers(1, 59))
def test_rate_capacity_grows_as_window_slides(current: int, previous: int, at: int, later: int) -> None:
    rate = Rate(allowed=500, period_s=60)
    used = WindowUsage(current=current, previous=previous)
    first, second = (T0 + timedelta(seconds=s) for s in (at, min(at + later, 59)))
    assert admit_under_rate(rate, used, demand=10**6, now=first) <= admit_under_rate(
        rate, used, demand=10**6, now=second
    )


@pytest.mark.parametrize(
    ("current", "previous", "second", "estimate", "admitted"),
    [
        (0, 0, 0, 1, 10),
        (4, 0, 0, 1, 6),
        (0, 10, 0, 1, 0),  # the whole previous window counts at the start of this one
        (0, 10, 30, 1, 5),
        (0, 10, 59, 1, 10),
        (0, 5, 30, 1, 7),  # 2.5 rounds to 3
        (0, 0, 0, 3, 3),
        (0, 0, 0, 0, 10),  # an estimate below one counts as one
        (12, 0, 0, 1, 0),
        (-50, 0, 0, 1, 10),  # Credits cannot raise capacity above the limit.
    ],
)
def test_rate_limit_examples(current: int, previous: int, second: int, estimate: int, admitted: int) -> None:
    rate = Rate(allowed=10, period_s=60, estimate=estimate)
    used = WindowUsage(current=current, previous=previous)
    assert admit_under_rate(rate, used, demand=100, now=T0 + timedelta(seconds=second)) == admitted


@pytest.mark.parametrize(("value", "rounded"), [(0.5, 1), (1.5, 2), (2.5, 3), (2.49, 2), (0.0, 0)])
def test_halves_round_up(value: float, rounded: int) -> None:
    assert round_half_away(value) == rounded


@given(counts, st.integers(-(2**40), 2**40))
def test_counters_are_clamped_to_32_bits(count: int, amount: int) -> None:
    assert -MAX_COUNT <= debit(count, amount) <= MAX_COUNT


@given(timestamps, st.integers(1, 10**6))
def test_window_starts_at_multiple_of_period(now: datetime, period_s: int) -> None:
    start = window_start(now, period_s)
    assert start % period_s == 0
    assert start <= now.timestamp() < start + period_s


def test_rate_bucket_names() -> None:
    assert Rate(allowed=1, period_s=1).bucket("q") == "queue:q"
    assert Rate(allowed=1, period_s=1, resource="llm").bucket("q") == "resource:llm"


@pytest.mark.parametrize(
    ("limits", "is_limited"),
    [
        (Limits(), False),
        (Limits(global_limit=0), True),
        (Limits(rate=Rate(allowed=1, period_s=1)), True),
        (Limits(partition=Partition(column="meta", key="k")), True),
    ],
)
def test_any_limit_makes_queue_limited(limits: Limits, is_limited: bool) -> None:
    assert limits.is_limited is is_limited
