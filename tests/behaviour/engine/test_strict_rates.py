"""Strict and per-key rate limits, observed at the jobs' starts as an outside API would see them."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import random
import socket
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from django_belay.contract.admission import Limits, Partition, Rate
from django_belay.contract.job import NewJob
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.options import QueueOptions
from django_belay.engine.processes.ipc import Channel
from django_belay.engine.worker import planner, producer
from django_belay.engine.worker.process import WorkerProcess
from django_belay.exceptions import Contended, Unavailable
from django_belay.records import slices
from django_belay.registry import Chunk
from django_belay.storage.base import ClaimRound, Demand
from django_belay.testing.clock import SimClock
from tests.behaviour.operations import claim_under_limits
from tests.behaviour.workbench import Workbench
from tests.integration.workers import eventually

TENANT = Partition(column="input", key="tenant")
STRICT = Rate(allowed=10, period_s=10, strict=True)
DAY_S = 86_400
_rounds = itertools.count()


@pytest.fixture(params=["postgres", "journal"])
def backend(request):
    """Each backend once, for long simulations."""
    return request.getfixturevalue(f"{request.param}_store")


class Worker(Workbench):
    """Claims from limited queues. Its jobs record their start and report their ``units``, if they have any."""

    def __init__(self, store, clock, middleware=(), **limits):
        queues = {name: QueueOptions(limits=it) for name, it in limits.items()}
        super().__init__(store, clock, queues=queues, middleware=middleware)
        self.started = []

        def call(ctx, tenant: Any = None, units: Any = None, duration_s: float = 0):
            self.started.append((tenant, units))
            clock.advance(duration_s)
            if units is not None:
                ctx.debit(units)

        self.define(call)

    def fill(self, count, queue="q", **arguments):
        jobs = [NewJob(kind="k", queue=queue, input=arguments)] * count
        self.storage.insert_jobs(jobs, now=self.clock.now())

    def take(self, count=100, queue="q", **changes):
        now, limits = self.clock.now(), self.services.queues.get_limits(queue)
        jobs = claim_under_limits(
            self.storage,
            ClaimRound(leased_by=f"w:1:{next(_rounds)}", lease_until=now + timedelta(seconds=1)),
            demand=Demand(queue=queue, take=count),
            limits=replace(limits, rate=replace(limits.rate, **changes)),
            local_limit=1000,
            now=now,
        )
        return [self.runner.prepare(job, claimed_at=now) for job in jobs]

    def start(self, run):
        """Run a job or chunk, and return the states in which that leaves its jobs."""
        return [self.write(ack).state for ack in self.runner.execute_all(run)]

    def prune(self):
        return self.storage.prune_rate(older_than=self.clock.now() - slices.RATE_TTL)


@contextmanager
def claim_loop(worker, monkeypatch):
    """Yield a worker process's claim loop. Its waits let the jobs finish, and then pass in simulated time."""
    ours, supervisors = socket.socketpair()
    process = WorkerProcess(worker.services, Channel(ours), incarnation="w:1")

    def wait(timeout_s, *, completions):
        eventually(lambda: not process.executor.active())
        process.acks.wake()
        process.acks.run_once()
        worker.clock.advance(timeout_s + 0.002)
        return False

    monkeypatch.setattr(process.slots, "wait", wait)
    for module in (planner, producer):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: worker.clock.now().timestamp()))
    with ours, supervisors:
        try:
            yield process.producer
        finally:
            process.executor.stop_threads()
            assert process.executor.join(10)


def get_peak(usage, period_s):
    """Return the most units in any closed interval of this length, given ``(time, units)`` pairs."""
    return max(sum(units for at, units in usage if first <= at <= first + period_s) for first, _ in usage)


def align(clock, period_s, offset_s):
    clock.advance(period_s - clock.now().timestamp() % period_s + offset_s)


@pytest.mark.parametrize(
    "seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 12))]
)
def test_no_interval_exceeds_a_strict_limit(backend, clock, seed):
    """Workers with skewed clocks claim in bursts from two queues, start jobs late, report usage and prune."""
    rng = random.Random(seed)
    period_s, estimate, per_key = rng.choice([1, 10, 3600, 7 * DAY_S]), rng.choice([1, 7]), seed % 2 == 1
    allowed = rng.randint(estimate, estimate * (3 if per_key else 8))
    rate = Rate(
        allowed=allowed, period_s=period_s, estimate=estimate, resource="r", strict=True, per_key=per_key
    )
    limits = {
        "a": Limits(rate=rate, partition=TENANT),
        "b": Limits(rate=rate, partition=TENANT if per_key else None),
    }
    origin, margin_s = clock.now(), slices.get_margin(rate).total_seconds()
    skews = {Worker(backend, SimClock(origin), **limits): skew for skew in (0, margin_s / 5, margin_s / 2.1)}
    tenants = ["a", "ü" * 3000, None]
    jobs = [
        NewJob(kind="k", queue=rng.choice("ab"), input={"tenant": rng.choice(tenants), "units": units})
        for units in rng.choices([None, None, 0, estimate // 2, estimate], k=150)
    ]
    backend.insert_jobs(jobs, now=origin)

    times = itertools.accumulate(
        period_s * rng.choice([0, 0.003, 0.02, 0.1, 0.1, 0.45]) * rng.random() for _ in range(100)
    )
    order, usage = itertools.count(), defaultdict(list)
    events = [(at, next(order), rng.choice([*skews]), None) for at in times]
    while events:
        at, _, worker, run = heapq.heappop(events)
        worker.clock.set(origin + timedelta(seconds=at + skews[worker]))
        if run is None:
            if rng.random() < 0.2:
                worker.prune()
            for claimed in worker.take(rng.randint(1, 9), rng.choice("ab")):
                delay_s = rng.choice([0, 0, margin_s, period_s / 2, period_s * 1.5]) * rng.random()
                heapq.heappush(events, (at + delay_s, next(order), worker, claimed))
        elif worker.start(run) == ["succeeded"]:
            tenant, units = worker.started.pop()
            usage[tenant if per_key else ""].append((at, estimate if units is None else units))
    assert not any(worker.started for worker in skews)
    assert len(usage) == (3 if per_key else 1)
    assert allowed / 2 < max(get_peak(starts, period_s) for starts in usage.values()) <= allowed


@pytest.mark.first_case
@pytest.mark.merge
@pytest.mark.parametrize(
    ("allowed", "period_s", "per_key"), [(1, 1, False), (20, 1, False), (3, 10, True), (2, 30, False)]
)
def test_steady_backlog_gets_nine_tenths_of_the_allowance(
    backend, clock, monkeypatch, allowed, period_s, per_key
):
    rate = Rate(allowed=allowed, period_s=period_s, strict=True, per_key=per_key)
    worker = Worker(backend, clock, q=Limits(rate=rate, partition=TENANT if per_key else None))
    for tenant in "ab":
        worker.fill(allowed * 4, tenant=tenant)
    align(clock, period_s, 0.9 * period_s)
    began, total = clock.now(), allowed * 4 * (2 if per_key else 1)
    with claim_loop(worker, monkeypatch) as loop:
        while len(worker.started) < total:  # The first allowance is free, so three periods pass.
            assert (clock.now() - began).total_seconds() < 3 * period_s / 0.9
            loop.run_once()
    assert (clock.now() - began).total_seconds() > 3 * period_s


def test_chunk_starts_before_its_units_expire(backend, clock, monkeypatch):
    worker = Worker(backend, clock, q=Limits(rate=replace(STRICT, period_s=2)))
    worker.define(lambda items: None, "chunk", chunk=Chunk(size=3, gather=10))
    worker.add("chunk", queue="q")
    with claim_loop(worker, monkeypatch) as loop:
        loop.run_once()
        assert loop.claimed == 1
        assert loop.chunks.seconds_until_due() <= 1


@pytest.mark.parametrize(("strict", "peak"), [(False, 20), (True, 10)])
def test_burst_late_in_a_window_doubles_the_default_limit(store, clock, strict, peak):
    """Each of the two windows that an interval touches admits at most the allowance."""
    worker = Worker(store, clock, q=Limits(rate=replace(STRICT, strict=strict)))
    worker.fill(50)
    align(clock, 10, 9.9)
    usage = []
    for tick in range(25):
        usage.append((tick * 0.49, len(worker.take())))
        clock.advance(0.49)
    assert get_peak(usage, 10) == peak


def test_usage_without_slices_counts_against_a_strict_limit(store, clock):
    worker = Worker(store, clock, q=Limits(rate=STRICT))
    worker.fill(30)
    align(clock, 10, 9)
    assert len(worker.take(7, strict=False)) == 7
    clock.advance(9)  # The contract's formula has all but forgotten them.
    assert len(worker.take()) == 3
    clock.advance(3)
    assert len(worker.take()) == 7


def test_strict_usage_counts_in_the_window_of_the_contract(store, clock):
    worker = Worker(store, clock, q=Limits(rate=STRICT))
    worker.fill(30)
    assert len(worker.take(7)) == 7
    assert len(worker.take(strict=False)) == 3
    assert worker.take() == []


@pytest.mark.parametrize(("ahead_s", "admitted"), [(30, 0), (DAY_S, 10)])
def test_usage_from_a_clock_that_is_ahead_counts_within_reason(store, clock, ahead_s, admitted):
    worker = Worker(store, clock, q=Limits(rate=STRICT))
    worker.fill(30)
    assert (
        len(Worker(store, SimClock(clock.now() + timedelta(seconds=ahead_s)), q=Limits(rate=STRICT)).take())
        == 10
    )
    assert len(worker.take()) == admitted


def test_each_key_has_its_own_allowance_across_queues(store, clock):
    limits = Limits(
        rate=Rate(allowed=3, period_s=10, resource="r", strict=True, per_key=True), partition=TENANT
    )
    worker = Worker(store, clock, q=limits, other=replace(limits, global_limit=2))
    for tenant, count in (("noisy", 200), (7, 1), ("7", 1), (None, 1), ("", 1)):
        worker.fill(count, tenant=tenant)
    for tenant in ("noisy", 7, "new"):
        worker.fill(5, "other", tenant=tenant)
    worker.fill(5, "other")

    def take(queue):
        return Counter(TENANT.get_key(run.job.input) for run in worker.take(queue=queue))

    assert take("q") == {"noisy": 3, "7": 2, "": 2}
    assert take("other") == {"7": 1, "": 1, "new": 2}
    clock.advance(11)
    assert take("q") == {"noisy": 3}


@pytest.mark.parametrize(
    "tenant", ["a", "ü" * 3000, 7, True, None, ["a", 1]], ids=lambda value: repr(value)[:9]
)
def test_refund_goes_to_the_slice_and_key_of_the_claim(store, clock, tenant):
    rate = Rate(allowed=20, period_s=10, estimate=10, strict=True, per_key=True)
    worker = Worker(store, clock, q=Limits(rate=rate, partition=TENANT))
    worker.fill(9, tenant=tenant, units=4, duration_s=3)
    [run] = worker.take(1)
    worker.start(run)
    assert len(worker.take(3, estimate=6)) == 2  # 4 + 12 of 20
    clock.advance(8)  # The first job's units have expired, although it reported them later.
    assert len(worker.take(9, estimate=2)) == 4


@pytest.mark.parametrize("style", ["sync", "async", "chunk"])
@pytest.mark.parametrize("fails", [False, True])
def test_estimate_is_refunded_only_when_the_run_can_report_no_more(store, clock, style, fails):
    worker = Worker(store, clock, q=Limits(rate=replace(STRICT, estimate=6)))
    admitted = []

    def between_debits():
        admitted.extend(worker.take(estimate=1))
        clock.advance(1)

    def call(ctx):
        ctx.debit(1)
        between_debits()
        ctx.debit(3)
        assert not fails

    async def acall(ctx):
        await ctx.debit(1)
        await asyncio.to_thread(between_debits)
        await ctx.debit(3)
        assert not fails

    def chunk(ctx, items: list[dict[str, Any]]):
        call(ctx)

    function = {"sync": call, "async": acall, "chunk": chunk}[style]
    worker.define(function, "parts", **({"chunk": Chunk(size=1)} if style == "chunk" else {}))
    worker.add("parts", queue="q")
    worker.fill(20)
    assert worker.start(*worker.take(1)) == ["ready" if fails else "succeeded"]
    assert (len(admitted), len(worker.take(estimate=1))) == (4, 2)


def test_usage_above_the_estimate_counts_from_when_it_is_reported(store, clock):
    worker = Worker(store, clock, q=Limits(rate=replace(STRICT, estimate=2)))
    worker.fill(9, units=8, duration_s=5)
    worker.start(*worker.take(1))
    clock.advance(6)
    assert len(worker.take()) == 2


def test_refund_of_an_estimate_that_was_never_counted_frees_nothing(store, clock):
    worker = Worker(store, clock, q=Limits(rate=replace(STRICT, estimate=5)))
    worker.fill(30, units=0)
    worker.start(*worker.take(1, estimate=0))  # The estimate was raised while the job was running.
    clock.advance(1)
    assert len(worker.take()) == 2
    assert worker.take() == []


def test_late_start_counts_from_the_start(store, clock):
    worker = Worker(store, clock, q=Limits(rate=replace(STRICT, allowed=2)))
    worker.fill(9)
    [run] = worker.take(1)
    clock.advance(6)
    assert worker.start(run) == ["succeeded"]
    assert len(worker.take()) == 1
    clock.advance(10)
    assert worker.take() == []


@pytest.mark.parametrize("kind", ["k", "async"])
def test_start_counts_from_the_call_of_the_function(store, clock, kind):
    def delay(context, call_next):
        clock.advance(6)  # As if another job had blocked the event loop.
        return call_next(context)

    async def call():
        pass

    worker = Worker(store, clock, (delay,), q=Limits(rate=replace(STRICT, allowed=1)))
    worker.define(call, "async")
    worker.add(kind, queue="q")
    worker.fill(1)
    assert worker.start(*worker.take()) == ["succeeded"]
    clock.advance(10)
    assert worker.take() == []


def test_slow_storage_delays_a_late_start_no_further_than_it_is_counted(store, clock, monkeypatch):
    worker = Worker(store, clock, q=Limits(rate=replace(STRICT, allowed=1)))
    worker.fill(9)
    [run] = worker.take()
    write = store.debit_counters
    monkeypatch.setattr(store, "debit_counters", lambda *a, **k: (write(*a, **k), clock.advance(2)))
    clock.advance(1)
    assert worker.start(run) == ["succeeded"]
    clock.advance(10)
    assert worker.take() == []


@pytest.mark.parametrize("is_down", [False, True])
def test_job_whose_start_cannot_be_counted_keeps_its_place(store, clock, monkeypatch, is_down):
    def fail(*args, **kwargs):
        raise Unavailable("The connection was lost.")

    worker = Worker(store, clock, q=Limits(rate=STRICT))
    worker.fill(1)
    clock.advance(1)
    worker.fill(1)
    [run] = worker.take(1)
    if is_down:
        monkeypatch.setattr(store, "debit_counters", fail)
    clock.advance(1 if is_down else 10)
    assert (worker.start(run), worker.started) == (["ready"], [])
    [again] = worker.take(1)
    assert (again.job.id, again.job.attempt) == (run.job.id, 1)


def test_chunk_counts_from_its_start_and_shares_its_usage_among_keys(store, clock):
    rate = Rate(allowed=10, period_s=10, estimate=5, strict=True, per_key=True)
    worker = Worker(store, clock, q=Limits(rate=rate, partition=TENANT))

    def embed(ctx, items: list[dict[str, Any]]):
        ctx.debit(9)

    worker.define(embed, "chunk", chunk=Chunk(size=3))
    for tenant in "aab":
        worker.add("chunk", queue="q", input={"tenant": tenant})
    chunk = ChunkRun(worker.take())
    clock.advance(5)
    assert worker.start(chunk) == ["succeeded"] * 3
    clock.advance(9)
    for tenant in "ab":
        worker.fill(10, tenant=tenant)
    assert Counter(run.job.input["tenant"] for run in worker.take(estimate=1)) == {"a": 4, "b": 7}


@pytest.mark.parametrize("period_s", [1, 7 * DAY_S])
def test_slices_are_pruned_once_they_stop_counting(store, clock, period_s):
    rate = Rate(allowed=1, period_s=period_s, strict=True, per_key=True)
    worker = Worker(store, clock, q=Limits(rate=rate, partition=TENANT))
    for tenant in range(20):
        worker.fill(2, tenant=tenant)
    assert len(worker.take()) == 20
    clock.advance(period_s)
    assert (worker.prune(), worker.take()) == (0, [])
    clock.advance(period_s + 70)
    assert worker.prune() == 21  # The slices and the mirror. The contract's window remains.
    assert len(worker.take()) == 20


def test_other_queues_lose_no_job_when_a_limited_claim_fails(journal_store, clock, monkeypatch):
    def reject(*args, **kwargs):
        raise Contended("The queue is locked.")

    worker = Worker(journal_store, clock, q=Limits(rate=STRICT), plain=Limits())
    worker.fill(1)
    with claim_loop(worker, monkeypatch) as loop:
        loop.run_once()
        monkeypatch.setattr(journal_store, "claim_limited", reject)
        job_id = worker.add(queue="plain")
        for _ in range(3):
            loop.run_once()
    assert journal_store.get_job(job_id).state == "succeeded"
