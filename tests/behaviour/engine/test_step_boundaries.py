"""No job code runs past the step at which a job has to stop (§8.2, §8.6)."""

from __future__ import annotations

import pytest

from django_belay import Cost
from django_belay.engine.context.sync_context import JobContext
from django_belay.storage.base import Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.workbench import Workbench


@pytest.mark.parametrize("budget", ["budget_usd_micros", "budget_tokens"])
def test_last_step_over_budget_fails_the_job(store: Storage, clock: SimClock, budget: str) -> None:
    returned: list[int] = []

    def job(ctx: JobContext) -> None:
        returned.append(ctx.step("only", int, cost=Cost(usd=1, tokens=2)))

    row = Workbench(store, clock).run_once(job, **{budget: 1})
    assert (row.state, returned) == ("failed", [])
    assert row.errors[-1]["error"] == "budget_exceeded"


def test_no_step_starts_after_a_cancellation_request(store: Storage, clock: SimClock) -> None:
    calls: list[str] = []

    def job(ctx: JobContext) -> None:
        ctx.step("before", calls.append, "before")
        store.request_cancel(ctx.id, reason="operator", now=clock.now())
        ctx.step("after", calls.append, "after")

    row = Workbench(store, clock).run_once(job)
    assert (row.state, calls) == ("cancelled", ["before"])
