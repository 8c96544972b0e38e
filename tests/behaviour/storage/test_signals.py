"""Storing signals and waking the jobs that wait for them (§8.1)."""

from __future__ import annotations

import operator
import random
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.job import Lease
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import Succeeded
from django_belay.exceptions import JobNotFound
from django_belay.storage.base import Applied, ClaimRound, Demand, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import (
    ack_job,
    add_running,
    claim,
    claim_unlimited,
    get_states,
    make_ack,
    make_awaiting,
)


def test_latest_payload_is_kept_until_cleared(store: Storage, clock: SimClock) -> None:
    store.put_signal("s", "go", {"n": 1}, now=clock.now())
    store.put_signal("s", "go", {"n": 2}, now=clock.advance(1))
    signal = store.find_signal(["s"], "go")
    assert signal is not None
    assert (signal.payload, signal.inserted_at) == ({"n": 2}, clock.now())
    assert store.clear_signal("s", "go")
    assert not store.clear_signal("s", "go")
    assert store.find_signal(["s"], "go") is None


def test_clear_read_signal_keeps_newer_signal(store: Storage, clock: SimClock) -> None:
    lease, now = Lease.from_job(add_running(store, clock)[0]), clock.now()
    store.put_signal("s", "go", 1, now=now)
    [first] = store.list_signals("s")
    store.put_signal("s", "go", 2, now=now)
    assert store.clear_signal_in_run(lease, "s", "go", sent_at=first.inserted_at, step="a", now=now) is False
    [second] = store.list_signals("s")
    assert store.clear_signal_in_run(lease, "s", "go", sent_at=second.inserted_at, step="a", now=now) is None
    assert store.clear_signal_in_run(lease, "s", "go", sent_at=second.inserted_at, step="b", now=now) is True
    assert store.list_signals("s") == []
    assert [step.value for step in store.get_steps(lease.job_id)] == [b"false", b"true"]


def test_find_signal_uses_first_matching_scope(store: Storage, clock: SimClock) -> None:
    store.put_signal("wf:w", "go", "workflow", now=clock.now())
    store.put_signal("custom", "go", "custom", now=clock.now())
    for scopes, winner in (
        (["custom", "job:1", "wf:w"], "custom"),
        (["job:1", "wf:w", "custom"], "workflow"),
    ):
        signal = store.find_signal(scopes, "go")
        assert signal is not None
        assert signal.payload == winner


def test_list_signals_is_ordered_by_name(store: Storage, clock: SimClock) -> None:
    for scope, name in (("s", "b"), ("s", "a"), ("t", "c")):
        store.put_signal(scope, name, None, now=clock.now())
    assert [signal.name for signal in store.list_signals("s")] == ["a", "b"]


def test_marks_are_stored_read_and_cleared_in_groups(store: Storage, clock: SimClock) -> None:
    store.put_marks("other", [9], now=clock.now())
    for ids in ([10, 9], [9, 11]):
        store.put_marks("marks", ids, now=clock.now())
    assert store.clear_marks("marks", [11, 8, 9]) == [11, 9]
    found = store.find_signals(["marks", "marks", "other"], ["9", "10", "9"])
    assert [one and (one.scope, one.name) for one in found] == [None, ("marks", "10"), ("other", "9")]


def test_signal_to_missing_job_is_rejected(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job, scope=job_scope(5)))
    with pytest.raises(JobNotFound):
        store.put_signal(job_scope(5), "go", None, to_job=True, now=clock.now())
    assert get_states(store, [job.id]) == ["awaiting"]


@pytest.mark.parametrize("deliver", ["put", "write and wake"])
@pytest.mark.parametrize("parked_on", ["custom", None])
@pytest.mark.parametrize("sent_to", ["custom", "job:{id}", "wf:w"])
def test_signal_wakes_jobs_that_read_its_scope(
    store: Storage, clock: SimClock, deliver: str, parked_on: str | None, sent_to: str
) -> None:
    [job] = add_running(store, clock, workflow_id="w", wf_name="a")
    ack_job(store, clock, job, make_awaiting(job, scope=parked_on))
    [other] = add_running(store, clock, workflow_id="x", wf_name="a")
    ack_job(store, clock, other, make_awaiting(other, name="another"))
    scope = sent_to.format(id=job.id)
    clock.advance(1)

    if deliver == "put":
        woken = store.put_signal(scope, "go", 1, now=clock.now())
    else:
        store.write_signal(scope, "go", 1, now=clock.now())
        assert store.get_job(job.id).state == "awaiting"
        woken = store.wake_awaiting(scope, "go", now=clock.now())

    reads_scope = parked_on is not None or sent_to != "custom"
    assert woken == ([job.id] if reads_scope else [])
    after = store.get_job(job.id)
    assert after.state == ("ready" if reads_scope else "awaiting")
    if reads_scope:
        assert (after.ready_at, after.await_scope, after.await_name) == (clock.now(), None, None)
    assert store.get_job(other.id).state == "awaiting"


def test_wake_without_signal_does_nothing(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    assert store.wake_awaiting(f"job:{job.id}", "go", now=clock.now()) == []


@pytest.mark.parametrize("scope", ["job:", "job:007", "job:99999999999999999999", "wf:", "", "job:x"])
def test_malformed_scope_is_treated_as_custom_scope(store: Storage, clock: SimClock, scope: str) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job, scope=scope))
    assert store.put_signal(scope, "go", 1, now=clock.now()) == [job.id]


def test_waking_job_notifies_queue(
    store: Storage, clock: SimClock, read_notifications: Callable[[], list[str]]
) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    read_notifications()
    store.put_signal(f"job:{job.id}", "go", 1, now=clock.advance(1))
    assert read_notifications() == ['{"t":"p","q":"$signal"}', '{"t":"p","q":"running"}']


def test_finished_child_notifies_a_running_parent(
    store: Storage, clock: SimClock, read_notifications: Callable[[], list[str]]
) -> None:
    [parent] = add_running(store, clock)
    [child] = add_running(store, clock, parent_id=parent.id)
    read_notifications()
    ack_job(store, clock, child, Succeeded())
    assert read_notifications() == ['{"t":"p","q":"$signal"}']


def test_check_waits_returns_statuses_and_signalled_jobs(store: Storage, clock: SimClock) -> None:
    signalled, waiting, sleeping = add_running(store, clock, 3)
    store.put_signal(f"job:{signalled.id}", "go", 1, now=clock.now())
    waits = [make_awaiting(waiting), None, make_awaiting(signalled)]
    statuses, indices = store.check_waits([signalled.id, waiting.id, sleeping.id, 7], waits)
    assert indices == [2]
    assert statuses == {job.id: store.get_run_status(job.id) for job in (signalled, waiting, sleeping)}


@pytest.mark.usefixtures("long_lock_timeouts")
def test_concurrent_parks_and_signals_lose_no_wakeups(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    store = make_postgres_store()
    jobs = add_running(store, clock, 60, workflow_id="w", wf_name="m") + add_running(store, clock, 60)
    stores = [make_postgres_store(size=2) for _ in range(4)]
    shuffled = random.Random(7).sample(jobs, len(jobs))

    def park(thread_store: PostgresStore, batch: list[Any]) -> None:
        for start in range(0, len(batch), 10):
            group = [
                make_ack(job, make_awaiting(job, scope=f"s{job.id % 5}")) for job in batch[start : start + 10]
            ]
            thread_store.ack_group(group, now=clock.now())

    def signal(thread_store: PostgresStore, batch: list[Any]) -> None:
        for job in batch:
            scope = (f"s{job.id % 5}", f"job:{job.id}")[job.id % 2]
            thread_store.put_signal(scope, "go", job.id, now=clock.now())
        thread_store.put_signal("wf:w", "go", 0, now=clock.now())
        for number in range(5):
            thread_store.put_signal(f"s{number}", "go", 0, now=clock.now())

    batches = [shuffled[:60], shuffled[60:], jobs, jobs[::-1]]
    map_concurrently(operator.call, [park, park, signal, signal], stores, batches)

    assert set(get_states(store, [job.id for job in jobs])) == {"ready"}
    assert len(claim(store, clock, 200, queue="running")) == 120


@pytest.mark.parametrize(
    "at", ["infinity", "294276-12-31 23:59:59.999999+00", "-infinity", "4713-01-01 BC", None]
)
def test_signal_with_extreme_timestamp_is_replaced(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any], at: str | None
) -> None:
    """This also applies to the ``$children`` signal that an ack sends."""
    [parent] = add_running(store, clock)
    [child] = add_running(store, clock, parent_id=parent.id, queue="children")
    connection.execute(
        "INSERT INTO belay_signals VALUES (%(own)s, '$children', '{}', %(at)s), ('s', 'a', '1', %(at)s),"
        " ('s', 'b', '1', %(at)s)",
        {"own": f"job:{parent.id}", "at": at},
    )
    assert ack_job(store, clock, child) == Applied(child.id, "succeeded")
    store.put_signal("s", "a", 2, now=clock.now())
    store.write_signal("s", "b", 2, now=clock.now())
    first = [signal.inserted_at for signal in store.list_signals("s")]
    store.put_signal("s", "a", 3, now=clock.now())
    store.write_signal("s", "b", 3, now=clock.now())
    second = store.list_signals("s")
    assert [signal.payload for signal in second] == [3, 3]
    assert all(before < signal.inserted_at for before, signal in zip(first, second, strict=True))


def test_woken_job_is_due_within_same_millisecond(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    at = clock.now().replace(microsecond=700)
    store.put_signal(f"job:{job.id}", "go", 1, now=at)
    round_ = ClaimRound(leased_by="w:1", lease_until=at + timedelta(seconds=30))
    soon = at + timedelta(microseconds=1)
    assert [
        claimed.id
        for claimed in claim_unlimited(
            store, round_, demands=[Demand(queue="running", take=1)], now=soon
        ).jobs
    ] == [job.id]
