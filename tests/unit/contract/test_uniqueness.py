"""Tests for unique keys with a time window (§5.2, §8.7)."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract.uniqueness import window_ends_at, window_key

T0 = datetime(2030, 1, 1, tzinfo=UTC)

timestamps = st.datetimes(datetime(1990, 1, 1), datetime(2090, 1, 1), timezones=st.just(UTC))
windows = st.integers(1, 10**7).map(lambda s: timedelta(seconds=s))


def test_key_includes_window_number() -> None:
    now = datetime.fromtimestamp(7_200, tz=UTC)
    assert window_key("mail:7", window=timedelta(hours=1), now=now) == "mail:7@2"
    assert window_key("mail:7", window=timedelta(hours=1), now=now - timedelta(microseconds=1)) == "mail:7@1"


@given(timestamps, windows)
def test_key_changes_only_at_window_boundary(now: datetime, window: timedelta) -> None:
    key = window_key("k", window=window, now=now)
    bucket = int(key.removeprefix("k@"))
    start = datetime.fromtimestamp(bucket * window.total_seconds(), tz=UTC)
    assert start <= now < start + window
    assert window_key("k", window=window, now=start) == key
    assert window_key("k", window=window, now=start + window) != key


@given(timestamps, windows)
def test_estimated_window_end_is_upper_bound(now: datetime, window: timedelta) -> None:
    key = window_key("k@x", window=window, now=now)
    ends_at = window_ends_at(key, now)
    bucket = int(key.rpartition("@")[2])
    if bucket == 0:
        assert ends_at is None
        return
    assert ends_at is not None
    true_end = datetime.fromtimestamp((bucket + 1) * window.total_seconds(), tz=UTC)
    assert ends_at >= true_end - timedelta(milliseconds=1)
    # The estimate is at most about one window late.
    assert ends_at <= true_end + window * (1 + 1 / bucket) + timedelta(milliseconds=1)


@pytest.mark.parametrize(
    "key", ["", "k", "k@", "k@x", "@", "k@-1", "k@1.5", "k@٣", "k@0", "k@" + "9" * 400, "k@" + "9" * 5000]
)
def test_key_without_window_number_has_no_end(key: str) -> None:
    assert window_ends_at(key, T0) is None


@given(st.datetimes(timezones=st.just(UTC)), st.integers(0, 10**20))
def test_extreme_values_do_not_raise(inserted_at: datetime, bucket: int) -> None:
    """An extreme timestamp written by another SDK must not crash the sweeper."""
    ends_at = window_ends_at(f"k@{bucket}", inserted_at)
    assert ends_at is None or ends_at >= inserted_at - timedelta(seconds=1)
