"""Rescheduling, moving and freezing jobs, and erasing their payloads."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import pytest

from django_belay.contract.actions import Dismiss, Erase, Freeze, Move, Reschedule, Unfreeze
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Failed, Succeeded
from django_belay.engine.options import DEFAULT_RETENTION
from django_belay.storage.base import Controlled, JobFilter, NewStep, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, claim, get_states, make_awaiting


def test_reschedule_ready_job(store: Storage, clock: SimClock) -> None:
    later, sooner = add(store, clock), add(store, clock, ready_at=clock.now() + timedelta(days=1))
    store.control(Reschedule(ready_at=clock.now() + timedelta(hours=1)), [later[0]], now=clock.now())
    assert store.control(Reschedule(ready_at=clock.now()), [sooner[0]], now=clock.now())[0].state == "ready"
    assert [job.id for job in claim(store, clock)] == sooner


def test_rescheduling_awaiting_job_sets_its_deadline(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job))
    assert store.control(Reschedule(ready_at=clock.now()), [job.id], now=clock.now())[0].state == "awaiting"
    [claimed] = claim(store, clock, queue="running")
    assert (claimed.id, claimed.await_name) == (job.id, "go")


def test_move_changes_queue_or_priority(store: Storage, clock: SimClock) -> None:
    [job_id] = add(store, clock, priority=3)
    store.control(Move(queue="other"), [job_id], now=clock.now())
    assert (store.get_job(job_id).queue, store.get_job(job_id).priority) == ("other", 3)
    store.control(Move(priority=-1), [job_id], now=clock.now())
    assert (store.get_job(job_id).queue, store.get_job(job_id).priority) == ("other", -1)


def test_reschedule_and_move_notify_queue(
    store: Storage, clock: SimClock, read_notifications: Callable[[], list[str]]
) -> None:
    [job_id] = add(store, clock, ready_at=clock.now() + timedelta(days=1))
    store.control(Reschedule(ready_at=clock.now()), [job_id], now=clock.now())
    store.control(Move(queue="other"), [job_id], now=clock.now())
    assert read_notifications() == ['{"t":"p","q":"default"}', '{"t":"p","q":"other"}']


def test_frozen_job_is_not_claimed_until_unfrozen(store: Storage, clock: SimClock) -> None:
    [job_id] = add(store, clock, ready_at=clock.now() + timedelta(seconds=5))
    assert store.control(Freeze(), [job_id], now=clock.now())[0].state == "paused"
    clock.advance(10)
    assert claim(store, clock) == []
    assert store.control(Unfreeze(), [job_id], now=clock.now())[0].state == "ready"
    assert [job.id for job in claim(store, clock)] == [job_id]


def test_freeze_preserves_ready_at(store: Storage, clock: SimClock) -> None:
    due = clock.now() + timedelta(hours=1)
    [job_id] = add(store, clock, ready_at=due)
    store.control(Freeze(), [job_id], now=clock.now())
    store.control(Unfreeze(), [job_id], now=clock.now())
    assert store.get_job(job_id).ready_at == due


@pytest.mark.parametrize("freezes", [1, 2])
@pytest.mark.parametrize("delay_s", [-60, 0, 5])
def test_unfrozen_job_keeps_its_due_time_but_waits_from_now(
    store: Storage, clock: SimClock, delay_s: int, freezes: int
) -> None:
    due = clock.now() + timedelta(seconds=delay_s)
    [job_id] = add(store, clock, ready_at=due, meta={"tenant": 7})
    for _ in range(freezes):
        store.control(Freeze(), [job_id], now=clock.now())
        clock.advance(78.123)
        store.control(Unfreeze(), [job_id], now=clock.now())
    job = store.get_job(job_id)
    assert (job.ready_at, job.meta["tenant"]) == (due, 7)
    assert store.queue_stats(now=clock.now())[0].oldest_ready_at == clock.now()


@pytest.mark.parametrize("has_deadline", [True, False])
def test_unfrozen_wait_counts_from_now_if_its_deadline_has_passed(
    store: Storage, clock: SimClock, has_deadline: bool
) -> None:
    [job] = add_running(store, clock)
    deadline = clock.now() + timedelta(seconds=5) if has_deadline else None
    ack_job(store, clock, job, make_awaiting(job, deadline=deadline))
    store.control(Freeze(), [job.id], now=clock.now())
    clock.advance(78)
    store.control(Unfreeze(), [job.id], now=clock.now())
    after = store.get_job(job.id)
    assert (after.state, after.ready_at, after.meta == job.meta) == ("awaiting", deadline, not has_deadline)
    assert store.queue_stats(now=clock.now())[0].oldest_ready_at == (deadline and clock.now())


def test_unfrozen_jobs_do_not_hide_the_wait_of_a_job_behind_them(store: Storage, clock: SimClock) -> None:
    ids = add(store, clock, 3)
    store.control(Freeze(), ids, now=clock.now())
    clock.advance(10)
    since = clock.now()
    add(store, clock)
    clock.advance(600)
    store.control(Unfreeze(), ids, now=clock.now())
    assert store.queue_stats(now=clock.now())[0].oldest_ready_at == since


def test_freezing_ready_job_clears_await_columns(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job, deadline=clock.now()))
    [timed_out] = claim(store, clock, queue="running")
    store.release([Lease.from_job(timed_out)], now=clock.now())
    assert store.get_job(job.id).await_name == "go"
    store.control(Freeze(), [job.id], now=clock.now())
    assert store.get_job(job.id).await_name is None
    assert store.control(Unfreeze(), [job.id], now=clock.now())[0].state == "ready"


def test_freeze_preserves_wait_deadline(store: Storage, clock: SimClock) -> None:
    due = clock.now() + timedelta(hours=1)
    [job] = add_running(store, clock)
    ack_job(store, clock, job, make_awaiting(job, deadline=due))
    store.control(Freeze(), [job.id], now=clock.now())
    store.control(Unfreeze(), [job.id], now=clock.now())
    after = store.get_job(job.id)
    assert (after.state, after.ready_at, after.await_name) == ("awaiting", due, "go")


@pytest.mark.parametrize("operation", [Reschedule, Move, Freeze, Unfreeze, Erase])
def test_operation_rejects_running_or_missing_job(store: Storage, clock: SimClock, operation: type) -> None:
    [job] = add_running(store, clock)
    before = store.get_job(job.id)
    options = {Reschedule: {"ready_at": clock.now()}, Move: {"queue": "other"}}.get(operation, {})
    [result] = store.control(operation(**options), [job.id], now=clock.now())
    assert (result.done, result.state, result.reason) == (False, "running", "state is running")
    assert result.code == "wrong_state"
    assert store.get_job(job.id) == before
    [missing] = store.control(operation(**options), [4711], now=clock.now())
    assert (missing.done, missing.state, missing.reason) == (False, None, "not found")
    assert missing.code == "not_found"


@pytest.mark.parametrize(
    ("reason", "code"),
    [
        (None, None),
        ("not found", "not_found"),
        ("state is held", "wrong_state"),
        ("key held by 17", "key_held"),
        ("the payload was erased", "erased"),
        ("queue not found", "other"),
        ("", "other"),
    ],
)
def test_code_is_derived_from_reason(reason: str | None, code: str | None) -> None:
    assert Controlled(job_id=1, state=None, reason=reason).code == code


def test_erase_payload_keeps_steps_and_their_costs(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, input={"secret": 1}, meta={"secret": 2})
    store.put_step(job.id, NewStep(name="s", value=b'"secret"', usd_micros=7), now=clock.now())
    store.append_event(job.id, {"secret": 3}, now=clock.now())
    store.put_signal(f"job:{job.id}", "go", "secret", now=clock.now())
    ack_job(store, clock, job, Failed(error={"error": "secret", "attempt": 1, "traceback": "secret"}))

    assert store.control(Erase(), [job.id], now=clock.now())[0].state == "failed"

    after = store.get_job(job.id)
    [step] = store.get_steps(job.id)
    [event] = store.list_events(job.id)
    assert "secret" not in repr((after, step, event))
    assert store.list_signals(f"job:{job.id}") == []
    assert (step.name, step.usd_micros, after.spent_usd_micros) == ("(erased 1)", 7, 7)
    assert after.errors == [{"error": "$erased", "attempt": 1}]
    assert after.result is None
    assert get_states(store, [job.id]) == ["failed"]


@pytest.mark.parametrize("outcome", [Succeeded(b"1"), Failed(error={"error": "no"})])
def test_erased_key_is_held_as_long_as_the_original(
    store: Storage, clock: SimClock, outcome: Succeeded
) -> None:
    key = {"unique_key": "secret", "unique_mode": "always"}
    [job] = add_running(store, clock, **key)
    ack_job(store, clock, job, outcome)
    for _ in range(2):
        store.control(Erase(), [job.id], now=clock.now())
        assert "secret" not in repr(store.get_job(job.id))
        assert (add(store, clock, **key), store.find_held_keys(["secret"])) == ([job.id], ["secret"])
    store.control(Dismiss(), [job.id], now=clock.now())
    clock.advance(timedelta(days=400))
    while store.prune_jobs(DEFAULT_RETENTION, now=clock.now()):
        pass
    assert store.list_jobs(JobFilter(), limit=1) == []
    assert (add(store, clock, **key) == [job.id]) == isinstance(outcome, Succeeded)


def test_erase_payload_keeps_the_schema(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock, meta={"$schema": "north", "note": 1})
    ack_job(store, clock, job, Succeeded(b"1"))
    store.control(Erase(), [job.id], now=clock.now())
    assert store.get_job(job.id).meta == {"$erased": True, "$schema": "north"}


def test_erase_payload_replaces_result(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, Succeeded(b'"secret"'))
    store.control(Erase(), [job.id], now=clock.now())
    assert store.get_job(job.id).result == b'{"$erased":true}'


def test_reschedule_that_keeps_waits_skips_an_awaiting_job(store: Storage, clock: SimClock) -> None:
    waiting, running = add_running(store, clock, 2)
    ack_job(store, clock, waiting, make_awaiting(waiting))
    [ready] = add(store, clock)
    action = Reschedule(ready_at=clock.now(), keeps_waits=True)

    results = store.control(action, [waiting.id, running.id, ready], now=clock.now())

    assert [result.code for result in results] == ["waiting", "wrong_state", None]
    assert (store.get_job(waiting.id).ready_at, store.list_signals(f"job:{waiting.id}")) == (None, [])
