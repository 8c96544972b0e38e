"""Generated jobs keep data in arguments, on ``self``, in objects and in closures, and share it between tasks and threads.

Each does new work only with the data that plain Python would have, or freezes. One that follows the manual never freezes.
"""

from __future__ import annotations

import asyncio
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import NamedTuple

import pytest

from django_belay import step
from django_belay._compat import django_values
from django_belay.exceptions import LeaseLost
from tests.behaviour.workbench import Workbench

pytestmark = pytest.mark.release

SEEDS = range(int(os.environ.get("BELAY_TEST_PROGRAMS", "40")))
PLACES = ["dict", "list", "self", "object", "closure"]
ARGUMENTS = PLACES[:2]


class Member(NamedTuple):
    """Waits, calls a step that can reach ``place`` unless it has no ``duration``, and then may change that itself."""

    place: str
    delay: float
    duration: float | None
    step_changes: bool
    job_changes: bool
    accident: str | None


class Block(NamedTuple):
    kind: str
    members: list[Member]
    pause: str | None


def generate(rng, is_correct):
    return [generate_block(rng, is_correct) for _ in range(rng.randint(2, 3))]


def generate_block(rng, is_correct):
    kind = rng.choice(["alone", "alone", "tasks", "tasks", "threads", "threads", "error", "receiver"])
    # The arguments of a step, which include self, must not depend on how far other threads have got.
    place = rng.choice(PLACES[2:] if is_correct and kind == "threads" else PLACES)
    is_ordered = is_correct and place in ARGUMENTS
    step_changes = (place in ARGUMENTS or not is_correct) and rng.random() < 0.5
    members = [
        Member(
            place,
            0 if is_ordered else rng.choice([0, 0, 0.004]),
            rng.choice([0, 0.002, 0.01, *([] if is_ordered or (is_correct and place == "self") else [None])]),
            step_changes and rng.random() < 0.7,
            not (is_ordered and step_changes and kind == "tasks") and rng.random() < 0.5,
            rng.choice([None] * 8 + ["error", "kill"]),
        )
        for _ in range({"alone": 1, "tasks": rng.randint(2, 3), "threads": 2}.get(kind, 0))
    ]
    return Block(kind, members, rng.choice([None, "sleep", "error", "kill"]))


def is_exempt(block):
    """Return whether the job changes a concurrent step's argument, and a run ends before the block's hash is recorded.

    The step's patch then has changes that a replay can't attribute, and a correct job may go on to make equal ones.
    """
    if block.kind not in ("tasks", "threads") or block.members[0].place not in ARGUMENTS:
        return False
    steps = [one for one in block.members if one.duration is not None]
    is_unhashed = block.pause == "kill" or (block.pause == "error" and any(one.step_changes for one in steps))
    return any(one.job_changes for one in block.members) and (
        is_unhashed or any(one.accident for one in steps)
    )


class SdkError(Exception):
    pass


class Sdk:
    """Makes its exception class on first use, as boto3 does."""

    def __getattr__(self, name):
        vars(self)[name] = type(name, (SdkError,), {"__module__": __name__})
        return vars(self)[name]


class Holder:
    def __init__(self, *tokens):
        self.tokens = list(tokens)

    @step(max_attempts=1)
    def call(self, work):
        work(self.tokens)

    @step(max_attempts=1)
    async def await_call(self, work):
        await work(self.tokens)


@step(max_attempts=1)
def use(data, work):
    work(getattr(data, "tokens", data))


@step(max_attempts=1)
async def await_use(data, work):
    await work(getattr(data, "tokens", data))


def add(data, token):
    if isinstance(data, dict):
        data["total"] += 10**token
    else:
        data.append(token)


class World:
    """Runs a program, and holds what outlives its runs. Its lock makes it a client, which the engine doesn't watch."""

    def __init__(self, program, is_correct):
        self.program, self.is_correct, self.lock = program, is_correct, threading.Lock()
        self.accidents, self.problems, self.sent = set(), [], set()
        self.is_dead = self.is_exempt = False
        self.runs = 0

    def strike(self, accident, where):
        if self.is_dead:
            raise LeaseLost
        if accident in ("error", "kill") and where not in self.accidents:
            self.accidents.add(where)
            self.is_dead = accident == "kill"
            raise LeaseLost if self.is_dead else ConnectionError

    async def main(self, ctx):
        self.runs += 1
        data = {"dict": {"total": 0}, "list": [], "self": Holder(), "object": Holder(), "closure": []}
        expected = {place: [] for place in PLACES}
        for number, block in enumerate(self.program):
            members = {number * 10 + 2 * index + 1: one for index, one in enumerate(block.members)}
            if block.kind == "threads":
                await asyncio.to_thread(self.run_threads, ctx, data, members)
            elif block.kind == "tasks":
                await asyncio.gather(*(self.run_task(ctx, data, *item) for item in members.items()))
            elif block.kind == "alone":
                await self.run_task(ctx, data, *members.popitem())
            else:
                await (self.catch if block.kind == "error" else self.send)(number)
            for index, one in enumerate(block.members):
                token = number * 10 + 2 * index + 1
                expected[one.place] += [token] * (one.step_changes and one.duration is not None)
                expected[one.place] += [token + 1] * one.job_changes
            self.is_exempt |= is_exempt(block)
            self.strike(block.pause, number)
            if block.pause == "sleep":
                await ctx.sleep(f"pause {number}", 1)
            await ctx.step(
                f"check {number}", partial(self.check, number, data, expected), ignore_args=["data"]
            )
        await ctx.sleep("end", 1)
        await ctx.step("check", partial(self.check, "last", data, expected), ignore_args=["data"])

    def check(self, where, data, expected):
        found = {place: sorted(getattr(one, "tokens", one)) for place, one in data.items()}
        right = {place: sorted(tokens) for place, tokens in expected.items()}
        found["dict"], right["dict"] = data["dict"]["total"], sum(10**token for token in expected["dict"])
        if found != right:
            self.problems.append(f"After block {where}, run {self.runs} has {found} instead of {right}.")

    def call_step(self, ctx, data, token, member, work, *, is_async):
        value = data[member.place]
        if member.place == "closure" and is_async:
            return ctx.step(f"work {token}", lambda: work(value))
        if member.place == "closure":
            return step(name="work", max_attempts=1)(lambda: work(value))()
        if member.place == "self":
            return (value.await_call if is_async else value.call)(work)
        return (await_use if is_async else use)(value, work)

    def finish_step(self, token, member, tokens):
        self.strike(member.accident, ("step", token))
        if member.step_changes:
            add(tokens, token)

    def react(self, data, token, member):
        if member.job_changes:
            add(getattr(data[member.place], "tokens", data[member.place]), token + 1)

    async def run_task(self, ctx, data, token, member):
        finish = partial(self.finish_step, token, member)

        async def work(tokens):
            await asyncio.sleep(member.duration)
            finish(tokens)

        if member.delay:
            await asyncio.sleep(member.delay)
        if member.duration is not None:
            await self.call_step(ctx, data, token, member, work, is_async=True)
        self.react(data, token, member)

    def run_threads(self, ctx, data, members):
        def run(token, member):
            finish = partial(self.finish_step, token, member)
            time.sleep(member.delay)
            if member.duration is not None:
                work = lambda tokens: [time.sleep(member.duration), finish(tokens)]  # noqa: E731
                self.call_step(ctx, data, token, member, work, is_async=False)
            self.react(data, token, member)

        with ThreadPoolExecutor(2) as pool:
            list(pool.map(run, members, members.values()))

    async def catch(self, number):
        sdk, name = Sdk(), f"Declined{number}"

        async def charge(_):
            raise getattr(sdk, name)

        try:
            await await_use(None, charge)
        except getattr(sdk, name):
            pass
        except SdkError:
            self.problems.append(f"{name} missed its handler in run {self.runs}.")

    async def send(self, number):
        """Loop over the rows that are still to do, as a query outside a step would."""
        for row in [row for row in (1, 2) if self.is_correct or (number, row) not in self.sent] or [3]:

            async def send(tokens):
                self.sent.add((number, *tokens))

            await Holder(row).await_call(send)
            if (number, row) not in self.sent:
                self.problems.append(f"Row {row} got another row's record in run {self.runs}.")


class MortalStorage:
    """Refuses the records of a worker that has died."""

    def __init__(self, storage, world):
        self._storage, self._world = storage, world

    def pinned_to(self, jobs):
        return self

    def put_step(self, *args, **kwargs):
        self._world.strike(None, None)
        return self._storage.put_step(*args, **kwargs)

    def __getattr__(self, name):
        return getattr(self._storage, name)


def play(store, clock, seed, is_correct):
    """Run a program until it has succeeded or is frozen, and return its world and its row."""
    world = World(generate(random.Random(seed), is_correct), is_correct)
    bench = Workbench(MortalStorage(store, world), clock)

    async def main(ctx):
        await world.main(ctx)

    bench.hook(django_values=django_values)
    bench.define(main)
    job_id = bench.add(max_attempts=15)
    while (job := store.get_job(job_id)).state == "ready":
        clock.advance(max(job.ready_at - clock.now(), timedelta(0)))
        ack = bench.execute()
        if world.is_dead:
            world.is_dead = False
            clock.advance(bench.services.options.lease_ttl)
            store.reclaim_expired(now=clock.now(), backoff=lambda n: timedelta(0))
        else:
            bench.write(ack)
    return world, job


@pytest.mark.parametrize("seed", SEEDS)
def test_replay_equals_the_first_run_or_freezes(store, one_owner, clock, seed):
    is_correct = seed % 3 == 0
    world, job = play(store, clock, seed, is_correct)
    where = f"{world.program}: {job.errors[-1:]}"
    assert job.state in (["succeeded"] if is_correct else ["succeeded", "paused"]), where
    assert not world.problems or (world.is_exempt and not is_correct), where
