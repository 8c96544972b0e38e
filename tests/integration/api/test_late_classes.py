"""A recorded exception whose class is made at run time reaches its first handler, or the run is a mismatch."""

import asyncio
import gc
from contextlib import suppress
from functools import cached_property
from itertools import count

import pytest

from django_belay import current_context, step
from django_belay.exceptions import StepMismatch
from tests.integration.api import programs
from tests.integration.api.programs import ado, do, done, finish, start

clock = programs.clock
numbers = count()


class ClientError(Exception):
    seen = ()

    def __init_subclass__(cls):
        cls.seen = ("hook",)


class Sdk:
    """Makes its exception on first use, as botocore does."""

    @cached_property
    def Declined(self):
        return type(self.name, (self.base,), {"__module__": "paysdk"})

    def restart(self):
        del self.Declined
        gc.collect()


sdk = Sdk()


@pytest.fixture(autouse=True)
def new_sdk():
    sdk.__dict__ = {"name": f"Declined{next(numbers)}", "base": Exception}


def decline():
    raise sdk.Declined("no funds")


charge = step(max_attempts=1)(decline)


def choose(call):
    try:
        call()
    except sdk.Declined:
        return "declined"
    except Exception:
        return "outage"


def with_step(ctx):
    outcome = choose(charge)
    ctx.wait_signal("go")
    do(outcome)


def with_named_step(ctx):
    outcome = choose(lambda: ctx.step("charge", decline))
    ctx.wait_signal("go")
    do(outcome)


def uncaught(ctx):
    try:
        charge()
    except sdk.Declined:
        ctx.wait_signal("go")
    do("declined")


def after_finally(ctx):
    def charge_and_wait():
        try:
            charge()
        finally:
            ctx.wait_signal("go")

    do(choose(charge_and_wait))


@step
def pay():
    def charge_and_wait():
        try:
            charge()
        except Exception:
            current_context().wait_signal("go")
            raise

    return choose(charge_and_wait)


def inside_step(ctx):
    do(pay())


@step(max_attempts=1)
async def charge_async():
    decline()


async def in_group(ctx):
    outcome = "outage"
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(charge_async())
    except* sdk.Declined:
        outcome = "declined"
    except* Exception:
        pass
    await ctx.wait_signal("go")
    await ado(outcome)


every_program = pytest.mark.parametrize(
    "program", [with_step, with_named_step, uncaught, after_finally, inside_step, in_group]
)


@pytest.mark.first_case
@every_program
@pytest.mark.parametrize("keeps_old_class", [False, True])
def test_a_class_with_an_importable_base_reaches_its_handler(program, keeps_old_class):
    sdk.base = ClientError
    handle = start(program, max_attempts=1)
    old = [sdk.Declined] if keeps_old_class else []
    sdk.restart()
    assert (finish(handle), done) == ("succeeded", ["declined"])
    assert sdk.Declined not in old
    assert sdk.Declined.seen == ("hook",)


@pytest.mark.first_case
@every_program
@pytest.mark.parametrize("keeps_old_class", [False, True])
def test_otherwise_the_run_is_a_mismatch_and_the_next_one_has_the_class(program, keeps_old_class):
    handle = start(program)
    old = [sdk.Declined] if keeps_old_class else []
    sdk.restart()
    assert (finish(handle), done) == ("succeeded", ["declined"])
    assert sdk.Declined not in old
    [entry] = handle.job.errors
    assert f"loaded the class paysdk:{sdk.name} only after" in entry["error"]


def test_a_job_that_returns_after_the_wrong_handler_does_not_succeed():
    def renew(ctx):
        try:
            charge()
        except Exception as error:
            ctx.wait_signal("go")
            return isinstance(error, sdk.Declined)

    handle = start(renew, max_attempts=1)
    sdk.restart()
    with pytest.raises(StepMismatch):
        finish(handle)
    assert handle.refresh().state == "paused"


@step
def use_sdk():
    done.append(sdk.Declined.__module__)


@pytest.mark.parametrize("later", [lambda: do("paysdk"), use_sdk], ids=["unloaded", "loaded by a step"])
def test_a_class_that_no_handler_has_missed_stops_nothing(later):
    def renew(ctx):
        try:
            charge()
        except Exception:
            ctx.wait_signal("go")
            later()
        do("end")

    handle = start(renew, max_attempts=1)
    sdk.restart()
    assert (finish(handle), done) == ("succeeded", ["paysdk", "end"])


def define_class():
    class Declined(Exception):
        pass

    return Declined


def throw(cls):
    raise cls


async def throw_async(cls):
    raise cls


def in_a_loop(ctx, call):
    for number in range(3):
        cls = define_class()
        with suppress(cls):
            call(ctx, number, cls)
    ctx.wait_signal("go")


def loops_over_steps(ctx):
    in_a_loop(ctx, lambda ctx, number, cls: step(max_attempts=1)(throw)(cls))


def loops_over_named_steps(ctx):
    in_a_loop(ctx, lambda ctx, number, cls: ctx.step(f"charge {number}", throw, cls))


async def loops_over_async_steps(ctx):
    for number in range(4):
        cls = define_class()
        with suppress(cls):
            await (
                ctx.step(f"a{number}", throw_async, cls)
                if number % 2
                else step(max_attempts=1)(throw_async)(cls)
            )
    await ctx.wait_signal("go")


def keeps_its_errors(ctx):
    errors = []
    for number in range(3):
        cls = define_class()
        try:
            ctx.step(f"charge {number}", throw, cls)
        except cls as error:
            errors.append(error)
    ctx.wait_signal("go")


@pytest.mark.first_case
@pytest.mark.parametrize(
    "program", [loops_over_steps, loops_over_named_steps, loops_over_async_steps, keeps_its_errors]
)
def test_a_class_that_is_defined_again_after_its_handler_stops_nothing(program):
    assert finish(start(program, max_attempts=1)) == "succeeded"
