"""A job parks only when the waits of all its tasks lead to its durable waits."""

from __future__ import annotations

import asyncio
import gc
import time
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_belay import current_async_context, current_context, step
from django_belay._compat import references
from django_belay.engine.durable.concurrency import activity

pytestmark = pytest.mark.merge

anyio = pytest.importorskip("anyio")
shared = {}


@pytest.fixture(autouse=True)
def _reset(monkeypatch):
    shared.clear()
    monkeypatch.setattr(activity, "BACKGROUND_GRACE_S", 0)


@pytest.fixture
def _no_grace(monkeypatch):
    monkeypatch.setattr(activity, "GRACE_S", 0)
    monkeypatch.setattr(activity, "gc", SimpleNamespace(collect=lambda: None))


@step
async def work(fails=False) -> None:
    shared["worked"] = True
    if fails:
        raise LookupError


async def go():
    await current_async_context().wait_signal("go")


def in_style(style, function):
    return function if style == "async" else lambda: async_to_sync(function)()


async def semaphore_of_another_job():
    limit = shared["limit"] = asyncio.Semaphore(0)
    asyncio.get_running_loop().call_later(0.05, lambda: shared["limit"].release())
    async with limit:
        pass


async def executor():
    await asyncio.gather(asyncio.get_running_loop().run_in_executor(None, time.sleep, 0.05))


async def background_producer():
    async def produce():
        await asyncio.sleep(0.05)
        queue.put_nowait(1)

    queue = asyncio.Queue()
    producer = asyncio.create_task(produce())
    await queue.get()
    await producer


async def timed_event():
    with anyio.move_on_after(0.05):
        await asyncio.Event().wait()


async def query():
    await sync_to_async(time.sleep)(0.05)


@pytest.mark.first_case
@pytest.mark.parametrize("style", ["sync", "async"])
@pytest.mark.parametrize(
    "wait", [semaphore_of_another_job, executor, background_producer, timed_event, query]
)
def test_task_that_waits_for_something_else_does_its_work(driver, wait, style):
    async def ask():
        await wait()
        await work()

    async def job():
        branches = [ask(), go()]  # The job also refers to the coroutines, as ctx.first() does.
        await asyncio.gather(*branches)

    assert driver.deploy(in_style(style, job)).run().await_name == "go"
    assert "worked" in shared


async def take_turns(lock, wait=go):
    async def hold():
        async with lock:
            await wait()

    await asyncio.gather(hold(), hold(), hold())


async def queue_with_heartbeat():
    async def produce():
        with suppress(LookupError):
            await work(fails=True)
        await queue.put(await go())

    async def beat():
        await asyncio.sleep(3600 + queue.qsize())

    queue, rows = asyncio.Queue(), [[number] for number in range(30_000)]
    background = {heartbeat := asyncio.create_task(beat())}
    heartbeat.add_done_callback(background.discard)
    await asyncio.gather(produce(), queue.get())
    heartbeat.cancel()
    rows.clear()


async def task_group():
    event = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        group.create_task(event.wait())
        group.create_task(go()).add_done_callback(lambda _: event.set())


async def anyio_group():
    async def produce():
        await send.send(await go())

    send, receive = anyio.create_memory_object_stream()
    with send, receive:
        async with anyio.create_task_group() as group:
            group.start_soon(produce)
            group.start_soon(receive.receive)


class Pipeline:
    def wait(self):
        current_context().wait_signal("go")

    async def produce(self):
        await self.queue.put(await sync_to_async(self.wait)())

    async def run(self):
        self.queue = asyncio.Queue()
        await asyncio.gather(self.produce(), self.queue.get())


LOCAL_WAITS = {
    "lock": lambda: take_turns(asyncio.Lock()),
    "semaphore": lambda: take_turns(asyncio.Semaphore(2)),
    "shared lock that the job holds": lambda: take_turns(shared.setdefault(object(), asyncio.Lock())),
    "anyio limiter": lambda: take_turns(anyio.CapacityLimiter(1)),
    "anyio lock": lambda: take_turns(anyio.Lock()),
    "shield": lambda: asyncio.shield(go()),
    "as_completed": lambda: next(iter(asyncio.as_completed([go()]))),
    "queue": queue_with_heartbeat,
    "task group": task_group,
    "anyio group": anyio_group,
    "wait in a thread": lambda: Pipeline().run(),
}


@pytest.mark.usefixtures("_no_grace")
@pytest.mark.parametrize("style", ["sync", "async"])
@pytest.mark.parametrize("name", LOCAL_WAITS)
@pytest.mark.release
def test_tasks_that_wait_for_each_other_park_unreported(driver, name, style):
    async def job():
        await LOCAL_WAITS[name]()

    row = driver.deploy(in_style(style, job)).run()
    assert (row.errors, row.await_name) == ([], "go")


def test_garbage_does_not_make_a_local_event_seem_shared(driver, monkeypatch):
    monkeypatch.setattr(references, "_COLLECTION_SHARE", 1)
    monkeypatch.setattr(activity, "GRACE_S", 3600)

    async def job():
        cycle = [event := asyncio.Event()]
        cycle.append(cycle)
        gc.collect(1)  # Now only a full collection frees it.
        del cycle
        await asyncio.gather(event.wait(), go())

    assert driver.deploy(job).run().await_name == "go"


@pytest.mark.usefixtures("_no_grace")
def test_abandoning_a_task_is_a_divergence(driver):
    async def fetch():
        async with shared.setdefault("limit", asyncio.Semaphore(0)):
            await work()

    async def job():
        fetches = [asyncio.create_task(fetch()) for _ in range(2)]
        await asyncio.gather(go(), return_exceptions=True)
        await asyncio.wait(fetches)

    row = driver.deploy(job).run()
    assert row.state == "paused"
    assert "'fetch[2]'" in row.errors[0]["error"]


def test_copy_of_a_context_does_not_make_a_local_event_seem_shared(driver, monkeypatch):
    """A pooled connection or a cancelled timer keeps the context of the task that created it."""
    monkeypatch.setattr(references, "_COLLECTION_SHARE", 1)
    monkeypatch.setattr(activity, "GRACE_S", 3600)
    variable = ContextVar("event")

    def replace_copy():
        shared["context"] = shared["context"].copy()
        asyncio.get_running_loop().call_later(0.001, replace_copy, context=Context())

    async def job(ctx):
        event = asyncio.Event()
        token = variable.set([event])
        shared["context"] = copy_context()
        variable.reset(token)
        replace_copy()
        await asyncio.gather(event.wait(), ctx.wait_signal("go"))

    assert (driver.deploy(job).run().state, driver.row.errors) == ("awaiting", [])
