"""Orders of statements drawn by lot, where there are too many to play them all (§7, §8; rules 15, 19, 29).

``BELAY_STORM_PLAYS`` sets how many; a play that fails says its seed and its order.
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
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope, workflow_scope
from django_belay.contract.outcome import Failed, Outcome, Retried, Snoozed, Succeeded
from django_belay.contract.settlement import Member, Settlement, settle
from django_belay.contract.state import is_terminal
from django_belay.engine.context.sync_context import JobContext
from django_belay.engine.run import Run
from django_belay.storage.base import Storage
from django_belay.storage.postgres.store import PostgresStore
from django_belay.testing.clock import SimClock
from tests.behaviour.interleaving import DEADLOCK, Operation, Stage
from tests.behaviour.operations import LEASE_TTL, ack_of, add, claim, end, wait
from tests.behaviour.workbench import Workbench

PLAYS = int(os.environ.get("BELAY_STORM_PLAYS", "8"))


def told(seed: str, stage: Stage) -> str:
    return "\n".join([f"seed {seed!r}", *stage.lines])


# -- one job, run by two at once ---------------------------------------------------


def long_job(ctx: JobContext) -> Any:
    drawn = ctx.step("draw", random.random)
    answer = ctx.wait_signal("go")
    return [drawn, answer, ctx.map_children("fan", "child", [{"n": drawn}, {"n": 2}])]


def bench_on(store: Storage, clock: SimClock) -> Workbench:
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
    """A worker that polls three times."""
    for _ in range(3):
        for job in claim(store, clock, 1):
            execute(bench_on(store, clock), job)


def take_back(store: Storage, clock: SimClock) -> None:
    store.reclaim_expired(now=clock.now(), backoff=lambda _: timedelta(0))


@pytest.mark.parametrize("play", range(PLAYS))
def test_29_a_job_that_two_run_at_once_has_one_history(
    postgres_store: PostgresStore, connection: psycopg.Connection[Any], clock: SimClock, play: int
) -> None:
    seed, store = f"twice {play}", postgres_store
    chance = random.Random(seed)
    parent = bench_on(store, clock).add("parent")
    [job] = claim(store, clock)
    clock.advance(LEASE_TTL)
    stage = Stage(store, connection, passed=())
    cast: dict[str, list[Operation]] = {
        "the first run": [lambda store: execute(bench_on(store, clock), job)],
        "the sweeper": [lambda store: take_back(store, clock)],
        "a worker": [lambda store: work(store, clock)],
        "another": [lambda store: work(store, clock)],
        "the sender": [lambda store: store.put_signal(job_scope(parent), "go", 1, now=clock.now())],
    }
    stage.play(cast, chance.randrange)
    for _ in range(4):  # what is left
        clock.advance(LEASE_TTL)
        take_back(store, clock)
        work(store, clock)

    row = store.get_job(parent)
    assert row.state == "succeeded", told(seed, stage)
    [drawn] = [envelope.decode(step.value) for step in store.get_steps(parent) if step.name == "draw"]
    assert envelope.decode(row.result) == [drawn, 1, [drawn, 2]], told(seed, stage)
    assert len(store.children(parent)) == 2, told(seed, stage)


# -- two workflows, with workers and operators at them ----------------------------------


def add_workflow(
    store: Storage, clock: SimClock, name: str, parents: Sequence[int], chance: random.Random
) -> list[int]:
    """Five members, each a child of one of ``parents`` or of nobody."""

    def member(wf_name: str, deps: str = "", **fields: Any) -> int:
        parent_id = chance.choice([None, *parents])
        fields |= {"state": "held" if deps else "ready", "wf_deps": tuple(deps), "parent_id": parent_id}
        return add(store, clock, queue="members", workflow_id=name, wf_name=wf_name, **fields)[0]

    ignore = ("failed", "cancelled")
    return [
        member("a"), member("b"), member("c", "ab"), member("d", "a", wf_ignore=ignore), member("e", "cd"),
    ]  # fmt: skip


def some_end(job: Job, clock: SimClock, chance: random.Random) -> Outcome:
    now = clock.now()
    outcomes: list[Outcome] = [
        Succeeded(), Succeeded(), Failed(error={}), Retried(ready_at=now, error={}), Snoozed(until=now),
        wait(job), wait(job, scope="room"),
    ]  # fmt: skip
    return chance.choice(outcomes)


def run_members(store: Storage, clock: SimClock, chance: random.Random) -> None:
    for _ in range(2):
        jobs = claim(store, clock, chance.randint(1, 4), queue="members")
        chance.shuffle(jobs)
        store.ack_group([ack_of(job, some_end(job, clock, chance)) for job in jobs], now=clock.now())


def operate(store: Storage, clock: SimClock, ids: Sequence[int], chance: random.Random) -> None:
    now = clock.now()
    moves: list[Callable[[int], object]] = [
        lambda job_id: store.retry(job_id, now=now),
        lambda job_id: store.request_cancel(job_id, reason="enough", tree=True, now=now),
        lambda job_id: (store.freeze(job_id, now=now), store.unfreeze(job_id, now=now)),
        lambda job_id: store.put_signal(job_scope(job_id), "go", 1, now=now),
        lambda _: store.put_signal(chance.choice([workflow_scope("one"), "room"]), "go", 1, now=now),
        lambda _: store.retry_many(chance.sample(ids, 4), now=now),
    ]
    for _ in range(3):
        chance.choice(moves)(chance.choice(ids))


@pytest.mark.parametrize("play", range(PLAYS))
def test_19_workers_and_operators_leave_nothing_to_settle(
    postgres_store: PostgresStore, connection: psycopg.Connection[Any], clock: SimClock, play: int
) -> None:
    seed, store = f"workflows {play}", postgres_store
    chance = random.Random(seed)
    add(store, clock, 2, queue="parents")
    parents = claim(store, clock, queue="parents")
    for parent in parents:
        end(store, clock, parent, wait(parent, "$children"))
    ids = [parent.id for parent in parents]
    ids += [job_id for name in ("one", "two") for job_id in add_workflow(store, clock, name, ids[:2], chance)]

    def lots(of: int) -> random.Random:
        return random.Random(f"{seed} {of}")

    cast: dict[str, list[Operation]] = {
        "a worker": [lambda store: run_members(store, clock, lots(1))],
        "another": [lambda store: run_members(store, clock, lots(2))],
        "an operator": [lambda store: operate(store, clock, ids, lots(3))],
        "a second": [lambda store: operate(store, clock, ids, lots(4))],
    }
    stage = Stage(store, connection)
    stage.play(cast, chance.randrange)

    assert DEADLOCK not in stage.lines, told(seed, stage)
    for name in ("one", "two"):
        assert settle(map(member_of, store.workflow_jobs(name))) == Settlement(), told(seed, stage)
    for parent in parents:
        states = [child.state for child in store.children(parent.id)]
        is_stuck = store.get_job(parent.id).state == "awaiting" and states and all(map(is_terminal, states))
        assert not is_stuck, told(seed, stage)
    assert store.resettle_signals(now=clock.now()) == 0, told(seed, stage)


def member_of(job: Job) -> Member:
    return Member(
        job_id=job.id,
        name=job.wf_name,
        state=job.state,
        deps=tuple(job.wf_deps),
        ignore=tuple(job.wf_ignore),
    )
