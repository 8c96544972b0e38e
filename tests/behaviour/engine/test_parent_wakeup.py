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
    bench.define(lambda: None, "child")
    bench.add("parent")
    return bench


def test_parent_rechecks_children_after_clearing_the_signal(
    bench: Workbench, store: Storage, clock: SimClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    clear = store.clear_signal_in_run

    def finish_child_then_clear(*args: Any, **kwargs: Any) -> Any:
        ack_job(store, clock, claim_one(store, clock))
        return clear(*args, **kwargs)

    monkeypatch.setattr(store, "clear_signal_in_run", finish_child_then_clear)
    parent = bench.run()
    assert parent.state == "succeeded"
    assert store.find_signal([f"job:{parent.id}"], "$children") is None


def test_sweeper_wakes_parent_that_received_no_signal(
    bench: Workbench,
    store: Storage,
    clock: SimClock,
    connection: psycopg.Connection[Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store, "read_clock", clock.now)
    parent = bench.run()
    assert parent.state == "awaiting"
    connection.execute("UPDATE belay_jobs SET state = 'succeeded' WHERE parent_id = %s", (parent.id,))
    Sweeper(bench.services).run_once()
    assert store.get_job(parent.id).state == "ready"
