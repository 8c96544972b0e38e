"""Random statement orders for scenarios that are too large to test exhaustively (§7, §8).

``BELAY_INTERLEAVINGS`` sets the number of orders per scenario. A failure shows its seed and statement order.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import psycopg
import pytest

from django_belay.contract import envelope
from django_belay.contract.actions import Cancel, Freeze, Retry, Unfreeze
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope, workflow_scope
from django_belay.contract.outcome import Failed, Outcome, Retried, Snoozed, Succeeded
from django_belay.contract.settlement import Member, Settlement, settle
from django_belay.contract.state import is_terminal
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.engine.run import Run
from django_belay.storage.base import Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.interleaving import DEADLOCK, Interleaver, Operation
from tests.behaviour.operations import LEASE_TTL, ack_job, add, claim, make_ack, make_awaiting
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.usefixtures("long_lock_timeouts")

INTERLEAVINGS = int(os.environ.get("BELAY_INTERLEAVINGS", "8"))


def format_trace(seed: str, interleaver: Interleaver) -> str:
    return "\n".join([f"seed {seed!r}", *interleaver.trace])


def long_job(ctx: JobContext) -> Any:
    value = ctx.step("draw", random.random)
    payload = ctx.wait_signal("go")
    return [value, payload, ctx.map_children("fan", "child", [{"n": value}, {"n": 2}])]


def make_bench(store: Storage, clock: SimClock) -> Workbench:
    bench = Workbench(store, clock)
    bench.define(long_job, "parent")
    bench.define(lambda n: n, "child")
    return bench


def execute(bench: Workbench, job: Job) -> None:
    prepared = bench.runner.prepare(job, claimed_at=bench.clock.now())
    ack = bench.runner.execute(prepared) if isinstance(prepared, Run) else prepared
    if ack is not None:
        bench.write(ack)


def work(store: Storage, clock: SimClock) -> None:
    """Simulate a worker that polls three times."""
    for _ in range(3):
        for job in claim(store, clock, 1):
            execute(make_bench(store, clock), job)


def reclaim(store: Storage, clock: SimClock) -> None:
    store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))


@pytest.mark.first_case
@pytest.mark.parametrize("index", range(INTERLEAVINGS))
def test_overlapping_attempts_share_one_step_history(
    postgres_store: PostgresStore, connection: psycopg.Connection[Any], clock: SimClock, index: int
) -> None:
    seed, store = f"twice {index}", postgres_store
    rng = random.Random(seed)
    parent = make_bench(store, clock).add("parent")
    [job] = claim(store, clock)
    clock.advance(LEASE_TTL)
    interleaver = Interleaver(store, connection, no_pause=())
    scripts: dict[str, list[Operation]] = {
        "the first run": [lambda store: execute(make_bench(store, clock), job)],
        "the sweeper": [lambda store: reclaim(store, clock)],
        "worker 1": [lambda store: work(store, clock)],
        "worker 2": [lambda store: work(store, clock)],
        "the sender": [lambda store: store.put_signal(job_scope(parent), "go", 1, now=clock.now())],
    }
    interleaver.run(scripts, rng.randrange)
    for _ in range(4):  # Finish the remaining jobs.
        clock.advance(LEASE_TTL)
        reclaim(store, clock)
        work(store, clock)

    row = store.get_job(parent)
    assert row.state == "succeeded", format_trace(seed, interleaver)
    [value] = [envelope.decode(step.value) for step in store.get_steps(parent) if step.name == "draw"]
    assert envelope.decode(row.result) == [value, 1, [value, 2]], format_trace(seed, interleaver)
    assert len(store.children(parent)) == 2, format_trace(seed, interleaver)


def add_workflow(
    store: Storage, clock: SimClock, name: str, parents: Sequence[int], rng: random.Random
) -> list[int]:
    """Insert five members, each with a random parent from ``parents`` or no parent."""

    def member(wf_name: str, deps: str = "", **fields: Any) -> int:
        parent_id = rng.choice([None, *parents])
        fields |= {"state": "held" if deps else "ready", "wf_deps": tuple(deps), "parent_id": parent_id}
        return add(store, clock, queue="members", workflow_id=name, wf_name=wf_name, **fields)[0]

    ignore = ("failed", "cancelled")
    return [
        member("a"), member("b"), member("c", "ab"), member("d", "a", wf_ignore=ignore), member("e", "cd"),
    ]  # fmt: skip


def random_outcome(job: Job, clock: SimClock, rng: random.Random) -> Outcome:
    now = clock.now()
    outcomes: list[Outcome] = [
        Succeeded(), Succeeded(), Failed(error={}), Retried(ready_at=now, error={}), Snoozed(until=now),
        make_awaiting(job), make_awaiting(job, scope="room"),
    ]  # fmt: skip
    return rng.choice(outcomes)


def run_members(store: Storage, clock: SimClock, rng: random.Random) -> None:
    for _ in range(2):
        jobs = claim(store, clock, rng.randint(1, 4), queue="members")
        rng.shuffle(jobs)
        store.ack_group([make_ack(job, random_outcome(job, clock, rng)) for job in jobs], now=clock.now())


def operate(store: Storage, clock: SimClock, ids: Sequence[int], rng: random.Random) -> None:
    now = clock.now()
    actions: list[Callable[[int], object]] = [
        lambda job_id: store.control(Retry(), [job_id], now=now)[0],
        lambda job_id: store.control(Cancel(reason="enough", tree=True), [job_id], now=now),
        lambda job_id: (
            store.control(Freeze(), [job_id], now=now)[0],
            store.control(Unfreeze(), [job_id], now=now)[0],
        ),
        lambda job_id: store.put_signal(job_scope(job_id), "go", 1, now=now),
        lambda _: store.put_signal(rng.choice([workflow_scope("one"), "room"]), "go", 1, now=now),
        lambda _: store.control(Retry(), rng.sample(ids, 4), now=now),
    ]
    for _ in range(3):
        rng.choice(actions)(rng.choice(ids))


@pytest.mark.first_case
@pytest.mark.parametrize("index", range(INTERLEAVINGS))
def test_concurrent_workers_and_operators_leave_no_job_stuck(
    postgres_store: PostgresStore, connection: psycopg.Connection[Any], clock: SimClock, index: int
) -> None:
    seed, store = f"workflows {index}", postgres_store
    rng = random.Random(seed)
    add(store, clock, 2, queue="parents")
    parents = claim(store, clock, queue="parents")
    for parent in parents:
        ack_job(store, clock, parent, make_awaiting(parent, "$children"))
    ids = [parent.id for parent in parents]
    ids += [job_id for name in ("one", "two") for job_id in add_workflow(store, clock, name, ids[:2], rng)]

    def make_rng(actor: int) -> random.Random:
        return random.Random(f"{seed} {actor}")

    scripts: dict[str, list[Operation]] = {
        "worker 1": [lambda store: run_members(store, clock, make_rng(1))],
        "worker 2": [lambda store: run_members(store, clock, make_rng(2))],
        "operator 1": [lambda store: operate(store, clock, ids, make_rng(3))],
        "operator 2": [lambda store: operate(store, clock, ids, make_rng(4))],
    }
    interleaver = Interleaver(store, connection)
    interleaver.run(scripts, rng.randrange)

    assert DEADLOCK not in interleaver.trace, format_trace(seed, interleaver)
    for name in ("one", "two"):
        assert settle(map(to_member, store.workflow_jobs(name))) == Settlement(), format_trace(
            seed, interleaver
        )
    for parent in parents:
        states = [child.state for child in store.children(parent.id)]
        is_stuck = store.get_job(parent.id).state == "awaiting" and states and all(map(is_terminal, states))
        assert not is_stuck, format_trace(seed, interleaver)
    assert store.resettle_signals(now=clock.now()) == 0, format_trace(seed, interleaver)


def to_member(job: Job) -> Member:
    return Member(
        job_id=job.id,
        name=job.wf_name,
        state=job.state,
        deps=tuple(job.wf_deps),
        ignore=tuple(job.wf_ignore),
    )
