"""``cancel(interrupt=True)`` in a worker process."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
import weakref
from contextlib import suppress
from dataclasses import dataclass

import pytest

from django_belay import exceptions, step
from django_belay.contract import envelope
from django_belay.contract.actions import Cancel, Retry
from django_belay.contract.outcome import Cancelled
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.engine.worker import interruptions, timeouts
from django_belay.registry import Chunk
from tests.behaviour.operations import ack_job
from tests.behaviour.supervised import DEADLINE_S, eventually

pytestmark = pytest.mark.merge

STOP = Cancel(reason="enough", interrupt=True)
seen: list[str] = []


@dataclass
class Page:
    number: int = 0


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch):
    seen.clear()
    monkeypatch.setattr(interruptions, "POLL_S", 0.01)
    monkeypatch.setattr(interruptions, "MIN_AGE_S", 0)
    monkeypatch.setattr(timeouts, "RESEND_S", 0.01)


def spin(name="work"):
    seen.append(name)
    for _ in range(int(DEADLINE_S * 300)):
        time.sleep(0.005)


def linger(name):
    """Take long enough for many checks and resends."""
    for _ in range(20):
        time.sleep(0.01)
    seen.append(name)


@step
def work():
    spin()


@step
def undo():
    linger("undone")


@step
async def work_async():
    seen.append("work")
    await asyncio.sleep(2 * DEADLINE_S)


@step
async def undo_async():
    await asyncio.sleep(0.2)
    seen.append("undone")


def control(worker, action, *ids):
    return worker.bench.storage.control(action, ids, now=worker.bench.clock.now())


def start(worker, **fields):
    job_id = worker.add(**fields)
    worker.start()
    eventually(lambda: "work" in seen)
    return job_id


def finish(worker, job_id):
    eventually(lambda: worker.bench.storage.get_job(job_id).finished_at)
    job = worker.bench.storage.get_job(job_id)
    return job.state, job.errors and job.errors[-1]


def run_cleanup_jobs(worker):
    storage = worker.bench.storage
    CleanupScanner(storage).scan(worker.bench.clock.now())
    names = [one for one in storage.get_steps(worker.job_id) if one.name.startswith("$cleanup:handled")]
    return [finish(worker, pk) for one in names if (pk := envelope.decode(one.value))]


def interrupt(worker):
    worker.job_id = start(worker, max_attempts=1)
    control(worker, STOP, worker.job_id)
    assert finish(worker, worker.job_id) == ("cancelled", {"reason": "enough"})


def plain_finally():
    try:
        spin()
    finally:
        linger("undone")


def catches():
    try:
        spin()
    except exceptions.Cancel as cancel:
        linger("undone" if cancel.reason == "enough" else cancel.reason)


def raises_another_error():
    try:
        spin()
    finally:
        linger("undone")
        raise ValueError


def step_in_finally():
    try:
        spin()
    finally:
        undo()


def named_step_in_finally(ctx):
    try:
        spin()
    finally:
        ctx.step("undo", linger, "undone")


def steps_only():
    try:
        work()
    except exceptions.Cancel:
        undo()
    work()


async def async_plain_finally():
    try:
        seen.append("work")
        await asyncio.sleep(2 * DEADLINE_S)
    finally:
        await asyncio.sleep(0.2)
        seen.append("undone")


async def async_steps():
    try:
        await work_async()
    finally:
        await undo_async()


async def async_tasks():
    async with asyncio.TaskGroup() as group:
        group.create_task(async_steps())
        group.create_task(asyncio.sleep(2 * DEADLINE_S))


@pytest.mark.first_case
@pytest.mark.parametrize(
    "function",
    [
        *(plain_finally, catches, raises_another_error, step_in_finally, named_step_in_finally, steps_only),
        *(async_plain_finally, async_steps, async_tasks),
    ],
)
def test_job_is_interrupted_once_and_cleans_up(make_child, function):
    worker = make_child(function)
    interrupt(worker)
    assert seen == ["work", "undone"]
    assert run_cleanup_jobs(worker) == []


def test_compensations_run(make_child):
    def job(ctx):
        ctx.on_abort(undo)
        spin()

    worker = make_child(job)
    interrupt(worker)
    assert [state for state, _ in run_cleanup_jobs(worker)] == ["succeeded"]
    assert seen == ["work", "undone"]


@pytest.mark.parametrize("is_in_step", [True, False])
def test_cleanup_job_never_repeats_the_interrupted_code(make_child, is_in_step):
    def job(ctx):
        try:
            work() if is_in_step else spin()
        finally:
            ctx.wait_signal("go")
            undo()

    worker = make_child(job)
    interrupt(worker)
    worker.bench.storage.put_signal(f"job:{worker.job_id}", "go", 1, now=worker.bench.clock.now())
    [(state, error)] = run_cleanup_jobs(worker)
    if is_in_step:
        assert (state, seen) == ("succeeded", ["work", "undone"])
    else:
        assert (state, seen) == ("failed", ["work"])
        assert "interrupted outside its steps" in error["error"]


def test_cleanup_job_repeats_an_interrupted_step_of_a_finally_block(make_child):
    @step
    def unlock():
        seen.append("unlocked") if seen else spin()

    def job():
        try:
            try:
                pass
            finally:
                unlock()
        finally:
            undo()

    worker = make_child(job)
    interrupt(worker)
    assert [state for state, _ in run_cleanup_jobs(worker)] == ["succeeded"]
    assert seen == ["work", "unlocked", "undone"]


def test_cleanup_that_has_begun_is_not_interrupted(make_child):
    def job(ctx):
        try:
            ctx.step("cancel", lambda: bool(control(worker, Cancel(reason="first"), ctx.id)))
            work()
        except exceptions.Cancel as cancel:
            seen.append(cancel.reason)
            ctx.step("insist", lambda: bool(control(worker, STOP, ctx.id)))
            undo()

    worker = make_child(job, shutdown_grace_s=0)
    job_id = worker.add()
    worker.start()
    assert finish(worker, job_id)[0] == "cancelled"
    assert seen == ["first", "undone"]


def test_blocked_thread_is_abandoned_and_runs_no_step(make_child):
    go = threading.Event()

    def job():
        try:
            seen.append("work")
            go.wait(DEADLINE_S)
        finally:
            undo()

    worker = make_child(job, shutdown_grace_s=0.05)
    interrupt(worker)
    go.set()
    eventually(lambda: not worker.process.watchdog.stuck)
    assert seen == ["work"]


def test_request_does_not_outlive_a_retry(make_child):
    def job(ctx):
        if ctx.attempt == 1:
            spin()
        control(worker, Cancel(), ctx.id)
        linger("survived")
        ctx.wait_signal("go")

    worker = make_child(job)
    interrupt(worker)
    control(worker, Retry(), worker.job_id)
    assert finish(worker, worker.job_id) == ("cancelled", {"reason": "cancel_requested"})
    assert seen == ["work", "survived"]


@pytest.mark.parametrize("reaction", ["raises", "returns", "does not stop"])
def test_interrupted_chunk_cancels_only_the_jobs_in_its_call(make_child, reaction):
    def handle(ctx, items: list[Page]):
        ctx.succeed(0)
        try:
            spin()
        except exceptions.Cancel:
            if reaction == "raises":
                raise
        while reaction == "does not stop" and not released.is_set():
            with suppress(exceptions.Cancel):
                released.wait(DEADLINE_S)

    released = threading.Event()
    worker = make_child(lambda: None, max_timeout_grace_s=0.1 if reaction == "does not stop" else DEADLINE_S)
    worker.bench.define(handle, "c", chunk=Chunk(size=3, gather=DEADLINE_S))
    left_out = worker.add(kind="c", input={"number": "one"}, max_attempts=1)
    ids = worker.add(kind="c"), start(worker, kind="c")
    control(worker, STOP, *ids)
    try:
        assert [finish(worker, pk) for pk in ids] == [("cancelled", {"reason": "enough"})] * 2
        state, error = finish(worker, left_out)
        assert (state, error.get("type")) == ("failed", "django_belay.exceptions.InvalidInput")
    finally:
        released.set()


def test_job_that_is_cancelled_while_its_chunk_fills_is_left_out(make_child):
    worker = make_child(lambda: None)
    worker.bench.define(
        lambda ctx, items: seen.extend(job.id for job in ctx.jobs),
        "c",
        chunk=Chunk(size=2, gather=DEADLINE_S),
    )
    first = worker.add(kind="c")
    worker.start()
    eventually(lambda: worker.state(first) == "running")
    control(worker, Cancel(reason="enough"), first)
    second = worker.add(kind="c")
    assert (finish(worker, first), finish(worker, second)[0]) == (
        ("cancelled", {"reason": "enough"}),
        "succeeded",
    )
    assert seen == [second]


def test_chunk_is_interrupted_once_all_of_its_jobs_are(make_child):
    worker = make_child(lambda: None)
    worker.bench.define(lambda items: spin(), "c", chunk=Chunk(size=2, gather=DEADLINE_S))
    first, second = worker.add(kind="c"), start(worker, kind="c")
    control(worker, STOP, first)
    linger("")
    assert (worker.state(first), worker.state(second)) == ("running", "running")
    control(worker, Cancel(reason="also", interrupt=True), second)
    assert [finish(worker, pk)[1] for pk in (first, second)] == [{"reason": "enough"}, {"reason": "also"}]


def test_job_that_the_storage_has_already_cancelled_is_stopped(make_child):
    """The journal's strict profile does this to a running job."""
    worker = make_child(plain_finally)
    job = worker.bench.storage.get_job(start(worker))
    ack_job(worker.bench.storage, worker.bench.clock, job, Cancelled(reason="enough"))
    eventually(lambda: not worker.process.executor.active())


def test_interrupted_async_job_is_freed_without_the_garbage_collector(make_child):
    references = []

    async def job():
        variable = threading.Event()
        references.append(weakref.ref(variable))
        await work_async()

    worker = make_child(job)
    gc.disable()
    try:
        job_id = start(worker)
        control(worker, STOP, job_id)
        assert finish(worker, job_id)[0] == "cancelled"
        eventually(lambda: references[0]() is None)
    finally:
        gc.enable()
