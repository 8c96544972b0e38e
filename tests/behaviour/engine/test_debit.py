"""``ctx.debit()`` replaces the estimate charged at claim time with the job's actual usage (§6)."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract.admission import Limits, Rate
from django_belay.engine.options import QueueOptions
from django_belay.engine.run import Run
from django_belay.exceptions import Unavailable
from django_belay.registry import Chunk
from django_belay.storage.base import ClaimRound, Demand, Storage
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import claim_under_limits
from tests.behaviour.supervised import eventually
from tests.behaviour.workbench import Workbench

RATE = Rate(allowed=100, period_s=60, estimate=10, resource="llm")
QUEUES = {
    "default": QueueOptions(limits=Limits(rate=RATE)),
    "calls": QueueOptions(limits=Limits(rate=Rate(allowed=9, period_s=60))),
    "plain": QueueOptions(),
}


@pytest.fixture
def bench(store: Storage, clock: SimClock) -> Workbench:
    return Workbench(store, clock, queues=QUEUES)


def run(bench: Workbench, function: Callable[..., Any], queue: str = "default") -> None:
    """Insert a job, claim it under its queue's limits and check that it succeeds."""
    bench.define(function)
    bench.add(queue=queue)
    now = bench.clock.now()
    round_ = ClaimRound(leased_by="bench:1:1", lease_until=now + timedelta(seconds=30))
    demand, limits = Demand(queue=queue, take=1), QUEUES[queue].limits
    [job] = claim_under_limits(bench.storage, round_, demand=demand, limits=limits, local_limit=10, now=now)
    prepared = bench.runner.prepare(job, claimed_at=now)
    assert isinstance(prepared, Run)
    ack = bench.runner.execute(prepared)
    assert ack is not None
    bench.write(ack)
    assert bench.storage.get_job(job.id).state == "succeeded", bench.storage.get_job(job.id).errors


def used(connection: psycopg.Connection[Any], bucket: str) -> int:
    rows = connection.execute("SELECT sum(count) FROM belay_rate WHERE bucket = %s", [bucket]).fetchall()
    return int(rows[0][0] or 0)


def test_first_debit_refunds_estimate(bench: Workbench, connection: psycopg.Connection[Any]) -> None:
    def job(ctx: Any) -> None:
        assert used(connection, "resource:llm") == 10
        assert ctx.debit(25)
        assert used(connection, "resource:llm") == 25
        assert ctx.debit(5, resource="llm")

    run(bench, job)
    assert used(connection, "resource:llm") == 30


def test_zero_debit_refunds_estimate(bench: Workbench, connection: psycopg.Connection[Any]) -> None:
    run(bench, lambda ctx: ctx.debit(0) and None)
    assert used(connection, "resource:llm") == 0


@pytest.mark.parametrize("elapsed_s", [0, 70])
def test_refund_is_not_repeated_after_lost_response(
    bench: Workbench, connection: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch, elapsed_s: int
) -> None:
    def lose_response(*args: Any, **kwargs: Any) -> None:
        monkeypatch.undo()
        bench.storage.debit_counters(*args, **kwargs)
        raise Unavailable("The connection was lost.")

    def job(ctx: Any) -> None:
        bench.clock.advance(elapsed_s)
        monkeypatch.setattr(bench.storage, "debit_counters", lose_response)
        ctx.debit(3)

    run(bench, job)
    assert used(connection, "resource:llm") == 3


def test_estimate_is_credited_to_the_window_of_the_claim(
    bench: Workbench, connection: psycopg.Connection[Any]
) -> None:
    def job(ctx: Any) -> None:
        bench.clock.advance(timedelta(seconds=70))
        ctx.debit(25)

    run(bench, job)
    counts = connection.execute("SELECT count FROM belay_rate ORDER BY window_start").fetchall()
    assert [count for (count,) in counts] == [0, 25]


def test_debit_of_other_resource_keeps_estimate(
    bench: Workbench, connection: psycopg.Connection[Any]
) -> None:
    run(bench, lambda ctx: ctx.debit(7, resource="llm") and None, queue="calls")
    assert (used(connection, "resource:llm"), used(connection, "queue:calls")) == (7, 1)


def test_debit_of_unknown_resource_is_logged_and_ignored(
    bench: Workbench, connection: psycopg.Connection[Any], caplog: pytest.LogCaptureFixture
) -> None:
    results: list[bool] = []

    def job(ctx: Any) -> None:
        results.append(ctx.debit(7, resource="nothing"))

    run(bench, job)
    assert results == [False]
    assert "resource:nothing" in caplog.text
    assert used(connection, "resource:nothing") == 0


def test_invalid_amount_is_rejected(bench: Workbench) -> None:
    def job(ctx: Any) -> None:
        for amount in (-1, 1.5, True, 2**31, "7"):
            with pytest.raises(ValueError, match="amount must be an integer from 0"):
                ctx.debit(amount)

    run(bench, job)


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    "fields",
    [{"kind": "unknown"}, {"input": {"new": 1}}, {"kind": "expired"}],
    ids=["kind", "argument", "expired"],
)
def test_job_that_does_not_start_leaves_its_unit_to_the_next(make_child, strict, fields) -> None:
    limits = Limits(rate=Rate(allowed=1, period_s=86_400, strict=strict))
    worker = make_child(lambda: None, queues={"default": QueueOptions(limits=limits)})
    worker.bench.define(lambda: None, "expired", expires=0.001)
    worker.add(**fields)
    job_id = worker.add(priority=1)
    time.sleep(0.01)  # A worker can otherwise claim the job within the millisecond before it expires.
    worker.start()
    eventually(lambda: worker.state(job_id) == "succeeded")


def test_expired_items_of_a_chunk_are_refunded_once_per_claim(make_child, monkeypatch) -> None:
    def note_refunds(jobs, services, *, charged_at):
        refunds.extend((job.id, charged_at) for job in jobs)

    refunds = []
    worker = make_child(
        lambda items: None,
        {"expires": 0.001, "chunk": Chunk(size=3)},
        hooks={"wants_outcome": lambda kind: True},
        queues={"default": QueueOptions(limit=1)},
    )
    monkeypatch.setattr("django_belay.engine.worker.producer.refund_unstarted", note_refunds)
    ids = {worker.add() for _ in range(3)}
    time.sleep(0.01)  # They expire.
    worker.start()
    eventually(lambda: ids == {job_id for job_id, _ in refunds} and worker.state(min(ids)) == "cancelled")
    assert len(refunds) == len(set(refunds))
