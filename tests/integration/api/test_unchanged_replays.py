"""``replay()`` agrees with a worker about a job whose runs differ although its code is the same."""

import asyncio
from contextlib import suppress

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import Cost, client, step
from django_belay.management.release_check import describe_difference
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import (
    deploy,
    do,
    do_in_retry,
    fail_once,
    freezes,
    reported,
    start,
)
from tests.integration.manual_worker import claim

pytestmark = pytest.mark.release

clock = programs.clock


def find_difference(handle):
    return describe_difference(client.replay(handle.id))


def list_differences(handle, clock):
    """Replay a job after each of its runs, until it succeeds without a divergence."""
    differences = []
    for signal in ("retry", "go", "stop"):
        differences.append(find_difference(handle))
        handle.signal(signal)
        clock.advance(60)
        drain()
    assert (handle.refresh().state, reported()) == ("succeeded", "")
    return differences


def waits(ctx):
    ctx.wait_signal("retry")
    ctx.wait_signal("go")
    ctx.wait_signal("stop")


def branches_on_attempt(ctx):
    do("first" if ctx.job.attempt == 1 else "later")
    waits(ctx)


def fails_in_first_attempt(ctx):
    if ctx.attempt == 1:
        raise ConnectionError
    do("charge")
    waits(ctx)


def names_step_after_attempt(ctx):
    ctx.step(f"token-{ctx.attempt}", list)
    if ctx.attempt < 3:
        raise ConnectionError
    ctx.wait_signal("stop")


def prepares_retry(ctx):
    if ctx.attempt > 1:
        ctx.step("reset", list)
    ctx.step("pack", list)
    do("charge")
    do_in_retry("ship")
    waits(ctx)


def refuse():
    raise ConnectionError


def catches(ctx, function=refuse):
    do("charge")
    with suppress(ConnectionError):
        ctx.step("notify", function)
    ctx.step("pack", list)
    waits(ctx)


def catches_once(ctx):
    catches(ctx, fail_once)


def falls_back(ctx, function=refuse):
    try:
        ctx.step("text", function)
    except ConnectionError:
        ctx.step("mail", list)
    waits(ctx)


def falls_back_once(ctx):
    falls_back(ctx, fail_once)


def catches_and_fails(ctx):
    with suppress(ConnectionError):
        ctx.step("notify", refuse)
    do("charge")
    do_in_retry("ship")
    waits(ctx)


def catches_in_a_step(ctx):
    step(name="outer")(lambda: catches(ctx))()


async def catches_in_async_code(ctx):
    with suppress(ConnectionError):
        await ctx.step("notify", refuse)
    await ctx.step("pack", list)
    await ctx.wait_signal("stop")


async def catches_in_tasks(ctx):
    await asyncio.gather(ctx.step("text", refuse), ctx.step("mail", list), return_exceptions=True)
    await ctx.step("pack", list)
    await ctx.wait_signal("stop")


@pytest.mark.parametrize(
    "function",
    [
        branches_on_attempt,
        fails_in_first_attempt,
        names_step_after_attempt,
        prepares_retry,
        catches,
        catches_once,
        falls_back,
        falls_back_once,
        catches_and_fails,
        catches_in_a_step,
        catches_in_async_code,
        catches_in_tasks,
    ],
)
def test_job_that_a_worker_finishes_is_accepted_after_each_run(function, clock):
    assert list_differences(start(function), clock) == [None] * 3


def test_replay_shows_the_attempt_of_the_next_run_or_else_of_the_last(clock):
    seen = []

    def function(ctx):
        seen.append(ctx.attempt)
        fail_once()
        ctx.wait_signal("go")

    handle = deploy(function).enqueue()
    for act in (lambda: clock.advance(60), lambda: handle.signal("go")):
        drain()
        client.replay(handle.id)
        act()
    drain()
    client.replay(handle.id)
    assert seen == [1, 2, 2, 2, 2, 2]


@pytest.mark.parametrize("give_up", [refuse, list], ids=["raises", "returns"])
def test_job_that_will_give_up_in_its_next_attempt_is_accepted(give_up):
    def function(ctx):
        if ctx.attempt == 2:
            return give_up()
        do("charge")
        return do_in_retry("ship")

    assert find_difference(start(function, max_attempts=2)) is None


def test_other_argument_in_the_next_attempt_is_a_difference_once_it_has_frozen_the_job():
    def function(ctx):
        do(ctx.attempt)
        fail_once()

    handle = start(function)
    assert find_difference(handle) is None
    assert freezes(handle)
    assert "a different value for 'what'" in find_difference(handle)


def test_change_to_the_attempt_that_is_waiting_is_a_difference(clock):
    def release(what):
        def function(ctx):
            do("pack")
            if ctx.attempt == 1:
                refuse()
            do(what)
            ctx.sleep("rest", 3600)

        return function

    handle = start(release("charge"))
    clock.advance(60)
    drain()
    deploy(release("refund"))
    assert "a different value for 'what'" in find_difference(handle)


@pytest.mark.parametrize(("name", "what"), [("wrap", "charge"), ("pack", "refund")])
def test_change_to_the_steps_of_a_failed_attempt_is_a_difference(name, what):
    def release(name, what):
        def function(ctx):
            ctx.step(f"token-{ctx.attempt}", list)
            ctx.step(name, list)
            do(what)
            fail_once()

        return function

    handle = start(release("pack", "charge"))
    deploy(release(name, what))
    assert find_difference(handle)


@pytest.mark.parametrize("function", [catches, catches_once])
def test_new_step_before_one_that_has_failed_is_a_difference(function):
    handle = start(function)
    handle.signal("retry")
    drain()
    deploy(lambda ctx: [do("charge"), ctx.step("new", list)])
    assert "It stopped at step 'new' without reaching" in find_difference(handle)


@pytest.mark.parametrize("is_caught", [False, True])
def test_failure_of_a_step_is_recorded_only_if_the_job_gets_past_it(is_caught):
    def function(ctx):
        with suppress(*[ConnectionError] * is_caught):
            ctx.step("notify", refuse)
        ctx.step("pack", list)

    assert [one.name for one in client.get_steps(start(function).id)] == [
        "$failed:notify",
        "pack",
    ] * is_caught


@step(cost=Cost(tokens=1))
def insert() -> None:
    Group.objects.create(name="seat")


def rolls_back(ctx):
    with transaction.atomic():
        insert()
        do("charge")
        do_in_retry("ship")
    waits(ctx)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("generations", [1, 2])
@pytest.mark.parametrize("function", [rolls_back, catches_and_fails])
def test_fork_that_keeps_the_steps_after_an_unrecorded_one(function, generations, clock):
    def main(ctx):
        ctx.step("greet", list)
        function(ctx)

    fork = start(main, max_attempts=1)
    for _ in range(generations):
        parent, fork = fork, fork.fork()
        if parent.refresh().state == "ready":
            parent.cancel()
    if function is rolls_back:  # Its marker also gives the step's position.
        deploy(rolls_back)
        assert client.replay(fork.id).unread == ["greet"]
        deploy(main)
    assert list_differences(fork, clock) == [None] * 3


@pytest.mark.django_db(transaction=True)
def test_fork_that_rolls_back_the_same_step_again():
    def function(ctx):
        with suppress(ConnectionError), transaction.atomic():
            insert()
            do("charge")
            refuse()
        waits(ctx)

    fork = start(function).fork(replace=True)
    drain()
    assert find_difference(fork) is None


def test_waiting_fork_that_has_yet_to_see_the_failure_of_a_child(clock):
    child = deploy(refuse, kind="programs.child", max_attempts=1)

    def function(ctx):
        ctx.call(child)

    original = deploy(function).enqueue()
    drain(limit=2)
    claim("default", now=clock.now())  # The fork waits for this run to stop.
    fork = original.fork(replace=True)
    drain()
    assert (fork.refresh().state, find_difference(fork)) == ("awaiting", None)


def in_transaction(context, call_next):
    with transaction.atomic():
        return call_next(context)


def test_marker_of_a_raised_step_does_not_replace_the_error_of_a_broken_transaction():
    def job(ctx):
        with suppress(ConnectionError):
            ctx.step("try", refuse)
        ctx.step("fall back", list)
        for _ in range(2):
            Group.objects.create(name="staff")

    with override_belay(MIDDLEWARE=[f"{__name__}.in_transaction"]):
        handle = start(job)
    assert handle.refresh().job.errors[0]["type"] == "django.db.utils.IntegrityError"
