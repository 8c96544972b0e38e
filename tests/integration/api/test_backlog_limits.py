"""The backlog of a limited queue is what a claim with enough slots gets."""

from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest
from django.db import connection

from django_belay import queues
from django_belay.contract.admission import Limits, Partition, Rate
from django_belay.contract.queue_opts import QueueOpts
from django_belay.db import storage_for_client
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems.metrics import read_queues
from django_belay.queues import QueueInfo
from django_belay.storage.base import ClaimRound, Demand
from django_belay.storage.base.backlog import Backlog
from django_belay.storage.postgres import claims
from django_belay.storage.postgres.partition import index_script
from tests.behaviour.operations import LEASE_TTL, ack_job, add, claim_under_limits, make_awaiting
from tests.integration.api import programs

clock = programs.clock
pytestmark = pytest.mark.release
TENANT = Partition(column="meta", key="tenant")
QUOTA = Rate(allowed=3, period_s=86_400, strict=True, per_key=True)
LOCAL_LIMIT = 4
#: The limits, and how many jobs can start once one tenant has used all that it may.
CASES = {
    "global limit": (Limits(global_limit=8), 2),
    "global limit reached": (Limits(global_limit=3), 0),
    "rate": (Limits(rate=Rate(allowed=20, period_s=3600, estimate=2)), 4),
    "strict rate reached": (Limits(rate=Rate(allowed=6, period_s=3600, strict=True)), 0),
    "limit per key": (Limits(partition=TENANT, global_limit=2), 3),
    "default limit per key": (Limits(partition=TENANT), 5),
    "total limit": (Limits(partition=TENANT, global_limit=2, total_limit=4), 2),
    "fair": (Limits(partition=TENANT, fair=True), 6),
    "quota": (Limits(partition=TENANT, fair=True, rate=QUOTA), 4),
    "quota and limit per key": (Limits(partition=TENANT, global_limit=2, rate=QUOTA), 3),
}


@pytest.fixture
def store():
    return storage_for_client().storage


def take(store, clock, limits, count=99):
    now = clock.now()
    round_ = ClaimRound(leased_by=f"n:1:{count}", lease_until=now + LEASE_TTL)
    demand = Demand(queue="q", take=count)
    return claim_under_limits(store, round_, demand=demand, limits=limits, local_limit=LOCAL_LIMIT, now=now)


def find(store, clock, limits):
    wait_for_index()
    info = QueueInfo(name="q", effective=QueueOpts(limit=(1, LOCAL_LIMIT), limits=limits))
    with mock.patch.object(queues, "list", return_value=[info]):
        [queue] = read_queues([], store.queue_stats(now=clock.now()), clock.now())
    return replace(queue.backlog, held=())


@pytest.mark.parametrize(("limits", "expected"), CASES.values(), ids=CASES)
def test_backlog_is_what_a_claim_gets(store, clock, limits, expected):
    add(store, clock, 6, queue="q", meta={"tenant": "big"})
    take(store, clock, limits)
    now = clock.advance(1)
    add(store, clock, 3, queue="q", meta={"tenant": 7})
    add(store, clock, 2, queue="q", meta={"tenant": 7}, priority=1)
    add(store, clock, queue="q")
    add(store, clock, 2, queue="q", meta={"tenant": "later"}, ready_at=now + timedelta(hours=1))
    assert find(store, clock, limits) == Backlog(count=expected, since=now if expected else None)
    assert len(take(store, clock, limits, 98)) == expected


def test_expired_leases_and_waits_count_as_for_a_claim(store, clock):
    limits = Limits(partition=TENANT, global_limit=1, total_limit=2)
    add(store, clock, 2, queue="q", meta={"tenant": "a"})
    add(store, clock, queue="q", meta={"tenant": "b"})
    _, waiting = take(store, clock, limits)
    ack_job(store, clock, waiting, make_awaiting(waiting, deadline=clock.now() + timedelta(seconds=1)))
    assert find(store, clock, limits).count == 0
    clock.advance(2)
    assert find(store, clock, limits).count == 1
    clock.advance(LEASE_TTL)
    assert find(store, clock, limits).count == 2


@pytest.mark.postgres
@pytest.mark.parametrize("has_index", [False, True])
def test_long_backlog_of_one_key_hides_no_other(store, clock, monkeypatch, has_index):
    monkeypatch.setattr(claims, "MAX_EXAMINED", 5)
    limits = Limits(partition=TENANT, fair=True, rate=QUOTA)
    if has_index:
        connection.connection.execute(index_script("q", TENANT, connection.connection))
    add(store, clock, 20, queue="q", meta={"tenant": "big"})
    take(store, clock, limits)
    now = clock.advance(1)
    for tenant, count, delay in [("a", 2, 0), ("a", 2, 60), ("b", 4, 0), ("c", 1, 60)]:
        add(store, clock, count, queue="q", meta={"tenant": tenant}, ready_at=now + timedelta(seconds=delay))
    assert find(store, clock, limits) == Backlog(count=5, since=now)
