"""The ``$children`` signal, which wakes a parent when a child job finishes (§7.2, §8.4)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from django_belay.contract.actions import Cancel
from django_belay.contract.job import Job
from django_belay.contract.outcome import Cancelled, Failed, Outcome, Retried, Succeeded
from django_belay.storage.base import Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import ack_job, add, add_running, claim_one, make_ack, make_awaiting


def parked_parent(store: Storage, clock: SimClock) -> Job:
    add(store, clock, queue="parents")
    parent = claim_one(store, clock, queue="parents")
    ack_job(store, clock, parent, make_awaiting(parent, "$children"))
    return parent


@pytest.mark.parametrize(
    "outcome", [Succeeded(), Failed(error={}), Cancelled(reason="")], ids=["succeeded", "failed", "cancelled"]
)
def test_finished_child_wakes_parent(store: Storage, clock: SimClock, outcome: Outcome) -> None:
    """Signal even if siblings remain. Two children that finish together could each see the other running."""
    parent = parked_parent(store, clock)
    first, _sibling = add_running(store, clock, 2, parent_id=parent.id)

    ack_job(store, clock, first, outcome)

    assert store.get_job(parent.id).state == "ready"
    assert store.find_signal([f"job:{parent.id}"], "$children") is not None


def test_retried_child_does_not_signal_parent(store: Storage, clock: SimClock) -> None:
    parent = parked_parent(store, clock)
    [child] = add_running(store, clock, parent_id=parent.id)
    ack_job(store, clock, child, Retried(ready_at=clock.now(), error={}))
    assert store.find_signal([f"job:{parent.id}"], "$children") is None
    assert store.get_job(parent.id).state == "awaiting"


def test_parent_waiting_for_other_signal_is_not_woken(store: Storage, clock: SimClock) -> None:
    add(store, clock, queue="parents")
    parent = claim_one(store, clock, queue="parents")
    ack_job(store, clock, parent, make_awaiting(parent, "go"))
    [child] = add_running(store, clock, parent_id=parent.id)
    ack_job(store, clock, child)
    assert store.get_job(parent.id).state == "awaiting"


def test_cancelling_child_wakes_parent(store: Storage, clock: SimClock) -> None:
    parent = parked_parent(store, clock)
    [child] = add(store, clock, parent_id=parent.id)
    store.control(Cancel(reason="enough"), [child], now=clock.now())
    assert store.get_job(parent.id).state == "ready"


def test_child_of_missing_parent_can_finish(store: Storage, clock: SimClock) -> None:
    [child] = add_running(store, clock, parent_id=987_654)
    ack_job(store, clock, child)
    assert store.get_job(child.id).state == "succeeded"


def test_children_acked_as_group_wake_parent(store: Storage, clock: SimClock) -> None:
    parent = parked_parent(store, clock)
    children = add_running(store, clock, 50, parent_id=parent.id)
    store.ack_group([make_ack(child) for child in children], now=clock.now())
    assert store.get_job(parent.id).state == "ready"
    assert not store.has_incomplete_child(parent.id)


@pytest.mark.usefixtures("long_lock_timeouts")
@pytest.mark.merge
def test_parent_parking_while_last_children_finish_is_woken(
    make_postgres_store: Callable[..., PostgresStore], clock: SimClock
) -> None:
    stores = [make_postgres_store(size=1) for _ in range(3)]

    def run(store: Storage, job: Job) -> None:
        outcome: Outcome = Succeeded()
        if job.parent_id is None:
            store.clear_signal(f"job:{job.id}", "$children")
            if store.has_incomplete_child(job.id):
                outcome = make_awaiting(job, "$children")
        ack_job(store, clock, job, outcome)

    for _ in range(25):
        add(stores[0], clock, queue="parents")
        parent = claim_one(stores[0], clock, queue="parents")
        children = add_running(stores[0], clock, 2, parent_id=parent.id)
        map_concurrently(run, stores, [*children, parent])
        assert stores[0].get_job(parent.id).state in ("ready", "succeeded")
        stores[0].control(Cancel(reason="tidy"), [parent.id], now=clock.now())


def test_child_outcomes_are_unique_and_omit_errors_after_success(store: Storage, clock: SimClock) -> None:
    parent, other = add(store, clock, 2, queue="parents")
    failed, succeeded = add_running(store, clock, 2, parent_id=parent, max_attempts=2)
    [unrelated] = add_running(store, clock, parent_id=other)
    ack_job(store, clock, failed, Failed(error={"error": "boom"}))
    ack_job(store, clock, succeeded, Retried(ready_at=clock.now(), error={"error": "once"}))
    ack_job(store, clock, claim_one(store, clock, queue="running"), Succeeded(b"1"))

    outcomes = store.child_outcomes(parent, [succeeded.id, failed.id, succeeded.id, unrelated.id, 5])

    assert {outcome.job_id: outcome.errors for outcome in outcomes} == {
        succeeded.id: [],
        failed.id: [{"error": "boom"}],
    }
    assert len(outcomes) == 2
