"""Parking a job until the first of several signals arrives."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from django_belay.contract.actions import Cancel, Freeze, Unfreeze
from django_belay.contract.job import Job
from django_belay.contract.names import CHILDREN_SIGNAL, job_scope
from django_belay.contract.outcome import Awaiting
from django_belay.engine.options import DEFAULT_RETENTION
from django_belay.records.reserved import WAIT_LIST
from django_belay.records.wait_record import subscription_scope
from django_belay.storage.base import Applied, Stale, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add_running, claim, claim_one, make_awaiting

AWAITED = [
    ("own", "paid"), ("wf:w", "paid"), ("own", "shipped"), ("orders", "shipped"), ("wf:w", "changed"),
    ("prices", "changed"),
]  # fmt: skip
NOT_AWAITED = [
    ("own", "other"),
    ("wf:w", "other"),
    ("orders", "paid"),
    ("orders", "changed"),
    ("wf:x", "paid"),
]


def any_of(first: Awaiting, *others: Awaiting) -> Awaiting:
    return replace(first, others=others)


def make_wait(job: Job) -> Awaiting:
    return any_of(
        make_awaiting(job, "paid"),
        make_awaiting(job, "shipped", scope="orders"),
        make_awaiting(job, "changed", scope="prices"),
    )


def resolve(job: Job, scope: str) -> str:
    return job_scope(job.id) if scope == "own" else scope


def reconcile(store: Storage, clock: SimClock) -> int:
    return store.resettle_signals(now=clock.now()) + store.resettle_parents(now=clock.now())


@pytest.fixture
def job(store: Storage, clock: SimClock) -> Job:
    return add_running(store, clock, workflow_id="w", wf_name="a")[0]


@pytest.mark.parametrize("how", ["before", "put", "after commit", "reconciler", "while frozen"])
def test_each_signal_wakes_job(store: Storage, clock: SimClock, job: Job, how: str) -> None:
    now = clock.now()
    for scope, name in AWAITED:
        scope = resolve(job, scope)
        if how == "before":
            store.put_signal(scope, name, 1, now=now)
        state = "ready" if how == "before" else "awaiting"
        assert ack_job(store, clock, job, make_wait(job)) == Applied(job.id, state)
        if how == "put":
            assert store.put_signal(scope, name, 1, now=now) == [job.id]
        elif how == "after commit":
            assert store.wake_awaiting(scope, name, now=now) == []
            store.write_signal(scope, name, 1, now=now)
            assert store.wake_awaiting(scope, name, now=now) == [job.id]
        elif how == "reconciler":
            store.write_signal(scope, name, 1, now=now)
            assert reconcile(store, clock) == 1
        elif how == "while frozen":
            store.control(Freeze(), [job.id], now=now)
            assert store.put_signal(scope, name, 1, now=now) == []
            assert store.control(Unfreeze(), [job.id], now=now)[0].state == "ready"
        job = claim_one(store, clock, queue="running")
        assert (job.attempt, job.await_scope, job.await_name) == (1, None, None)
        store.clear_signal(scope, name)


def test_other_signals_and_children_do_not_wake_job(store: Storage, clock: SimClock, job: Job) -> None:
    [child] = add_running(store, clock, parent_id=job.id)
    ack_job(store, clock, job, make_wait(job))
    for scope, name in NOT_AWAITED:
        assert store.put_signal(resolve(job, scope), name, 1, now=clock.now()) == []
    ack_job(store, clock, child)
    assert reconcile(store, clock) == 0
    assert store.get_job(job.id).state == "awaiting"


def test_only_first_deadline_counts(store: Storage, clock: SimClock, job: Job) -> None:
    deadline = clock.now() + timedelta(days=1)
    wait = any_of(make_awaiting(job, deadline=deadline), make_awaiting(job, "b", deadline=clock.now()))
    ack_job(store, clock, job, wait)
    assert store.get_job(job.id).ready_at == deadline


def test_each_signal_has_its_own_newer_than(store: Storage, clock: SimClock, job: Job) -> None:
    store.put_signal("prices", "changed", 1, now=clock.now())
    newer = make_awaiting(job, "changed", scope="prices", newer_than=clock.now())
    assert ack_job(store, clock, job, any_of(make_awaiting(job), newer)) == Applied(job.id, "awaiting")
    assert reconcile(store, clock) == 0
    store.control(Freeze(), [job.id], now=clock.now())
    assert store.control(Unfreeze(), [job.id], now=clock.now())[0].state == "awaiting"

    store.write_signal("prices", "changed", 2, now=clock.now())
    assert reconcile(store, clock) == 1


def test_last_child_wakes_job(store: Storage, clock: SimClock, job: Job) -> None:
    [child] = add_running(store, clock, parent_id=job.id)
    ack_job(store, clock, job, any_of(make_awaiting(job), make_awaiting(job, CHILDREN_SIGNAL)))
    assert reconcile(store, clock) == 0
    ack_job(store, clock, child)
    assert store.get_job(job.id).state == "ready"


def test_subscription_outlasts_signal_that_frozen_job_missed(
    store: Storage, clock: SimClock, job: Job
) -> None:
    [other] = add_running(store, clock)
    ack_job(store, clock, other, make_wait(other))
    ack_job(store, clock, job, make_wait(job))
    store.control(Freeze(), [job.id], now=clock.now())
    assert store.put_signal("orders", "shipped", 1, now=clock.now()) == [other.id]
    assert [signal.name for signal in store.list_signals(subscription_scope("orders", "shipped"))] == [
        str(job.id)
    ]
    store.clear_signal("orders", "shipped")
    assert store.control(Unfreeze(), [job.id], now=clock.now())[0].state == "awaiting"
    assert store.put_signal("orders", "shipped", 2, now=clock.now()) == [job.id]


def test_new_wait_replaces_earlier_one(store: Storage, clock: SimClock, job: Job) -> None:
    own = job_scope(job.id)
    ack_job(store, clock, job, make_wait(job))
    store.put_signal(own, "paid", 1, now=clock.now())
    resumed = claim_one(store, clock, queue="running")
    ack_job(store, clock, resumed, any_of(make_awaiting(job, "a"), make_awaiting(job, "b")))
    assert ack_job(store, clock, job, make_wait(job)) == Stale(job.id)

    assert store.put_signal(own, "shipped", 1, now=clock.now()) == []
    assert reconcile(store, clock) == 0
    assert store.put_signal(own, "b", 1, now=clock.now()) == [job.id]


@pytest.mark.parametrize("is_frozen", [False, True])
def test_job_is_woken_if_its_list_was_pruned(
    store: Storage, clock: SimClock, job: Job, is_frozen: bool
) -> None:
    ack_job(store, clock, job, make_wait(job))
    store.clear_signal(job_scope(job.id), WAIT_LIST)
    if is_frozen:
        store.control(Freeze(), [job.id], now=clock.now())
        store.control(Unfreeze(), [job.id], now=clock.now())
    else:
        store.resettle_signals(now=clock.now())
    assert store.get_job(job.id).state == "ready"


def test_parent_is_woken_if_children_signal_was_lost(store: Storage, clock: SimClock, job: Job) -> None:
    [child] = add_running(store, clock, parent_id=job.id)
    ack_job(store, clock, child)
    store.clear_signal(job_scope(job.id), CHILDREN_SIGNAL)
    ack_job(store, clock, job, any_of(make_awaiting(job), make_awaiting(job, CHILDREN_SIGNAL)))
    assert store.resettle_parents(now=clock.now()) == 1


def test_subscriptions_are_pruned_after_their_job(store: Storage, clock: SimClock, job: Job) -> None:
    ack_job(store, clock, job, make_wait(job))
    assert store.prune_signals(older_than=clock.now()) == 0
    store.control(Cancel(reason="no"), [job.id], now=clock.now())
    store.prune_jobs(DEFAULT_RETENTION, now=clock.advance(7 * 86_400))
    store.prune_signals(older_than=clock.now())
    assert store.list_signals(subscription_scope("orders", "shipped")) == []


def test_signal_in_scope_of_subscriptions_is_harmless(store: Storage, clock: SimClock, job: Job) -> None:
    ack_job(store, clock, job, make_wait(job))
    store.put_signal(subscription_scope("orders", "shipped"), "not a number", 1, now=clock.now())
    assert store.put_signal("orders", "shipped", 1, now=clock.now()) == [job.id]


@pytest.mark.merge
@pytest.mark.usefixtures("one_owner")
def test_job_waits_in_more_scopes_than_server_can_lock(store: Storage, clock: SimClock, job: Job) -> None:
    wait = any_of(*(make_awaiting(job, scope=f"order:{number}") for number in range(20_000)))
    assert ack_job(store, clock, job, wait) == Applied(job.id, "awaiting")
    assert reconcile(store, clock) == 0
    assert store.put_signal("order:19999", "go", 1, now=clock.now()) == [job.id]
    [job] = claim(store, clock, queue="running")
    assert ack_job(store, clock, job, wait) == Applied(job.id, "ready")
