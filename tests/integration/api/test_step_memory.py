"""A run keeps no local variables of a step that has failed, and takes none from the code that has its exception."""

import asyncio
import gc
import time
import traceback
import weakref
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_belay import current_step, step
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do

clock = programs.clock

#: How many pictures were in memory each time that one was loaded.
counts = []
alive = weakref.WeakSet()
RETRIED = {"max_attempts": 3, "backoff": [0], "wait_in_place": 5, "give_up_on": ValueError}


@pytest.fixture(autouse=True)
def without_collector():
    counts.clear()
    alive.clear()
    gc.disable()
    yield
    gc.enable()


class Picture:
    def __init__(self, number):
        self.number = number
        deadline = time.monotonic() + 2  # A pool thread may still be returning from the previous call.
        while alive and set(counts) == {1} and time.monotonic() < deadline:
            time.sleep(0.001)
        alive.add(self)
        counts.append(len(alive))


class Damaged(ValueError):
    """Unlike a built-in exception, it can have weak references."""


def process(number):
    """Fail twice for an even number, and for good for an odd one."""
    picture = Picture(number)
    if picture.number % 2:
        raise (ValueError if number == 1 else Damaged)("The picture is damaged.")
    if current_step().attempt < 3:
        raise ConnectionError("The storage is busy.")


async def aprocess(number):
    await asyncio.sleep(0)
    process(number)


async def process_in_thread(number):
    await sync_to_async(process)(number)


resize, aresize = step(**RETRIED)(process), step(**RETRIED)(aprocess)


def skips(ctx, resize=resize):
    for number in range(5):
        with suppress(ValueError):
            resize(number)


def skips_with_timeout(ctx):
    skips(ctx, step(timeout=60, **RETRIED)(process))


def skips_in_transaction(ctx):
    skips(ctx, step(atomic=True, **RETRIED)(process))


def skips_inside_a_step(ctx):
    step(lambda: skips(ctx))()


def skips_named_steps(ctx):
    for number in (1, 3, 5):
        try:
            ctx.step(f"resize {number}", process, number)
        except ValueError:
            do(number)


def reports(ctx):
    for number in range(5):
        try:
            resize(number)
        except ValueError:
            do(number)


def skips_async_code(ctx):
    skips(ctx, step(**RETRIED)(lambda number: async_to_sync(aprocess)(number)))


async def async_queries_in_its_handler(ctx):
    for number in range(5):
        try:
            await aresize(number)
        except ValueError:
            await ctx.step(f"report {number}", str, number)
            await sync_to_async(str)(number)


async def async_skips_in_a_pool(ctx):
    async def process_in_a_pool(number):
        await asyncio.to_thread(process, number)

    await async_skips(ctx, step(**RETRIED)(process_in_a_pool))


async def async_skips(ctx, aresize=aresize):
    for number in range(5):
        with suppress(ValueError):
            await aresize(number)


async def async_skips_with_timeout(ctx):
    await async_skips(ctx, step(timeout=60, **RETRIED)(aprocess))


async def async_skips_in_thread(ctx):
    await async_skips(ctx, step(**RETRIED)(process_in_thread))


async def async_skips_sync_steps(ctx):
    await async_skips(ctx, sync_to_async(resize))


async def async_skips_named_steps(ctx):
    for number in (1, 3, 5):
        with suppress(ValueError):
            await ctx.step(f"resize {number}", process, number)


async def async_reports(ctx):
    for number in range(5):
        try:
            await aresize(number)
        except ValueError:
            await ado(number)


async def async_skips_in_tasks(ctx):
    async def skip(number):
        async with turn:
            with suppress(ValueError):
                await aresize(number)

    turn = asyncio.Lock()
    await asyncio.gather(*map(skip, range(5)))


async def async_awaits_tasks(ctx):
    await async_skips(ctx, lambda number: asyncio.create_task(aresize(number)))


async def async_gathers_errors(ctx):
    for number in range(5):
        await asyncio.gather(step(aresize)(number), return_exceptions=True)


async def async_skips_with_wait_for(ctx):
    await async_skips(ctx, lambda number: asyncio.wait_for(aresize(number), 60))


@pytest.mark.first_case
@pytest.mark.parametrize(
    "function",
    [
        skips, skips_with_timeout, skips_in_transaction, skips_inside_a_step, skips_named_steps, reports,
        async_skips, async_skips_with_timeout, async_skips_in_thread, async_skips_sync_steps,
        async_skips_named_steps, async_reports, async_skips_in_tasks, async_awaits_tasks,
        skips_async_code, async_queries_in_its_handler, async_skips_in_a_pool, async_gathers_errors,
        async_skips_with_wait_for,
    ],
)  # fmt: skip
def test_run_holds_the_data_of_one_attempt(function):
    handle = deploy(function).enqueue()
    drain(with_scheduled=True)
    assert (handle.refresh().state, set(counts), len(counts) >= 3) == ("succeeded", {1}, True), counts


def list_pictures(error):
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return [frame.f_locals["picture"].number for frame in frames if "picture" in frame.f_locals]


def test_exceptions_that_the_job_keeps_have_their_variables_and_are_recognized():
    def main(ctx):
        errors = []
        for number in (1, 3):
            alive.clear()
            try:
                resize(number)
            except ValueError as error:
                errors.append(error)
        do("rest")
        seen.extend(map(list_pictures, errors))
        raise errors[0]

    seen = []
    handle = deploy(main).enqueue()
    with pytest.raises(ValueError, match="damaged") as raised:
        drain(raise_failures=True)
    assert (seen, list_pictures(raised.value)) == ([[1], [3]], [1])
    assert (handle.refresh().state, handle.job.attempt) == ("failed", 1)  # A retry would replay the failure.
