"""The journal's in-memory claim order."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from django_belay.contract.admission import Partition
from django_belay.storage.journal.store.ready_queue import ReadyQueue, make_entry

PARTITION = Partition(column="input", key="tenant")


def limit_keys(limit):
    return lambda key, running: max(limit - running, 0)


def make_row(job_id, tenant, priority=0, ready_at=0):
    row = {"id": job_id, "queue": "q", "state": "ready", "order": job_id, "input": {"tenant": tenant}}
    return row | {"priority": priority, "ready_at": ready_at}


@pytest.mark.parametrize("seed", range(20))
def test_takes_what_ranking_the_whole_queue_would(seed):
    rng, rows = random.Random(seed), {}
    queue = ReadyQueue("q", rows.get)
    for now in range(100):
        for job_id in rng.sample(range(60), 3):  # Jobs are added, changed or made ready again.
            rows[job_id] = make_row(job_id, job_id % 5, rng.randint(0, 2), now + rng.randint(-3, 3))
            for _ in range(rng.randint(1, 2)):
                queue.push(rows[job_id])
        rows.pop(rng.randrange(60), None)
        running = [row for row in rows.values() if row["state"] == "running" and rng.random() < 0.3]
        due = sorted(
            (r for r in rows.values() if r["state"] == "ready" and r["ready_at"] <= now), key=make_entry
        )
        assert queue.has_due(now) == bool(due)
        take, per_key = rng.randint(0, 4), rng.randint(1, 3)
        if rng.random() < 0.1:
            expected, taken = due[:take], queue.take(take, now)
        else:
            ranks = Counter(row["id"] % 5 for row in running)
            expected = [r for r in due if ranks.update([r["id"] % 5]) or ranks[r["id"] % 5] <= per_key][:take]
            taken = queue.take(take, now, PARTITION, get_room=limit_keys(per_key), running=running)
        assert taken == expected
        for row in taken:
            row["state"] = "running"


def test_claim_does_not_visit_every_key():
    rows = {job_id: make_row(job_id, max(job_id - 1000, 0)) for job_id in range(2000)}
    visited = []
    queue = ReadyQueue("q", lambda job_id: visited.append(job_id) or rows[job_id])
    for row in rows.values():
        queue.push(row)
    running = queue.take(2, 0, PARTITION, get_room=limit_keys(2))
    visited.clear()
    assert [row["id"] for row in queue.take(2, 0, PARTITION, get_room=limit_keys(2), running=running)] == [
        1001,
        1002,
    ]
    assert visited == [2, 1001, 1002]
