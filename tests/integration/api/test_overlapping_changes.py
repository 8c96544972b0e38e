"""What other tasks did to a step's argument while the step ran happens once in a replay. This needs the real clock."""

import asyncio
import time

import pytest

from django_belay import step
from tests.integration.api.programs import finish, start

pytestmark = pytest.mark.usefixtures("db", "restore_registry")


async def read(state, is_ready=lambda state: state["log"]):
    """End a while after the job has changed the state."""
    while not is_ready(state):
        await asyncio.sleep(0.005)
    await asyncio.sleep(0.15)


@step
async def pause(seconds):
    await asyncio.sleep(seconds)


read_step = step(read)
CALLS = {
    "step": lambda ctx, state: read_step(state),
    "named": lambda ctx, state: ctx.step("read", read, state),
}


def change(state):
    state["done"] += 1
    state["log"].append("done")


async def change_later(state, seconds=0.02):
    await asyncio.sleep(seconds)
    change(state)


async def in_sibling(call, state):
    await asyncio.gather(call, change_later(state))


async def in_creator(call, state):
    task = asyncio.create_task(call)
    await change_later(state)
    await task


async def in_background(call, state):
    task = asyncio.create_task(change_later(state))
    await call
    await task


async def in_thread(call, state):
    await asyncio.gather(call, asyncio.to_thread(lambda: (time.sleep(0.02), change(state))))


async def after_other_outcomes(call, state):
    await asyncio.gather(call, change_later(state, 0.3), pause(0.1), pause(0.25))


async def in_consumer(call, state):
    for task in asyncio.as_completed([pause(0.01)]):
        reading = asyncio.create_task(call)
        await task
        await change_later(state)
    await reading


def run_twice(work):
    """Return the results of a first run and of its replay."""
    seen = []

    async def main(ctx):
        seen.append(await work(ctx))
        await ctx.wait_signal("go")

    assert finish(start(main)) == "succeeded"
    return seen


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize(
    "program", [in_sibling, in_creator, in_background, in_thread, after_other_outcomes, in_consumer]
)
def test_change_of_another_task_is_made_once(program, call):
    async def work(ctx):
        state = {"done": 0, "log": []}
        await program(call(ctx, state), state)
        return state

    assert run_twice(work) == [{"done": 1, "log": ["done"]}] * 2


def test_step_with_a_patch_still_wins_its_race():
    """The timer starts at the first outcome, which a replay has at once, and is shorter than the step."""

    @step
    async def append(log, is_timing):
        await is_timing.wait()
        await asyncio.sleep(0.01)
        log.append("step")

    async def work(ctx):
        log, is_timing = [], asyncio.Event()
        task = asyncio.create_task(append(log, is_timing))
        await pause(0.7)
        is_timing.set()
        timer = asyncio.create_task(asyncio.sleep(0.6))
        await asyncio.wait([task, timer], return_when=asyncio.FIRST_COMPLETED)
        return log, timer.cancel()

    assert run_twice(work) == [(["step"], True)] * 2
