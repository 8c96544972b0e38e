"""The ``worker_loop`` option of the backend for django.tasks."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from dataclasses import replace

import django
import pytest
from asgiref.sync import ThreadSensitiveContext, sync_to_async

pytest.importorskip("django.tasks" if django.VERSION >= (6, 0) else "django_tasks")

from django_belay import client, conf, current_async_context, db, job, step
from django_belay.engine.supervisor.cleanups import CleanupScanner
from django_belay.management.processes.hooks import supervisor_hooks
from django_belay.registry import registry
from django_belay.tasks_backend import BelayBackend, _run
from django_belay.tasks_backend._compat import InvalidTask, task_finished, task_started
from django_belay.testing import drain
from tests.behaviour.supervised import DEADLINE_S, Supervised, eventually
from tests.behaviour.workbench import Workbench

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.release]
seen = []


@pytest.fixture
def define(settings, monkeypatch, restore_registry):
    """Return a function that defines a task as a new process with these backend options would."""
    seen.clear()

    def define(function, *, worker_loop=True, **options):
        options = {"worker_loop": worker_loop, "max_attempts": 1, **options}
        settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": options}}
        monkeypatch.setattr(_run, "_tasks", {})
        return task(function)

    return define


@contextmanager
def worker():
    """Run a worker whose event loop has run an async job."""
    storage = db.storage_for_worker(pool_size=2)
    bench = Workbench(storage, conf.clock(), busy_poll_s=0.01, idle_poll_s=0.01)
    hooks = replace(supervisor_hooks(), around_async=ThreadSensitiveContext)
    bench.services = replace(bench.services, registry=registry, hooks=hooks)
    process = Supervised(bench)
    process.start()
    try:
        process.loop_id = job(kind="tasks.get_loop")(get_loop).enqueue().result(timeout=DEADLINE_S)
        yield process
    finally:
        process.stop()
        storage.close()


def finish(result):
    eventually(lambda: result.refresh() or result.is_finished)
    return result


async def get_loop():
    return id(asyncio.get_running_loop())


@pytest.mark.parametrize("worker_loop", [True, False])
def test_tasks_share_the_loop_of_async_jobs_only_with_the_option(define, worker_loop):
    defined = define(get_loop, worker_loop=worker_loop)
    with worker() as process:
        for result in [defined.enqueue(), defined.enqueue()]:
            assert (finish(result).return_value == process.loop_id) is worker_loop


@step
async def note(text: str) -> str:
    seen.append(text)
    return text


@step
def note_in_thread(text: str) -> None:
    seen.append(text)


async def translate(language):
    await note(language)
    await sync_to_async(note_in_thread)(f"{language} saved")
    await current_async_context().wait_signal("go", newer=False)
    return await note(f"{language} sent")


async def publish():
    await note("start")
    await asyncio.gather(note("a"), note("b"))
    return await asyncio.gather(translate("de"), translate("fr"))


@pytest.mark.parametrize("worker_loop", [True, False])
def test_task_in_flight_finishes_after_the_option_is_switched(define, worker_loop):
    with worker() as process:
        result = define(publish, worker_loop=worker_loop).enqueue()
        eventually(lambda: process.state(int(result.id)) == "awaiting")
        define(publish, worker_loop=not worker_loop)
        client.get(int(result.id)).signal("go")
        assert not finish(result).errors
    assert result.return_value == ["de sent", "fr sent"]
    assert len(seen) == len(set(seen)) == 9


@step
async def hang() -> None:
    seen.append("started")
    await asyncio.Event().wait()


async def hang_and_clean_up():
    try:
        await hang()
    finally:
        await note("cleaned up")


async def leave_tasks():
    tasks = asyncio.create_task(hang_and_clean_up()), asyncio.create_task(asyncio.Event().wait())
    while not seen:
        await asyncio.sleep(0.001)
    seen.append(tasks[1])


def test_unfinished_steps_are_cancelled_but_background_tasks_are_not(define):
    with worker():
        assert not finish(define(leave_tasks).enqueue()).errors
        _, background, *rest = seen
        assert not background.done()
        background.get_loop().call_soon_threadsafe(background.cancel)
        eventually(background.done)
    assert rest == ["cleaned up"]


def test_interrupted_task_cleans_up(define):
    with worker() as process:
        result = define(hang_and_clean_up).enqueue()
        eventually(lambda: seen)
        client.cancel(int(result.id), interrupt=True)
        eventually(lambda: process.state(int(result.id)) == "cancelled")
    assert seen == ["started", "cleaned up"]


def test_timeout_cancels_the_task(define):
    with worker():
        [error] = finish(define(hang_and_clean_up, timeout=0.2).enqueue()).errors
    assert "exceeded its timeout of 0.2 s." in error.traceback


@step
async def note_loop() -> None:
    seen.append(await get_loop())


async def abort():
    await current_async_context().on_abort(note_loop)
    await current_async_context().fail("no")


def test_compensations_use_the_same_loop(define):
    with worker() as process:
        finish(define(abort).enqueue())
        scanner = CleanupScanner(process.bench.storage)
        eventually(lambda: (scanner.scan(conf.clock().now()), seen)[1])
    assert seen == [process.loop_id]


def test_signals_share_a_result(define, request):
    def receiver(task_result, **kwargs):
        seen.append(task_result)

    for signal in (task_started, task_finished):
        signal.connect(receiver)
        request.addfinalizer(lambda signal=signal: signal.disconnect(receiver))
    with worker():
        define(get_loop).enqueue()
        eventually(lambda: len(seen) == 2)
    assert seen[0] is seen[1]


def test_drain_runs_the_task(define):
    result = define(publish).enqueue()
    client.get(int(result.id)).signal("go")
    drain()
    assert finish(result).return_value == ["de sent", "fr sent"]


@pytest.mark.parametrize("value", ["false", 1, None])
def test_option_must_be_a_boolean(define, value):
    [error] = BelayBackend("other", {"OPTIONS": {"worker_loop": value}}).check()
    assert error.id == "belay.E019"
    with pytest.raises(InvalidTask, match="worker_loop must be True or False"):
        define(get_loop, worker_loop=value)
