"""Test the index of finished jobs, which retention reads in order of finish time."""

from __future__ import annotations

import random
from array import array

import pytest

from django_belay.storage.journal.store import indexes
from django_belay.storage.journal.store.indexes import Indexes


@pytest.mark.parametrize("count", [0, 1, 7, 8, 100])
@pytest.mark.parametrize("spread", [1, 5, 1000])
def test_finished_jobs_are_sorted_across_chunks(
    monkeypatch: pytest.MonkeyPatch, count: int, spread: int
) -> None:
    monkeypatch.setattr(indexes, "_SORT_CHUNK_SIZE", 8)
    rng = random.Random(count)
    pairs = [(job_id + rng.randrange(spread), job_id) for job_id in range(count)]
    index = Indexes()
    index.finished["succeeded"] = array("q", [number for pair in pairs for number in pair])
    index.sort_finished()
    finished = index.finished["succeeded"]
    assert list(zip(finished[::2], finished[1::2], strict=True)) == sorted(pairs)
