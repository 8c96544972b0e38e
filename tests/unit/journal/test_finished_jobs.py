"""Finished jobs in the order of their ends, as retention takes them."""

from __future__ import annotations

import random
from array import array

import pytest

from django_belay.storage.journal.store import indexes
from django_belay.storage.journal.store.indexes import Indexes


@pytest.mark.parametrize("count", [0, 1, 7, 8, 100])
@pytest.mark.parametrize("spread", [1, 5, 1000])
def test_they_are_sorted_however_far_they_are_apart(
    monkeypatch: pytest.MonkeyPatch, count: int, spread: int
) -> None:
    monkeypatch.setattr(indexes, "_SORT_CHUNK_SIZE", 8)
    rng = random.Random(count)
    pairs = [(job_id + rng.randrange(spread), job_id) for job_id in range(count)]
    found = Indexes()
    found.finished["succeeded"] = array("q", [number for pair in pairs for number in pair])
    found.sort_finished()
    ended = found.finished["succeeded"]
    assert list(zip(ended[::2], ended[1::2], strict=True)) == sorted(pairs)
