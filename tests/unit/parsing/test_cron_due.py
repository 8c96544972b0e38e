"""Tests for due slots and the cron catch-up policies."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import cast

import pytest

from django_belay.parsing.cron import MAX_CAUGHT_UP, CatchUp, Schedule, Timetable, due_slots, parse_schedule

NOW = datetime(2030, 1, 10, 12, 0, 20, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


def due(
    expression: str,
    *,
    since: timedelta,
    catch_up: CatchUp,
    on_time: timedelta = MINUTE,
    now: datetime = NOW,
) -> list[str]:
    slots = due_slots(
        parse_schedule(expression), since=now - since, on_time_since=now - on_time, now=now, catch_up=catch_up
    )
    return [f"{slot:%d %H:%M}" for slot in slots]


@pytest.mark.parametrize("catch_up", ["latest", "all", "none"])
def test_on_time_slots_are_due_under_every_policy(catch_up: CatchUp) -> None:
    assert due("* * * * *", since=3 * MINUTE, on_time=3 * MINUTE, catch_up=catch_up) == [
        "10 11:58", "10 11:59", "10 12:00",
    ]  # fmt: skip


@pytest.mark.parametrize("catch_up", ["latest", "all", "none"])
def test_nothing_is_due_without_new_slot(catch_up: CatchUp) -> None:
    assert due("* * * * *", since=timedelta(seconds=20), catch_up=catch_up) == []
    assert due("0 13 * * *", since=timedelta(hours=2), catch_up=catch_up) == []


def test_latest_takes_one_missed_slot() -> None:
    assert due("0 8 * * *", since=timedelta(days=3), catch_up="latest") == ["10 08:00"]


def test_latest_skips_missed_slots_if_one_is_on_time() -> None:
    assert due("*/10 * * * *", since=timedelta(days=3), catch_up="latest") == ["10 12:00"]


def test_all_takes_every_missed_slot_oldest_first() -> None:
    assert due("0 */2 * * *", since=timedelta(hours=5), catch_up="all") == [
        "10 08:00",
        "10 10:00",
        "10 12:00",
    ]


def test_none_takes_no_missed_slot() -> None:
    assert due("0 8 * * *", since=timedelta(days=3), catch_up="none") == []


def test_all_is_bounded_in_number_and_keeps_the_newest() -> None:
    slots = due("* * * * *", since=timedelta(days=2), catch_up="all")
    assert len(slots) == MAX_CAUGHT_UP + 1
    assert slots[-1] == "10 12:00"
    assert slots == sorted(slots)


@pytest.mark.parametrize("catch_up", ["latest", "all"])
def test_old_missed_slots_are_skipped(catch_up: CatchUp) -> None:
    # The second of January is eight days ago.
    assert due("0 8 2 1 *", since=timedelta(days=30), catch_up=catch_up) == []
    assert due("0 8 4 1 *", since=timedelta(days=30), catch_up=catch_up) == ["04 08:00"]


class CountingSchedule:
    """A schedule that counts the slots it yields."""

    def __init__(self, expression: str) -> None:
        self.yielded = 0
        self._schedule = parse_schedule(expression)

    def until(self, timestamp: datetime) -> Iterator[datetime]:
        for slot in self._schedule.until(timestamp):
            self.yielded += 1
            yield slot


@pytest.mark.parametrize(("catch_up", "limit"), [("latest", 3), ("none", 3), ("all", MAX_CAUGHT_UP + 3)])
def test_iteration_is_bounded_after_long_downtime(catch_up: CatchUp, limit: int) -> None:
    schedule = CountingSchedule("* * * * *")
    due_slots(
        cast("Schedule", schedule), since=NOW - timedelta(days=3650), on_time_since=NOW - MINUTE, now=NOW,
        catch_up=catch_up,
    )  # fmt: skip
    assert schedule.yielded <= limit


@pytest.mark.parametrize("expression", ["30 2 * * *", "*/45 * * * *", "0 0 1 * *", "@every 90m"])
def test_timetable_agrees_with_its_schedule_in_both_directions(expression: str) -> None:
    schedule = parse_schedule(expression, "Europe/Berlin")
    timetable = Timetable(schedule)
    for change in (datetime(2030, 3, 31, 1, tzinfo=UTC), datetime(2030, 10, 27, 1, tzinfo=UTC)):
        for step in (*range(-8, 9), *range(8, -9, -1)):
            at = change + step * 15 * MINUTE
            assert timetable.around(at) == (next(schedule.until(at)), next(schedule.after(at)))
