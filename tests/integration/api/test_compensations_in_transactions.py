"""A compensation is discarded if a rollback has already undone its work, and kept if it has not."""

import itertools
from contextlib import suppress

import pytest
from django.contrib.auth.models import Group
from django.db import transaction
from django.db.models import Value
from django.db.models.functions import Concat

from django_belay import Cost, current_context, step
from django_belay.engine.durable.children.child_jobs import ChildJobs
from django_belay.engine.durable.history.steps import Steps
from django_belay.exceptions import LeaseLost
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import (
    cancel_frozen,
    cleanup_jobs,
    do,
    done,
    fail_once,
    finish,
    reported,
    start,
)

pytestmark = pytest.mark.release

clock = programs.clock
ids = itertools.count(1000)


@step
def reserve(name: str = "mine") -> int:
    return Group.objects.create(pk=next(ids), name=name).pk


@step
def release(pk: int) -> None:
    done.append(f"release {Group.objects.filter(pk=pk).values_list('name', flat=True).first()}")
    Group.objects.filter(pk=pk).delete()


@pytest.fixture(params=["error", "kill"])
def stop(request, monkeypatch):
    """Return a function that ends an attempt. A run that is killed records nothing about its open blocks."""

    def stop():
        if request.param == "error":
            raise ConnectionError
        killed.append(current_context().job)
        raise LeaseLost

    def record_block_result(steps, *args):
        if steps._run.job not in killed:
            original(steps, *args)

    killed, original = [], Steps.record_block_result
    monkeypatch.setattr(Steps, "record_block_result", record_block_result)
    return stop


def settle(handle, clock):
    for _ in range(3):
        drain(with_scheduled=True)
        clock.advance(3600)
    return finish(handle)


def abort(handle, clock):
    """Let a job fail, or cancel it if it is frozen."""
    if settle(handle, clock) == "paused":
        cancel_frozen(handle)


def test_rolled_back_try_is_replaced_by_the_committed_one(stop, clock):
    def main(ctx):
        with transaction.atomic():
            ctx.on_abort(release, reserve())
            if ctx.attempt == 1:
                stop()
        ctx.fail("no")

    assert (settle(start(main), clock), done, reported()) == ("failed", ["release mine"], "")


def test_discarded_compensation_is_reported_and_leaves_the_job_retriable(stop, clock):
    def main(ctx):
        with transaction.atomic():
            ctx.on_abort(release, reserve())
            stop()

    assert (settle(handle := start(main, max_attempts=1), clock), done, cleanup_jobs()) == ("failed", [], [])
    assert "'release' was discarded" in reported()
    assert handle.retry().done


@step
def charge_and_declare():
    current_context().on_abort(do, "refund")
    done.append("charge")


@pytest.mark.parametrize(
    "charge",
    [
        lambda ctx: [do("charge"), ctx.on_abort(do, "refund")],
        lambda ctx: [ctx.on_abort(do, "refund"), do("charge")],
        lambda ctx: [ctx.step("charge", lambda: done.append("charge")), ctx.on_abort(do, "refund")],
        lambda ctx: [do("charge"), fail_once(), ctx.on_abort(do, "refund")],
        lambda ctx: charge_and_declare(),
    ],
    ids=["after", "before", "named", "replayed", "inside"],
)
def test_call_of_an_api_is_still_compensated(charge, stop, clock):
    def main(ctx):
        with transaction.atomic():
            Group.objects.create(name="order")
            charge(ctx)
            stop()

    settle(handle := start(main, max_attempts=2), clock)
    cancel_frozen(handle)
    assert (done, reported()) == (["charge", "refund"], "")


def test_child_job_is_still_compensated(stop, clock, monkeypatch):
    monkeypatch.setattr(ChildJobs, "check_new", lambda *_: None)  # As in 1.5.

    def main(ctx):
        with transaction.atomic():
            ctx.spawn("child", programs.later, {"what": "charge"})
            ctx.on_abort(do, "refund")
            stop()

    settle(handle := start(main, max_attempts=1), clock)
    cancel_frozen(handle)
    assert (done, reported()) == (["charge", "refund"], "")


@pytest.mark.parametrize("attempts", [1, 2])
def test_mixed_block_is_reported_unless_it_commits_later(attempts, stop, clock):
    def main(ctx):
        with transaction.atomic():
            ctx.on_abort(release, reserve())
            ctx.on_abort(do, f"refund {do('charge')}")
            if ctx.attempt == 1:
                stop()
        ctx.fail("no")

    abort(start(main, max_attempts=attempts), clock)
    assert done == ["charge", "refund charge", "release None" if attempts == 1 else "release mine"]
    assert ("rolled back some steps" in reported()) == (attempts == 1)


def test_savepoint_is_judged_by_its_own_steps():
    def main(ctx):
        with transaction.atomic():
            ctx.on_abort(do, f"refund {do('charge')}")
            with suppress(ConnectionError), transaction.atomic():
                ctx.on_abort(release, reserve())
                raise ConnectionError
        ctx.fail("no")

    assert (finish(start(main)), done) == ("failed", ["charge", "refund charge"])


def test_earlier_transaction_of_the_same_function_does_not_count():
    @transaction.atomic
    def book(ctx, name):
        ctx.on_abort(release, reserve(name))
        do(name, flaky=name == "second")

    cancel_frozen(start(lambda ctx: [book(ctx, "first"), book(ctx, "second")], max_attempts=1))
    assert done == ["first", "release first"]


@pytest.mark.parametrize("options", [{"atomic": True}, {"atomic": False}])
def test_rolled_back_attempt_of_a_step_is_not_compensated(options):
    @step(max_attempts=2, backoff=[1], **options)
    def book():
        with transaction.atomic():
            current_context().on_abort(release, Group.objects.create(pk=next(ids), name="mine").pk)
            fail_once()

    finish(start(lambda ctx: [book(), ctx.fail("no")]))
    assert (done, reported()) == (["release mine"], "")


def test_transaction_that_the_job_retries_is_compensated_once():
    def main(ctx):
        for _ in range(2):
            with suppress(ConnectionError):
                with transaction.atomic():
                    ctx.on_abort(release, reserve())
                    fail_once()
                break
        ctx.wait_signal("go")
        ctx.fail("no")

    assert (finish(start(main)), done) == ("failed", ["release mine"])


def test_failing_commit_callback_is_not_a_rollback():
    def main(ctx):
        with transaction.atomic():
            transaction.on_commit(fail_once)
            ctx.on_abort(release, Group.objects.create(name="mine").pk)

    cancel_frozen(start(main, max_attempts=1))
    assert (done, reported()) == (["release mine"], "")


def test_worker_that_dies_directly_after_the_commit_keeps_the_compensation(clock, monkeypatch):
    def main(ctx):
        with transaction.atomic():
            ctx.on_abort(release, reserve())
        raise LeaseLost

    monkeypatch.setattr(Steps, "record_block_result", lambda *_: None)
    settle(handle := start(main, max_attempts=1), clock)
    cancel_frozen(handle)
    assert done == ["release mine"]


@pytest.mark.parametrize("attempts", [1, 2])
def test_withdrawal_is_rolled_back_too(attempts, stop, clock):
    def main(ctx):
        hold = ctx.on_abort(do, "undo")
        with transaction.atomic():
            reserve()
            hold.withdraw()
            if ctx.attempt == 1:
                stop()
        ctx.fail("no")

    abort(start(main, max_attempts=attempts), clock)
    assert done == (["undo"] if attempts == 1 else [])


def in_transaction(ctx, call_next):
    with transaction.atomic():
        return call_next(ctx)


def test_async_job_in_the_transaction_of_a_middleware():
    @step
    async def areserve() -> int:
        return (await Group.objects.acreate(name="mine")).pk

    async def main(ctx):
        await ctx.on_abort(release, await areserve())
        raise ConnectionError

    with override_belay(MIDDLEWARE=[f"{__name__}.in_transaction"]):
        assert (finish(start(main, max_attempts=1)), done) == ("failed", [])
    assert "was discarded" in reported()


def test_fork_keeps_only_the_committed_compensation():
    def main(ctx):
        with transaction.atomic():
            ctx.on_abort(release, reserve())
            fail_once()
        do("next")
        ctx.wait_signal("go")
        ctx.fail("no")

    original = start(main)
    drain(with_scheduled=True)
    fork = original.fork("do")
    original.cancel()
    assert (finish(fork), done, reported()) == ("failed", ["next", "next", "release mine"], "")


def test_fork_from_a_rolled_back_try_inherits_only_the_compensations_of_kept_steps():
    def main(ctx):
        do("charge")
        with transaction.atomic():
            ctx.on_abort(do, "refund")
            ctx.on_abort(release, reserve())
            reserve("second")
            fail_once()
        ctx.wait_signal("go")
        ctx.fail("no")

    original = start(main)
    drain(with_scheduled=True)
    Group.objects.update(name=Concat("name", Value(" of the original")))
    assert (finish(original.fork("reserve#3")), done, reported()) == (
        "failed",
        ["charge", "release mine"],
        "",
    )


@pytest.mark.parametrize("cost", [None, Cost(usd=1)])
def test_fork_keeps_the_earlier_steps_of_a_committed_block(cost):
    @step(cost=cost)
    def book() -> int:
        return Group.objects.create(name=next(ids)).pk

    def main(ctx):
        with transaction.atomic():
            ctx.on_abort(release, book())
            ctx.on_abort(release, book())
        ctx.wait_signal("go")

    original = start(main)
    fork = original.fork("book#2")
    drain()
    assert Group.objects.count() == 3
    original.cancel()
    fork.cancel()
    drain()
    assert Group.objects.count() == 0


def test_drain_interrupts_a_job_that_declares_in_transactions():
    @step(atomic=True)
    def book():
        current_context().on_abort(release, Group.objects.create(name="first").pk)

    def main(ctx):
        book()
        with transaction.atomic():
            ctx.on_abort(release, reserve("second"))
            ctx.on_abort(release, reserve("third")).withdraw()
        ctx.fail("no")

    handle = programs.deploy(main).enqueue()
    assert (finish(handle, interrupt=True), done) == ("failed", ["release second", "release first"])
