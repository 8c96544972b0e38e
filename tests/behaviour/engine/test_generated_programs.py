"""Generated jobs return the result of plain Python, and never contradict an earlier run, whichever write they
are interrupted at, and whether they park or wait in place.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import pytest

from django_belay import exceptions, step
from django_belay.contract import envelope
from django_belay.contract.actions import Cancel, Retry
from django_belay.engine.durable.history import steps
from django_belay.engine.execution.replay import replay
from django_belay.engine.execution.runner import Runner
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.exceptions import ChildrenFailed, LeaseLost, SignalTimeout
from django_belay.records.messages import Inbox
from django_belay.records.reserved import DIVERGED_SCOPE
from django_belay.storage.base import JobFilter
from tests.behaviour.workbench import Workbench

pytestmark = [pytest.mark.usefixtures("simulated_backoffs"), pytest.mark.merge]

# The default programs contain every kind of leaf and block. Set BELAY_TEST_PROGRAMS to a number to run more.
SEEDS = range(int(os.environ.get("BELAY_TEST_PROGRAMS", "0"))) or (
    22,
    *(pytest.param(seed, marks=pytest.mark.release) for seed in (0, 2, 6, 29)),
)
LEAVES = [
    "work",
    "caught",
    "retried",
    "wait",
    "wait",
    "timeout",
    "sleep",
    "spawn",
    "failed child",
    "fail",
    "message",
    "message",
]
BLOCKS = ["loop", "step", "named", "caught block", "gather", "race", "race"]


def generate(rng, depth=2):
    """Return a leaf, or a block with two children. The children of a loop are identical."""
    if depth == 0 or (depth == 1 and rng.random() < 0.2):
        return rng.choice(LEAVES), []
    kind, first = rng.choice(BLOCKS), generate(rng, depth - 1)
    return kind, [first, first if kind == "loop" else generate(rng, depth - 1)]


def expected(node, observed, path="0"):
    kind, children = node
    if kind == "race":
        return [observed[path], expected(children[observed[path]], observed, f"{path}.{observed[path]}")]
    return [expected(child, observed, f"{path}.{n}") for n, child in enumerate(children)] or f"{kind} {path}"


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
        self.observed = {}
        self.orders = []
        self.problems = []
        self.has_failed = set()
        self.receiving = set()
        self.at_cleanup = self.result = None

    def observe(self, path, value):
        """Check an outcome, and its place among the others, against those of earlier runs."""
        if self.observed.setdefault(path, value) != value:
            self.problems.append(f"{path} was {self.observed[path]!r} and is now {value!r}")
        *earlier, order = self.orders
        if not self.is_async:  # The branches of a synchronous race run in the order written.
            return value
        for other in (other for other in earlier if path in other):
            if later := set(other[other.index(path) + 1 :]).intersection(order):
                self.problems.append(f"{path} preceded {later} and now follows them")
        order.append(path)
        return value

    async def start(self, ctx, program):
        self.orders.append([])
        self.waiting.clear()
        self.result = await self.run(ctx, program)
        return self.result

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

        return self.observe(f"effect {path}", await self.step(path, body))

    async def run(self, ctx, node, path="0", signal="go"):
        kind, children = node
        label = f"{kind} {path}"

        async def block():
            return [await self.run(ctx, child, f"{path}.{n}", signal) for n, child in enumerate(children)]

        async def branch(n):
            for _ in range(self.rng.randrange(4) if self.is_async else 0):
                await asyncio.sleep(0)
            await self.effect(f"{path}:{n}", None)
            return await self.run(ctx, children[n], f"{path}.{n}", f"{signal}/{path}.{n}")

        async def race():
            if self.is_async:
                return await ctx.first(**{str(n): branch(n) for n in (0, 1)})
            return ctx.first(**{str(n): lambda n=n: finish(branch(n)) for n in (0, 1)})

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
                self.waiting.pop(signal, None)
                await self.resolve(ctx.clear_signal(signal))
                return payload
            case "timeout":
                self.waiting.pop(signal, None)
                with pytest.raises(SignalTimeout):
                    await self.resolve(ctx.wait_signal(signal, timeout=5))
                return label
            case "sleep":
                start = self.reached.setdefault(path, self.clock.now())
                await self.resolve(ctx.sleep("pause", 3600))
                return label if self.clock.now() - start >= timedelta(hours=1) else "did not sleep"
            case "spawn":
                return (await self.resolve(ctx.map_children(path, "echo", [{"value": label}])))[0]
            case "failed child":
                with pytest.raises(ChildrenFailed):
                    await self.resolve(ctx.map_children(path, "fail", [{}]))
                return await self.effect(path, label)
            case "message":
                self.receiving.add(path)
                self.observe(f"message {path}", (await self.resolve(ctx.receive())).payload)
                return label
            case "fail":
                if path not in self.has_failed and not ctx.job.finished_at:  # Not in a cleanup job.
                    self.has_failed.add(path)
                    await self.resolve(ctx.fail("for an operator to retry"))
                return label
            case "race":
                name, value = await race()
                return [self.observe(path, int(name)), value]
            case "step":
                return await self.step(path, block)
            case "named":
                return await self.resolve(ctx.step(path, block if self.is_async else lambda: finish(block())))
            case "gather" if self.is_async:
                return await asyncio.gather(branch(0), branch(1))
        return await block()


class CrashingStorage:
    """Simulates the death of a worker, a cancellation or both, just before or just after one write."""

    def __init__(self, storage, crash_at, interruption):
        self.storage, self.remaining, self.is_dead = storage, crash_at, False
        self.interruption, self.cancel = interruption, None

    def boundary(self):
        self.remaining -= 1
        if self.remaining == 0 and "cancel" in self.interruption:
            self.cancel()
        self.is_dead |= self.remaining == 0 and "crash" in self.interruption
        if self.is_dead:
            raise LeaseLost

    def pinned_to(self, jobs):
        return self

    def __getattr__(self, name):
        method = getattr(self.storage, name)
        if name not in ("put_step", "insert_jobs", "clear_signal_in_run", "take_message"):
            return method

        def write(*args, **kwargs):
            self.boundary()
            result = method(*args, **kwargs)
            self.boundary()
            return result

        return write


class World:
    """Sends signals, lets time pass and acts as an operator, in a random order."""

    def __init__(self, store, clock, interpreter, job_id, may_retry):
        self.store, self.clock, self.interpreter, self.job_id = store, clock, interpreter, job_id
        self.rng, self.sent, self.has_cancelled = interpreter.rng, set(), not may_retry
        self.messages, self.may_retry = 0, may_retry

    def cancel(self):
        self.has_cancelled = True
        self.store.control(Cancel(reason="by an operator"), [self.job_id], now=self.clock.now())

    def act(self):
        job, now = self.store.get_job(self.job_id), self.clock.now()
        if job.state == "awaiting" and not self.has_cancelled and self.rng.random() < 0.2:
            self.cancel()
        if job.state == "failed" or self.may_retry:
            self.store.control(Retry(), [job.id], now=now)
        while self.messages < len(self.interpreter.receiving) and self.rng.random() < 0.5:
            self.messages += 1
            self.store.put_message(Inbox.of(job), f"{self.messages:032}", self.messages, now=now)
        for child in self.store.children(job.id):
            # Until the job has moved past a child's failure, a retry is meant to change the outcome.
            if f"effect {child.unique_key.split(':')[2].rpartition('/')[2]}" in self.interpreter.observed:
                self.store.control(Retry(), [child.id], now=now)
        for signal, label in self.interpreter.waiting.items():
            if label not in self.sent and self.rng.random() < 0.5:
                self.sent.add(label)
                self.store.put_signal(f"job:{job.id}", signal, label, now=now)
        times = [one.ready_at for one in self.list_unfinished() if one.ready_at and one.ready_at > now]
        if times and self.rng.random() < 0.5:
            self.clock.advance(min(times) - now)

    def list_unfinished(self):
        CleanupScanner(self.store).scan(self.clock.now())
        return self.store.list_jobs(JobFilter(states=["ready", "awaiting"]), limit=100)

    def has_due_job(self):
        return any(job.ready_at and job.ready_at <= self.clock.now() for job in self.list_unfinished())


def run_program(store, clock, program, is_async, crash_at, interruption):
    """Check one execution of a program, and return whether it reached the crash."""
    storage = CrashingStorage(store, crash_at, interruption)
    bench, interpreter = Workbench(storage, clock), Interpreter(is_async, clock, random.Random(crash_at))
    failed_children = set()

    def let_time_pass():
        world.act()
        while world.has_due_job() and not storage.is_dead:
            if (ack := bench.execute()) and not storage.is_dead:
                bench.write(ack)
        return not (storage.is_dead or store.get_job(world.job_id).cancel_requested)

    def stay(run, *_):
        with ThreadPoolExecutor(1) as pool:  # The caller may be an event loop.
            return pool.submit(lambda: interpreter.rng.random() < 0.8 and let_time_pass())

    changes = {
        "reuses_status": bool(crash_at % 2),
        "in_place_waits": None if crash_at % 3 else Mock(add=stay),
    }
    bench.runner = Runner(replace(bench.services, **changes))

    async def plain_job(ctx):
        return await interpreter.start(ctx, program)

    async def job_with_cleanup(ctx):
        try:
            return await interpreter.start(ctx, program)
        except exceptions.Cancel:
            interpreter.at_cleanup = interpreter.at_cleanup or {"undo", "report", *interpreter.effects}
            await interpreter.effect("undo", None)
            await interpreter.resolve(ctx.sleep("between the steps of the cleanup", 5))
            await interpreter.effect("report", None)
            raise

    async_job = plain_job if interruption == "crash" else job_with_cleanup

    def fail_once(ctx):
        if ctx.id not in failed_children:
            failed_children.add(ctx.id)
            ctx.fail("out of stock")

    bench.define(async_job if is_async else lambda ctx: finish(async_job(ctx)), wait_in_place=3600)
    bench.define(lambda value: value, "echo")
    bench.define(fail_once, "fail")
    world = World(
        store, clock, interpreter, Workbench(store, clock).add(max_attempts=20), interruption == "crash"
    )
    storage.cancel = world.cancel
    for _ in range(300):
        job = store.get_job(world.job_id)
        if not world.has_due_job():
            if job.state == "succeeded" or (
                job.state == "cancelled" and not world.may_retry and not world.list_unfinished()
            ):
                break
            world.act()
            continue
        ack = bench.execute()
        if storage.is_dead:
            storage.is_dead = False
            clock.advance(bench.services.options.lease_ttl)
            store.reclaim_expired(now=clock.now(), backoff=lambda n: timedelta(0))
        else:
            bench.write(ack)
    where = f"crash at boundary {crash_at} of {program}: {job.errors}"
    assert not [entry for entry in job.errors if "type" in entry], where
    assert not interpreter.problems, where
    # Only the cleanup of a job that was killed between two calls has something to report.
    reports = [report.payload["text"] for report in store.list_signals(DIVERGED_SCOPE)]
    if interruption == "crash and cancel":
        reports = [text for text in reports if "was cancelled" not in text]
    assert not reports, where
    received = sorted(value for path, value in interpreter.observed.items() if path.startswith("message"))
    if job.state == "cancelled":
        assert len(set(received)) == len(received), where
        # The job may be cancelled before its first record, or when it has nothing left to do.
        if store.get_steps(job.id) and interpreter.result is None:
            assert interpreter.effects["undo"] == interpreter.effects["report"] == 1, where
            assert set(interpreter.effects) == interpreter.at_cleanup, where
        return True
    assert job.state == "succeeded", where
    assert received == list(range(1, len(received) + 1)), where
    assert envelope.decode(job.result) == expected(program, interpreter.observed), where
    repeats = sum(interpreter.effects.values()) - len(interpreter.effects)
    # Only the steps that were running when a run ended abruptly may run twice.
    tasks = 1 + is_async * (str(program).count("gather") + str(program).count("race"))
    assert repeats <= (storage.remaining <= 0) * tasks + len(interpreter.has_failed) * (tasks - 1), where
    keys = [child.unique_key for child in store.children(job.id)]
    spawns = str(program).count("spawn") + str(program).count("failed child")
    assert len(keys) <= spawns if "race" in str(program) else len(keys) == spawns, where
    assert replay(job, bench.services).agrees, where
    return storage.remaining <= 0


@pytest.mark.first_case
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
@pytest.mark.parametrize(
    ("backend", "interruption"),
    [
        pytest.param("postgres", "crash", marks=pytest.mark.release),
        ("journal", "crash"),
        pytest.param("journal", "cancel", marks=pytest.mark.release),
        pytest.param("journal", "crash and cancel", marks=pytest.mark.release),
    ],
)
@pytest.mark.parametrize("seed", SEEDS)
def test_interrupted_program_returns_the_uninterrupted_result(
    request, monkeypatch, backend, clock, seed, is_async, interruption
):
    monkeypatch.setattr(steps, "STATUS_GAP_S", math.inf)  # Make the reuse of a status independent of timing.
    store = request.getfixturevalue(f"{backend}_store")
    program = generate(random.Random(seed))
    for crash_at in itertools.count(1):
        if not run_program(store, clock, program, is_async, crash_at, interruption):
            break
    assert crash_at > 2
