"""A resumed job skips an event, published value, message or reply only if an earlier run has recorded it."""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
from asgiref.sync import sync_to_async
from django.db import connections, transaction

from django_belay import current_context, get_job, job, step
from django_belay.db import storage_for_client
from django_belay.exceptions import LeaseLost
from django_belay.testing import drain, simulated_time

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]

kinds = (f"effects.job{n}" for n in itertools.count())
styles = pytest.mark.parametrize("style", ["sync", "async", "tasks"])


@pytest.fixture
def clock():
    with simulated_time() as clock:
        yield clock


def define(function):
    return job(kind=next(kinds), backoff=[1], max_attempts=2)(function)


class Awaitable:
    """Gives a synchronous object an async interface, so that one coroutine serves every style."""

    def __init__(self, target):
        self.target = target

    def __getattr__(self, name):
        async def call(*args, **kwargs):
            return getattr(self.target, name)(*args, **kwargs)

        return call


def start(style, code):
    """Enqueue a job that runs ``code(ctx, call)``. ``call`` calls a blocking function."""

    def main(ctx):
        async def call(function, *args):
            return function(*args)

        with suppress(StopIteration):
            code(Awaitable(ctx), call).send(None)

    async def amain(ctx):
        work = code(ctx, lambda function, *args: sync_to_async(function)(*args))
        await (asyncio.gather(work, ctx.sleep("beside", 1000)) if style == "tasks" else work)

    return define(main if style == "sync" else amain).enqueue()


def finish(handle):
    report = drain(with_scheduled=True)
    assert handle.refresh().state == "succeeded", report
    return handle


def events(handle):
    return [event.payload for event in handle.events()]


@pytest.fixture
def inbox():
    """A job that receives messages, and a function that returns them."""
    received = {}

    def main(ctx):
        while True:
            message = ctx.receive()
            received[message.id] = message.payload

    return define(main).enqueue(), lambda: list(received.values())


@pytest.mark.first_case
@styles
def test_calls_after_a_polling_loop_are_made(style, inbox):
    (other, received), polls, seen = inbox, itertools.count(), []

    async def code(ctx, call):
        message = await ctx.receive()
        while next(polls) < 3:
            await ctx.publish("waiting")
            await ctx.sleep("poll", 5)
        await ctx.emit("done")
        await call(other.send, "done")
        await ctx.reply(message, "done")
        await ctx.publish("done")
        await ctx.step("look", lambda: seen.append(get_job(handle.id).published()))
        await ctx.sleep("end", 5)

    handle = start(style, code)
    receipt = handle.send()
    finish(handle)
    assert (events(handle), received(), seen) == (["done"], ["done"], ["done"])
    assert (receipt.reply(timeout=0), handle.published()) == ("done", "done")


@styles
def test_value_after_a_polling_loop_is_published_before_the_job_parks(style, clock):
    polls = itertools.count()

    async def code(ctx, call):
        while next(polls) < 1:
            await ctx.publish("waiting")
            await ctx.sleep("poll", 5)
        await ctx.publish("ready")
        await ctx.wait_signal("go")

    handle = start(style, code)
    drain(with_scheduled=True)
    assert handle.published() == "ready"


@pytest.mark.first_case
@styles
def test_snoozing_job_makes_its_calls_in_every_run(style, inbox):
    (other, received), polls, seen = inbox, itertools.count(), []

    async def code(ctx, call):
        number = min(next(polls), 3)
        await ctx.publish(number % 2)
        seen.append(await call(lambda: get_job(handle.id).published()))
        await ctx.emit("tick")
        await call(other.send, "tick")
        await ctx.step("start", list)
        if number < 2:
            await ctx.snooze(5)

    handle = finish(handle := start(style, code))
    assert (seen[:3], events(handle), received()) == ([0, 1, 0], ["tick"] * 3, ["tick"] * 3)


def test_snoozing_job_without_steps_sends_in_every_run(inbox):
    (other, received), polls = inbox, iter([True, True, False])
    finish(define(lambda ctx: (other.send("tick") and next(polls) and ctx.snooze(5)) or None).enqueue())
    assert received() == ["tick"] * 3


@pytest.mark.first_case
@styles
def test_value_that_differs_in_each_run_does_not_move_backwards(style):
    ticks, seen = itertools.count(), []

    async def code(ctx, call):
        for done in range(3):
            await ctx.publish({"done": done, "time": next(ticks)})
            seen.append(await call(lambda: get_job(handle.id).published()["done"]))
            await ctx.sleep("nap", 5)

    handle = finish(handle := start(style, code))
    assert (seen, handle.published()["done"]) == (sorted(seen), 2)


def test_value_that_differs_in_each_run_does_not_replace_that_of_a_step():
    ticks, seen = itertools.count(), []

    @step(name="work")
    def work() -> None:
        current_context().publish("half")
        seen.append(get_job(handle.id).published())
        current_context().sleep("nap", 5)

    def main(ctx):
        ctx.publish(next(ticks))
        work()
        ctx.sleep("end", 5)

    handle = finish(handle := define(main).enqueue())
    assert (seen, handle.published()) == (["half", "half"], "half")


@pytest.mark.first_case
@styles
def test_finally_block_does_not_enqueue_when_a_step_backs_off(style):
    ran, errors = [], [OSError(), OSError()]
    other = define(lambda: ran.append(len(errors)))

    @step(name="flaky", max_attempts=3, backoff=[1])
    def flaky() -> None:
        if errors:
            raise errors.pop()

    @step(name="flaky", max_attempts=3, backoff=[1])
    async def aflaky() -> None:
        if errors:
            raise errors.pop()

    async def code(ctx, call):
        try:
            await (call(flaky) if style == "sync" else aflaky())
        finally:
            await call(other.enqueue)

    finish(start(style, code))
    assert ran == [0]


@pytest.mark.first_case
@styles
@pytest.mark.parametrize("wait", ["sleep", "signal"])
def test_event_is_not_repeated_after_a_handled_step_succeeds(style, wait):
    errors = [OSError()]

    def optional():
        if errors:
            raise errors.pop()

    async def code(ctx, call):
        with suppress(OSError):
            await ctx.step("optional", optional)
        await ctx.emit("a")
        await (ctx.sleep("nap", 5) if wait == "sleep" else ctx.wait_signal("go"))
        await ctx.sleep("end", 5)

    handle = start(style, code)
    drain()
    handle.signal("go")
    assert events(finish(handle)) == ["a"]


def test_equal_message_at_a_later_point_is_not_taken_for_a_skipped_one(inbox):
    (other, received), is_first = inbox, iter([True, False])

    def main(ctx):
        if next(is_first):
            other.send(1)
        ctx.sleep("nap", 5)
        other.send(1)

    finish(define(main).enqueue())
    assert received() == [1, 1]


@pytest.mark.django_db(transaction=True)
def test_message_in_a_transaction_is_sent_until_that_commits(inbox, clock):
    (other, received), errors = inbox, [OSError()]

    def main(ctx):
        with suppress(OSError), transaction.atomic():
            other.send(1)
            if errors:
                raise errors.pop()
        for name in "abc":
            ctx.sleep(name, timedelta(days=30))

    handle = define(main).enqueue()
    for _ in range(3):
        drain()
        storage_for_client().storage.prune_signals(older_than=clock.advance(timedelta(days=30)))
    finish(handle)
    assert received() == [1]


@pytest.mark.first_case
@styles
def test_replies_add_no_records_and_are_not_repeated_after_the_next_wait(style):
    runs = itertools.count()

    async def code(ctx, call):
        run = next(runs)
        for _ in range(3):
            await ctx.reply(await ctx.receive(), run)

    handle, receipts = start(style, code), []
    for _ in range(3):
        receipts.append(handle.send())
        drain()
    assert [receipt.reply(timeout=0) for receipt in receipts] == [0, 1, 2]
    names = [record.name for record in storage_for_client().storage.get_steps(handle.id)]
    assert not [name for name in names if name.startswith("$effects:")]


def test_reply_that_an_earlier_run_withheld_is_made():
    is_ready = []

    def main(ctx):
        for _ in range(3):
            message = ctx.receive()
            if is_ready:
                ctx.reply(message, message.payload)

    handle = define(main).enqueue()
    receipts = [handle.send(0), handle.send(1)]
    drain()
    is_ready.append(True)
    receipts.append(handle.send(2))
    finish(handle)
    assert [receipt.reply(timeout=0) for receipt in receipts] == [0, 1, 2]


def test_task_finds_its_unrecorded_enqueue_although_other_tasks_have_continued(clock):
    ids, other = [], define(lambda: None)

    async def main(ctx):
        has_enqueued, has_recorded = asyncio.Event(), asyncio.Event()

        async def task():
            ids.append((await other.aenqueue()).id)
            has_enqueued.set()
            await has_recorded.wait()
            if ctx.attempt == 1:
                raise LeaseLost  # The attempt ends without an ack.

        async def beside():
            await has_enqueued.wait()
            await ctx.step("beside", list)
            has_recorded.set()

        await ctx.step("first", list)
        await asyncio.gather(task(), beside())

    handle = define(main).enqueue()
    for _ in range(3):
        drain(with_scheduled=True)
        clock.advance(3600)
    assert (handle.refresh().state, ids) == ("succeeded", [ids[0]] * 2)


@pytest.mark.django_db(transaction=True)
def test_pool_threads_enqueue_once():
    ran = []
    other = define(lambda ctx, number: ran.append(number))

    def enqueue(number):
        other.enqueue(number)
        connections.close_all()

    def main(ctx):
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(enqueue, range(4)))
        ctx.sleep("nap", 5)

    finish(define(main).enqueue())
    assert sorted(ran) == [0, 1, 2, 3]


@pytest.mark.first_case
@pytest.mark.parametrize("style", ["sync", "async", "tasks"])
def test_signal_is_not_repeated_by_a_resume(style):
    def waiter(ctx):
        return [ctx.wait_signal("news", newer=True) for _ in range(2)]

    target = define(waiter).enqueue()

    async def code(ctx, call):
        await call(target.signal, "news", 1)
        await ctx.sleep("first", 5)
        await ctx.sleep("second", 5)
        await call(target.signal, "news", 2)

    finish(start(style, code))
    assert target.result() == [1, 2]


def test_tasks_that_mix_synchronous_and_async_waits_finish_under_middleware():
    """``drain()`` adds synchronous middleware, so that two executors of asgiref share the job's thread."""

    @step
    def save() -> None: ...

    async def main(ctx):
        async def task(name):
            await sync_to_async(current_context().sleep)(name, 2)
            await ctx.sleep(f"{name} again", 2)
            await sync_to_async(save)()

        await asyncio.gather(task("a"), task("b"))

    finish(define(main).enqueue())
