"""Cancelling jobs (§8.6)."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.actions import Cancel, Freeze
from django_belay.contract.outcome import CANCEL_REQUESTED, Cancelled, Retried, Snoozed, Succeeded
from django_belay.storage.base import Controlled, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, add, add_running, get_states, make_awaiting


@pytest.mark.parametrize("state", ["ready", "awaiting", "held", "paused"])
def test_waiting_job_is_cancelled_immediately(store: Storage, clock: SimClock, state: str) -> None:
    if state == "held":
        [job_id] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    elif state == "awaiting":
        [job] = add_running(store, clock)
        ack_job(store, clock, job, make_awaiting(job))
        job_id = job.id
    else:
        [job_id] = add(store, clock)
        if state == "paused":
            store.control(Freeze(), [job_id], now=clock.now())
    assert get_states(store, [job_id]) == [state]
    clock.advance(1)

    assert store.control(Cancel(reason="enough"), [job_id], now=clock.now()) == [
        Controlled(job_id=job_id, state="cancelled")
    ]

    after = store.get_job(job_id)
    assert (after.state, after.finished_at, after.errors) == (
        "cancelled",
        clock.now(),
        [{"reason": "enough"}],
    )
    assert after.cancel_requested is False


def test_running_job_is_flagged_for_cancellation(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    expected = [Controlled(job_id=job.id, state="running", requested=True)]
    assert store.control(Cancel(reason="enough"), [job.id], now=clock.now()) == expected
    assert store.control(Cancel(reason="enough"), [job.id], now=clock.now()) == expected
    status = store.get_run_status(job.id)
    assert (status.state, status.cancel_requested) == ("running", True)


def test_finished_job_is_not_cancelled(store: Storage, clock: SimClock) -> None:
    [job] = add_running(store, clock)
    ack_job(store, clock, job, Succeeded())
    before = store.get_job(job.id)
    [result] = store.control(Cancel(reason="enough"), [job.id], now=clock.now())
    assert (result.done, result.code, result.reason) == (False, "wrong_state", "state is succeeded")
    assert store.get_job(job.id) == before


def test_cancel_missing_job(store: Storage, clock: SimClock) -> None:
    for tree in (False, True):
        assert store.control(Cancel(reason="enough", tree=tree), [4711], now=clock.now()) == [
            Controlled(job_id=4711, state=None, reason="not found")
        ]


def test_cancelling_member_settles_workflow(store: Storage, clock: SimClock) -> None:
    [first] = add(store, clock, workflow_id="w", wf_name="a")
    [doomed] = add(store, clock, state="held", workflow_id="w", wf_name="b", wf_deps=("a",))
    [released] = add(
        store, clock, state="held", workflow_id="w", wf_name="c", wf_deps=("a",), wf_ignore=("cancelled",)
    )
    store.control(Cancel(reason="enough"), [first], now=clock.now())
    assert get_states(store, [doomed, released]) == ["cancelled", "ready"]


def test_tree_cancel_includes_unfinished_descendants(store: Storage, clock: SimClock) -> None:
    [root] = add_running(store, clock)
    [running_child] = add_running(store, clock, parent_id=root.id)
    [ready_child] = add(store, clock, parent_id=root.id)
    [finished] = add_running(store, clock, parent_id=root.id)
    [below_finished] = add(store, clock, parent_id=finished.id)
    [below_ready] = add(store, clock, parent_id=ready_child)
    [unrelated] = add(store, clock)
    ack_job(store, clock, finished)

    results = store.control(Cancel(reason="enough", tree=True), [root.id], now=clock.now())

    assert results[0] == Controlled(job_id=root.id, state="running", requested=True)
    assert sorted(result.job_id for result in results) == [
        root.id,
        running_child.id,
        ready_child,
        below_finished,
        below_ready,
    ]
    assert all(result.done and result.code is None for result in results)
    assert get_states(store, [running_child.id, ready_child, finished.id, below_finished, below_ready, unrelated]) == [
        "running", "cancelled", "succeeded", "cancelled", "cancelled", "ready",
    ]  # fmt: skip
    assert store.get_run_status(running_child.id).cancel_requested


def test_tree_cancel_with_finished_root(store: Storage, clock: SimClock) -> None:
    [root] = add_running(store, clock)
    [child] = add(store, clock, parent_id=root.id)
    ack_job(store, clock, root)
    results = store.control(Cancel(reason="enough", tree=True), [root.id], now=clock.now())
    assert [(result.job_id, result.done) for result in results] == [(root.id, False), (child, True)]


@pytest.mark.usefixtures("one_owner")
def test_large_tree_is_cancelled_completely(store: Storage, clock: SimClock) -> None:
    [root] = add(store, clock)
    children = add(store, clock, 600, parent_id=root)
    results = store.control(Cancel(reason="enough", tree=True), [root], now=clock.now())
    assert len(results) == 601
    assert set(get_states(store, [root, *children[::50]])) == {"cancelled"}


def test_tree_cancel_terminates_on_parent_cycle(
    store: Storage, clock: SimClock, connection: psycopg.Connection[Any]
) -> None:
    """Another SDK could write such a cycle."""
    [first] = add(store, clock)
    [second] = add(store, clock, parent_id=first)
    connection.execute("UPDATE belay_jobs SET parent_id = %s WHERE id = %s", (second, first))
    results = store.control(Cancel(reason="enough", tree=True), [first], now=clock.now())
    assert [result.job_id for result in results] == [first, second]


def test_tree_cancel_with_missing_root_changes_nothing(store: Storage, clock: SimClock) -> None:
    [child] = add(store, clock, parent_id=10**9)
    [result] = store.control(Cancel(reason="", tree=True), [10**9], now=clock.now())
    assert (result.state, result.code) == (None, "not_found")
    assert get_states(store, [child]) == ["ready"]


@pytest.mark.parametrize("end", ["park", "snooze", "retry", "step", "reclaim"])
def test_flagged_job_is_cancelled_with_the_callers_reason(store: Storage, clock: SimClock, end: str) -> None:
    [job] = add_running(store, clock)
    for action in (Cancel(reason="enough"), Cancel().clean()):
        store.control(action, [job.id], now=clock.now())
    outcomes: dict[str, Any] = {
        "park": make_awaiting(job),
        "snooze": Snoozed(until=clock.now()),
        "retry": Retried(ready_at=clock.now(), error={"error": "boom"}),
        "step": Cancelled(reason=CANCEL_REQUESTED),
    }
    if end == "reclaim":
        clock.advance(3600)
        store.reclaim_expired(now=clock.now(), backoff=lambda attempt: timedelta(0))
    else:
        ack_job(store, clock, job, outcomes[end])
    after = store.get_job(job.id)
    assert (after.state, after.errors[-1]["reason"]) == ("cancelled", "enough")
