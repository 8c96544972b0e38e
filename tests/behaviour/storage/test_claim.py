"""Claiming jobs, with and without limits (§6)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.admission import Limits, Partition, Rate, window_start
from django_belay.contract.job import Job, NewJob
from django_belay.exceptions import Contended
from django_belay.storage.base import Claimed, Demand, JobFilter, NewStep, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import claim_unlimited
from tests.behaviour.storage.claim_helpers import TTL, claim_limited, make_round


def claim(
    store: Storage,
    clock: SimClock,
    *demands: tuple[str, int],
    limited: Sequence[str] = (),
    name: str = "node:1:1",
) -> Claimed:
    return claim_unlimited(
        store,
        make_round(clock.now(), name),
        demands=[Demand(queue=queue, take=take) for queue, take in demands],
        limited=limited,
        now=clock.now(),
    )


def insert(store: Storage, clock: SimClock, count: int = 1, **columns: Any) -> list[int]:
    jobs = [NewJob(**{"kind": "k", "queue": "q", **columns}) for _ in range(count)]
    return [inserted.job_id for inserted in store.insert_jobs(jobs, now=clock.now())]


def insert_for_tenants(store: Storage, clock: SimClock, keys: str, column: str = "input") -> list[int]:
    """Insert one job per character of ``keys``, using the character as the job's tenant."""
    jobs = [NewJob(kind="k", queue="q", **{column: {"tenant": key}}) for key in keys]
    return [inserted.job_id for inserted in store.insert_jobs(jobs, now=clock.now())]


def ids(jobs: Sequence[Job]) -> list[int]:
    return [job.id for job in jobs]


def test_claim_sets_state_attempt_and_lease(store: Storage, clock: SimClock) -> None:
    [job_id] = insert(store, clock)
    clock.advance(1)
    [job] = claim(store, clock, ("q", 5), name="node:inc:7").jobs
    assert (job.id, job.state, job.attempt, job.leased_by) == (job_id, "running", 1, "node:inc:7")
    assert job.lease_until == clock.now() + TTL
    assert job.started_at == clock.now()
    assert job == store.get_job(job_id)


def test_started_at_is_set_by_first_claim_only(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    insert(store, clock)
    first = clock.now()
    claim(store, clock, ("q", 1))
    connection.execute("UPDATE belay_jobs SET state = 'ready', attempt = 0")
    clock.advance(60)
    [job] = claim(store, clock, ("q", 1)).jobs
    assert (job.started_at, job.attempt) == (first, 1)


def test_claim_order_is_priority_ready_at_id(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    now = clock.now()
    late, early, null, tie, high_priority, low_priority = (
        insert(store, clock, ready_at=now - timedelta(seconds=1))[0],
        insert(store, clock, ready_at=now - timedelta(seconds=9))[0],
        insert(store, clock)[0],
        insert(store, clock, ready_at=now - timedelta(seconds=1))[0],
        insert(store, clock, priority=-1)[0],
        insert(store, clock, priority=1, ready_at=now - timedelta(days=1))[0],
    )
    connection.execute("UPDATE belay_jobs SET ready_at = NULL WHERE id = %s", (null,))
    order = [high_priority, null, early, late, tie, low_priority]
    assert ids(claim(store, clock, ("q", 2)).jobs) == order[:2]
    assert ids(claim(store, clock, ("q", 10)).jobs) == order[2:]


def test_scheduled_job_is_claimable_at_ready_at(store: Storage, clock: SimClock) -> None:
    [job_id] = insert(store, clock, ready_at=clock.now() + timedelta(seconds=10), priority=-5)
    [other] = insert(store, clock)
    assert ids(claim(store, clock, ("q", 5)).jobs) == [other]
    clock.advance(9.999)
    assert claim(store, clock, ("q", 5)).jobs == []
    clock.advance(0.001)
    assert ids(claim(store, clock, ("q", 5)).jobs) == [job_id]


def test_awaiting_job_is_claimed_at_deadline_and_keeps_await_columns(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    due, _no_deadline = insert(store, clock, 2)
    connection.execute(
        "UPDATE belay_jobs SET state = 'awaiting', await_scope = 'job:1', await_name = 'go', "
        "ready_at = CASE WHEN id = %s THEN %s::timestamptz END",
        (due, clock.now() + timedelta(seconds=5)),
    )
    assert claim(store, clock, ("q", 5)).jobs == []
    clock.advance(5)
    [job] = claim(store, clock, ("q", 5)).jobs
    assert (job.id, job.state, job.await_scope, job.await_name) == (due, "running", "job:1", "go")


def test_ready_and_timed_out_jobs_share_claim_order(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    now = clock.now()
    rows = [
        insert(store, clock, priority=priority, ready_at=now - timedelta(seconds=age))[0]
        for priority, age in ((2, 1), (1, 5), (1, 3), (2, 9), (1, 4), (3, 99))
    ]
    connection.execute(
        "UPDATE belay_jobs SET state = 'awaiting', await_scope = 's', await_name = 'n' WHERE id = ANY(%s)",
        ([rows[0], rows[2], rows[4]],),
    )
    order = [rows[1], rows[4], rows[2], rows[3], rows[0], rows[5]]
    assert ids(claim(store, clock, ("q", 4)).jobs) == order[:4]
    assert ids(claim(store, clock, ("q", 4)).jobs) == order[4:]


@pytest.mark.parametrize("state", ["held", "paused", "running", "succeeded", "failed", "cancelled"])
def test_other_states_are_not_claimed(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], state: str
) -> None:
    insert(store, clock)
    connection.execute("UPDATE belay_jobs SET state = %s", (state,))
    assert claim(store, clock, ("q", 5)).jobs == []


def test_claim_from_multiple_queues(store: Storage, clock: SimClock) -> None:
    a, b, c = (insert(store, clock, 3, queue=queue) for queue in "abc")
    claimed = claim(store, clock, ("c", 1), ("a", 2), ("none", 5), ("b", 0))
    assert ids(claimed.jobs) == [c[0], *a[:2]]
    assert ids(claim(store, clock, ("b", 9)).jobs) == b


def test_claim_reports_limited_queues_with_due_jobs(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    insert(store, clock, queue="ready")
    insert(store, clock, queue="later", ready_at=clock.now() + timedelta(seconds=1))
    insert(store, clock, queue="behind", ready_at=clock.now() + timedelta(seconds=1), priority=-1)
    insert(store, clock, queue="behind")
    insert(store, clock, queue="null")
    insert(store, clock, queue="waits", ready_at=clock.now())
    connection.execute("UPDATE belay_jobs SET ready_at = NULL WHERE queue = 'null'")
    connection.execute("UPDATE belay_jobs SET state = 'awaiting' WHERE queue = 'waits'")
    limited = ("ready", "later", "behind", "null", "waits", "empty")
    claimed = claim(store, clock, ("q", 1), limited=limited)
    assert claimed.jobs == []
    assert claimed.claimable == ("ready", "behind", "null", "waits")
    [job_id] = insert(store, clock)
    claimed = claim(store, clock, ("q", 1), limited=limited)
    assert (ids(claimed.jobs), claimed.claimable) == ([job_id], ("ready", "behind", "null", "waits"))


def test_concurrent_claims_take_each_job_once(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store = make_postgres_store()
    expected = set(insert(store, clock, 400))
    claimed_ids: list[int] = []

    def work(number: int) -> None:
        while jobs := claim(store, clock, ("q", 7), name=f"n:{number}:1").jobs:
            claimed_ids.extend(ids(jobs))

    map_concurrently(work, range(6))
    assert len(claimed_ids) == 400
    assert set(claimed_ids) == expected


def test_claim_skips_locked_row(store: Storage, clock: SimClock, behaviour_params: dict[str, str]) -> None:
    first, second = insert(store, clock, 2)
    with psycopg.connect(**behaviour_params) as other:
        other.execute("SELECT FROM belay_jobs WHERE id = %s FOR UPDATE", (first,))
        assert ids(claim(store, clock, ("q", 5)).jobs) == [second]
    assert ids(claim(store, clock, ("q", 5)).jobs) == [first]


def test_claim_tolerates_malformed_rows_and_unknown_columns(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    malformed, plain = insert(store, clock, 2)
    connection.execute("ALTER TABLE belay_jobs ADD COLUMN odd_extra int DEFAULT 7")
    try:
        connection.execute(
            "UPDATE belay_jobs SET kind = 'No.Such', input = '[1e400, 3]', errors = '\"x\"', "
            "meta = '123456789012345678901234567890', started_at = 'infinity', finished_at = '-infinity' "
            "WHERE id = %s",
            (malformed,),
        )
        assert ids(claim(store, clock, ("q", 5)).jobs) == [malformed, plain]
    finally:
        connection.execute("ALTER TABLE belay_jobs DROP COLUMN odd_extra")


@pytest.mark.parametrize("partition", [None, Partition(column="input", key="k")])
def test_attempt_counter_does_not_overflow(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], partition: Partition | None
) -> None:
    malformed, plain = insert(store, clock, 2)
    connection.execute("UPDATE belay_jobs SET attempt = 2147483647 WHERE id = %s", (malformed,))
    if partition is None:
        jobs = claim(store, clock, ("q", 5)).jobs
    else:
        jobs = claim_limited(store, clock, Limits(partition=partition), take=5)
    assert [(job.id, job.attempt) for job in jobs] == [(malformed, 2**31 - 1), (plain, 1)]


def test_global_limit_counts_only_unexpired_leases(store: Storage, clock: SimClock) -> None:
    insert(store, clock, 10)
    limits = Limits(global_limit=3)
    assert len(claim_limited(store, clock, limits, take=2)) == 2
    assert len(claim_limited(store, clock, limits)) == 1
    assert claim_limited(store, clock, limits) == []
    clock.advance(TTL)  # The leases expire at exactly this time.
    assert len(claim_limited(store, clock, limits)) == 3


def test_expired_job_with_recorded_step_frees_its_slot(store: Storage, clock: SimClock) -> None:
    insert(store, clock, 2)
    limits = Limits(global_limit=1)
    [dead] = claim_limited(store, clock, limits)
    store.put_step(dead.id, NewStep(name="first", value=b"1"), now=clock.now())
    assert claim_limited(store, clock, limits) == []
    clock.advance(TTL)
    [next_job] = claim_limited(store, clock, limits)
    assert next_job.id != dead.id


def test_global_limit_ignores_other_queues(store: Storage, clock: SimClock) -> None:
    insert(store, clock, 5, queue="other")
    claim(store, clock, ("other", 5))
    insert(store, clock, 5)
    assert len(claim_limited(store, clock, Limits(global_limit=2))) == 2


def test_rate_limit_uses_sliding_window(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    insert(store, clock, 20)
    limits = Limits(rate=Rate(allowed=10, period_s=60, estimate=2))
    assert len(claim_limited(store, clock, limits, take=3)) == 3
    assert connection.execute("SELECT bucket, count FROM belay_rate").fetchall() == [("queue:q", 6)]
    assert len(claim_limited(store, clock, limits)) == 2
    assert claim_limited(store, clock, limits) == []
    clock.advance(60 + 30)  # Half of the previous window's usage of 10 still counts.
    assert len(claim_limited(store, clock, limits)) == 2
    assert connection.execute("SELECT count FROM belay_rate ORDER BY window_start").fetchall() == [
        (10,),
        (4,),
    ]


def test_rate_limit_is_debited_only_for_claimed_jobs(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    insert(store, clock, 2)
    claim_limited(store, clock, Limits(rate=Rate(allowed=100, period_s=60)))
    assert connection.execute("SELECT count FROM belay_rate").fetchall() == [(2,)]


def test_queues_share_resource_rate_limit(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    insert(store, clock, 10, queue="a")
    insert(store, clock, 10, queue="b")
    limits = Limits(rate=Rate(allowed=6, period_s=60, resource="llm"))
    assert len(claim_limited(store, clock, limits, queue="a", take=4)) == 4
    assert len(claim_limited(store, clock, limits, queue="b")) == 2
    assert connection.execute("SELECT bucket, count FROM belay_rate").fetchall() == [("resource:llm", 6)]


@pytest.mark.usefixtures("long_lock_timeouts")
def test_concurrent_claims_respect_shared_rate_limit(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store = make_postgres_store()
    for queue in "abcd":
        insert(store, clock, 20, queue=queue)
    limits = Limits(rate=Rate(allowed=30, period_s=60, resource="llm"))
    assert claim_concurrently(store, clock, [(queue, limits) for queue in "abcd" for _ in range(2)]) == 30


@pytest.mark.usefixtures("long_lock_timeouts")
def test_concurrent_claims_respect_global_limit(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store = make_postgres_store()
    insert(store, clock, 100)
    assert claim_concurrently(store, clock, [("q", Limits(global_limit=10))] * 8) == 10


@pytest.mark.usefixtures("short_lock_timeouts")
def test_claim_times_out_on_held_queue_lock(
    make_postgres_store: Callable[..., PostgresStore], behaviour_params: dict[str, str], clock: SimClock
) -> None:
    """One thread claims for all queues of a process, so it must not wait for the statement timeout."""
    store = make_postgres_store()
    rows = insert(store, clock, 2)
    with psycopg.connect(**behaviour_params) as blocker:
        blocker.execute("SELECT pg_advisory_xact_lock(hashtext('belay:q'))")
        with pytest.raises(Contended):
            claim_limited(store, clock, Limits(global_limit=5))
    assert ids(claim_limited(store, clock, Limits(global_limit=5))) == rows


@pytest.mark.usefixtures("long_lock_timeouts")
def test_queues_with_colliding_lock_keys_have_separate_limits(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    """Advisory lock keys are 32-bit hashes. A collision may delay a claim but must not change its result."""
    row = connection.execute(
        "SELECT min(name), max(name) FROM (SELECT 'q' || n AS name FROM generate_series(1, 400000) AS n) AS q"
        " GROUP BY hashtext('belay:' || name) HAVING count(*) > 1 LIMIT 1"
    ).fetchone()
    assert row is not None
    claimed: dict[str, list[Job]] = {}
    for queue in row:
        insert(store, clock, 5, queue=queue)

    def claim_queue(queue: str) -> None:
        claimed[queue] = claim_limited(store, clock, Limits(global_limit=2), queue=queue)

    map_concurrently(claim_queue, row)
    assert {queue: [job.queue for job in jobs] for queue, jobs in claimed.items()} == {
        queue: [queue] * 2 for queue in row
    }


@pytest.mark.usefixtures("long_lock_timeouts")
def test_concurrent_claims_respect_partition_limit(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store = make_postgres_store()
    insert_for_tenants(store, clock, "ab" * 40)
    limits = Limits(global_limit=5, partition=Partition(column="input", key="tenant"))
    assert claim_concurrently(store, clock, [("q", limits)] * 8) == 10


def claim_concurrently(store: Storage, clock: SimClock, claims: list[tuple[str, Limits]]) -> int:
    """Run the claims concurrently until each returns no jobs, and return the total number claimed."""
    claimed_ids: list[int] = []

    def work(queue: str, limits: Limits) -> None:
        while jobs := claim_limited(store, clock, limits, queue=queue, take=4):
            claimed_ids.extend(ids(jobs))

    map_concurrently(lambda args: work(*args), claims)
    assert len(claimed_ids) == len(set(claimed_ids))
    return len(claimed_ids)


def test_rate_counter_is_clamped_to_32_bits(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    for amount, count in (
        (2**31 + 5, 2**31 - 1),
        (10, 2**31 - 1),
        (-(2**40), -(2**31 - 1)),
        (7, -(2**31) + 8),
    ):
        store.debit_counters([("queue:q", window_start(clock.now(), 60), amount)], now=clock.now())
        assert connection.execute("SELECT count FROM belay_rate").fetchall() == [(count,)]


def test_negative_debit_restores_rate_capacity(store: Storage, clock: SimClock) -> None:
    insert(store, clock, 10)
    limits = Limits(rate=Rate(allowed=4, period_s=60, estimate=4))
    assert len(claim_limited(store, clock, limits)) == 1
    store.debit_counters([("queue:q", window_start(clock.now(), 60), -4)], now=clock.now())
    assert len(claim_limited(store, clock, limits)) == 1


def test_partition_limit_applies_per_key(store: Storage, clock: SimClock) -> None:
    rows = insert_for_tenants(store, clock, "aaabac")
    limits = Limits(global_limit=2, partition=Partition(column="input", key="tenant"))
    assert ids(claim_limited(store, clock, limits)) == [rows[0], rows[1], rows[3], rows[5]]
    assert claim_limited(store, clock, limits) == []


def test_partition_limit_defaults_to_local_limit(store: Storage, clock: SimClock) -> None:
    rows = insert_for_tenants(store, clock, "aab", column="meta")
    limits = Limits(partition=Partition(column="meta", key="tenant"))
    assert ids(claim_limited(store, clock, limits, local_limit=1)) == [rows[0], rows[2]]


def test_partition_limit_counts_only_unexpired_leases(store: Storage, clock: SimClock) -> None:
    rows = insert_for_tenants(store, clock, "aaaab")
    limits = Limits(global_limit=2, partition=Partition(column="input", key="tenant"))
    assert ids(claim_limited(store, clock, limits, take=1)) == [rows[0]]
    assert ids(claim_limited(store, clock, limits)) == [rows[1], rows[4]]
    clock.advance(TTL)
    assert ids(claim_limited(store, clock, limits)) == rows[2:4]


def test_jobs_without_partition_key_share_one_partition(store: Storage, clock: SimClock) -> None:
    rows = insert(store, clock, 3) + insert_for_tenants(store, clock, "a")
    limits = Limits(global_limit=1, partition=Partition(column="input", key="tenant"))
    assert ids(claim_limited(store, clock, limits)) == [rows[0], rows[3]]


def test_claim_ignores_partition_key_column(store: Storage, clock: SimClock) -> None:
    insert(store, clock, 3, partition_key="a", input={"tenant": "x"})
    limits = Limits(global_limit=1, partition=Partition(column="input", key="tenant"))
    assert len(claim_limited(store, clock, limits)) == 1


def test_job_behind_backlog_of_full_partition_is_claimed(store: Storage, clock: SimClock) -> None:
    rows = insert_for_tenants(store, clock, "a" * 1500 + "b")
    limits = Limits(global_limit=1, partition=Partition(column="input", key="tenant"))
    assert ids(claim_limited(store, clock, limits, take=2)) == [rows[0], rows[-1]]


def test_partitioned_claim_preserves_claim_order(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    rows = insert_for_tenants(store, clock, "aabbc")
    connection.execute("UPDATE belay_jobs SET priority = 5 WHERE id = ANY(%s)", (rows[:2],))
    connection.execute("UPDATE belay_jobs SET ready_at = NULL WHERE id = %s", (rows[3],))
    connection.execute(
        "UPDATE belay_jobs SET state = 'awaiting', ready_at = %s WHERE id = %s",
        (clock.now() - timedelta(seconds=1), rows[4]),
    )
    limits = Limits(global_limit=1, partition=Partition(column="input", key="tenant"))
    assert ids(claim_limited(store, clock, limits)) == [rows[3], rows[4], rows[0]]


def test_partition_and_rate_limits_both_apply(store: Storage, clock: SimClock) -> None:
    rows = insert_for_tenants(store, clock, "aabb")
    limits = Limits(
        global_limit=1, partition=Partition(column="input", key="tenant"), rate=Rate(allowed=1, period_s=60)
    )
    assert ids(claim_limited(store, clock, limits)) == [rows[0]]


def test_zero_limit_claims_nothing(store: Storage, clock: SimClock) -> None:
    insert(store, clock, 2)
    assert claim_limited(store, clock, Limits(global_limit=0)) == []
    assert claim_limited(store, clock, Limits(global_limit=5), take=0) == []
    assert len(store.list_jobs(JobFilter(states=["ready"]), limit=10)) == 2
