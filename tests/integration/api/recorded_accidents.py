"""The ways in which a job can make durable calls between an error and its end."""

import asyncio
import contextlib
import inspect
from concurrent.futures import ThreadPoolExecutor, wait

from django_belay import step
from django_belay.exceptions import JobError
from tests.integration.api.accidents import down, refund, ship
from tests.integration.api.programs import ado, deploy, do, done, failures


@step
async def aship(what: str = "ship"):
    failures[what] += 1
    if what in down:
        raise ConnectionError
    done.append(what)


@contextlib.contextmanager
def lock():
    try:
        yield
    finally:
        do("after")


def in_finally(ctx):
    try:
        ship()
    finally:
        do("after")


def in_with(ctx):
    with lock():
        ship()


def has_bug(ctx):
    with lock():
        {}["missing"] if down else None
    ship()


@step
def deliver():
    with lock():
        ship()


def nested(ctx):
    deliver()


def nested_twice(ctx):
    try:
        deliver()
    finally:
        ctx.sleep("pause", 600)


def parks(ctx):
    try:
        ship()
    finally:
        ctx.sleep("pause", 600)
        do("after")


def reads_time(ctx):
    do("after")
    try:
        ship()
    except ConnectionError:
        ctx.now()
        raise


def suppresses_later_failure(ctx):
    try:
        in_with(ctx)
    finally:
        if down:
            with contextlib.suppress(ConnectionError):
                alert()


@step(max_attempts=2)
def alert():
    raise ConnectionError


def waits_for_child(ctx):
    with lock():
        ctx.call(deploy(lambda: ship(), "programs.child"))


def raises_result(ctx):
    child = deploy(lambda: ship(), "programs.child")
    [result] = ctx.map_children("all", child, [{}], return_exceptions=True)
    do("after")
    if isinstance(result, JobError):
        raise result


def in_pool(ctx):
    with ThreadPoolExecutor() as pool:
        future = pool.submit(ship)
        wait([future])
        do("after")
        future.result()


async def in_task(ctx):
    task = asyncio.create_task(aship())
    await asyncio.wait([task])
    await ado("after")
    await ctx.sleep("pause", 600)
    await task


async def gathers(ctx):
    [error, _] = await asyncio.gather(aship(), ctx.sleep("pause", 600), return_exceptions=True)
    await ado("after")
    if error:
        raise error


async def child_in_task(ctx):
    task = asyncio.create_task(ctx.call(deploy(lambda: ship(), "programs.child")))
    await asyncio.wait([task])
    await ado("after")
    await task


def list_repeated(shape):
    """Return the handler's work that a retry by ID does again, because the shape also does it without an error."""
    shapes = (in_finally, in_with, has_bug, nested, parks, suppresses_later_failure, waits_for_child)
    return ["after"] if shape in shapes else []


def paid(shape):
    """Return a job that has work to undo, and that makes another call after those of a shape."""

    def function(ctx):
        ctx.on_abort(refund)
        do("start")
        shape(ctx)
        do("end")

    async def async_function(ctx):
        await ctx.on_abort(refund)
        await ado("start")
        await shape(ctx)
        await ado("end")

    return async_function if inspect.iscoroutinefunction(shape) else function


@contextlib.contextmanager
def guard():
    try:
        yield
    except ConnectionError:
        do("after")
        raise


def in_manager(ctx):
    with guard():
        ship()


def names_step(ctx):
    try:
        ship()
    except ConnectionError:
        ctx.step("after", lambda: done.append("after"))
        raise


async def handles_group(ctx):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(aship())
    except* ConnectionError:
        await ado("after")
        raise
