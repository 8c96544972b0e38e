"""An error that other durable calls have followed is still an accident, and one retry runs its work again."""

import asyncio
import contextlib

import pytest

from django_belay import client, current_step, step
from django_belay.testing import drain, override_belay
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import charge, down, rerun, resume, run, ship
from tests.integration.api.programs import ado, cleanup_jobs, deploy, do, done, later
from tests.integration.api.recorded_accidents import (
    aship,
    child_in_task,
    deliver,
    gathers,
    has_bug,
    in_finally,
    in_pool,
    in_task,
    in_with,
    list_repeated,
    nested_twice,
    paid,
    raises_result,
    reads_time,
    suppresses_later_failure,
    waits_for_child,
)

pytestmark = pytest.mark.release

clock, outage = programs.clock, accidents.outage


def repair(handle):
    down.clear()
    return rerun(handle)


#: ``test_stated_decisions.py`` has the usual handlers.
SHAPES = [
    has_bug, reads_time, suppresses_later_failure, raises_result, in_pool, in_task, gathers, child_in_task,
]  # fmt: skip


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
def test_job_is_frozen_and_resumes_without_repeating_work(shape, is_child):
    child = deploy(shape, "programs.middle")
    handle = run(paid((lambda ctx: ctx.call(child)) if is_child else shape))
    assert (handle.state, done) == ("paused", ["start", "after"])
    assert (rerun(handle), done) == ("paused", ["start", "after"])
    assert client.replay(handle.id).divergences == []
    work = ["after", "ship"] if shape is has_bug else ["ship", *list_repeated(shape)]
    assert (repair(handle), done) == ("succeeded", ["start", "after", *work, "end"])
    assert client.replay(handle.id).agrees


def calls_step_after_nested_handler(ctx):
    try:
        deliver()
    finally:
        do("outer")


@pytest.mark.parametrize("shape", [calls_step_after_nested_handler, nested_twice])
def test_failure_that_two_levels_of_handlers_have_followed_runs_again(shape):
    handle = run(paid(shape))
    assert (handle.state, "handler_step" in handle.job.errors[-1]) == ("paused", True)
    outer = [] if shape is nested_twice else ["outer"]
    assert (repair(handle), done[done.index("ship") :]) == ("succeeded", ["ship", "after", *outer, "end"])


@pytest.mark.parametrize("shape", [waits_for_child, in_task, gathers])
def test_resumed_job_survives_a_crash_at_every_call(shape):
    handle = run(paid(shape))
    down.clear()
    handle.retry()
    drain(with_scheduled=True, interrupt=True)
    assert (handle.refresh().state, done) == (
        "succeeded",
        ["start", "after", "ship", *list_repeated(shape), "end"],
    )


@pytest.mark.parametrize("shape", [waits_for_child, in_task])
def test_cancelling_the_frozen_job_runs_only_its_compensations(shape):
    handle = run(paid(shape))
    down.clear()
    handle.cancel()
    drain(with_scheduled=True)
    assert done == ["start", "after", "refund"]
    assert {one.state for one in cleanup_jobs()} == {"succeeded"}


def test_freeze_on_error_of_the_child_does_not_affect_its_parent():
    child = deploy(in_with, "programs.child", freeze_on_error=False)
    handle = run(paid(lambda ctx: ctx.call(child)))
    assert (handle.state, repair(handle)) == ("paused", "succeeded")


def test_job_without_freeze_on_error_fails():
    handle = run(paid(in_finally), freeze_on_error=False)
    assert (handle.state, done) == ("failed", ["start", "after", "refund"])


def test_one_retry_runs_all_failed_calls_again_and_passes_over_their_report():
    async def shape(ctx):
        errors = [one for one in await asyncio.gather(*map(aship, "abcde"), return_exceptions=True) if one]
        if errors:
            await ado("report")
            raise errors[0]

    down.update("abde")
    handle = run(paid(shape))
    assert (repair(handle), sorted(done)) == ("succeeded", sorted([*"abcde", "start", "report", "end"]))


@step
async def apay(what: str):
    if what in down and "before the key" in down:
        raise ConnectionError
    assert current_step().idempotency_key
    await asyncio.sleep(0.05 if what == "slow" else 0)
    if what in down:
        raise ConnectionError
    done.append(what)


async def gathers_payments(ctx):
    results = await asyncio.gather(*map(apay, ["ship", "slow", "post"]), return_exceptions=True)
    await ado("after")
    for error in filter(None, results):
        raise error


async def pays_in_group(ctx):
    try:
        async with asyncio.TaskGroup() as group:
            for what in ("ship", "slow", "post"):
                group.create_task(apay(what))
    finally:
        await ado("after")


@pytest.mark.parametrize(("attempts", "when"), [(1, "before the key"), (3, "after the key")])
@pytest.mark.parametrize("shape", [gathers_payments, pays_in_group])
def test_one_retry_finishes_concurrent_payments(shape, attempts, when):
    down.update(["post", when])
    with override_belay(STEP_DEFAULTS={"max_attempts": attempts}):
        assert repair(run(paid(shape))) == "succeeded"
    assert done.count("after") == (2 if shape is pays_in_group else 1)
    assert sorted(done)[-5:] == ["end", "post", "ship", "slow", "start"]


def test_failure_that_the_job_has_handled_is_not_run_again():
    def shape(ctx):
        try:
            ship("courier")
        except ConnectionError:
            do("post")
        in_with(ctx)

    down.add("courier")
    assert (repair(run(paid(shape))), done) == (
        "succeeded",
        ["start", "post", "after", "ship", "after", "end"],
    )


def test_second_failure_stands_once_the_job_has_handled_it():
    def falls_back(ctx):
        try:
            in_with(ctx)
        except ConnectionError:
            do("post")
        ctx.wait_signal("go")

    handle = run(paid(in_with))
    deploy(paid(falls_back))
    assert rerun(handle) == "awaiting"
    down.clear()
    assert (programs.finish(handle), done) == ("succeeded", ["start", "after", "post", "end"])


@step
def pay_out():
    done.append("pay" if current_step().idempotency_key else None)


@step
def settle():
    pay_out()


def in_finally_of(call):
    def shape(ctx):
        try:
            ship()
        finally:
            call(ctx) if down else None

    return shape


def before_raising(call):
    def shape(ctx):
        errors = []
        try:
            ship()
        except ConnectionError as error:
            errors.append(error)
        if errors:
            call()
            raise errors[0]

    return shape


def collects_errors(ctx):
    errors = []
    for what in ("ship", "ship", "post"):
        try:
            ship(what)
            do(f"mail {what}")
        except ConnectionError as error:
            errors.append(error)
    if errors:
        raise errors[0]


@step
def pay_without_answer():
    done.append("pay" if current_step().idempotency_key else None)
    raise TimeoutError


def suppresses_lost_answer(ctx):
    with contextlib.suppress(TimeoutError):
        pay_without_answer()


def after_bug(call):
    def shape(ctx):
        try:
            {}["missing"] if down else None
        finally:
            call() if down else None

    return shape


LATER_CALLS = {
    "unanswered": (in_finally_of(suppresses_lost_answer), ["pay", "pay", "pay", "ship"]),
    "enqueue": (
        in_finally_of(lambda ctx: (later.enqueue("after"), do("closed"))),
        ["closed", "after", "ship"],
    ),
    "undo": (in_finally_of(lambda ctx: charge()), ["charge", "ship"]),
    "key": (before_raising(pay_out), ["pay", "ship"]),
    "nested key": (before_raising(settle), ["pay", "ship"]),
    "bug": (after_bug(charge), ["charge"]),
    "loop": (collects_errors, ["post", "mail post", "ship", "mail ship", "ship", "mail ship"]),
}


@pytest.mark.parametrize("name", LATER_CALLS)
def test_only_a_retry_by_id_passes_over_the_later_calls(name):
    shape, expected = LATER_CALLS[name]
    handle = run(paid(shape))
    down.clear()
    assert (accidents.unfreeze(handle), len(handle.job.errors)) == ("paused", 1)
    assert (rerun(handle), done) == ("succeeded", ["start", *expected, "end"])


def test_retry_of_a_parent_is_refused_if_the_handler_of_its_child_started_a_job():
    child = deploy(in_finally_of(lambda ctx: ctx.call(later, "after")), "programs.middle")
    handle = run(paid(lambda ctx: ctx.call(child)))
    assert (handle.retry().code, repair(handle), done) == ("undone", "paused", ["start", "after"])


def test_code_that_handles_the_failure_finishes_the_job_once_it_is_unfrozen():
    def skips_failure(ctx):
        with contextlib.suppress(KeyError):
            ctx.step("optional", lambda: {}["missing"])

    def handles(ctx):
        skips_failure(ctx)
        try:
            ship()
        except ConnectionError:
            pay_out()
            ship()

    handle = run(paid(lambda ctx: (skips_failure(ctx), before_raising(pay_out)(ctx))))
    deploy(paid(handles))
    down.clear()
    assert (resume(handle), done) == ("succeeded", ["start", "pay", "ship", "end"])


def test_fixed_bug_does_not_deliver_ahead_of_the_refund_that_followed_it():
    def shape(ctx):
        try:
            {}["missing"] if down else None
            ship()
        finally:
            ctx.call(later, "after") if down else None

    handle = run(paid(shape))
    down.clear()
    assert (resume(handle), done) == ("paused", ["start", "after"])
    handle.cancel()
    drain(with_scheduled=True)
    assert done == ["start", "after", "refund"]


def test_fork_finishes_the_job_too():
    handle = run(paid(before_raising(pay_out)))
    down.clear()
    fork = handle.fork("ship#2", replace=True)
    drain(with_scheduled=True)
    assert (fork.refresh().state, done) == ("succeeded", ["start", "pay", "ship", "end"])
