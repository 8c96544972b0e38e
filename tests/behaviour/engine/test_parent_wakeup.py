"""A parent job finishes even if it misses the signal from its last child job (§8.4)."""

from __future__ import annotations

from typing import Any

import psycopg
import pytest

from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.storage.base import Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import ack_job, claim_one
from tests.behaviour.workbench import Workbench


@pytest.fixture
def bench(store: Storage, clock: SimClock) -> Workbench:
    bench = Workbench(store, clock)
    bench.define(lambda ctx: ctx.map_children("fan", "child", [{}]), "parent")
    bench.define(lambda ctx: [ctx.map_children(name, "child", [{}]) for name in "ab"], "two_spawns")
    bench.define(lambda: None, "child")
    return bench


def test_parent_rechecks_children_after_clearing_the_signal(
    bench: Workbench, store: Storage, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench.add("two_spawns")
    bench.run()
    bench.run()  # The first child leaves a signal.
    clear = store.clear_signal_in_run

    def finish_child_then_clear(*args: Any, **kwargs: Any) -> Any:
        ack_job(store, clock, claim_one(store, clock))
        return clear(*args, **kwargs)

    monkeypatch.setattr(store, "clear_signal_in_run", finish_child_then_clear)
    parent = bench.run()
    assert parent.state == "succeeded"
    assert store.find_signal([f"job:{parent.id}"], "$children") is None


def test_first_child_that_finishes_before_the_park_wakes_the_parent(bench: Workbench, store: Storage) -> None:
    parent_id = bench.add("parent")
    bench.clock.advance(1)
    park = bench.execute()
    assert bench.run().parent_id == parent_id
    bench.write(park)
    assert bench.run().state == store.get_job(parent_id).state == "succeeded"


@pytest.mark.parametrize(("count", "state"), [(1, "succeeded"), (2, "awaiting")])
def test_child_that_finishes_before_the_wait_causes_no_extra_run(
    bench: Workbench, store: Storage, clock: SimClock, count: int, state: str
) -> None:
    def parent(ctx: Any) -> None:
        ctx.spawn_many("fan", "child", [{}] * count)
        ack_job(store, clock, claim_one(store, clock))
        clock.advance(1)
        ctx.wait_children()

    bench.define(parent)
    bench.add()
    clock.advance(1)
    assert bench.run().state == state


def test_sweeper_wakes_parent_that_received_no_signal(
    bench: Workbench,
    store: Storage,
    clock: SimClock,
    connection: psycopg.Connection[Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, "read_clock", clock.now)
    bench.add("parent")
    parent = bench.run()
    assert parent.state == "awaiting"
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE parent_id = %s", (parent.id,))
    Sweeper(bench.services).run_once()
    assert store.get_job(parent.id).state == "ready"
