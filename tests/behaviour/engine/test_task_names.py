"""The name of a task does not depend on the library that starts or wraps it."""

from __future__ import annotations

import asyncio

import pytest

from django_belay import step
from django_belay.engine.durable import durable_run
from django_belay.engine.durable.tasks import track_tasks
from django_belay.records.step_history import Header

anyio = pytest.importorskip("anyio")


@step
async def download() -> None:
    pass


async def process():
    await download()


async def traced(coroutine):
    return await coroutine


def enclosed(coroutine):
    async def wrapper():
        return await coroutine

    return wrapper()


async def in_group():
    async with anyio.create_task_group() as group:
        group.start_soon(process)


@pytest.mark.parametrize("wrap", [traced, enclosed, lambda one: traced(enclosed(one))])
def test_parked_job_survives_a_new_wrapper(driver, wrap):
    wrappers = [wrap, lambda one: one]

    async def job(ctx):
        await asyncio.gather(*map(wrappers.pop(), [process(), process()]))
        await ctx.sleep("pause", 1)

    driver.deploy(job).finish()
    assert "process[2]/download#1" in driver.names


@pytest.mark.parametrize("factory", [None, asyncio.eager_task_factory])
def test_anyio_task_is_named_after_its_function(driver, monkeypatch, factory):
    def set_up(loop):
        loop.set_task_factory(factory)
        track_tasks(loop)

    monkeypatch.setattr(durable_run, "track_tasks", set_up)
    driver.deploy(in_group).finish()
    assert "process[1]/download#1" in driver.names


def test_released_history_keeps_the_name_of_the_wrapper(driver):
    async def job(ctx):
        await ctx.sleep("pause", 1)
        await asyncio.gather(traced(process()))

    driver.record({"$patch:old": Header(version=1).wrap(True)})
    driver.deploy(job).finish()
    assert "traced[1]/download#1" in driver.names
