"""An undo that the job has called itself doesn't run again when the job is aborted."""

from contextlib import suppress
from decimal import Decimal

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import client, step
from django_belay.engine.durable.compensations import settlement
from django_belay.exceptions import Cancel, Unavailable
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import deploy, done, fail_once, finish, start

clock = programs.clock


@step(max_attempts=1, ignore_args="note")
def release(item, count=1, note=""):
    if note == "fails":
        raise ConnectionError
    if note == "writes":
        Group.objects.create()
    done.append(f"release {item} x{count}")


@step(undo=release)
def reserve(item, count=1):
    return item


@step
def void(result: Decimal):
    done.append(f"void {result}")


@step(undo=void)
def invoice(amount: int) -> Decimal:
    return Decimal(amount)


@step
def delete(group):
    Group.objects.filter(pk=group.pk).delete()
    done.append("delete")


@step(undo=delete)
def announce(group): ...


@step
def checkout():
    reserve("a")


def failed_release():
    with suppress(ConnectionError):
        release("a", note="fails")


@transaction.atomic
def rolled_back_release():
    release("a", note="writes")
    transaction.set_rollback(True)


def deleted_row():
    group = Group.objects.create()
    announce(group)
    delete(group)


A, B = "release a x1", "release b x1"
PROGRAMS = {
    "equal": (lambda: [reserve("a"), reserve("b"), release("a")], [A, B]),
    "defaults": (lambda: [reserve("a", 1), release(item="a", note="sold out")], [A]),
    "other arguments": (lambda: [reserve("a", 2), release("a")], [A, "release a x2"]),
    "only the latest": (lambda: [reserve("a"), reserve("b"), reserve("a"), release("a")], [A, B, A]),
    "each call": (lambda: [reserve("a"), reserve("a"), release("a"), release("a")], [A, A]),
    "only earlier work": (lambda: [release("a"), reserve("a")], [A, A]),
    "nested": (lambda: [checkout(), release("a")], [A]),
    "failed": (lambda: [reserve("a"), failed_release()], [A]),
    "rolled back": (lambda: [reserve("a"), rolled_back_release()], [A, A]),
    "result": (lambda: [void([invoice(5), invoice(6)][0])], ["void 5", "void 6"]),
    "deleted row": (deleted_row, ["delete"]),
}


@pytest.mark.first_case
@pytest.mark.parametrize(("work", "expected"), PROGRAMS.values(), ids=PROGRAMS)
def test_call_settles_the_latest_earlier_step_with_equal_arguments(work, expected):
    assert finish(start(lambda ctx: [work(), ctx.fail("sold out")])) == "failed"
    assert done == expected


@pytest.mark.parametrize("encrypted", [False, True])
def test_handler_that_raises_a_decision_again(encrypted, settings):
    settings.BELAY = {**settings.BELAY, "ENCRYPTION_KEYS": [b"k" * 32]}

    def main():
        reserve("a")
        try:
            raise LookupError
        except LookupError:
            release("a")
            raise

    assert (finish(start(main, give_up_on=LookupError, encrypted=encrypted)), done) == ("failed", [A])


WAITS = {
    "nothing": lambda ctx: None,
    "sleep": lambda ctx: ctx.sleep("grace", 60),
    "child": lambda ctx: ctx.call(programs.later, "told"),
    "signal": lambda ctx: ctx.wait_signal("approved"),
}


@pytest.mark.first_case
@pytest.mark.parametrize("wait", WAITS)
def test_handler_of_a_job_that_is_cancelled_while_it_waits(wait):
    def main(ctx):
        reserve("a")
        reserve("b")
        try:
            ctx.wait_signal("paid")
        except Cancel:
            WAITS[wait](ctx)
            release("a")
            raise

    handle = start(main)
    handle.cancel()
    drain()
    if wait == "signal":
        assert not done
        handle.signal("approved")
    drain(with_scheduled=wait == "sleep")
    assert [one for one in done if one != "told"] == [A, B]


def test_undos_run_once_the_waiting_handlers_are_cancelled(clock):
    def main(ctx):
        reserve("a")
        try:
            ctx.wait_signal("paid")
        finally:
            ctx.wait_signal("approved")

    start(main).cancel()
    drain()
    assert not done
    client.cancel(min(job.id for job in programs.cleanup_jobs()))
    clock.advance(30)
    drain()
    assert done == [A]


def test_interrupted_cleanup_does_not_count_a_call_twice(monkeypatch):
    def match(*args):
        yield from original(*args)
        try:
            fail_once()
        except ConnectionError:
            raise Unavailable("The storage is away.") from None

    original = settlement._match
    monkeypatch.setattr(settlement, "_match", match)
    handle = deploy(lambda ctx: [reserve("a"), reserve("a"), release("a"), ctx.fail("sold out")]).enqueue()
    assert (finish(handle, raise_failures=False), done) == ("failed", [A, A])


@pytest.mark.first_case
@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize(
    ("handler", "is_refused"),
    [
        (lambda: release("a"), True),
        (lambda: release("a", count=2), True),
        (lambda: step(name="give_back")(lambda: release("a"))(), True),
        (lambda: void(Decimal(5)), False),
        (lambda: void(invoice(5)), False),
    ],
    ids=["equal", "other arguments", "nested", "other step", "its own work"],
)
def test_failed_call_cannot_run_again_after_its_handler_has_called_an_undo(handler, is_refused, is_recorded):
    def main():
        reserve("a")
        try:
            programs.do_in_retry("packed") if is_recorded else fail_once()
        except ConnectionError:
            handler()
            raise
        programs.do("shipped")

    handle = start(main)
    assert (handle.refresh().state, bool(handle.retry())) == ("paused", not is_refused)
    drain()
    assert ("shipped" in done) != is_refused


def test_handlers_get_a_signal_that_is_sent_to_their_cleanup_job():
    def main(ctx):
        try:
            ctx.wait_signal("paid")
        finally:
            done.append(ctx.wait_signal("approved"))

    start(main).cancel()
    drain()
    [cleanup] = programs.cleanup_jobs()
    cleanup.signal("approved", "yes")
    drain(limit=5)
    assert done == ["yes"]
