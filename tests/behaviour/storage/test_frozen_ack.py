"""The ack that freezes a job whose code doesn't match its step history."""

from __future__ import annotations

from dataclasses import replace

import pytest

from django_belay.contract.actions import Cancel, Unfreeze
from django_belay.contract.outcome import Frozen, Retried
from django_belay.storage.base import Applied, Stale, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, claim, claim_one, make_awaiting

FROZEN = Frozen(error={"error": "mismatch", "difference": "It called step 'b#1'."})


def test_ack_pauses_the_job_until_it_is_unfrozen(store: Storage, clock: SimClock) -> None:
    add(store, clock, max_attempts=1)
    job = claim_one(store, clock)
    assert ack_job(store, clock, job, FROZEN) == Applied(job.id, "paused")
    row = store.get_job(job.id)
    assert (row.attempt, row.errors, row.leased_by, row.finished_at) == (0, [FROZEN.error], None, None)
    assert (row.await_scope, row.await_name) == (FROZEN.scope, None)
    assert claim(store, clock) == []
    store.control(Unfreeze(), [job.id], now=clock.now())
    resumed = claim_one(store, clock)
    assert (resumed.id, resumed.attempt, resumed.await_scope) == (job.id, 1, None)


@pytest.mark.parametrize(("before", "after"), [(2, 3), (2**31 - 1, 2**31 - 1)])
def test_retry_can_add_an_attempt(store: Storage, clock: SimClock, before: int, after: int) -> None:
    [job] = add_running(store, clock, max_attempts=before)
    ack_job(store, clock, job, Retried(ready_at=clock.now(), error=FROZEN.error, adds_attempt=True))
    row = store.get_job(job.id)
    assert (row.state, row.attempt, row.max_attempts) == ("ready", 1, after)


def test_ack_is_fenced(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    assert ack_job(store, clock, replace(job, leased_by="other:1:1"), FROZEN) == Stale(job.id)
    assert store.get_job(job.id) == job


def test_pending_cancellation_wins(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    store.control(Cancel(reason="no"), [job.id], now=clock.now())
    assert ack_job(store, clock, job, FROZEN) == Applied(job.id, "cancelled")
    assert store.get_job(job.id).errors == [{**FROZEN.error, "reason": "no"}]


def test_wait_that_had_timed_out_is_not_resumed(store: Storage, clock: SimClock) -> None:
    add(store, clock)
    job = claim_one(store, clock)
    ack_job(store, clock, job, make_awaiting(job, deadline=clock.now()))
    ack_job(store, clock, claim_one(store, clock), FROZEN)
    assert [one.state for one in store.control(Unfreeze(), [job.id], now=clock.now())] == ["ready"]


def test_differences_are_grouped_without_the_numbers_of_their_calls() -> None:
    same, other = (
        replace(FROZEN, error={"difference": f"It called step {name!r}."}) for name in ("b#27", "c#1")
    )
    assert FROZEN.scope == same.scope != other.scope
