"""Partitioned queues whose keys take turns or share a total limit."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from datetime import timedelta

import psycopg
import pytest

from django_belay.contract.actions import Cancel
from django_belay.contract.admission import Limits, Partition, Rate
from django_belay.contract.job import NewJob
from django_belay.storage.postgres.partition import index_name, index_script
from django_belay.storage.postgres.store import PostgresStore
from tests.behaviour.operations import ack_job, make_awaiting
from tests.behaviour.storage.claim_helpers import claim_limited

PARTITION = Partition(column="input", key="tenant")
FAIR = Limits(partition=PARTITION, fair=True)


class Queue:
    def __init__(self, store, clock):
        self.store, self.clock = store, clock

    def add(self, keys, **columns):
        jobs = [NewJob(kind="k", queue="q", input={"tenant": key}, **columns) for key in keys]
        inserted = self.store.insert_jobs(jobs, now=self.clock.now())
        self.clock.advance(0.001)
        return [job.job_id for job in inserted]

    def claim(self, take, **limits):
        return claim_limited(self.store, self.clock, replace(FAIR, **limits), take=take, local_limit=3)

    def start(self, take, **limits):
        """Claim jobs, and return their tenants in alphabetical order."""
        return "".join(sorted(job.input["tenant"] for job in self.claim(take, **limits)))

    def run(self, claims, take=1):
        """Finish the jobs of each claim before the next, and return their tenants."""
        tenants = []
        for _ in range(claims):
            for job in self.claim(take):
                ack_job(self.store, self.clock, job)
                tenants.append(job.input["tenant"])
        return tenants


@pytest.fixture
def queue(store, clock, one_owner, request):
    if not isinstance(store, PostgresStore):
        yield Queue(store, clock)
        return
    with psycopg.connect(**request.getfixturevalue("behaviour_params"), autocommit=True) as connection:
        connection.execute(index_script("q", PARTITION, connection).encode())
        yield Queue(PostgresStore(store.session), clock)
        connection.execute(f"DROP INDEX {index_name('q', PARTITION)}".encode())


def test_keys_take_turns_for_a_single_slot(queue):
    queue.add("a" * 9 + "b" * 9 + "c" * 9)
    order = queue.run(6)
    assert sorted(order[:3]) == ["a", "b", "c"]
    assert order[3:] == order[:3]


def test_slots_go_to_the_keys_with_the_fewest_running_jobs(queue):
    first = queue.add("a" * 40)
    assert [job.id for job in queue.claim(5)] == first[:5]  # The local limit is no cap.
    queue.add("b" * 9 + "c")
    assert queue.start(4) == "bbbc"
    assert queue.start(4) == "abbb"


@pytest.mark.parametrize(("fair", "expected"), [(True, ["abc", "", "abc"]), (False, ["aab", "", "bcc"])])
def test_total_limit_applies_beside_the_cap_per_key(queue, fair, expected):
    queue.add("aaabbbccc")
    assert [queue.start(9, fair=fair, global_limit=2, total_limit=total) for total in (3, 3, 8)] == expected


def test_priority_comes_before_turns(queue):
    queue.add("z", priority=1)
    queue.add("a" * 50 + "b" * 9 + "cdefgh")
    assert queue.start(24, global_limit=9) == "a" * 9 + "b" * 9 + "cdefgh"
    assert queue.start(2, global_limit=9) == "z"


def test_priority_holds_beyond_the_scanned_jobs(queue):
    queue.add("a" * 50 + "b" * 50 + "c" * 50)
    queue.claim(18)
    queue.add("d" * 6)
    queue.add("z", priority=1)
    assert queue.start(6, global_limit=6) == "dddddd"


def test_urgent_jobs_do_not_disturb_the_turns_of_another_priority(queue):
    queue.add("a" * 9 + "b" * 9 + "c" * 9)
    order = []
    for _ in range(3):
        queue.add("a", priority=-1)
        order.append(queue.run(2)[1])
    assert sorted(order) == ["a", "b", "c"]


def test_every_key_has_a_turn_before_any_has_a_second(queue):
    queue.add(sorted(list(range(40)) * 9))
    assert sorted(queue.run(10, take=4)) == list(range(40))


def test_keys_share_the_slots_among_many_that_have_no_due_jobs(queue, clock):
    queue.add(range(100), ready_at=clock.now() + timedelta(days=1))
    queue.add("a" * 99)
    assert queue.run(1) == ["a"]
    queue.add("b" * 99)
    assert "b" in queue.run(7, take=2)
    assert Counter(queue.run(4, take=2)) == {"a": 4, "b": 4}
    queue.add("c")
    clock.advance(1)
    assert queue.start(3) == "abc"


def test_jobs_get_a_turn_when_they_become_due(queue, store, clock):
    later = clock.now() + timedelta(seconds=5)
    queue.add("w")
    [waiting] = queue.claim(1)
    ack_job(store, clock, waiting, make_awaiting(waiting, deadline=later))
    queue.add("s", ready_at=later)
    queue.add("a" * 30)
    assert queue.start(2) == "aa"
    clock.advance(5)
    assert queue.start(2) == "sw"


def test_cancelled_jobs_use_no_turn(queue, store, clock):
    queue.add("a" * 20)
    cancelled = queue.add("bcdefg")
    queue.add("z")
    assert queue.start(1, global_limit=0) == ""
    store.control(Cancel(), cancelled, now=clock.now())
    assert queue.start(2) == "az"


@pytest.mark.parametrize(
    ("flags", "rest"), [({}, ""), ({"strict": True}, ""), ({"strict": True, "per_key": True}, "aabbcc")]
)
def test_turns_obey_the_rate_limit(queue, flags, rest):
    rate = Rate(allowed=3, period_s=60, **flags)
    queue.add("a" * 30 + "b" * 30 + "c" * 30)
    assert [queue.start(take, rate=rate) for take in (3, 9, 9)] == ["abc", rest, ""]


def test_claims_with_and_without_turns_can_alternate(queue):
    queue.add("a" * 9 + "bbc")
    assert [queue.start(3, fair=fair, global_limit=9) for fair in (True, False, True)] == [
        "abc",
        "aaa",
        "aab",
    ]
