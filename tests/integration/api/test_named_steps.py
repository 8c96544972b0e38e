"""A ``ctx.step()`` call gets the outcome that it had in the job's first run, and only for the same arguments."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
from django.contrib.auth.models import Group

from django_belay import step
from django_belay.db import storage_for_client
from django_belay.exceptions import RetryAfter
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import (
    deploy,
    do,
    done,
    fail_once,
    failures,
    finish,
    freezes,
    last_error,
    later,
    start,
)

clock = programs.clock
interrupted = pytest.mark.parametrize("interrupt", [False, True], ids=["whole", "interrupted"])


def charge(order_id):
    fail_once()
    done.append("charged")


def check():
    done.append("checked")
    if done.count("checked") < 4:
        raise LookupError(done.count("checked"))
    return "ready"


def collect(ctx):
    try:
        ctx.step("charge", charge, 7)
    except ConnectionError:
        ctx.step("invoice", done.append, "invoiced")
    ctx.sleep("pause", 1)


async def collect_async(ctx):
    try:
        await ctx.step("charge", charge, 7)
    except ConnectionError:
        await ctx.step("invoice", done.append, "invoiced")
    await ctx.sleep("pause", 1)


async def collect_beside_a_task(ctx):
    await asyncio.gather(collect_async(ctx), ctx.sleep("other", 5))


def collect_in_a_step(ctx):
    step(name="outer")(lambda: collect(ctx))()


@pytest.mark.first_case
@interrupted
@pytest.mark.parametrize("function", [collect, collect_async, collect_beside_a_task, collect_in_a_step])
def test_handled_failure_is_raised_again(function, interrupt):
    assert finish(deploy(function).enqueue(), interrupt=interrupt, raise_failures=True) == "succeeded"
    assert done == ["invoiced"]


def test_failure_that_escapes_runs_again():
    assert finish(start(lambda ctx: ctx.step("charge", charge, 7))) == "succeeded"
    assert done == ["charged"]


def test_call_that_timed_out_does_not_run_again():
    async def slow():
        done.append("started")
        await asyncio.sleep(60 if len(done) == 1 else 0)

    async def main(ctx):
        try:
            async with asyncio.timeout(0.2):
                await ctx.step("charge", slow)
        except TimeoutError:
            await ctx.step("invoice", done.append, "invoiced")
        await ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"
    assert done == ["started", "invoiced"]


@pytest.mark.first_case
@interrupted
def test_polling_one_name_replays_each_failure(interrupt):
    def main(ctx):
        errors = []
        while True:
            try:
                result = ctx.step("poll", check)
                break
            except LookupError as error:
                errors += error.args
            later.enqueue(f"reminder {len(errors)}")
            ctx.sleep("wait", 1)
        ctx.sleep("pause", 1)
        return errors, result

    handle = deploy(main).enqueue()
    assert finish(handle, interrupt=interrupt, raise_failures=True) == "succeeded"
    assert handle.result() == [[1, 2, 3], "ready"]
    assert sorted(done) == ["checked"] * 4 + ["reminder 1", "reminder 2", "reminder 3"]
    assert storage_for_client().storage.find_step(handle.id, "poll").value == b'"ready"'
    assert handle.replay().agrees


@pytest.mark.first_case
@pytest.mark.parametrize("leave", ["snooze", "retry"])
def test_polling_by_starting_again_calls_the_function_again(leave):
    def main(ctx):
        try:
            return ctx.step("poll", check)
        except LookupError:
            if leave == "snooze":
                ctx.snooze(1)
            raise RetryAfter(1) from None

    handle = start(main, max_attempts=5)
    assert (finish(handle), handle.result()) == ("succeeded", "ready")


@pytest.mark.first_case
@interrupted
@pytest.mark.parametrize(
    "call",
    [lambda ctx: ctx.now(), lambda ctx: ctx.sleep("pause", 1), lambda ctx: ctx.step("mirror", divmod, 1, 0)],
    ids=["now", "sleep", "failed step"],
)
def test_snooze_reopens_a_recorded_failure(call, interrupt):
    def main(ctx):
        do("ordered")
        with suppress(LookupError):
            return ctx.step("poll", check)
        with suppress(ZeroDivisionError):
            call(ctx)
        if ctx.now() - ctx.job.inserted_at < timedelta(hours=1) and failures["snoozes"] < 10:
            failures["snoozes"] += 1
            ctx.snooze(1)
        return "late"

    handle = deploy(main).enqueue()
    assert (finish(handle, interrupt=interrupt), handle.result()) == ("succeeded", "ready")
    assert done == ["ordered"] + ["checked"] * 4


@pytest.mark.first_case
@pytest.mark.parametrize(
    "invoice",
    [
        lambda ctx: do("invoiced"),
        lambda ctx: ctx.step("invoice", done.append, "invoiced"),
        lambda ctx: ctx.spawn("invoice", later, {"what": "invoiced"}),
    ],
    ids=["step", "named step", "child"],
)
def test_snooze_keeps_a_failure_that_other_work_has_followed(invoice):
    def main(ctx):
        with suppress(ConnectionError):
            return ctx.step("charge", charge, 7)
        invoice(ctx)
        failures["runs"] += 1
        return ctx.snooze(1) if failures["runs"] < 3 else None

    assert (finish(start(main)), done) == ("succeeded", ["invoiced"])


@interrupted
def test_next_try_gets_the_signal_of_the_failed_one(interrupt):
    def pay(ctx):
        ctx.wait_signal("go")
        charge(7)

    def main(ctx):
        for _ in range(2):
            with suppress(ConnectionError):
                ctx.step("pay", lambda: pay(ctx))
                break
            ctx.sleep("backoff", 1)

    assert (finish(deploy(main).enqueue(), interrupt=interrupt), done) == ("succeeded", ["charged"])


@pytest.mark.first_case
@interrupted
def test_each_try_has_its_own_inner_calls(interrupt):
    def attempt(ctx, number):
        with suppress(LookupError):
            ctx.step("inner", check)
        do(number)
        ctx.sleep("inside", 1)
        if number < 2:
            raise ConnectionError

    def main(ctx):
        for number in range(3):
            with suppress(ConnectionError):
                ctx.step("outer", attempt, ctx, number)
        ctx.sleep("pause", 1)

    assert finish(deploy(main).enqueue(), interrupt=interrupt, raise_failures=True) == "succeeded"
    assert done == ["checked", 0, "checked", 1, "checked", 2]


def test_fork_from_a_name_repeats_all_its_tries():
    def main(ctx):
        for _ in range(9):
            with suppress(LookupError):
                ctx.step("poll", check)
                break

    handle = start(main)
    done.clear()
    assert finish(handle.fork("poll")) == "succeeded"
    assert done == ["checked"] * 4


def pay(name, token=None):
    if name == "cy":
        fail_once()
    done.append(name)


@pytest.mark.first_case
@pytest.mark.parametrize(
    "call",
    [
        lambda ctx, name, seller: ctx.step(name, pay, seller),
        lambda ctx, name, seller: ctx.step(name, pay, name=seller),
        lambda ctx, name, seller: ctx.step(name, partial(pay, seller)),
        lambda ctx, name, seller: ctx.step(name, pay, seller, object(), ignore_args=["token"]),
    ],
    ids=["position", "keyword", "partial", "ignored"],
)
def test_numbered_step_with_other_arguments_is_a_mismatch(call):
    def main(ctx):
        for number, seller in enumerate(one for one in ["ann", "bo", "cy", "di"] if one not in unpaid()):
            call(ctx, f"pay-{number}", seller)

    def unpaid():
        return done if programs.failures else ()

    handle = start(main)
    assert freezes(handle)
    assert "called step 'pay-0', but an earlier run passed a different value for 'name'" in last_error(handle)
    assert done == ["ann", "bo"]


def test_method_of_another_instance_is_a_mismatch():
    def main(ctx):
        ctx.step("key", Group(pk=len(done)).natural_key)
        do("moved")
        ctx.sleep("pause", 1)

    handle = start(main)
    assert freezes(handle)
    assert "different value for 'self'" in last_error(handle)


def test_failure_with_other_arguments_is_a_mismatch():
    def main(ctx):
        with suppress(ConnectionError):
            ctx.step("charge", charge, len(done))
        do("invoiced")
        ctx.sleep("pause", 1)

    assert freezes(start(main))


def test_ignored_argument_may_differ():
    def main(ctx):
        ctx.step("pay", pay, "ann", token=len(done), ignore_args=["token"])
        ctx.sleep("pause", 1)

    assert finish(start(main)) == "succeeded"
    assert done == ["ann"]


def test_unknown_ignored_parameter_is_rejected():
    deploy(lambda ctx: ctx.step("pay", pay, "ann", ignore_args=["tokn"])).enqueue()
    with pytest.raises(ValueError, match="unknown parameter 'tokn'"):
        drain(raise_failures=True)
    assert done == []


def test_call_without_arguments_writes_one_record():
    handle = start(lambda ctx: ctx.step("zero", int))
    assert [record.name for record in storage_for_client().storage.get_steps(handle.id)] == ["zero"]
