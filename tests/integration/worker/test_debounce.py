"""Debounced jobs with real workers, kills and open transactions."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from django.contrib.auth.models import Group
from django.db import connection, connections, transaction

from django_belay import Debounce
from django_belay.contract.state import INCOMPLETE
from tests.app.debounced_jobs import count_changes
from tests.app.worker_jobs import marks
from tests.integration.lookups import count, rows
from tests.integration.worker.debounce_helpers import ONE_WRITER
from tests.integration.workers import eventually, open_transaction

pytestmark = pytest.mark.django_db(transaction=True)

KEYS = "abcde"


def make_requests(seed, stop):
    """Change several keys per transaction, in any order, and roll back every third or so."""
    rng, number = random.Random(seed), 0
    try:
        while not stop.is_set():
            change = f"{seed}-{(number := number + 1)}"
            debounce = Debounce(rng.choice([0, 0, 0.05]), key=lambda key, change: key, max_delay=0.2)
            with ONE_WRITER, transaction.atomic():
                for key in rng.sample(KEYS, rng.randint(1, 3)):
                    count_changes.using(debounce=debounce).enqueue(key, change)
                    Group.objects.create(name=f"{key} {change}")
                    time.sleep(rng.random() * 0.03)
                transaction.set_rollback(rng.random() < 0.3)
    finally:
        connections.close_all()


@pytest.mark.parametrize("seed", [1, 2])
def test_last_committed_change_is_processed_and_runs_never_overlap(site, start_worker, seed):
    rng, stop = random.Random(seed), Event()
    options = {"BACKOFF": [0.05], "LEASE_TTL": 3}
    workers = [start_worker(**options), start_worker(**options)]

    def await_runs(more):
        goal = count(states=["succeeded"]) + more
        eventually(lambda: count(states=["succeeded"]) >= goal, timeout_s=90)

    with ThreadPoolExecutor(4) as pool:
        requests = [pool.submit(make_requests, 10 * seed + n, stop) for n in range(4)]
        try:
            for _ in range(2):
                await_runs(rng.randint(15, 30))
                workers.pop(0).kill_all()
                workers.append(start_worker(**options))
            await_runs(rng.randint(15, 30))
        finally:
            stop.set()
    for request in requests:
        request.result()  # A deadlock would have raised.
    eventually(lambda: not any(row.state in INCOMPLETE for row in rows()), timeout_s=90)

    assert site.lines("overlaps") == []
    assert {row.state for row in rows()} == {"succeeded"}
    for key in KEYS:
        committed = {group.name[2:] for group in Group.objects.filter(name__startswith=key)}
        runs = [line.split() for line in site.lines(key)]
        assert int(runs[-1][1]) == len(committed)
        assert {change for change, _ in runs} <= committed


@pytest.mark.postgres
@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
def test_open_transactions_block_nobody_and_the_last_commit_wins(site, start_worker, isolation):
    waiting = count_changes.enqueue("a", "first")
    with open_transaction() as slow:
        slow(lambda: connection.cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}; SELECT 1"))
        with open_transaction() as fast:
            for call, key in ((slow, "a"), (fast, "b"), (slow, "b"), (fast, "a")):
                call(count_changes.enqueue, key, "slow" if call is slow else "fast")
            start_worker()
            assert [waiting.result(timeout=30), marks.enqueue("other").result(timeout=30)] == [
                "first",
                "other",
            ]
        eventually(lambda: count(states=["succeeded"]) == 4)
        last = slow(count_changes.enqueue, "a", "slowest")
    assert last.result(timeout=30) == "slowest"
    eventually(lambda: count(states=["succeeded"]) == count())
    assert [line.split()[0] for line in site.lines("b")] == ["fast", "slow"]
    assert site.lines("a")[-1] == "slowest 0"


def test_backlog_releases_next_runs_without_the_sweeper(site, start_worker):
    """During a backlog, acks are written by the claim loop."""
    first = count_changes.enqueue_many([{"key": f"k{n}", "change": "first"} for n in range(60)])
    start_worker(SWEEP_INTERVAL=600, QUEUES={"work": 4})
    while count(states=["succeeded"]) < 60:
        running = [row.input["key"] for row in rows(states=["running"]) if row.id in first.ids]
        count_changes.enqueue_many([{"key": key, "change": "next"} for key in running])
        time.sleep(0.02)
    eventually(lambda: count(states=["succeeded"]) == count())
    assert count() > 60
