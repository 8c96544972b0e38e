from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.engine.worker.slots import get_capacities, rotate_queues, share_slots
from django_belay.records.turns import Turns


def test_free_slots_are_shared_equally() -> None:
    assert share_slots(9, [("a", 100), ("b", 100), ("c", 100)]) == {"a": 3, "b": 3, "c": 3}


def test_unused_slots_go_to_other_queues() -> None:
    assert share_slots(10, [("a", 2), ("b", 100)]) == {"a": 2, "b": 8}


def test_too_few_slots_go_to_the_first_queues() -> None:
    assert share_slots(2, [("b", 5), ("c", 5), ("a", 5)]) == {"b": 1, "c": 1}


@pytest.mark.parametrize("free", [1, 2, 5, 14, 20, 70])
def test_slots_are_shared_by_weight_however_few_are_free_at_once(free: int) -> None:
    turns, total = Turns({"b": 3, "c": 10}), Counter[str]()
    for _ in range(140 // free):
        total.update(share_slots(free, [("a", 100), ("b", 100), ("c", 100)], turns))
    assert total == pytest.approx({"a": 10, "b": 30, "c": 100}, abs=1)


def test_heavy_queue_leaves_the_slots_that_it_cannot_use_and_saves_up_none() -> None:
    turns = Turns({"heavy": 3})
    assert share_slots(9, [("light", 20), ("heavy", 2)], turns) == {"light": 7, "heavy": 2}
    for _ in range(20):
        share_slots(1, [("light", 20), ("other", 20)], turns)
    shares = [share_slots(1, [("heavy", 20), ("light", 20)], turns) for _ in range(5)]
    assert {"light": 1} in shares


def test_quiet_queue_gets_one_slot() -> None:
    assert share_slots(10, [("a", 9), ("busy", 20)], quiet={"a"}) == {"a": 1, "busy": 9}


def test_quiet_queues_leave_most_slots_to_a_busy_one() -> None:
    quiet = [(f"q{n}", 9) for n in range(100)]
    shares = [share_slots(free, [("busy", 20), *quiet], quiet=dict(quiet)) for free in (1, 2, 10)]
    assert shares == [{"busy": 1}, {"busy": 1, "q0": 1}, {"busy": 8, "q0": 1, "q1": 1}]


def test_slots_are_shared_equally_if_all_queues_are_quiet() -> None:
    assert share_slots(10, [("a", 9), ("b", 9)], quiet={"a", "b"}) == {"a": 5, "b": 5}


@given(
    st.integers(0, 50),
    st.lists(st.integers(-3, 30), max_size=8).map(
        lambda capacities: [(f"q{n}", r) for n, r in enumerate(capacities)]
    ),
)
def test_shares_use_all_slots_within_capacity(free: int, capacities: list[tuple[str, int]]) -> None:
    shares = share_slots(free, capacities)
    capacity = dict(capacities)
    assert all(0 < take <= capacity[queue] for queue, take in shares.items())
    assert sum(shares.values()) == min(free, sum(max(r, 0) for r in capacity.values()))


def test_rotation_starts_at_next_queue() -> None:
    capacities = [("a", 1), ("b", 1), ("c", 1)]
    assert [rotate_queues(capacities, offset)[0][0] for offset in range(4)] == ["a", "b", "c", "a"]
    assert rotate_queues([], 3) == []


def test_rotation_skips_full_and_quiet_queues() -> None:
    """Otherwise, the queue that follows them would come first more often than the others."""
    capacities = [("a", 1), ("full", 0), ("quiet", 1), ("over", -1), ("b", 1)]
    assert [
        [queue for queue, _ in rotate_queues(capacities, offset, quiet={"quiet"})] for offset in range(3)
    ] == [
        ["a", "b", "quiet"],
        ["b", "a", "quiet"],
        ["a", "b", "quiet"],
    ]


def test_capacity_is_limit_minus_running_jobs() -> None:
    assert get_capacities({"a": 5, "b": 1}, {"a": 3}, ["b", "a"]) == [("b", 1), ("a", 2)]
