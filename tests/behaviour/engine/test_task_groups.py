"""The cancellation that unwinds a job's tasks does not replace the outcome of its run."""

from __future__ import annotations

import asyncio

import pytest

from django_belay import current_async_context, step
from django_belay.exceptions import Fail
from django_belay.steps import require_job_run
from tests.behaviour.supervised import eventually


@step
async def send() -> None:
    pass


async def poll():
    await current_async_context().snooze(3600)


async def notify():
    await send()  # The job is already being suspended, so this raises an exception in the group.


async def task_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(poll())
        group.create_task(notify())


async def nested_groups():
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.Event().wait())
        await task_group()


async def group_in_step():
    await step(task_group)()


async def failure_during_snooze():
    """The main task ends the last running step, so it is cancelled while it is not waiting."""
    started = asyncio.Event()

    @step
    async def fail() -> None:
        started.set()
        while require_job_run().calls.stop is None:
            await asyncio.sleep(0)
        raise Fail("no")

    async def snooze():
        await started.wait()
        await current_async_context().snooze(3600)

    task = asyncio.create_task(snooze())
    await fail()
    await task


pytestmark = pytest.mark.parametrize(
    "function", [task_group, nested_groups, group_in_step, failure_during_snooze]
)


def test_suspension_consumes_no_attempt_in_a_worker(make_child, function):
    worker = make_child(function)
    job_id, get_job = worker.add(max_attempts=1), worker.bench.storage.get_job
    worker.start()
    eventually(lambda: get_job(job_id).started_at and worker.state(job_id) != "running")
    assert not get_job(job_id).errors
    assert worker.state(job_id) == "ready"


def test_suspension_consumes_no_attempt_outside_a_worker(driver, function):
    row = driver.deploy(function).run()
    assert not row.errors
    assert row.state == "ready"
