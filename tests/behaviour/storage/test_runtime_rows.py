"""Queues, schedules, worker heartbeats, result waiters and job queries (§3, §8.5)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.job import Lease, NewJob
from django_belay.contract.outcome import Awaiting, Failed, Succeeded
from django_belay.exceptions import JobNotFound, StorageError
from django_belay.storage.base import (
    Ack,
    ClaimRound,
    CronRow,
    Demand,
    ForeignCronRow,
    Inserted,
    JobFilter,
    NodeRow,
    QueueRow,
    QueueStats,
    Storage,
)
from django_belay.storage.postgres import read
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import ack_job, add, add_running, claim, claim_unlimited, make_awaiting

CRON = CronRow(
    name="nightly", expression="0 3 * * *", kind="shop.report", input={"a": 1}, opts={"queue": "q"}
)


def test_resuming_queue_leaves_nothing_to_delete(store: Storage, clock: SimClock) -> None:
    for node in (None, "n1"):
        store.pause_queue("q", node=node, now=clock.now())
        store.resume_queue("q", node=node, now=clock.now())
        store.resume_queue("other", node=node, now=clock.now())

    assert [store.delete_queue(name) for name in ("q", "other")] == [False, False]


def test_create_replace_and_delete_queue(store: Storage, clock: SimClock) -> None:
    opts = {"limit": {"min": 1, "max": 5}, "rate": {"allowed": 3, "period": 60}}
    store.put_queue("q", {"limit": 1}, now=clock.now())
    clock.advance(1)
    store.put_queue("q", opts, now=clock.now())
    assert store.list_queues() == [QueueRow(name="q", opts=opts, updated_at=clock.now())]
    assert store.delete_queue("q")
    assert not store.delete_queue("q")
    assert store.list_queues() == []


def test_pause_is_not_stored_in_shared_queue_table(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    store.put_queue("q", {"limit": 1}, now=clock.now())
    store.pause_queue("q", now=clock.now())
    store.pause_queue("bare", now=clock.now())
    assert [(row.name, row.opts, row.paused) for row in store.list_queues()] == [
        ("bare", {}, True),
        ("q", {"limit": 1}, True),
    ]
    assert connection.execute("SELECT name, opts FROM belay_queues").fetchall() == [("q", {"limit": 1})]
    store.resume_queue("q", now=clock.now())
    store.resume_queue("bare", now=clock.now())
    assert [(row.name, row.paused) for row in store.list_queues()] == [("q", False)]


def test_node_pauses_are_independent_of_global_pause(store: Storage, clock: SimClock) -> None:
    for node in ("venus", "mars", "mars"):
        store.pause_queue("q", node=node, now=clock.now())
    store.pause_queue("other", now=clock.now())
    assert [(row.name, row.paused, row.paused_nodes) for row in store.list_queues()] == [
        ("other", True, ()),
        ("q", False, ("mars", "venus")),
    ]
    store.resume_queue("q", now=clock.now())
    store.resume_queue("q", node="venus", now=clock.now())
    assert [row.paused_nodes for row in store.list_queues() if row.name == "q"] == [("mars",)]
    assert store.delete_queue("q")
    assert [row.name for row in store.list_queues()] == ["other"]


def test_deleting_queue_clears_pause(store: Storage, clock: SimClock) -> None:
    store.pause_queue("q", now=clock.now())
    assert store.delete_queue("q")
    store.put_queue("q", {}, now=clock.now())
    assert [row.paused for row in store.list_queues()] == [False]


def test_rows_written_by_elixir_sdk_are_readable(store: Storage, connection: psycopg.Connection[Any]) -> None:
    connection.execute(
        'INSERT INTO belay_queues (name, opts) VALUES (\'q\', \'{"partition": ["input", "t"]}\')'
    )
    connection.execute(
        "INSERT INTO belay_crons (name, expression, worker) VALUES ('c', '@daily', 'App.Mailer')"
    )
    assert store.list_queues() == [QueueRow(name="q", opts={"partition": ["input", "t"]})]
    assert store.list_crons() == [
        ForeignCronRow(name="c", expression="@daily", kind="App.Mailer", input={}, opts={})
    ]


def test_create_replace_and_delete_schedule(store: Storage, clock: SimClock) -> None:
    store.put_cron(CRON, now=clock.now())
    full = replace(CRON, timezone="Europe/Berlin", catch_up="all", paused=True, expression="@hourly")
    store.put_cron(full, now=clock.now())
    assert store.list_crons() == [replace(full, updated_at=clock.now())]
    assert store.delete_cron("nightly")
    assert not store.delete_cron("nightly")
    store.put_cron(CRON, now=clock.now())
    assert store.list_crons() == [replace(CRON, updated_at=clock.now())]

    [dated] = store.list_crons()
    clock.advance(60)
    store.put_cron(dated, now=clock.now())
    assert store.list_crons() == [dated]


def test_timezone_and_catch_up_are_stored_in_extension_table(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    store.put_cron(replace(CRON, timezone="UTC", catch_up="none"), now=clock.now())
    assert connection.execute("SELECT opts FROM belay_crons").fetchall() == [({"queue": "q"},)]
    assert connection.execute("SELECT * FROM belay_x_crons").fetchall() == [("nightly", "UTC", "none")]


def test_pause_and_resume_schedule(store: Storage, clock: SimClock) -> None:
    store.put_cron(CRON, now=clock.now())
    assert store.pause_cron("nightly", now=clock.now())
    assert [cron.paused for cron in store.list_crons()] == [True]
    assert store.resume_cron("nightly", now=clock.now())
    assert [cron.paused for cron in store.list_crons()] == [False]
    assert not store.pause_cron("other", now=clock.now())


def slot(clock: SimClock, **columns: Any) -> NewJob:
    return NewJob(**{"kind": "k", "cron_name": "c", "cron_slot": clock.now(), **columns})


def test_reads_return_only_the_named_schedules(store: Storage, clock: SimClock) -> None:
    now, names = clock.now(), ["b", "unknown"]
    for name in "abc":
        store.put_cron(
            CronRow(name=name, expression="@daily", kind="k", input={}, opts={}, timezone="UTC"), now=now
        )
        store.fire_crons([slot(clock, cron_name=name)], now=now)
    assert store.find_crons(names) == [store.list_crons()[1]]
    assert store.last_cron_slots(names) == {"b": now}
    assert store.list_cron_records(names) == {"b": (now, now)}
    assert len(store.list_cron_names(limit=2)) == 2
    assert sorted(store.list_cron_names(limit=4)) == ["a", "b", "c"]


def test_last_slot_of_other_sdk_outlasts_its_job_finishing(store: Storage, clock: SimClock) -> None:
    newest = clock.now()
    store.insert_jobs([slot(clock)], now=newest)
    [job] = claim(store, clock)
    store.insert_jobs([slot(clock, cron_slot=newest - timedelta(minutes=1))], now=newest)
    ack_job(store, clock, job)
    assert store.last_cron_slots(["c"]) == {"c": newest}


def test_slot_fires_once(store: Storage, clock: SimClock) -> None:
    fired = store.fire_crons([slot(clock)], now=clock.now())[0]
    assert fired is not None
    assert store.fire_crons([slot(clock)], now=clock.now())[0] is None
    assert store.last_cron_slots(["c", "other"]) == {"c": clock.now()}
    assert store.get_job(fired.job_id).cron_slot == clock.now()


def test_each_slot_of_a_group_has_its_own_result(store: Storage, clock: SimClock) -> None:
    now, key = clock.now(), {"unique_key": "u", "unique_mode": "incomplete"}
    store.fire_crons([slot(clock, cron_name="fired")], now=now)
    store.insert_jobs([slot(clock, cron_name="foreign")], now=now)
    columns = {"holder": key, "fired": {}, "duplicate": key, "foreign": {}, "plain": {}}
    jobs = [slot(clock, cron_name=name, **rest) for name, rest in columns.items()]
    holder, fired, duplicate, foreign, plain = store.fire_crons(jobs, now=now)
    assert holder is not None
    assert plain is not None
    assert (fired, duplicate, foreign) == (None, replace(holder, duplicate=True), None)
    assert [store.get_job(one.job_id).cron_name for one in (holder, plain)] == ["holder", "plain"]
    assert store.list_cron_records(list(columns)) == {
        **dict.fromkeys(columns, (now, now)),
        "duplicate": (now, None),
    }


def test_concurrent_groups_fire_each_slot_once(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store, jobs = make_postgres_store(), [slot(clock, cron_name=str(n)) for n in range(20)]
    groups = map_concurrently(
        lambda group: store.fire_crons(group, now=clock.now()), [jobs, jobs[::-1], jobs[5:]]
    )
    assert sum(inserted is not None for group in groups for inserted in group) == 20
    assert len(store.list_jobs(JobFilter(), limit=100)) == 20


def test_concurrent_workers_fire_slot_once(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store = make_postgres_store()
    fired = map_concurrently(lambda job: store.fire_crons([job], now=clock.now())[0], [slot(clock)] * 8)
    assert sum(inserted is not None for inserted in fired) == 1
    assert len(store.list_jobs(JobFilter(), limit=10)) == 1


def test_earlier_slot_does_not_fire_after_clock_moves_back(store: Storage, clock: SimClock) -> None:
    store.fire_crons([slot(clock)], now=clock.now())
    clock.advance(-60)
    assert store.fire_crons([slot(clock)], now=clock.now())[0] is None


def test_slot_does_not_fire_again_after_job_is_pruned(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    store.fire_crons([slot(clock)], now=clock.now())
    connection.execute("DELETE FROM belay_jobs")
    assert store.fire_crons([slot(clock)], now=clock.now())[0] is None
    assert store.last_cron_slots(["c", "other"]) == {"c": clock.now()}


def test_slot_fired_by_other_sdk_does_not_fire_again(store: Storage, clock: SimClock) -> None:
    store.insert_jobs([slot(clock), slot(clock, cron_name="other")], now=clock.now())
    assert store.last_cron_slots(["c", "other"]) == {"c": clock.now(), "other": clock.now()}
    assert store.fire_crons([slot(clock)], now=clock.now())[0] is None
    assert len(store.list_jobs(JobFilter(), limit=10)) == 2


def test_slot_with_held_unique_key_returns_existing_job(store: Storage, clock: SimClock) -> None:
    key = {"unique_key": "u", "unique_mode": "incomplete"}
    [held] = store.insert_jobs([NewJob(kind="k", **key)], now=clock.now())  # type: ignore[arg-type]
    fired = store.fire_crons([slot(clock, **key)], now=clock.now())[0]
    assert fired == Inserted(job_id=held.job_id, state="ready", duplicate=True)
    assert store.last_cron_slots(["c", "other"]) == {"c": clock.now()}


def test_slot_is_not_recorded_if_insert_fails(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store = make_postgres_store()
    with pytest.raises(StorageError, match="null"):
        store.fire_crons([replace(slot(clock), kind=None)], now=clock.now())  # type: ignore[arg-type]
    assert store.last_cron_slots(["c", "other"]) == {}


def test_heartbeat_replaces_previous_heartbeat(store: Storage, clock: SimClock) -> None:
    node = NodeRow(
        incarnation="n:1",
        node="n",
        started_at=clock.now(),
        beat_at=clock.now(),
        claimed_at=None,
        facts={"queues": ["a"], "free": 3},
    )
    store.heartbeat(node)
    clock.advance(5)
    node = replace(node, beat_at=clock.now(), claimed_at=clock.now(), facts={})
    store.heartbeat(node)
    assert store.list_nodes() == [node]


def test_register_waiter_keeps_latest_deadline_and_deletes_expired(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    now = clock.now()
    store.register_waiter(1, until=now + timedelta(seconds=9), now=now)
    store.register_waiter(1, until=now + timedelta(seconds=3), now=now)
    assert connection.execute("SELECT * FROM belay_x_waiters").fetchall() == [(1, now + timedelta(seconds=9))]
    clock.advance(10)
    store.register_waiter(2, until=clock.now(), now=clock.now())
    assert connection.execute("SELECT job_id FROM belay_x_waiters").fetchall() == [(2,)]


def test_read_clock_returns_current_utc_time(store: Storage) -> None:
    assert abs(store.read_clock() - datetime.now(UTC)) < timedelta(minutes=5)
    assert store.read_clock().utcoffset() == timedelta(0)


def test_get_missing_job(store: Storage) -> None:
    with pytest.raises(JobNotFound, match="Job 12 does not exist"):
        store.get_job(12)


def test_list_jobs_filters_and_returns_newest_first(store: Storage, clock: SimClock) -> None:
    old = store.insert_jobs([NewJob(kind="a", queue="q"), NewJob(kind="b", queue="q")], now=clock.now())
    clock.advance(10)
    new = store.insert_jobs(
        [
            NewJob(kind="a", queue="r", workflow_id="w", wf_name="n", parent_id=old[0].job_id),
            NewJob(kind="a", queue="q", state="held"),
        ],
        now=clock.now(),
    )
    ids = [inserted.job_id for inserted in old + new]

    def list_indices(limit: int = 10, **filters: Any) -> list[int]:
        return [ids.index(job.id) for job in store.list_jobs(JobFilter(**filters), limit=limit)]

    assert list_indices() == [3, 2, 1, 0]
    assert list_indices(limit=2) == [3, 2]
    assert list_indices(limit=2, before_id=ids[2]) == [1, 0]
    assert list_indices(queue="q") == [3, 1, 0]
    assert list_indices(queue="q", kind="a") == [3, 0]
    assert list_indices(states=["held"]) == [3]
    assert list_indices(states=["held", "ready"], since=clock.now()) == [3, 2]
    assert list_indices(ids=[ids[0], ids[2], -1]) == [2, 0]
    assert list_indices(ids=[]) == []
    assert list_indices(workflow_id="w") == list_indices(parent_id=ids[0]) == [2]


def test_children_and_has_incomplete_child(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    [parent] = store.insert_jobs([NewJob(kind="p")], now=clock.now())
    children = store.insert_jobs([NewJob(kind="c", parent_id=parent.job_id)] * 2, now=clock.now())
    assert [job.id for job in store.children(parent.job_id)] == [inserted.job_id for inserted in children]
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE id = %s", (children[0].job_id,))
    assert store.has_incomplete_child(parent.job_id)
    connection.execute("UPDATE belay_jobs SET state = 'cancelled' WHERE parent_id IS NOT NULL")
    assert not store.has_incomplete_child(parent.job_id)
    assert store.children(parent.job_id + 100) == []


def test_workflow_jobs_are_ordered_by_id(store: Storage, clock: SimClock) -> None:
    members = store.insert_jobs(
        [NewJob(kind="k", workflow_id="w", wf_name=name) for name in "ba"], now=clock.now()
    )
    assert [job.id for job in store.workflow_jobs("w")] == [inserted.job_id for inserted in members]


def test_queue_stats_count_jobs_by_state(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    now = clock.now()
    store.insert_jobs([NewJob(kind="k", queue="q")] * 9, now=now)
    store.insert_jobs(
        [NewJob(kind="k", queue="q", ready_at=now + timedelta(seconds=1), priority=-1)], now=now
    )
    store.insert_jobs([NewJob(kind="k", queue="q", ready_at=now - timedelta(seconds=9), priority=3)], now=now)
    claim_unlimited(
        store, ClaimRound(leased_by="n", lease_until=now), demands=[Demand(queue="q", take=2)], now=now
    )
    ids = [job.id for job in store.list_jobs(JobFilter(states=["ready"]), limit=20)]
    for job_id, state in zip(ids[2:], ("awaiting", "held", "paused", "failed", "succeeded"), strict=False):
        connection.execute("UPDATE belay_jobs SET state = %s, ready_at = NULL WHERE id = %s", (state, job_id))
    store.insert_jobs([NewJob(kind="k", queue="only-held", state="held")], now=now)
    assert store.queue_stats(now=now) == [
        QueueStats(queue="only-held", held=1),
        QueueStats(
            queue="q",
            ready=3,
            scheduled=1,
            running=2,
            awaiting=1,
            held=1,
            paused=1,
            failed=1,
            oldest_ready_at=now - timedelta(seconds=9),
        ),
    ]


def test_wait_past_its_deadline_counts_as_due(store: Storage, clock: SimClock) -> None:
    start, hour = clock.now(), timedelta(hours=1)
    store.insert_jobs([NewJob(kind="k", queue="q")] * 4, now=start)
    round_ = ClaimRound(leased_by="n", lease_until=start + hour)
    jobs = claim_unlimited(store, round_, demands=[Demand(queue="q", take=4)], now=start).jobs
    for job, deadline in zip(jobs, (start + 2 * hour, start + hour, start + 3 * hour, None), strict=True):
        wait = Awaiting(scope="s", name="paid", read_scopes=("s",), deadline=deadline)
        store.ack(Ack(lease=Lease.from_job(job), outcome=wait), now=start)
    assert store.queue_stats(now=start) == [QueueStats(queue="q", awaiting=4)]
    now = clock.advance(2 * hour)
    expected = QueueStats(queue="q", ready=2, awaiting=2, oldest_ready_at=start + hour)
    assert store.queue_stats(now=now) == [expected]
    store.insert_jobs([NewJob(kind="k", queue="q")], now=now)
    assert store.queue_stats(now=now) == [replace(expected, ready=3)]


def test_used_queues_are_those_with_stats(store: Storage, clock: SimClock) -> None:
    for queue in ("succeeded", "failed", "awaiting", "running"):
        [job] = add_running(store, clock, queue=queue)
        outcomes = {"succeeded": Succeeded(), "failed": Failed(error={}), "awaiting": make_awaiting(job)}
        if queue in outcomes:
            ack_job(store, clock, job, outcomes[queue])
    add(store, clock, queue="held", state="held")
    assert store.list_used_queues() == ["awaiting", "failed", "held", "running"]
    store.insert_jobs([NewJob(kind="k", queue=f"q{n // 2:04}") for n in range(2_100)], now=clock.now())
    assert store.list_used_queues() == [stats.queue for stats in store.queue_stats(now=clock.now())]


def test_queue_kinds_are_distinct(store: Storage, clock: SimClock) -> None:
    pairs = [("a", "k"), ("a", "other"), ("b", "k")]
    store.insert_jobs([NewJob(kind=kind, queue=queue) for queue, kind in pairs * 2], now=clock.now())
    assert sorted(store.list_queue_kinds()) == pairs


def test_queue_stats_counts_are_capped(
    postgres_store: PostgresStore, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read, "COUNT_CAP", 4)
    postgres_store.insert_jobs([NewJob(kind="k")] * 6, now=clock.now())
    postgres_store.insert_jobs([NewJob(kind="k", queue="short")] * 3, now=clock.now())
    stats = postgres_store.queue_stats(now=clock.now())
    assert [(row.ready, row.stopped_at) for row in stats] == [(4, 4), (3, None)]
