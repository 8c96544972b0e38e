"""Jobs that wait for signals or child jobs survive killed workers (§8.1, §8.4, §11)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from django_belay import client
from tests.app import waiting_jobs as jobs
from tests.integration.lookups import count, rows
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.merge]

KILLS = 3  # The backoff of a reclaimed job doubles with each kill.


def kill_workers_in_turn(start_worker: StartWorker, progress: Callable[[], int], *, total: int) -> None:
    """Run two workers, and kill and restart them alternately until ``progress()`` reaches ``total``."""
    workers = [start_worker(), start_worker()]

    def wait_for_progress(target: float) -> None:
        eventually(lambda: progress() >= target, what=lambda: workers[0].log[-3000:])

    for number in range(KILLS):
        wait_for_progress(total * (number + 1) / (KILLS + 1))
        workers.pop(0).kill_all()
        workers.append(start_worker())
    wait_for_progress(total)


def test_child_jobs_are_spawned_once_despite_killed_workers(site: Site, start_worker: StartWorker) -> None:
    parents = [jobs.fans_out.enqueue(name="f", count=25) for _ in range(20)]
    kill_workers_in_turn(start_worker, lambda: len(site.lines("f.children")), total=20 * 50)

    first = [2 * n for n in range(25)]
    expected = [sum(first), *(2 * n for n in first)]
    for parent in parents:
        assert parent.result(timeout=60) == expected
        assert count(parent_id=parent.id) == 50
        spawned = {step.name: step.value for step in parent.steps() if step.name.startswith("$spawn:")}
        ids = [child.id for child in rows(parent_id=parent.id)]
        assert sorted([*spawned["$spawn:first"], *spawned["$spawn:second"]]) == list(ids)


def test_signals_are_delivered_despite_killed_workers(start_worker: StartWorker) -> None:
    rounds = 5
    handles = [jobs.waits_for_signals.enqueue(name="c", rounds=rounds) for _ in range(20)]
    sent: Counter[int] = Counter()

    def send_signals() -> int:
        """Signal each job that has reached a new round, once, and return the total sent so far."""
        for job in handles:
            has_reached_round = any(step.name == f"ask-{sent[job.id]}" for step in job.steps())
            # A new signal would replace the previous one if the job had not cleared it yet.
            if has_reached_round and not client.signals(job.id):
                client.signal(job.id, "answer", sent[job.id])
                sent[job.id] += 1
        return sent.total()

    kill_workers_in_turn(start_worker, send_signals, total=len(handles) * rounds)
    for job in handles:
        assert job.result(timeout=60) == list(range(rounds))


@pytest.mark.release
def test_tree_is_cancelled_while_a_worker_is_running(start_worker: StartWorker) -> None:
    parent = jobs.fans_out.using(queue="parents").enqueue(name="t", count=30)
    start_worker(QUEUES={"parents": 5})
    eventually(lambda: parent.refresh().state == "awaiting")
    parent.cancel("enough", tree=True)
    assert parent.refresh().state == "cancelled"
    assert {row.state for row in rows()} == {"cancelled"}
    assert count() == 31
