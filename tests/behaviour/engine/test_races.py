"""Concurrent waits end in the order of their events, and later runs observe the same order."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from datetime import timedelta

import pytest
from asgiref.sync import sync_to_async

from django_belay import current_context, current_step, step
from django_belay.contract.actions import Retry
from django_belay.engine.durable.concurrency import activity, polling
from django_belay.exceptions import ChildrenFailed, RetryAfter, SignalTimeout

pytestmark = pytest.mark.usefixtures("simulated_backoffs")

calls = []


@pytest.fixture(autouse=True)
def _reset(monkeypatch):
    calls.clear()
    monkeypatch.setattr(polling, "POLL_S", 0.01)


@step
async def work(item, delay=0, fails=False) -> str:
    await asyncio.sleep(delay)
    calls.append(item)
    if fails:
        raise LookupError(item)
    return item


@step
def do(item, delay=0) -> str:
    time.sleep(delay)
    calls.append(item)
    return item


def racing_job(style, **branches):
    """Return a job that races the branches, resumes once more, and returns the winner."""

    def sync_job(ctx):
        winner = ctx.first(**{name: lambda branch=branch: branch(ctx) for name, branch in branches.items()})
        do(winner[0])
        ctx.wait_signal("close")
        return winner

    async def async_job(ctx):
        winner = await ctx.first(**{name: branch(ctx) for name, branch in branches.items()})
        await work(winner[0])
        await ctx.wait_signal("close")
        return winner

    return sync_job if style == "sync" else async_job


def close(driver):
    driver.signal("close", None)
    result = driver.finish()
    assert driver.replay().agrees
    return result


both_styles = pytest.mark.parametrize("style", ["sync", "async"])
PAYMENT = {"expired": lambda ctx: ctx.sleep("deadline", 4), "paid": lambda ctx: ctx.wait_signal("paid")}


@pytest.mark.first_case
@both_styles
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("paid_after", "resumed_after", "winner"),
    [(2, 2, ["paid", 7]), (2, 9, ["paid", 7]), (6, 9, ["expired", None]), (None, 4, ["expired", None])],
)
def test_earlier_event_wins(driver, clock, style, order, paid_after, resumed_after, winner):
    row = driver.deploy(racing_job(style, **dict(list(PAYMENT.items())[::order]))).run()
    assert (row.await_name, row.ready_at) == ("paid", clock.now() + timedelta(seconds=4))
    if paid_after:
        clock.advance(timedelta(seconds=paid_after))
        driver.signal("paid", 7)
    clock.advance(timedelta(seconds=resumed_after - (paid_after or 0)))
    assert driver.run().await_name == "close"
    driver.signal("paid", 8)
    clock.advance(timedelta(seconds=10))
    assert (close(driver), calls) == (winner, winner[:1])


@both_styles
@pytest.mark.parametrize("name", ["done", "error"])
def test_either_signal_wakes_the_job(driver, style, name):
    branches = {name: lambda ctx, name=name: ctx.wait_signal(name) for name in ("done", "error")}
    driver.deploy(racing_job(style, **branches)).run()
    driver.signal(name, 1)
    assert driver.run().await_name == "close"
    assert close(driver) == [name, 1]


@both_styles
@pytest.mark.parametrize(("delay", "winner"), [(1, ["child", [5]]), (6, ["expired", None])])
def test_child_races_a_timer(driver, clock, style, delay, winner):
    def child(ctx):
        return ctx.map_children("one", "echo", [{"value": 5}])

    driver.deploy(racing_job(style, expired=PAYMENT["expired"], child=child)).run()
    clock.advance(timedelta(seconds=delay))
    assert driver.bench.run().kind == "echo"
    clock.advance(timedelta(seconds=9))
    driver.run()
    assert close(driver) == winner


@pytest.mark.parametrize("is_relative", [False, True])
def test_sleep_until_a_time_that_has_passed_on_resuming(driver, clock, is_relative):
    due = clock.now() + timedelta(hours=1)
    driver.deploy(lambda ctx: ctx.sleep("renewal", due - clock.now() if is_relative else due))
    assert driver.run().ready_at == due
    clock.advance(timedelta(hours=2))
    assert driver.run().state == "succeeded"


@pytest.mark.parametrize("order", [1, -1])
def test_losing_synchronous_branch_runs_its_finally_block(driver, order):
    def job(ctx):
        def hold():
            do("reserve")
            try:
                ctx.wait_signal("paid")
            finally:
                ctx.sleep("grace", 5)
                do("release")

        branches = [("paid", hold), ("expired", lambda: ctx.sleep("deadline", 60))]
        winner, _ = ctx.first(**dict(branches[::order]))
        ctx.sleep("later", 5)
        return winner

    driver.deploy(job).run()
    assert calls == ["reserve"]
    driver.run()
    driver.signal("paid", "too late")
    assert (driver.finish(), calls) == ("expired", ["reserve", "release"])


def test_losing_children_do_not_hold_the_job(driver, store):
    def job(ctx):
        ctx.spawn("never", "unknown")
        return ctx.first(child=ctx.wait_children, stop=lambda: ctx.wait_signal("stop"))[0]

    driver.deploy(job).run()
    driver.signal("stop", None)
    assert driver.finish() == "stop"


@both_styles
def test_exception_of_the_first_branch_is_raised_in_every_run(driver, style):
    job = racing_job(style, late=lambda ctx: ctx.sleep("late", 60), soon=lambda ctx: ctx.wait_signal("x", 5))
    driver.deploy(job).run()
    for attempts in (1, 2):
        errors = driver.run().errors
        assert (driver.row.state, len(errors)) == ("failed", attempts)
        assert errors[-1]["type"].endswith(SignalTimeout.__name__)
        driver.signal("x", 1)
        driver.store.control(Retry(), [driver.id], now=driver.clock.now())


def test_races_in_a_loop_have_their_own_winners(driver):
    def job(ctx):
        branches = {"tick": lambda: ctx.sleep("tick", 5), "news": lambda: ctx.wait_signal("news", newer=True)}
        return [ctx.first(**branches) for _ in range(4)]

    driver.deploy(job).run()
    for payload in (1, None, 2):
        if payload:
            driver.signal("news", payload)
        driver.run()
    assert driver.finish() == [["news", 1], ["tick", None], ["news", 2], ["tick", None]]


@pytest.mark.parametrize("wrap", [sync_to_async, lambda f: lambda *args: asyncio.to_thread(f, *args), None])
def test_step_race_keeps_its_winner(driver, wrap):
    winners = []

    async def job(ctx):
        slow = wrap(do)("slow", 0.1) if wrap else work("slow", 0.1)
        tasks = [asyncio.ensure_future(slow), asyncio.ensure_future(work("fast"))]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winners.append([task.result() for task in done])
        await ctx.sleep("later", 5)

    driver.deploy(job).finish()
    assert len(winners) == 2
    assert winners[0] == winners[1]
    assert sorted(calls) == ["fast", "slow"]


def test_steps_in_an_as_completed_loop_replay(driver):
    async def job(ctx):
        tasks = [
            asyncio.ensure_future(work(n, delay)) for n, delay in zip("abc", (0.06, 0, 0.03), strict=True)
        ]
        seen = [await work(f"after {await task}") for task in asyncio.as_completed(tasks)]
        await ctx.sleep("later", 5)
        return seen

    assert driver.deploy(job).finish() == [call for call in calls if call.startswith("after")]
    assert len(calls) == 6


def test_consumers_of_a_queue_take_the_same_items(driver):
    async def job(ctx):
        items = [("a", 0.06), ("b", 0.01), ("c", 0), ("d", 0.02), ("e", 0)]

        async def consume():
            return [await work(*items.pop(0)) for _ in iter(lambda: bool(items), False)]

        taken = await asyncio.gather(consume(), consume())
        await ctx.sleep("later", 5)
        return taken

    first, second = driver.deploy(job).finish()
    assert sorted(first + second) == sorted(calls) == list("abcde")


def test_parallel_saga_undoes_its_bookings_after_a_resume(driver):
    async def job(ctx):
        booked = []

        async def book(item):
            booked.append(await sync_to_async(do)(item))

        async def hotel():
            while len(booked) < 2 and "hotel" not in calls:
                await asyncio.sleep(0.001)
            await work("hotel", fails=True)

        try:
            async with asyncio.TaskGroup() as group:
                for coroutine in (hotel(), book("flight"), book("car"), work("train", 60)):
                    group.create_task(coroutine)
        except* LookupError:
            await ctx.sleep("before-undo", 1)
            for item in sorted(booked):
                await work(f"undo {item}")

    driver.deploy(job).finish()
    assert calls == ["flight", "car", *["hotel"] * 3, "undo car", "undo flight"]


def test_failure_keeps_its_place_although_it_is_recorded_later(driver):
    seen = []

    async def job(ctx):
        order = []

        @step
        async def outlast() -> None:
            while not order:
                await asyncio.sleep(0.001)

        tasks = [asyncio.ensure_future(outlast()), asyncio.ensure_future(work("a", fails=True))]
        for name, task in zip("ba", tasks, strict=True):
            task.add_done_callback(lambda _, name=name: order.append(name))
        await asyncio.gather(*tasks, return_exceptions=True)
        seen.append(order)
        await ctx.sleep("later", 1)

    driver.deploy(job).finish()
    assert seen == [["a", "b"], ["a", "b"]]


def test_signal_ends_a_race_with_a_running_step(driver):
    @step
    async def slow() -> None:
        calls.append("started")
        await sync_to_async(driver.signal)("stop", None)
        await asyncio.Event().wait()

    async def job(ctx):
        winner = await ctx.first(done=slow(), stop=ctx.wait_signal("stop"))
        await ctx.sleep("later", 1)
        return winner[0]

    assert (driver.deploy(job).finish(), calls) == ("stop", ["started"])


def test_named_step_that_lost_does_not_run_again(driver):
    async def slow():
        calls.append("started")
        await asyncio.Event().wait()

    async def job(ctx):
        winner = await ctx.first(slow=ctx.step("slow", slow), fast=work("fast", 0.02))
        await ctx.sleep("later", 1)
        return winner[0]

    assert (driver.deploy(job).finish(), calls) == ("fast", ["started", "fast"])


def test_job_parks_only_when_all_tasks_are_blocked(driver):
    async def job(ctx):
        async def remind():
            await asyncio.sleep(0.03)
            await ctx.step("first", calls.append, "first")
            await ctx.sleep("nag", 60)
            await ctx.step("second", calls.append, "second")

        return (await asyncio.gather(ctx.wait_signal("answer"), remind()))[0]

    driver.deploy(job)
    assert (driver.run().state, calls) == ("awaiting", ["first"])
    assert (driver.run().state, calls) == ("awaiting", ["first", "second"])
    driver.signal("answer", "yes")
    assert driver.finish() == "yes"


def test_background_task_does_not_keep_the_job_running(driver, monkeypatch):
    monkeypatch.setattr(activity, "BACKGROUND_GRACE_S", 0.01)

    async def job(ctx):
        heartbeat = asyncio.create_task(asyncio.sleep(3600))
        await ctx.wait_signal("go")
        heartbeat.cancel()

    assert driver.deploy(job).run().await_name == "go"


@both_styles
@pytest.mark.parametrize("winner", ["answer", "flaky"])
def test_calls_inside_a_step_that_is_backing_off_need_not_be_reached(driver, style, winner):
    def fail_once():
        if current_step().attempt == 1:
            raise RetryAfter(60)

    @step
    def flaky() -> None:
        do("nested")
        fail_once()

    @step
    async def aflaky() -> None:
        await work("nested")
        fail_once()

    call = flaky if style == "sync" else aflaky
    driver.deploy(racing_job(style, answer=lambda ctx: ctx.wait_signal("answer"), flaky=lambda ctx: call()))
    driver.run()
    assert (driver.run().state, driver.row.errors) == ("awaiting", [])
    if winner == "answer":
        driver.signal("answer", None)
    assert (driver.run().await_name, driver.row.errors) == ("close", [])
    driver.signal("close", None)
    assert (driver.finish(), calls) == ([winner, None], ["nested", winner])


def test_step_is_retried_while_another_task_waits(driver):
    attempts = Counter()

    @step(max_attempts=3, backoff=[0, 60])
    async def flaky() -> int:
        attempts["flaky"] += 1
        await work("nested")
        if attempts["flaky"] < 3:
            raise ConnectionError
        return attempts["flaky"]

    async def job(ctx):
        return await ctx.first(answer=ctx.wait_signal("answer"), flaky=flaky())

    driver.deploy(job).run()  # The failed attempt has made a durable call, so the next gets a new run.
    driver.run()
    assert (driver.run().await_name, attempts["flaky"]) == ("answer", 2)
    assert (driver.finish(), calls) == (["flaky", 3], ["nested"])


def test_synchronous_wait_does_not_starve_a_running_step(driver):
    @step
    async def query() -> str:
        await asyncio.sleep(0.03)
        return await sync_to_async(str)("row")

    async def job():
        return await asyncio.gather(query(), sync_to_async(current_context().wait_signal)("go"))

    assert driver.deploy(job).run().await_name == "go"
    assert "query#1" in driver.names
    driver.signal("go", 1)
    assert driver.finish() == ["row", 1]


async def with_timeout(awaitable):
    async with asyncio.timeout(60):
        await awaitable


@pytest.mark.parametrize(
    "wrap",
    [
        with_timeout,
        lambda w: asyncio.wait_for(w, 60),
        lambda w: asyncio.wait([asyncio.ensure_future(w)], timeout=60),
    ],
)
def test_asyncio_timeout_around_a_wait_is_refused(driver, wrap):
    async def job(ctx):
        await wrap(ctx.wait_signal("paid"))

    row = driver.deploy(job).run()
    assert row.state == "failed"
    assert "ctx.first()" in row.errors[0]["error"]


@both_styles
def test_named_step_in_finally_does_not_run_when_the_job_parks(driver, style):
    def sync_job(ctx):
        try:
            ctx.wait_signal("go")
            ctx.step("change", calls.append, "change")
        finally:
            ctx.step("unlock", calls.append, "unlock")

    async def async_job(ctx):
        try:
            await asyncio.gather(ctx.wait_signal("go"))
            await ctx.step("change", calls.append, "change")
        finally:
            await ctx.step("unlock", calls.append, "unlock")

    driver.deploy(sync_job if style == "sync" else async_job).run()
    driver.signal("go", None)
    driver.finish()
    assert calls == ["change", "unlock"]


@pytest.mark.parametrize(("is_handled", "result"), [(True, "refunded"), (False, "shipped")])
def test_retried_child_changes_only_an_unhandled_failure(driver, store, clock, is_handled, result):
    def ship():
        if "repaired" not in calls:
            raise LookupError

    def job(ctx):
        try:
            ctx.map_children("ship", "ship", [{}])
        except ChildrenFailed:
            if not is_handled:
                raise
            outcome = do("refunded")
        else:
            outcome = do("shipped")
        ctx.wait_signal("close")
        return outcome

    driver.deploy(job).bench.define(ship, "ship", give_up_on=(LookupError,))
    for _ in range(3):
        driver.run()
    calls.append("repaired")
    store.control(Retry(), [store.children(driver.id)[0].id], now=clock.now())
    assert driver.bench.run().state == "succeeded"
    store.control(Retry(), [driver.id], now=clock.now())
    assert close(driver) == result


def test_history_without_the_end_of_a_sleep_replays(driver, clock):
    """The released versions did not record it, so only the later records show that the sleep won."""

    async def job(ctx):
        winner = await ctx.first(**{name: branch(ctx) for name, branch in PAYMENT.items()})
        await ctx.step(winner[0], calls.append, winner[0])
        return await ctx.wait_signal("close"), winner[0]

    driver.deploy(job).run()
    driver.signal("paid", 1)
    clock.advance(timedelta(seconds=9))
    driver.record({"expired": None})
    driver.signal("close", 2)
    assert (driver.finish(), calls) == ([2, "expired"], [])


@pytest.mark.parametrize("style", ["sync", "in a step", "tasks"])
def test_events_are_not_repeated_by_a_resume(driver, store, style):
    def report(ctx):
        for number in range(3):
            ctx.emit(number)
            ctx.sleep("pause", 1)
        ctx.emit("done")

    async def concurrent(ctx):
        async def first():
            for number in range(3):
                await ctx.emit(number)
                await ctx.sleep("pause", 1)

        await asyncio.gather(first(), ctx.sleep("long", 10))
        await ctx.emit("done")

    jobs = {"sync": report, "in a step": lambda ctx: step(report)(ctx), "tasks": concurrent}
    driver.deploy(jobs[style]).finish()
    assert [event.payload for event in store.list_events(driver.id)] == [0, 1, 2, "done"]


@pytest.mark.parametrize("late", ["remind", "$await:late:1"])
def test_late_record_of_an_attempt_that_lost_its_lease_keeps_the_order(driver, late):
    """The contract does not fence steps, so such a record can arrive after the next run has read the history."""
    seen, signalled = [], {"payload": 1, "inserted_at": "2030-01-01T12:00:00Z", "version": 2}

    async def job(ctx):
        order, answered = [], asyncio.Event()

        async def remind():
            await answered.wait()
            return 1

        async def track(name, outcome):
            await outcome
            order.append(name)
            answered.set()

        await ctx.emit("started")
        await ctx.step("read the history", int)
        driver.record({late: 1 if late == "remind" else signalled})
        await asyncio.gather(
            track("answer", ctx.wait_signal("answer")),
            track("late", ctx.step("remind", remind) if late == "remind" else ctx.wait_signal("late")),
        )
        seen.append(order)
        await ctx.sleep("replay", 1)

    for name in ("answer", "late"):
        driver.signal(name, 1)
        driver.clock.advance(timedelta(seconds=1))
    driver.deploy(job).finish()
    assert seen == [["late", "answer"]] * 2
    assert (driver.row.errors, len(driver.store.list_events(driver.id))) == ([], 1)
