"""Fair claims from a worker's claim loop, which uses bookmarks and shares searches."""

from __future__ import annotations

import math
import random
from collections import Counter
from contextlib import closing
from dataclasses import replace
from datetime import timedelta

import pytest

from django_belay.contract.admission import Limits
from django_belay.storage.postgres import bookmark
from django_belay.storage.postgres.partition import index_name
from django_belay.storage.postgres.pipeline import PipelinedTransaction
from tests.behaviour.postgres import bookmarks_helpers
from tests.behaviour.postgres.bookmarks_helpers import PARTITION, QUEUE, Worker

worker, key_index = bookmarks_helpers.worker, bookmarks_helpers.key_index
old_transaction = bookmarks_helpers.old_transaction
FAIR = Limits(partition=PARTITION, fair=True)


def get_keys(jobs):
    return [job.input[PARTITION.key] for job in jobs]


def run(workers, claims, take):
    keys, jobs = [], []
    for number in range(claims):
        jobs = workers[number % len(workers)].claim(take, FAIR, finished=jobs)
        keys += get_keys(jobs)
    workers[0].call(jobs)
    return keys


@pytest.mark.parametrize("tenants", [4, 200])
def test_frequent_claims_share_searches_and_keep_the_turns(worker, key_index, monkeypatch, tenants):
    worker.add(sorted(list(range(tenants)) * (800 // tenants)))
    sent, send = [], PipelinedTransaction.send
    monkeypatch.setattr(PipelinedTransaction, "send", lambda *args: sent.append(args[1]) or send(*args))
    assert Counter(run([worker], 20, 10)) == dict.fromkeys(range(tenants), 200 // tenants)
    assert (sent.count("has_key_index"), sent.count("find_turns"), sent.count("claim_partitioned")) == (
        1,
        3,
        20,
    )


def test_new_key_waits_only_for_the_next_search(worker, key_index, clock):
    worker.add("a" * 200)
    run([worker], 3, 2)
    worker.add("z")
    keys = []
    for _ in range(4):
        clock.advance(0.03)
        keys += run([worker], 1, 2)
    assert "z" in keys


def test_workers_take_turns_together(worker, key_index, behaviour_params, clock):
    worker.add(sorted("abcd" * 200))
    other = Worker(behaviour_params, clock, prepare=False)
    with closing(other.store):
        assert Counter(run([worker, other], 24, 12)) == dict.fromkeys("abcd", 72)


def test_key_with_long_jobs_keeps_only_its_share(worker, key_index):
    worker.add("a" * 200 + "b" * 200)
    worker.call([job for job in worker.claim(8, FAIR) if get_keys([job]) == ["b"]])
    assert set(run([worker], 20, 4)) == {"b"}


def test_keys_take_turns_without_the_index(worker, key_index, connection, caplog):
    worker.add(sorted("abc" * 30))
    run([worker], 1, 3)
    connection.execute(f"DROP INDEX {index_name(QUEUE, PARTITION)}".encode())
    assert len(run([worker], 1, 3)) == 3
    assert sorted(run([worker], 6, 1)) == sorted("abc" * 2)
    assert caplog.text.count("has no index of its keys") == 1


def test_claim_reads_neither_backlogs_nor_scheduled_jobs(worker, key_index, connection, clock):
    connection.execute("TRUNCATE belay_jobs CASCADE")  # The dead rows of earlier tests would change the plan.
    connection.execute("ANALYZE belay_jobs")
    worker.add(sorted("abcde" * 600))
    worker.add("ax" * 500, priority=-1, ready_at=clock.now() + timedelta(days=1))
    for _ in range(2):
        assert worker.count_reads(lambda: worker.claim(5, FAIR)) < 300
        connection.execute("ANALYZE belay_jobs")
        clock.advance(1)


@pytest.mark.parametrize("backlog", [1, 200])
@pytest.mark.parametrize("priority", [0, 5])
def test_search_does_not_read_dead_entries(
    worker, key_index, old_transaction, connection, clock, backlog, priority
):
    worker.add(list(range(20)) * 50, priority=priority)
    connection.execute("UPDATE belay_jobs SET state = 'succeeded'")
    reads = []
    for _ in range(3):
        clock.advance(5)
        worker.add([number % 20 for number in range(backlog)], priority=priority)
        reads.append(worker.count_reads(lambda: run([worker], 1, 2)))
    assert max(reads[1:]) < 1_300  # The scan from the start passes them once.


@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
def test_floor_does_not_change_the_turns(key_index, behaviour_params, connection, clock, monkeypatch, seed):
    """Jobs appear at any position: late commits, retries, scheduled jobs and those without a ``ready_at``."""

    def claim_all(min_dead_entries):
        monkeypatch.setattr(bookmark, "MIN_DEAD_ENTRIES", min_dead_entries)
        connection.execute("DELETE FROM belay_jobs")
        rng, worker, added, claimed, running = (
            random.Random(seed),
            Worker(behaviour_params, clock),
            [],
            [],
            [],
        )
        with closing(worker.store):
            for _ in range(40):
                ready_at = clock.advance(1) + timedelta(seconds=rng.choice([-600, -5, 0, 0, 3]))
                keys = rng.choice("abcdefg") * rng.choice([0, 1, 1, 12]) + rng.choice("abcdefg")
                added += worker.add(keys, priority=rng.choice([-1, 0, 0, 5]), ready_at=ready_at)
                if rng.random() < 0.1:
                    connection.execute("UPDATE belay_jobs SET ready_at = NULL WHERE id = %s", [added[-1]])
                running = worker.claim(rng.randint(1, 3), FAIR, finished=running)
                claimed.append([added.index(job.id) for job in running])
        return claimed

    assert claim_all(-math.inf) == claim_all(math.inf)


@pytest.mark.parametrize("seed", range(2))
def test_bookmark_hides_no_job_that_could_start(worker, key_index, clock, monkeypatch, seed):
    monkeypatch.setattr(bookmark, "MIN_DEAD_ENTRIES", -math.inf if seed else math.inf)
    monkeypatch.setattr(bookmark, "MIN_ENTRIES", 1)
    monkeypatch.setattr(bookmark, "TIME_PER_ENTRY", timedelta(hours=1))
    rng, waiting, running = random.Random(seed), {}, []
    limits = replace(FAIR, global_limit=2, total_limit=9)
    for _ in range(40):
        key, priority = rng.choice("aabbcdefg"), rng.randrange(2)
        for job_id in worker.add(key * rng.choice([1, 1, 2, 25]), priority=priority):
            waiting[job_id] = priority, key
        clock.advance(rng.choice([0.001, 0.001, 2]))
        finished = rng.sample(running, rng.randint(0, len(running)))
        running = [job for job in running if job not in finished]
        take, busy, possible = rng.randint(1, 8), Counter(get_keys(running)), []
        for priority, key in sorted(waiting.values()):
            busy[key] += 1
            possible += [priority] * (busy[key] <= 2)
        jobs = worker.claim(take, limits, finished)
        assert sorted(waiting.pop(job.id)[0] for job in jobs) == possible[: min(take, 9 - len(running))]
        running += jobs
        assert max(Counter(get_keys(running)).values()) <= 2
