"""A handler's steps stop a job only if its error has no record, or escapes. A retry by ID then runs the failed call again."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from asgiref.sync import async_to_sync, sync_to_async

from django_belay import bulk, client, step
from django_belay.engine.endings.finishing import Finisher
from django_belay.exceptions import BelayError, JobError, LeaseLost, SignalTimeout
from django_belay.testing import drain
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import belay_jobs, charge, down, rerun, resume, run, ship, unfreeze
from tests.integration.api.programs import ado, deploy, do, done, expire_leases, fail_once, failures, later

clock, outage = programs.clock, accidents.outage


def look_up():
    """Fail outside any step."""
    if down:
        raise ConnectionError


def in_pool(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


def in_thread(function, *args):
    thread = threading.Thread(target=function, args=args)
    thread.start()
    thread.join()


async def in_task(what):
    async def call():
        await ado(what)

    await asyncio.gather(call())


#: Each way to make a durable call, as a function of ``ctx`` and of what to do.
CALLS = {
    "step": lambda ctx, what: do(what),
    "named step": lambda ctx, what: ctx.step(what, done.append, what),
    "pool": lambda ctx, what: in_pool(do, what),
    "named step in a pool": lambda ctx, what: in_pool(ctx.step, what, done.append, what),
    "thread": lambda ctx, what: in_thread(do, what),
    "named step in a thread": lambda ctx, what: in_thread(ctx.step, what, done.append, what),
    "thread's spawn": lambda ctx, what: in_thread(ctx.spawn, what, later, {"what": what}),
    "thread's child": lambda ctx, what: in_thread(ctx.call, later, what),
    "async_to_sync": lambda ctx, what: async_to_sync(in_task)(what),
    "child": lambda ctx, what: ctx.call(later, what),
    "spawn": lambda ctx, what: ctx.spawn(what, later, {"what": what}),
}
ASYNC_CALLS = {
    "async step": lambda ctx, what: ado(what),
    "task": lambda ctx, what: in_task(what),
    "to_thread": lambda ctx, what: asyncio.to_thread(do, what),
    "sync_to_async": lambda ctx, what: sync_to_async(do)(what),
    "async named step": lambda ctx, what: ctx.step(what, done.append, what),
    "async child": lambda ctx, what: ctx.call(later, what),
    "async spawn": lambda ctx, what: ctx.spawn(what, later, {"what": what}),
}
WAYS = [*CALLS, *ASYNC_CALLS]


def refunds(way, then=lambda: None, delivery=None):
    """Return a job that refunds if ``look_up()`` fails, and otherwise delivers."""

    def order(ctx):
        charge()
        try:
            look_up()
        except ConnectionError:
            CALLS[way](ctx, "refunded")
            then()
            raise
        CALLS[delivery or way](ctx, "delivered")

    async def aorder(ctx):
        await sync_to_async(charge)()
        try:
            look_up()
        except ConnectionError:
            await ASYNC_CALLS[way](ctx, "refunded")
            then()
            raise
        await ASYNC_CALLS[delivery or way](ctx, "delivered")

    return order if way in CALLS else aorder


def die():
    down.clear()
    raise LeaseLost


def settle(handle):
    expire_leases()
    drain(with_scheduled=True)
    return handle.refresh().state


def has_child(way):
    return way.endswith(("child", "spawn"))


@pytest.mark.first_case
@pytest.mark.parametrize("way", WAYS)
def test_error_without_a_record_is_final(way):
    handle = run(refunds(way))
    assert (handle.state, done, len(handle.job.errors)) == ("paused", ["charge", "refunded"], 1)
    down.clear()
    assert (unfreeze(handle), len(handle.job.errors)) == ("paused", 1)  # A group skips it.
    assert (resume(handle), done) == ("paused", ["charge", "refunded"])
    if has_child(way):
        assert "cannot run the failed work again" in handle.retry().reason
    else:
        assert (rerun(handle), done) == ("succeeded", ["charge", "refunded", "delivered"])
        assert client.replay(handle.id).agrees


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("way", "delivery"),
    [
        *((way, None) for way in WAYS if "child" not in way),
        *(("named step", way) for way in ("step", "pool", "child")),
    ],
)
def test_run_after_a_crash_freezes_unless_it_returns_to_the_handler(way, delivery):
    handle = run(refunds(way, die, delivery))
    assert (settle(handle), done) == ("paused", ["charge", "refunded"])
    assert "did not return to an exception handler" in handle.job.errors[-1]["difference"]
    assert handle.retry().done is not has_child(way)
    assert (settle(handle) == "succeeded") is not has_child(way)


def test_parent_that_waits_for_its_refund_does_not_deliver():
    child = deploy(lambda: (down.clear(), done.append("refunded")), "programs.child")

    def order(ctx):
        charge()
        try:
            look_up()
        except ConnectionError:
            ctx.call(child)
            raise
        ship()

    assert (run(order).state, done) == ("paused", ["charge", "refunded"])


@step
def dies_while_refunding():
    done.append("refunded")
    die()


@pytest.mark.first_case
@pytest.mark.parametrize("has_undo", [True, False])
@pytest.mark.parametrize(
    "onward",
    [
        lambda ctx: ship(),
        lambda ctx: later.enqueue("ship"),
        lambda ctx: ctx.sleep("pause", 60),
        lambda ctx: None,
    ],
    ids=["step", "enqueue", "wait", "return"],
)
def test_crash_inside_the_refund(onward, has_undo):
    def order(ctx):
        charge() if has_undo else do("charge")
        try:
            look_up()
        except ConnectionError:
            dies_while_refunding()
            raise
        with suppress(Exception):
            onward(ctx)

    handle = run(order)
    assert (settle(handle), done) == ("paused" if has_undo else "failed", ["charge", "refunded"])
    assert handle.job.errors[-1]["handler_step"] == "dies_while_refunding"
    assert not any(bulk.retry(bulk.where(states=["failed"])))
    assert (rerun(handle), done.count("refunded")) == ("succeeded", 1)


@pytest.mark.first_case
@pytest.mark.parametrize("place", ["task", "step", "pool"])
def test_handler_inside_a_task_or_a_step_is_missed_once_that_has_ended(place):
    def check():
        try:
            look_up()
        except ConnectionError:
            dies_while_refunding()
            raise

    async def acheck():
        await sync_to_async(check)()

    async def aorder(ctx):
        await sync_to_async(charge)()
        await asyncio.gather(acheck())
        await ado("ship")

    checked = step(name="checked")(check)
    orders = {
        "step": lambda: (charge(), checked(), ship()),
        "pool": lambda: (charge(), in_pool(check), ship()),
    }
    handle = run(orders.get(place, aorder))
    assert (settle(handle), resume(handle), done) == ("paused", "paused", ["charge", "refunded"])
    assert (rerun(handle), done[2:]) == ("succeeded", ["ship"])


@pytest.mark.first_case
@pytest.mark.parametrize("way", CALLS)
def test_fallback_that_every_run_takes_survives_crashes_waits_and_later_errors(way):
    def order(ctx):
        charge()
        try:
            look_up()
        except ConnectionError:
            CALLS[way](ctx, "fallback")
        ctx.sleep("pause", 60)
        fail_once()
        do("end")

    handle = deploy(order).enqueue()
    drain(with_scheduled=True, interrupt=way != "thread")
    assert (handle.refresh().state, done) == ("succeeded", ["charge", "fallback", "end"])


@pytest.mark.parametrize("wait_in_place", [0, 5])
@pytest.mark.parametrize("is_nested", [False, True])
def test_step_in_a_handler_keeps_its_attempts(wait_in_place, is_nested):
    @step(wait_in_place=wait_in_place)
    def fetch():
        fail_once()
        done.append("fetched")

    def fall_back():
        try:
            look_up()
        except ConnectionError:
            fetch()

    inner = step(fall_back) if is_nested else fall_back
    assert (run(lambda ctx: inner()).state, done) == ("succeeded", ["fetched"])


def test_next_attempt_of_a_refund_is_not_skipped_to_deliver():
    @step(wait_in_place=0)
    def refund():
        done.append("refunded")
        down.clear()
        raise TimeoutError

    def order(ctx):
        try:
            look_up()
        except ConnectionError:
            refund()
            raise
        do("delivered")

    assert (run(order).state, done) == ("failed", ["refunded"])


def test_job_may_snooze_before_it_returns_to_a_handler():
    runs = []

    def order(ctx):
        runs.append(ctx.id)
        if len(runs) == 2:
            ctx.snooze(1)
        try:
            look_up()
        except ConnectionError:
            do("fallback")
        ctx.sleep("pause", 60)

    assert (run(order).state, done, len(runs)) == ("succeeded", ["fallback"], 3)


def test_named_step_that_fails_in_a_pool_is_retried_although_others_follow():
    def send(number):
        if number == 0:
            fail_once()
        done.append(number)

    def order(ctx):
        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(ctx.step, f"send-{number}", send, number) for number in range(3)]
        return [future.result() for future in futures]

    assert (run(order).state, done) == ("succeeded", [1, 2, 0])


def test_task_that_ran_beside_a_handler_goes_on():
    async def slow():
        await ado("first")
        await asyncio.sleep(0.01 if failures["run"] > 1 else 60)
        await ado("beside")

    async def order(ctx):
        failures["run"] += 1
        task = asyncio.create_task(slow())
        await asyncio.sleep(0.2 if failures["run"] > 1 else 0.05)
        try:
            look_up()
        except ConnectionError:
            await ado("fallback")
        if failures["run"] == 1:
            task.cancel()
            raise TimeoutError
        await task

    assert (run(order).state, sorted(done)) == ("succeeded", ["beside", "fallback", "first"])


RECORDED = {
    "step": lambda ctx: ship(),
    "child": lambda ctx: ctx.call(deploy(lambda: ship(), "programs.child", max_attempts=1)),
    "timeout": lambda ctx: ctx.wait_signal("paid", timeout=0),
}


def falls_back(cause, then):
    def order(ctx):
        charge()
        try:
            RECORDED[cause](ctx)
        except (ConnectionError, JobError, SignalTimeout) as error:
            do("remind")
            later.enqueue("mail")
            then(error)

    return order


@pytest.mark.first_case
@pytest.mark.parametrize("cause", RECORDED)
def test_new_error_in_the_handler_of_a_recorded_one_is_retried(cause):
    handle = run(falls_back(cause, lambda error: (fail_once(1), fail_once(2), do("letter"))))
    assert (handle.state, sorted(done)) == ("succeeded", ["charge", "letter", "mail", "remind"])


@pytest.mark.first_case
@pytest.mark.parametrize("cause", RECORDED)
def test_group_unfreeze_continues_the_handler_of_a_recorded_error(cause):
    handle = run(falls_back(cause, lambda error: (look_up(), do("letter"))))
    assert (handle.state, len(handle.job.errors), handle.retry().code) == ("paused", 3, "wrong_state")
    down.clear()
    assert (unfreeze(handle), sorted(done)) == ("succeeded", ["charge", "letter", "mail", "remind"])


def test_group_skips_the_failed_child_of_a_job_that_is_frozen_in_its_handler():
    run(falls_back("child", lambda error: look_up()))
    assert "called step 'do'" in belay_jobs("retry", "--kind", "programs.child")


@pytest.mark.parametrize("cause", RECORDED)
def test_recorded_error_that_escapes_as_a_cause_stops_the_job_at_once(cause):
    def replace(error):
        raise RuntimeError from error

    handle = run(falls_back(cause, replace))
    assert (handle.state, len(handle.job.errors), handle.job.errors[-1]["handler_step"]) == (
        "paused",
        1,
        "do",
    )


@pytest.mark.first_case
@pytest.mark.parametrize("has_undo", [True, False])
@pytest.mark.parametrize("cause", ["step", "child"])
def test_retry_by_id_runs_the_failed_call_and_does_not_lose_an_equal_enqueue(cause, has_undo):
    def order(ctx):
        charge() if has_undo else do("charge")
        try:
            RECORDED[cause](ctx)
        except ConnectionError, JobError:
            later.enqueue("sync")
            do("delayed")
            raise
        later.enqueue("sync")

    handle = run(order)
    down.clear()
    assert (rerun(handle), done) == ("succeeded", ["charge", "delayed", "sync", "ship", "sync"])


@pytest.mark.first_case
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("work", [look_up, ship])
def test_retry_is_refused_after_a_withdrawal(work, is_first):
    def order(ctx):
        charge()
        ctx.on_abort(do, "release")
        try:
            work()
        except ConnectionError:
            calls = [lambda: ctx.withdraw_undo(charge), lambda: do("refunded")]
            for call in calls if is_first else reversed(calls):
                call()
            raise

    handle = run(order)
    down.clear()
    assert (handle.retry().code, rerun(handle), done) == ("undone", "paused", ["charge", "refunded"])


def test_failure_in_a_pool_is_recorded_before_the_same_function_refunds_in_another():
    @step
    def request(what):
        look_up() if what == "ship" else None
        done.append(what)

    def order():
        try:
            in_pool(request, "ship")
        except ConnectionError:
            in_pool(request, "refunded")
            down.clear()
            fail_once()

    assert (run(order).state, done) == ("succeeded", ["refunded"])


def test_earlier_handler_at_the_same_place_does_not_stand_for_a_missed_one():
    def order(ctx):
        charge()
        try:
            raise KeyError
        except KeyError:
            ctx.step("fallback", int)
        try:
            look_up()
        except ConnectionError:
            in_pool(dies_while_refunding)
            raise
        ctx.step("ship", done.append, "ship")

    assert (settle(run(order)), done) == ("paused", ["charge", "refunded"])


def test_unfrozen_parent_does_not_rerun_a_child_that_died_after_its_refund(monkeypatch):
    def deliver():
        try:
            ship()
        except ConnectionError:
            do("refunded")
            raise

    def crash(self, run, results, started):
        if isinstance(results[0].error, ConnectionError) and down:
            down.clear()
            results[0].error = LeaseLost()
        return finish(self, run, results, started=started)

    finish, child = Finisher.finish, deploy(deliver, "programs.child", max_attempts=1)
    monkeypatch.setattr(Finisher, "finish", crash)
    handle = run(lambda ctx: (charge(), ctx.call(child)))
    assert (settle(handle), unfreeze(handle), done) == ("paused", "paused", ["charge", "refunded"])


def test_accepting_a_divergence_of_the_handler_does_not_deliver():
    def order(ctx):
        charge()
        ctx.step("notify", int)
        try:
            look_up()
        except ConnectionError:
            ctx.step("refund", done.append, "refunded")
            ctx.step("notify", int)
            raise
        ctx.step("ship", done.append, "ship")

    handle = deploy(order).enqueue()
    with pytest.raises(BelayError):
        drain()
    down.clear()
    belay_jobs("accept_divergence", handle.id, "--no-input")
    assert (settle(handle), done, len(handle.job.errors)) == ("paused", ["charge", "refunded"], 2)
