"""Serial jobs with real workers, kills and open transactions."""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count as count_from
from itertools import groupby, permutations
from threading import Event

import pytest
from django.db import connections, transaction

from django_belay.contract.state import INCOMPLETE
from tests.app.serial_jobs import take_turn
from tests.integration.lookups import count, rows
from tests.integration.worker.debounce_helpers import ONE_WRITER
from tests.integration.workers import eventually, open_transaction

pytestmark = pytest.mark.django_db(transaction=True)

KEYS = "abcde"


def make_requests(seed, stop, ticks):
    """Enqueue for several keys per transaction, and roll back some. Return when each job was enqueued and committed."""
    rng, committed = random.Random(seed), {}
    try:
        while not stop.is_set():
            enqueued, rolls_back = {}, rng.random() < 0.3
            with ONE_WRITER, transaction.atomic():
                for key in rng.choices(KEYS, k=rng.randint(1, 3)):
                    tick = next(ticks)
                    enqueued[key, str(tick)] = tick
                    take_turn.enqueue(key, str(tick), rng.choice(["", "", "retry", "sleep"]))
                    time.sleep(rng.random() * 0.03)
                transaction.set_rollback(rolls_back)
            if not rolls_back:
                committed |= {job: (tick, next(ticks)) for job, tick in enqueued.items()}
            stop.wait(rng.random() * 0.3)
    finally:
        connections.close_all()
    return committed


@pytest.mark.parametrize("seed", [1, 2])
def test_jobs_never_overlap_and_run_in_commit_order(site, start_worker, seed):
    rng, stop, ticks = random.Random(seed), Event(), count_from()
    options = {"BACKOFF": [0.05], "LEASE_TTL": 3}
    workers = [start_worker(**options), start_worker(**options)]

    def await_runs(more):
        goal = count(states=["succeeded"]) + more
        eventually(lambda: count(states=["succeeded"]) >= goal, timeout_s=90)

    with ThreadPoolExecutor(4) as pool:
        requests = [pool.submit(make_requests, 10 * seed + n, stop, ticks) for n in range(4)]
        try:
            for _ in range(2):
                await_runs(rng.randint(15, 30))
                eventually(lambda: count(states=["running"]))
                workers.pop(0).kill_all()
                workers.append(start_worker(**options))
            await_runs(rng.randint(15, 30))
        finally:
            stop.set()
    committed = {job: times for request in requests for job, times in request.result().items()}
    eventually(lambda: not any(row.state in INCOMPLETE for row in rows()), timeout_s=90)

    assert {row.state for row in rows()} == {"succeeded"}
    assert any(row.attempt > 1 for row in rows())
    for key in KEYS:
        # If two jobs overlapped, or one ran between the attempts of another, a name would appear twice.
        order = [name for name, _ in groupby(site.lines(key))]
        assert sorted(order) == sorted(name for job_key, name in committed if job_key == key)
        for first, second in permutations(order, 2):
            if committed[key, first][1] < committed[key, second][0]:
                assert order.index(first) < order.index(second)


@pytest.mark.postgres
def test_open_transaction_blocks_nobody_and_lines_advance_without_the_sweeper(site, start_worker):
    start_worker(SWEEP_INTERVAL=600)
    with open_transaction() as slow:
        late = slow(take_turn.enqueue, "a", "late", "")
        handles = [take_turn.enqueue("a", str(n), "") for n in range(5)]
        handles[-1].result(timeout=30)
    late.result(timeout=30)
    assert site.lines("a")[::2] == [*"01234", "late"]
