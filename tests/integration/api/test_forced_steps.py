"""After a retry by ID, steps are numbered past those of the exception handler."""

import asyncio
from dataclasses import asdict

import pytest

from django_belay import current_step, step
from django_belay.engine.durable import failures
from tests.integration.api import forced_retry_helpers, programs
from tests.integration.api.forced_retry_helpers import deliver, with_several_calls
from tests.integration.api.programs import (
    ado,
    do,
    done,
    fail_once,
    finish,
    freezes,
    last_error,
    reported,
    start,
)

clock, fail = programs.clock, forced_retry_helpers.fail


@pytest.mark.first_case
@pytest.mark.parametrize("where", ["job", "step"])
@with_several_calls
def test_steps_follow_the_handler(fail, where):
    def main(ctx):
        def body():
            deliver(fail_once, lambda: [step(name="mark")(lambda: do("error"))(), do("log")])
            do("done")
            ctx.sleep("pause", 1)
            do("end")

        step(body)() if where == "step" else body()

    assert (handle := fail(main)).retry().done
    assert (finish(handle, interrupt=where == "job"), done) == (
        "succeeded",
        ["prepare", "error", "log", "done", "end"],
    )
    assert (finish(handle.fork("do#5")), done[5:]) == ("succeeded", ["end"])


def test_enqueue_after_a_later_step_is_not_taken_for_the_handlers(fail):
    def main():
        deliver(handler=lambda: [programs.later.enqueue("sync"), do("error")])
        do("done")
        programs.later.enqueue("sync")

    (handle := fail(main)).retry()
    assert (finish(handle), done.count("sync")) == ("succeeded", 2)


@pytest.mark.parametrize("fail", ["released"], indirect=True)
def test_longer_handler_of_an_earlier_release_leads_to_a_fork(fail):
    handle = fail(lambda: [deliver(handler=lambda: [do("error"), do("log")]), do("done")])
    handle.retry()
    assert freezes(handle)
    assert "from 'do#2' instead, fork it" in last_error(handle)
    assert (finish(handle.fork("do#2")), done) == ("succeeded", ["prepare", "error", "log", "done"])


def test_same_call_after_the_handler_runs_again():
    (handle := start(lambda: [deliver(), do("error")])).retry()
    assert (finish(handle), done) == ("succeeded", ["prepare", "error", "error"])


@with_several_calls
def test_second_failure_does_not_repeat_a_refund(fail):
    def main(ctx):
        deliver(lambda: 1 / (ctx.attempt // 3), lambda: [do(ctx.attempt), do("refund")])
        do("done")

    (handle := fail(main)).retry()
    assert (finish(handle), handle.retry().done) == ("failed", True)
    assert (finish(handle), done) == ("succeeded", ["prepare", 1, "refund", 2, "done"])


@with_several_calls
def test_tasks_follow_the_handler(fail):
    async def ship(number):
        await ado(number)

    async def main(ctx):
        await asyncio.gather(ship(1), ship(2))
        try:
            fail_once()
        except ConnectionError:
            await ado(3)
            await ado(4)
            raise
        await asyncio.gather(ship(5), ship(6))
        await ctx.sleep("pause", 1)
        await ado(7)

    (handle := fail(main)).retry()
    assert (finish(handle), sorted(done)) == ("succeeded", [1, 2, 3, 4, 5, 6, 7])


def test_fallback_around_the_handler_is_replayed(fail):
    def main():
        do("first")
        try:
            raise KeyError
        except KeyError:
            deliver()
        do("done")

    (handle := fail(main)).retry()
    assert (finish(handle), done) == ("succeeded", ["first", "prepare", "error", "done"])


@step
def unlock():
    done.append(current_step().idempotency_key)


@step
async def unlock_async():
    done.append(current_step().idempotency_key)


@pytest.mark.first_case
@pytest.mark.parametrize("work", [fail_once, step(max_attempts=1)(fail_once)], ids=["plain", "step"])
@pytest.mark.parametrize("release", [unlock, step(name="outer")(lambda: unlock())], ids=["direct", "nested"])
def test_step_in_finally_runs_again_once_with_its_key(work, release):
    def main(ctx):
        do("prepare")
        try:
            work()
            do("more")
        finally:
            release()
        ctx.sleep("pause", 1)
        do("end")

    (handle := start(main)).retry()
    assert (finish(handle), done) == ("succeeded", ["prepare", done[1], "more", done[1], "end"])
    assert reported() == ""


@pytest.mark.parametrize("is_recorded", [True, False], ids=["step", "plain"])
def test_step_in_finally_inside_a_fallback_is_not_silently_skipped(is_recorded):
    def main():
        try:
            (step(name="primary", max_attempts=1) if is_recorded else lambda call: call)(lambda: 1 / 0)()
        except ZeroDivisionError:
            do("refund")
            try:
                fail_once()
            finally:
                do("unlock")

    (handle := start(main)).retry()
    assert (finish(handle), done) == ("succeeded", ["refund", "unlock", *["unlock"] * is_recorded])
    assert ("'do#2' was skipped" in reported(), "'do#1'" in reported()) == (not is_recorded, False)


def test_step_in_finally_runs_again_in_a_task():
    async def reindex():
        try:
            fail_once()
        finally:
            await unlock_async()

    async def main(ctx):
        await asyncio.gather(reindex())
        await ctx.sleep("pause", 1)

    (handle := start(main)).retry()
    assert (finish(handle), done) == ("succeeded", [done[0], done[0]])


def test_named_step_in_finally_runs_again_after_the_last_retry():
    def main(ctx):
        try:
            1 / (ctx.attempt // 3)
        finally:
            ctx.step("unlock", lambda: done.append(ctx.attempt))
        ctx.sleep("pause", 1)

    (handle := start(main)).retry()
    assert (finish(handle), handle.retry().done) == ("failed", True)
    assert (finish(handle), done) == ("succeeded", [1, 3])


@pytest.mark.parametrize("is_atomic", [True, False], ids=["atomic", "stopped by 2.0"])
def test_step_in_finally_that_cannot_run_again_is_reported(is_atomic, monkeypatch):
    if not is_atomic:
        monkeypatch.setattr(failures, "asdict", lambda handled: asdict(handled) | {"own_calls": None})

    def main():
        try:
            fail_once()
        finally:
            step(name="credit", atomic=is_atomic)(lambda: done.append("credit"))()

    (handle := start(main)).retry()
    assert (finish(handle), done) == ("succeeded", ["credit"])
    assert "'credit#1' was skipped" in reported()


def test_steps_before_the_handler_must_still_match():
    (handle := start(lambda ctx: [do("first"), do(ctx.attempt), deliver()])).retry()
    assert (freezes(handle), done) == (True, ["first", 1, "prepare", "error"])
    assert "different value" in last_error(handle)


def test_replayed_failure_runs_again():
    work = step(max_attempts=1)(fail_once)
    finish(handle := start(lambda ctx: deliver(work, lambda: ctx.sleep("pause", 1))))
    assert (handle.retry().done, finish(handle)) == (True, "succeeded")
