"""Work is undone when a job is aborted, and undone work is not continued."""

import asyncio
import itertools
from decimal import Decimal

import pytest
from django.contrib.auth.models import Group

from django_belay import Budget, Cost, bulk, client, current_context, step
from django_belay.db import storage_for_client
from django_belay.exceptions import Cancel, InvalidInput, LeaseLost, ReplayDiverged, Timeout
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import (
    ado,
    cancel_frozen,
    cleanup_jobs,
    do,
    do_in_retry,
    done,
    fail_once,
    finish,
    freezes,
    last_error,
    later,
    reported,
    start,
)

clock = programs.clock


@step(cost=Cost(usd=1))
def refund(amount: Decimal) -> None:
    done.append(amount)


def trip(ctx):
    ctx.on_abort(do, f"undo {do('flight')}")
    ctx.on_abort(ado, f"undo {do('hotel')}")
    ctx.on_abort(do, "withdrawn").withdraw()


def throw(error):
    raise error


UNDONE = ["flight", "hotel", "undo hotel", "undo flight"]
ENDINGS = {
    "error": lambda ctx: 1 / 0,
    "fail": lambda ctx: ctx.fail("no"),
    "cancel": lambda ctx: ctx.cancel("no"),
    "timeout": lambda ctx: throw(Timeout),
    "kill": lambda ctx: throw(LeaseLost),
}


@pytest.mark.first_case
@pytest.mark.parametrize("ending", ENDINGS)
def test_compensations_run_newest_first_and_without_a_replay(ending, clock):
    runs = []
    handle = start(lambda ctx: [runs.append(1), trip(ctx), ENDINGS[ending](ctx)], max_attempts=1)
    clock.advance(3600)
    if ending in ("fail", "cancel"):
        assert finish(handle) == ("cancelled" if ending == "cancel" else "failed")
    else:
        cancel_frozen(handle)
    assert (done, runs) == (UNDONE, [1])
    assert [one.state for one in cleanup_jobs()] == ["succeeded"]
    assert not handle.retry().done
    with pytest.raises(InvalidInput, match="undone"):
        handle.fork()


def test_job_with_compensations_is_retried():
    assert finish(start(lambda ctx: [trip(ctx), fail_once()])) == "succeeded"
    assert (done, cleanup_jobs()) == (["flight", "hotel"], [])


def test_parked_async_job_is_compensated_beside_its_finally_block():
    async def main(ctx):
        await ctx.on_abort(do, "undo")
        await (await ctx.on_abort(do, "withdrawn")).awithdraw()
        try:
            await ctx.wait_signal("paid")
        finally:
            await ado("finally")

    (handle := start(main)).cancel()
    assert (finish(handle, interrupt=True), sorted(done)) == ("cancelled", ["finally", "undo"])


def test_step_during_which_the_job_is_cancelled_is_compensated():
    def undo_later(ctx, booking):
        ctx.on_abort(do, booking)

    def main(ctx):
        booking = ctx.step("book", lambda: client.cancel(ctx.id) and 7)
        undo_later(ctx, booking)
        do("ship")

    assert (finish(start(main)), done) == ("cancelled", [7])


def test_each_attempt_of_a_step_can_declare_its_own_compensation():
    bookings = itertools.count()

    @step(max_attempts=2, backoff=[1])
    def book():
        current_context().on_abort(do, next(bookings))
        raise ConnectionError

    cancel_frozen(start(lambda: book(), max_attempts=1))
    assert done == [1, 0]


def test_drain_interrupts_a_step_that_declares_a_new_compensation_in_each_run():
    bookings = iter(range(9))

    @step
    def book():
        current_context().on_abort(do, next(bookings))

    assert finish(programs.deploy(lambda: book()).enqueue(), interrupt=True) == "succeeded"


def test_changed_arguments_freeze_the_job_and_are_not_compensated_twice():
    handle = start(lambda ctx: [ctx.on_abort(do, ctx.attempt), 1 / 0])
    assert freezes(handle)
    assert "other arguments to ctx.on_abort()" in last_error(handle)
    cancel_frozen(handle)
    assert done == [1]


def test_compensation_is_retried_although_its_job_had_one_attempt():
    def main(ctx):
        ctx.on_abort(do_in_retry, "a")
        ctx.on_abort(do, "b")
        raise ConnectionError

    finish(start(main, max_attempts=1, give_up_on=ConnectionError))
    assert done == ["b", "a"]


def test_job_that_withdrew_everything_can_be_retried():
    handle = start(lambda ctx: [ctx.on_abort(do, "undo").withdraw(), fail_once()], max_attempts=1)
    assert handle.retry().done
    assert (finish(handle), done, cleanup_jobs()) == ("succeeded", [], [])


def test_retry_before_the_compensations_start_resumes_the_job():
    (handle := start(lambda ctx: [trip(ctx), ctx.wait_signal("paid")])).cancel()
    drain("another queue")  # This only enqueues the cleanup job.
    assert handle.retry().done
    assert (finish(handle), done) == ("awaiting", UNDONE[:2])
    handle.cancel()
    assert (finish(handle), done) == ("cancelled", UNDONE)


@step
def remove(
    group: Group, others: list[Group] = (), note: Group | None = None, amount: Decimal = Decimal(0)
) -> None:
    done.append((group.name, [other.name for other in others], note, amount))
    group.delete()


@step
def remove_untyped(group):
    done.append(group.name)


@pytest.mark.first_case
@override_belay(ENCRYPTION_KEYS=[b"k" * 32])
@pytest.mark.parametrize("encrypted", [False, True])
def test_saved_instances_are_loaded_when_the_compensation_runs(encrypted):
    first, second = (Group.objects.create(name=name) for name in "ab")

    def main(ctx):
        ctx.on_abort(remove_untyped, second)
        ctx.on_abort(do_in_retry, "flaky")  # Its retry replays the call that has deleted its row.
        ctx.on_abort(remove, first, [second], note=None, amount=Decimal("1.5"))
        ctx.wait_signal("go")
        ctx.fail("no")

    handle = start(main, encrypted=encrypted)
    Group.objects.filter(pk=second.pk).update(name="renamed")
    finish(handle)
    assert (done, reported()) == ([("a", ["renamed"], None, Decimal("1.5")), "flaky", "renamed"], "")
    assert [one.state for one in cleanup_jobs()] == ["succeeded"]


def test_unsaved_instance_is_rejected():
    assert "remove.group: an unsaved auth.Group" in last_error(
        start(lambda ctx: ctx.on_abort(remove, Group()))
    )


@override_belay(ENCRYPTION_KEYS=[b"k" * 32])
def test_arguments_keep_their_types_and_are_encrypted_with_the_input():
    handle = start(lambda ctx: [ctx.on_abort(refund, Decimal("123.45")), ctx.fail("no")], encrypted=True)
    assert (done, reported()) == ([Decimal("123.45")], "")
    assert not [one for one in storage_for_client().storage.get_steps(handle.id) if b"123.45" in one.value]


def test_compensations_stay_within_the_budget():
    def main(ctx):
        for amount in range(4):
            ctx.on_abort(refund, Decimal(amount))
        refund(Decimal(9))
        ctx.fail("no")

    start(main, budget=Budget(usd=2))
    [cleanup] = cleanup_jobs()
    assert (done, last_error(cleanup)) == ([9, 3, 2], "budget_exceeded")
    cleanup.retry(budget=Budget(usd=9))
    drain()
    assert done == [9, 3, 2, 1, 0]


@pytest.mark.parametrize("function", [print, None, later, step(lambda: None)])
def test_function_that_another_worker_cannot_find_is_rejected(function):
    assert "Pass a @step function" in last_error(start(lambda ctx: ctx.on_abort(function)))


def test_job_with_compensations_cannot_continue_as_new():
    assert "withdraw" in last_error(start(lambda ctx: [trip(ctx), ctx.continue_as_new()]))


@pytest.mark.first_case
@pytest.mark.parametrize("source", [fail_once, step(max_attempts=1)(fail_once)], ids=["plain code", "step"])
@pytest.mark.parametrize("ending", ["raise", "raise from", "raise another", "fail"])
def test_refunded_order_is_not_shipped(source, ending):
    def main(ctx):
        do("charge")
        try:
            source()
            done.append("ship")
        except (ConnectionError, Cancel) as error:
            ctx.step("log", list)
            do("refund")
            if ending == "fail":
                ctx.fail("no")
            if ending == "raise another":
                raise ValueError from None
            if ending == "raise from":
                raise ValueError from error
            raise

    handle = start(main)
    assert (finish(handle), done) == ("failed", ["charge", "refund"])
    [retried] = bulk.retry(bulk.where(kind=handle.job.kind))
    # A recorded failure stands, so that retry is harmless.
    assert retried.done == (ending == "raise another" and source is not fail_once)
    assert (finish(handle), done) == ("failed", ["charge", "refund"])
    assert (finish(handle.fork("do#1")), done[2:]) == ("succeeded", ["charge", "ship"])


def test_failed_step_of_a_fallback_is_retried():
    @step(give_up_on=Group.DoesNotExist)
    def find():
        Group.objects.get()

    def main():
        do("first")
        try:
            find()
        except Group.DoesNotExist:
            do("create")
            do_in_retry("notify")

    assert (finish(start(main)), done, reported()) == ("succeeded", ["first", "create", "notify"], "")


def test_job_is_not_retried_after_a_step_in_finally():
    def main():
        do("lock")
        try:
            fail_once()
        finally:
            do("unlock")

    handle = start(main)
    assert (finish(handle), handle.job.attempt, done, reported()) == ("failed", 1, ["lock", "unlock"], "")


def book(ctx):
    do("book")
    try:
        ctx.wait_signal("paid")
    except Cancel:
        do("release")
        raise


async def abook(ctx):
    await ado("book")
    try:
        await asyncio.gather(ctx.wait_signal("paid"), ctx.wait_signal("packed"))
    except Cancel:
        await ado("release")
        raise


def book_with_enqueue(ctx):
    do("book")
    try:
        ctx.wait_signal("paid")
    finally:
        later.enqueue("release")


def book_with_snooze(ctx):
    do("book")
    try:
        ctx.snooze(5)
    finally:
        do("release")


TABLE = {"sync": book, "async": abook}


async def dispatch(ctx):
    await TABLE["async"](ctx)


@pytest.mark.first_case
@pytest.mark.parametrize(
    "function",
    [
        lambda ctx: TABLE["sync"](ctx),
        lambda ctx: ctx.step("outer", lambda: TABLE["sync"](ctx)),
        dispatch,
        book_with_enqueue,
        book_with_snooze,
    ],
)
def test_cleanup_is_found_on_the_stack_of_the_wait(function):
    (handle := start(function)).cancel()
    assert (finish(handle, limit=9), done, reported()) == ("cancelled", ["book", "release"], "")


def test_cleanup_that_a_guard_skips_is_frozen():
    start(lambda ctx: done or book(ctx)).cancel()
    with pytest.raises(ReplayDiverged, match="cleanup did not reach 'do#1'"):
        drain(with_scheduled=True)
    assert [one.state for one in cleanup_jobs()] == ["paused"]


@pytest.mark.parametrize("error", [ConnectionError, LeaseLost])
def test_cleanup_job_does_no_forward_work(error, clock):
    errors = [error]

    def main():
        try:
            do("book")
            if errors:
                raise errors.pop()
            done.append("ship")
        except Cancel:
            do("release")
            raise

    (handle := start(main)).cancel()
    clock.advance(3600)
    assert (finish(handle), done) == ("cancelled", ["book", "release"])
    [cleanup] = cleanup_jobs()
    assert cleanup.state == "failed"
    assert "cancelled in the code after 'do#1'" in last_error(cleanup)


def test_compensation_that_is_never_awaited_fails_the_job_before_it_parks():
    async def main(ctx):
        ctx.on_abort(do, "undo")
        await ctx.wait_signal("go")

    assert "never awaited" in last_error(start(main))
