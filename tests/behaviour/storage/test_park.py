"""Parking a job until a signal arrives (§7)."""

from __future__ import annotations

from datetime import timedelta

import pytest

from django_belay.contract import envelope
from django_belay.contract.actions import Freeze, Unfreeze
from django_belay.records.step_history import await_until_step
from django_belay.records.wait_record import wait_record
from django_belay.storage.base import Applied, NewStep, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add_running, claim, make_ack, make_awaiting


def test_job_is_ready_if_signal_already_exists(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_signal(f"job:{job.id}", "go", {"n": 1}, now=clock.now())
    clock.advance(1)

    assert ack_job(
        store, clock, job, make_awaiting(job, deadline=clock.now() + timedelta(days=1))
    ) == Applied(job.id, "ready")

    after = store.get_job(job.id)
    assert (after.ready_at, after.attempt) == (clock.now(), 0)
    assert (after.await_scope, after.await_name) == (None, None)


@pytest.mark.parametrize("scope", ["custom", "job", "workflow"])
def test_park_checks_every_read_scope(store: Storage, clock: SimClock, scope: str) -> None:
    [job] = add_running(store, clock, workflow_id="w", wf_name="a")
    scopes = {"custom": "orders", "job": f"job:{job.id}", "workflow": "wf:w"}
    store.put_signal(scopes[scope], "go", 1, now=clock.now())
    assert ack_job(store, clock, job, make_awaiting(job, scope="orders")) == Applied(job.id, "ready")


def test_park_ignores_other_signal_names_and_scopes(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_signal(f"job:{job.id}", "other", 1, now=clock.now())
    store.put_signal("wf:w", "go", 1, now=clock.now())
    assert ack_job(store, clock, job, make_awaiting(job)) == Applied(job.id, "awaiting")


def test_park_with_newer_than_ignores_seen_signal(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_signal(f"job:{job.id}", "go", 1, now=clock.now())
    seen = store.find_signal([f"job:{job.id}"], "go")
    assert seen is not None
    assert ack_job(store, clock, job, make_awaiting(job, newer_than=seen.inserted_at)) == Applied(
        job.id, "awaiting"
    )


def test_replaced_signal_is_newer_even_if_clock_moved_back(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_signal(f"job:{job.id}", "go", 1, now=clock.now())
    seen = store.find_signal([f"job:{job.id}"], "go")
    assert seen is not None
    store.put_signal(f"job:{job.id}", "go", 2, now=clock.now() - timedelta(seconds=3))
    assert ack_job(store, clock, job, make_awaiting(job, newer_than=seen.inserted_at)) == Applied(
        job.id, "ready"
    )


def test_grouped_parks_check_their_own_signals(store: Storage, clock: SimClock) -> None:
    jobs = add_running(store, clock, 6)
    for job in jobs[::2]:
        store.put_signal(f"job:{job.id}", "go", 1, now=clock.now())
    results = store.ack_group([make_ack(job, make_awaiting(job)) for job in jobs], now=clock.now())
    assert [result.state for result in results if isinstance(result, Applied)] == ["ready", "awaiting"] * 3


def test_awaiting_job_is_claimable_only_at_deadline(store: Storage, clock: SimClock) -> None:
    timed, no_deadline = add_running(store, clock, 2)
    ack_job(store, clock, timed, make_awaiting(timed, deadline=clock.now() + timedelta(seconds=10)))
    ack_job(store, clock, no_deadline, make_awaiting(no_deadline))
    assert claim(store, clock, queue="running") == []
    clock.advance(10)
    [claimed] = claim(store, clock, queue="running")
    assert (claimed.id, claimed.await_name) == (timed.id, "go")


def test_unfreeze_checks_for_signal(store: Storage, clock: SimClock) -> None:
    waiting, signalled = add_running(store, clock, 2)
    for job in (waiting, signalled):
        ack_job(store, clock, job, make_awaiting(job))
        assert store.control(Freeze(), [job.id], now=clock.now())[0].state == "paused"
    assert store.put_signal(f"job:{signalled.id}", "go", 1, now=clock.now()) == []

    assert store.control(Unfreeze(), [waiting.id], now=clock.now())[0].state == "awaiting"
    assert store.control(Unfreeze(), [signalled.id], now=clock.now())[0].state == "ready"
    assert store.put_signal(f"job:{waiting.id}", "go", 1, now=clock.now()) == [waiting.id]


def test_unfreeze_respects_newer_than(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.put_signal(f"job:{job.id}", "go", 1, now=clock.now())
    record = wait_record(until=None, newer_than=clock.now())
    step = NewStep(name=await_until_step("go", 2), value=envelope.encode(record))
    store.put_step(job.id, step, now=clock.now())
    ack_job(store, clock, job, make_awaiting(job, newer_than=clock.now()))
    store.control(Freeze(), [job.id], now=clock.now())
    assert store.control(Unfreeze(), [job.id], now=clock.now())[0].state == "awaiting"
