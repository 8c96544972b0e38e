"""Generated jobs return the result of plain Python, whichever write they are interrupted at."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import random
from collections import Counter
from dataclasses import replace
from datetime import timedelta

import pytest

from django_belay import step
from django_belay.contract import envelope
from django_belay.engine.context import steps
from django_belay.engine.execution.runner import Runner
from django_belay.engine.replay import replay
from django_belay.exceptions import LeaseLost, SignalTimeout
from tests.behaviour.workbench import Workbench

# The default programs contain every kind of leaf and block. Set BELAY_TEST_PROGRAMS to a number to run more.
SEEDS = range(int(os.environ.get("BELAY_TEST_PROGRAMS", "0"))) or (0, 1, 5, 7)
LEAVES = ["work", "caught", "retried", "wait", "wait", "timeout", "sleep", "spawn"]
BLOCKS = ["loop", "step", "named", "caught block", "gather"]


def generate(rng, depth=2):
    """Return a leaf, or a block with two children. The children of a loop are identical."""
    if depth == 0 or (depth == 1 and rng.random() < 0.2):
        return rng.choice(LEAVES), []
    kind, first = rng.choice(BLOCKS), generate(rng, depth - 1)
    return kind, [first, first if kind == "loop" else generate(rng, depth - 1)]


def expected(node, path="0"):
    kind, children = node
    return [expected(child, f"{path}.{n}") for n, child in enumerate(children)] or f"{kind} {path}"


class Declined(Exception):
    pass


def finish(coroutine):
    """Run a coroutine that never yields, so that synchronous jobs can share the interpreter."""
    with pytest.raises(StopIteration) as stop:
        coroutine.send(None)
    return stop.value.value


@step(max_attempts=2, backoff=[5], retry_on=ConnectionError)
def sync_step(path, body) -> tuple[object]:
    return (finish(body()),)


@step(max_attempts=2, backoff=[5], retry_on=ConnectionError)
async def async_step(path, body) -> tuple[object]:
    return (await body(),)


class Interpreter:
    """Runs a program as one job, and holds the outside world's state across its runs."""

    def __init__(self, is_async, clock, rng):
        self.is_async, self.clock, self.rng = is_async, clock, rng
        self.effects = Counter()
        self.waiting = {}
        self.reached = {}

    async def resolve(self, value):
        return await value if self.is_async else value

    async def step(self, path, body):
        result = await self.resolve((async_step if self.is_async else sync_step)(path, body))
        assert type(result) is tuple
        return result[0]

    async def effect(self, path, value):
        async def body():
            self.effects[path] += 1
            return value

        return await self.step(path, body)

    async def run(self, ctx, node, path="0", signal="go"):
        kind, children = node
        label = f"{kind} {path}"

        async def block():
            return [await self.run(ctx, child, f"{path}.{n}", signal) for n, child in enumerate(children)]

        async def branch(n):
            for _ in range(self.rng.randrange(4)):
                await asyncio.sleep(0)
            await self.effect(f"{path}:{n}", None)
            return await self.run(ctx, children[n], f"{path}.{n}", f"{signal}{n}")

        async def decline():
            if self.effects[path]:
                return "charged after the fallback"
            raise Declined(await block() or label)

        async def flaky():
            if self.reached.setdefault(path, self.clock.now()) == self.clock.now():
                raise ConnectionError
            return label

        match kind:
            case "work":
                return await self.effect(path, label)
            case "caught" | "caught block":
                try:
                    return await self.step(path, decline)
                except Declined as error:
                    return await self.effect(path, error.args[0])
            case "retried":
                return await self.step(path, flaky)
            case "wait":
                self.waiting[signal] = label
                payload = await self.resolve(ctx.wait_signal(signal))
                await self.resolve(ctx.clear_signal(signal))
                return payload
            case "timeout":
                self.waiting[signal] = None
                with pytest.raises(SignalTimeout):
                    await self.resolve(ctx.wait_signal(signal, timeout=5))
                return label
            case "sleep":
                start = self.reached.setdefault(path, self.clock.now())
                await self.resolve(ctx.sleep("pause", 3600))
                return label if self.clock.now() - start >= timedelta(hours=1) else "did not sleep"
            case "spawn":
                return (await self.resolve(ctx.map_children(path, "echo", [{"value": label}])))[0]
            case "step":
                return await self.step(path, block)
            case "named":
                return await self.resolve(ctx.step(path, block if self.is_async else lambda: finish(block())))
            case "gather" if self.is_async:
                return await asyncio.gather(branch(0), branch(1))
        return await block()


class CrashingStorage:
    """Simulates the death of a worker just before or just after one write."""

    def __init__(self, storage, crash_at):
        self.storage, self.remaining, self.is_dead = storage, crash_at, False

    def boundary(self):
        self.remaining -= 1
        self.is_dead |= self.remaining == 0
        if self.is_dead:
            raise LeaseLost

    def pinned_to(self, jobs):
        return self

    def __getattr__(self, name):
        method = getattr(self.storage, name)
        if name not in ("put_step", "insert_jobs", "clear_signal_in_run"):
            return method

        def write(*args, **kwargs):
            self.boundary()
            result = method(*args, **kwargs)
            self.boundary()
            return result

        return write


def run_program(store, clock, program, is_async, crash_at):
    """Check one execution of a program, and return whether it reached the crash."""
    storage = CrashingStorage(store, crash_at)
    bench, interpreter = Workbench(storage, clock), Interpreter(is_async, clock, random.Random(crash_at))
    bench.runner = Runner(replace(bench.services, reuses_status=bool(crash_at % 2)))

    async def async_job(ctx):
        return await interpreter.run(ctx, program)

    bench.define(async_job if is_async else lambda ctx: finish(async_job(ctx)))
    bench.define(lambda value: value, "echo")
    job_id = Workbench(store, clock).add(max_attempts=2)
    for _ in range(100):
        ack = bench.execute()
        if storage.is_dead:
            storage.is_dead = False
            clock.advance(bench.services.options.lease_ttl)
            store.reclaim_expired(now=clock.now(), backoff=lambda n: timedelta(0))
            continue
        bench.write(ack)
        job = store.get_job(job_id)
        if job.finished_at:
            break
        if payload := job.state == "awaiting" and interpreter.waiting.get(job.await_name):
            store.put_signal(f"job:{job_id}", job.await_name, payload, now=clock.now())
        elif job.ready_at and job.ready_at > clock.now():
            clock.advance(job.ready_at - clock.now())
    where = f"crash at boundary {crash_at} of {program}: {job.errors}"
    assert envelope.decode(job.result) == expected(program), where
    repeats = sum(interpreter.effects.values()) - len(interpreter.effects)
    # Only the steps that were running at the crash may run twice.
    assert repeats <= (0 if storage.remaining > 0 else 1 + is_async * str(program).count("gather")), where
    assert len(store.children(job_id)) == str(program).count("spawn"), where
    assert replay(job, bench.services).agrees, where
    return storage.remaining <= 0


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize("backend", ["postgres", "journal"])
@pytest.mark.parametrize("seed", SEEDS)
def test_interrupted_program_returns_the_uninterrupted_result(
    request, monkeypatch, backend, clock, seed, is_async
):
    monkeypatch.setattr(steps, "STATUS_GAP_S", math.inf)  # Make the reuse of a status independent of timing.
    store = request.getfixturevalue(f"{backend}_store")
    program = generate(random.Random(seed))
    for crash_at in itertools.count(1):
        if not run_program(store, clock, program, is_async, crash_at):
            break
    assert crash_at > 2
