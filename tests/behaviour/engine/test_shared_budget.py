"""One budget for a job and its descendants, and retrying with a higher budget."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any

import pytest

from django_belay import Cost
from django_belay.contract.actions import Retry
from django_belay.contract.job import Job, NewJob
from django_belay.contract.outcome import Failed
from django_belay.records.reserved import ANCESTORS_KEY, SHARED_KEY
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import NewStep, Storage
from django_belay.storage.base.claims import inherit_meta
from django_belay.testing.clock import SimClock
from tests.behaviour.concurrency import map_concurrently
from tests.behaviour.operations import ack_job, add, add_running, get_states
from tests.behaviour.workbench import Workbench

SHARED = {SHARED_KEY: True}
EXCEEDED = Failed(error={"error": "budget_exceeded"})


@pytest.fixture
def bench(store: Storage, clock: SimClock) -> Workbench:
    return Workbench(store, clock)


def start_tree(bench: Workbench, children: int, **fields: Any) -> Job:
    """Run a job until it waits for its children of kind ``child``."""
    return bench.run_once(lambda ctx: ctx.map_children("fan", "child", [{}] * children), **fields)


@pytest.mark.usefixtures("one_owner")
def test_overshoot_is_limited_to_running_steps(bench: Workbench) -> None:
    together = threading.Barrier(3, timeout=20)
    bench.define(lambda ctx: [ctx.step(name, together.wait, cost=Cost(tokens=10)) for name in "ab"], "child")
    root = start_tree(bench, 4, budget_tokens=5, meta=SHARED)
    for ack in map_concurrently(bench.runner.execute, [bench.prepare() for _ in range(3)]):
        bench.write(ack)
    while bench.storage.get_job(root.id).state != "failed":
        bench.run()
    children = bench.storage.children(root.id)
    assert [child.spent_tokens for child in children] == [10, 10, 10, 0]
    assert children[-1].errors[-1]["detail"] == f"job {root.id} and its descendants spent 30 of 5 tokens"
    assert bench.storage.get_job(root.id).errors[-1]["detail"] == "spent 30 of 5 tokens"


def test_unshared_budget_does_not_affect_children(bench: Workbench) -> None:
    bench.define(lambda ctx: ctx.step("a", int, cost=Cost(tokens=10)), "child")
    start_tree(bench, 1, budget_tokens=5)
    child, root = bench.run(), bench.run()
    assert (child.meta, root.state, root.spent_tokens) == ({}, "succeeded", 0)


def test_steps_of_other_sdks_are_not_counted(bench: Workbench, clock: SimClock) -> None:
    root = start_tree(bench, 1, budget_tokens=5, meta=SHARED)
    child, now = bench.claim()
    written = bench.storage.put_step(child.id, NewStep(name="a", value=b"1", tokens=10), now=now)
    assert not written.status.over_budget
    ack_job(bench.storage, clock, child)
    root = bench.run()
    assert (root.state, root.spent_tokens) == ("succeeded", 0)


def test_retry_continues_only_descendants_that_the_budget_stopped(store: Storage, clock: SimClock) -> None:
    [root] = add_running(store, clock, budget_usd_micros=7, budget_tokens=5, meta=SHARED)
    stopped, broken, exhausted = add_running(store, clock, 3, parent_id=root.id, budget_tokens=8)
    store.put_step(
        exhausted.id, NewStep(name="a", value=b"1", tokens=9), ancestor_ids=[root.id], now=clock.now()
    )
    ack_job(store, clock, broken, Failed(error={"error": "boom"}))
    for job in (stopped, exhausted, root):
        ack_job(store, clock, job, EXCEEDED)
    assert store.control(Retry(usd_micros=None, tokens=50), [root.id], now=clock.now())[0].done
    assert get_states(store, [root.id, stopped.id, broken.id, exhausted.id]) == ["ready"] * 2 + ["failed"] * 2
    assert store.control(Retry(usd_micros=1, tokens=1), [root.id], now=clock.now())[0].code == "wrong_state"
    status = store.get_run_status(root.id)
    assert (status.budget_usd_micros, status.budget_tokens, status.spent_tokens) == (7, 50, 9)


def test_blocked_retry_changes_nothing(store: Storage, clock: SimClock) -> None:
    unique = {"unique_key": "u", "unique_mode": "incomplete"}
    [root] = add_running(store, clock, budget_tokens=5, meta=SHARED, **unique)
    [child] = add_running(store, clock, parent_id=root.id)
    for job in (child, root):
        ack_job(store, clock, job, EXCEEDED)
    add(store, clock, **unique)
    assert store.control(Retry(usd_micros=None, tokens=50), [root.id], now=clock.now())[0].code == "key_held"
    assert (store.get_job(root.id).budget_tokens, store.get_job(child.id).state) == (5, "failed")


@pytest.mark.usefixtures("one_owner")
def test_budget_is_retained_until_descendants_finish(store: Storage, clock: SimClock) -> None:
    [root] = add_running(store, clock, budget_tokens=5, meta=SHARED)
    [child] = add_running(store, clock, parent_id=root.id, meta={ANCESTORS_KEY: [root.id]})
    [leaf] = add_running(store, clock, parent_id=child.id, meta=child.meta)
    for job in (root, child):
        ack_job(store, clock, job)
    step = NewStep(name="a", value=b"1", tokens=1)
    store.put_step(leaf.id, step, ancestor_ids=[root.id], now=clock.now())
    assert store.prune_jobs(RetentionPolicy({"succeeded": timedelta(0)}), now=clock.advance(1)) == 0
    ack_job(store, clock, leaf, EXCEEDED)
    assert store.prune_jobs(RetentionPolicy({"succeeded": timedelta(0)}), now=clock.advance(1)) == 2
    assert store.get_run_statuses([root.id]) == {}
    assert store.put_step(leaf.id, step, ancestor_ids=[root.id], now=clock.now()).status.spent_tokens == 2


def test_failure_handler_does_not_inherit_the_budget() -> None:
    [handler] = inherit_meta([NewJob(kind="k")], {**SHARED, ANCESTORS_KEY: [1], "tenant": 7})
    assert handler.meta == {"tenant": 7}
