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
    debit,
    round_half_away,
    units_spent,
    window_start,
)

T0 = datetime(2030, 1, 1, tzinfo=UTC)
PARTITION = Partition(column="input", key="tenant")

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


def get_rate_room(rate: Rate, used: WindowUsage, *, now: datetime) -> int:
    return rate.get_room(units_spent(rate, used, now=now))


@pytest.mark.parametrize(
    ("limits", "queue_room", "key_room"),
    [
        (Limits(), (MAX_COUNT, MAX_COUNT), (MAX_COUNT, MAX_COUNT)),
        (Limits(global_limit=5), (3, MAX_COUNT), (MAX_COUNT, MAX_COUNT)),
        (Limits(global_limit=1), (0, MAX_COUNT), (MAX_COUNT, MAX_COUNT)),
        (Limits(partition=PARTITION), (MAX_COUNT, MAX_COUNT), (7, MAX_COUNT)),
        (Limits(partition=PARTITION, global_limit=1, total_limit=8), (6, MAX_COUNT), (0, MAX_COUNT)),
        (Limits(partition=PARTITION, rate=Rate(allowed=5, period_s=1)), (MAX_COUNT, 1), (7, MAX_COUNT)),
        (
            Limits(partition=PARTITION, rate=Rate(allowed=5, period_s=1, per_key=True)),
            (MAX_COUNT, MAX_COUNT),
            (7, 1),
        ),
    ],
)
def test_each_limit_applies_to_the_queue_or_to_a_key(
    limits: Limits, queue_room: tuple[int, int], key_room: tuple[int, int]
) -> None:
    assert limits.get_queue_room(running=2, spent=4) == queue_room
    assert limits.get_key_room(running=2, spent=4, local_limit=9) == key_room


@given(rates, uses, timestamps)
def test_rate_limit_is_bounded(rate: Rate, used: WindowUsage, now: datetime) -> None:
    admitted = get_rate_room(rate, used, now=now)
    assert admitted >= 0
    assert admitted * max(rate.estimate, 1) <= rate.allowed


@given(rates, uses, timestamps, st.integers(1, 1000))
def test_rate_limit_is_monotonic(rate: Rate, used: WindowUsage, now: datetime, more: int) -> None:
    admitted = get_rate_room(rate, used, now=now)
    spent = WindowUsage(current=used.current + more, previous=used.previous)
    before = WindowUsage(current=used.current, previous=used.previous + more)
    wider = Rate(allowed=rate.allowed + more, period_s=rate.period_s, estimate=rate.estimate)
    costlier = Rate(allowed=rate.allowed, period_s=rate.period_s, estimate=max(rate.estimate, 1) + more)
    assert get_rate_room(rate, spent, now=now) <= admitted
    assert get_rate_room(rate, before, now=now) <= admitted
    assert get_rate_room(wider, used, now=now) >= admitted
    assert get_rate_room(costlier, used, now=now) <= admitted


@given(st.integers(0, 1000), st.integers(0, 1000), st.integers(0, 59), st.integers(1, 59))
def test_rate_capacity_grows_as_window_slides(current: int, previous: int, at: int, later: int) -> None:
    rate = Rate(allowed=500, period_s=60)
    used = WindowUsage(current=current, previous=previous)
    first, second = (T0 + timedelta(seconds=s) for s in (at, min(at + later, 59)))
    assert get_rate_room(rate, used, now=first) <= get_rate_room(rate, used, now=second)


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
    assert get_rate_room(rate, used, now=T0 + timedelta(seconds=second)) == admitted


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
