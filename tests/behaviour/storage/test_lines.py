"""The lines of serial jobs. No test here relies on the sweeper unless it calls it."""

from datetime import timedelta

import pytest

from django_belay.contract.actions import Cancel, Freeze, Retry
from django_belay.contract.job import NewJob
from django_belay.contract.outcome import Continued, Failed, Retried, Snoozed
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.records.cleanup import NEEDED
from django_belay.records.compensations import COMPENSATION, DECLARED
from django_belay.records.reserved import SERIAL_KEY
from django_belay.storage.base import NewStep
from tests.behaviour.operations import (
    LEASE_TTL,
    ack_job,
    add_serial,
    claim,
    claim_one,
    get_states,
    make_ack,
    make_awaiting,
)


def test_each_line_runs_one_job_at_a_time_in_order(store, clock):
    first = add_serial(store, clock, "a", 2, priority=5) + add_serial(store, clock, "a", priority=-5)
    second = add_serial(store, clock, "ab", 3)
    for expected in zip(first, second, strict=True):
        assert store.find_turn_holder(first[-1]) == expected[0]
        jobs = claim(store, clock)
        assert tuple(job.id for job in jobs) == expected
        store.ack_group([make_ack(job) for job in jobs], now=clock.now())
    assert store.find_turn_holder(first[-1]) is None


def test_job_keeps_its_turn_until_it_finishes(store, clock):
    first, second = add_serial(store, clock, "a", 2)

    def check_turn():
        assert store.resettle_lines(now=clock.now()) == 0
        assert get_states(store, [second]) == ["held"]

    for outcome in Retried(ready_at=clock.now(), error={}), Snoozed(until=clock.now()):
        ack_job(store, clock, claim_one(store, clock), outcome)
        check_turn()
    claim_one(store, clock)
    store.reclaim_expired(now=clock.advance(LEASE_TTL), backoff=lambda _: timedelta(0))
    check_turn()
    ack_job(store, clock, job := claim_one(store, clock), make_awaiting(job))
    check_turn()
    store.control(Freeze(), [first], now=clock.now())
    check_turn()
    store.control(Cancel(), [first], now=clock.now())
    assert get_states(store, [second]) == ["ready"]


def test_retried_job_waits_for_the_running_one_and_goes_next(store, clock):
    ids = add_serial(store, clock, "a", 3)
    ack_job(store, clock, claim_one(store, clock), Failed(error={}))
    running = claim_one(store, clock)
    assert store.control(Retry(), ids[:1], now=clock.now())[0].done
    assert get_states(store, ids) == ["held", "running", "held"]
    ack_job(store, clock, running)
    assert get_states(store, ids) == ["ready", "succeeded", "held"]
    store.control(Cancel(), ids, now=clock.now())
    store.control(Retry(), ids, now=clock.now())
    assert get_states(store, ids) == ["ready", "succeeded", "held"]


def test_continuation_takes_the_turn_and_a_follow_up_joins_its_own_line(store, clock):
    _, second = add_serial(store, clock, "a", 2)
    continuation = NewJob(kind="continuation", meta={SERIAL_KEY: "a"})
    store.ack(make_ack(claim_one(store, clock), Continued(), continuation), now=clock.now())
    job = claim_one(store, clock)
    assert (job.kind, get_states(store, [second])) == ("continuation", ["held"])
    handler = NewJob(kind="handler", state="held", meta={SERIAL_KEY: "b"})
    store.ack(make_ack(job, Failed(error={}), handler), now=clock.now())
    assert [job.kind for job in claim(store, clock)] == ["k", "handler"]


@pytest.mark.parametrize("marks", [[NEEDED], [DECLARED, f"{COMPENSATION}undo"]])
def test_cleanup_runs_before_the_next_job(store, clock, marks):
    first, second = add_serial(store, clock, "a", 2)
    job = claim_one(store, clock)
    for name in marks:
        store.put_step(first, NewStep(name=name, value=b"1"), now=clock.now())
    ack_job(store, clock, job, make_awaiting(job))
    store.control(Cancel(), [first], now=clock.now())
    add_serial(store, clock, "a")
    assert (store.resettle_lines(now=clock.now()), claim(store, clock)) == (0, [])
    assert store.find_turn_holder(second) == first
    CleanupScanner(store).scan(clock.now())
    [cleanup] = claim(store, clock)
    assert (cleanup.kind, store.find_turn_holder(second)) == ("$cleanup:k", cleanup.id)
    ack_job(store, clock, cleanup)
    assert [job.id for job in claim(store, clock)] == [second]


def test_later_cancellation_does_not_hide_a_cleanup(store, clock):
    retried, undone, last = add_serial(store, clock, "a", 3)
    ack_job(store, clock, claim_one(store, clock), Failed(error={}))
    job = claim_one(store, clock)
    store.control(Retry(), [retried], now=clock.now())
    store.put_step(undone, NewStep(name=DECLARED, value=b"1"), now=clock.now())
    ack_job(store, clock, job, Failed(error={}))
    store.control(Cancel(), [retried], now=clock.advance(timedelta(seconds=1)))
    assert get_states(store, [last]) == ["held"]


def test_line_goes_on_if_all_compensations_were_withdrawn(store, clock):
    first, second = add_serial(store, clock, "a", 2)
    job = claim_one(store, clock)
    store.put_step(first, NewStep(name=DECLARED, value=b"1"), now=clock.now())
    ack_job(store, clock, job, Failed(error={}))
    CleanupScanner(store).scan(clock.now())
    assert store.resettle_lines(now=clock.now()) == 1
    assert claim_one(store, clock).id == second
