"""Manually retrying failed and cancelled jobs (§8.6)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Cancel, Erase, Retry
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Cancelled, Failed, Snoozed, Succeeded
from django_belay.storage.base import Applied, Controlled, Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import ack_job, add, add_running, claim_one, get_states, make_awaiting

FAILED = Failed(error={"error": "no"})


@pytest.mark.parametrize("outcome", [FAILED, Cancelled(reason="enough")], ids=["failed", "cancelled"])
def test_retry_resets_job_and_allows_another_attempt(
    store: Storage, clock: SimClock, outcome: Failed | Cancelled
) -> None:
    [job] = add_running(store, clock, max_attempts=1)
    store.control(Cancel(reason="enough"), [job.id], now=clock.now())
    ack_job(store, clock, job, outcome)
    clock.advance(5)

    assert store.control(Retry(), [job.id], now=clock.now())[0] == Controlled(job_id=job.id, state="ready")

    after = store.get_job(job.id)
    assert (after.state, after.ready_at, after.finished_at) == ("ready", clock.now(), None)
    assert after.cancel_requested is False
    assert (after.attempt, after.max_attempts) == (1, 2)
    assert (after.lease_until, after.leased_by) == (None, None)
    assert len(after.errors) == 1
    assert ack_job(store, clock, claim_one(store, clock, queue="running"), FAILED) == Applied(
        job.id, "failed"
    )


def test_retry_keeps_max_attempts_if_attempts_remain(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, max_attempts=20)
    ack_job(store, clock, job, FAILED)
    store.control(Retry(), [job.id], now=clock.now())
    assert store.get_job(job.id).max_attempts == 20


def test_retried_member_waits_for_dependencies(store: Storage, clock: SimClock) -> None:
    [dep] = add_running(store, clock, workflow_id="w", wf_name="a")
    [job] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    ack_job(store, clock, dep, FAILED)
    assert get_states(store, [job]) == ["cancelled"]

    # Its dependency is still failed.
    assert store.control(Retry(), [job], now=clock.now())[0].state == "cancelled"
    assert store.get_job(job).finished_at == clock.now()

    store.control(Retry(), [dep.id], now=clock.now())
    # Its dependency has not finished.
    assert store.control(Retry(), [job], now=clock.now())[0].state == "held"
    assert store.get_job(job).finished_at is None

    ack_job(store, clock, claim_one(store, clock, queue="running"))
    assert get_states(store, [dep.id, job]) == ["succeeded", "ready"]


def test_retried_member_is_ready_if_dependencies_succeeded(store: Storage, clock: SimClock) -> None:
    [dep] = add_running(store, clock, workflow_id="w", wf_name="a")
    [job] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    ack_job(store, clock, dep)
    ack_job(store, clock, claim_one(store, clock), FAILED)
    clock.advance(1)
    assert store.control(Retry(), [job], now=clock.now())[0].state == "ready"
    assert store.get_job(job).ready_at == clock.now()


def test_retry_clears_await_columns(store: Storage, clock: SimClock) -> None:
    """Otherwise the next attempt would treat its wait as timed out."""
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    store.control(Cancel(reason="enough"), [job.id], now=clock.now())
    store.control(Retry(), [job.id], now=clock.now())
    assert store.get_job(job.id).await_name is None


@pytest.mark.parametrize("state", ["ready", "running", "succeeded"])
def test_retry_rejects_other_states(store: Storage, clock: SimClock, state: str) -> None:
    [job] = add_running(store, clock)
    if state != "running":
        ack_job(store, clock, job, Succeeded() if state == "succeeded" else Snoozed(until=clock.now()))
    result = store.control(Retry(), [job.id], now=clock.now())[0]
    assert (result.done, result.reason, result.state) == (False, f"state is {state}", state)
    assert result.code == "wrong_state"


def test_retry_missing_job(store: Storage, clock: SimClock) -> None:
    assert store.control(Retry(), [4711], now=clock.now())[0] == Controlled(
        job_id=4711, state=None, reason="not found"
    )


def test_retry_reports_holder_of_unique_key(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, unique_key="u", unique_mode="incomplete")
    ack_job(store, clock, job, FAILED)
    [holder] = add(store, clock, unique_key="u", unique_mode="incomplete")
    result = store.control(Retry(), [job.id], now=clock.now())[0]
    assert (result.done, result.code, result.reason) == (False, "key_held", f"key held by {holder}")
    assert get_states(store, [job.id]) == ["failed"]


@pytest.mark.merge
def test_only_one_concurrent_retry_gets_unique_key(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    stores = [make_postgres_store(size=1) for _ in range(4)]
    for _ in range(10):
        job_ids = []
        for _ in stores:
            [job] = add_running(stores[0], clock, unique_key="u", unique_mode="incomplete")
            ack_job(stores[0], clock, job, FAILED)
            job_ids.append(job.id)
        results = map_concurrently(
            lambda store, job_id: store.control(Retry(), [job_id], now=clock.now())[0], stores, job_ids
        )
        [winner] = [result.job_id for result in results if result.done]
        assert {result.reason for result in results if not result.done} == {f"key held by {winner}"}
        store = stores[0]
        store.control(Cancel(reason="tidy"), [winner], now=clock.now())


@pytest.mark.usefixtures("one_owner")
def test_retry_many_accepts_dependents_before_dependencies(store: Storage, clock: SimClock) -> None:
    """The batch is too large for one transaction."""
    [root] = add(store, clock, workflow_id="w", wf_name="root")
    middle = [
        NewJob(kind="k", state="held", workflow_id="w", wf_name=f"m{n}", wf_deps=("root",))
        for n in range(140)
    ]
    last = [
        NewJob(kind="k", state="held", workflow_id="w", wf_name=f"l{n}", wf_deps=(f"m{n}",))
        for n in range(140)
    ]
    inserted = store.insert_jobs([*middle, *last], now=clock.now())
    ids = [root, *(job.job_id for job in inserted)]
    store.control(Cancel(reason="not yet"), [root], now=clock.now())
    assert set(get_states(store, ids)) == {"cancelled"}
    results = store.control(Retry(), ids[::-1], now=clock.now())
    assert [result.job_id for result in results] == ids[::-1]
    assert {result.state for result in results[:-1]} == {"held"}
    assert set(get_states(store, ids[1:])) == {"held"}


def test_retry_does_not_overflow_max_attempts(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    ids = add(store, clock, 2, state="failed")
    connection.execute("UPDATE belay_jobs SET attempt = 2147483647 WHERE id = %s", (ids[0],))
    store.control(Retry(), ids, now=clock.now())
    assert get_states(store, ids) == ["ready", "ready"]


@pytest.mark.parametrize(
    "action", [Retry(), Retry(force=True), Retry(tokens=5)], ids=["group", "id", "budget"]
)
def test_erased_job_is_not_retried(store: Storage, clock: SimClock, action: Retry) -> None:
    erased, other = add(store, clock, 2)
    store.control(Cancel(reason="enough"), [erased, other], now=clock.now())
    store.control(Erase(), [erased], now=clock.now())

    results = store.control(action, [erased, other], now=clock.now())

    assert [(result.code, result.state) for result in results] == [("erased", "cancelled"), (None, "ready")]
