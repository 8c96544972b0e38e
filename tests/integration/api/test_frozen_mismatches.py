"""A job whose code doesn't match its history is frozen, and nothing is undone."""

import asyncio
import contextlib
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_belay import Workflow, approvals, client, current_context, job, step
from django_belay.contract.outcome import MISMATCH_SCOPE, Frozen
from django_belay.engine.durable.children.child_jobs import ChildJobs
from django_belay.engine.durable.history.step_records import StepRecords
from django_belay.exceptions import Cancel, InvalidInput, ReplayDiverged, SpawnChanged, StepMismatch
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.frozen_mismatches_helpers import (
    break_job,
    buy,
    changed,
    charge,
    refund,
    run_all,
    screen,
)
from tests.integration.api.programs import ado, cleanup_jobs, deploy, do, done, fail_once, later, start

clock = programs.clock


def belay_jobs(*arguments):
    call_command("belay_jobs", *map(str, arguments), stdout=(out := StringIO()), stderr=out)
    return out.getvalue()


def roll_back(handle, old=buy, **options):
    deploy(old, **options)
    belay_jobs("unfreeze", "--auto-frozen")
    assert run_all() == []
    return handle.refresh().state


def refunds_in_handler(ctx):
    try:
        changed(ctx)
    except Exception:
        refund()
        raise


def refunds_in_finally(ctx):
    try:
        changed(ctx)
    finally:
        refund()


def enqueues_in_handler(ctx):
    try:
        changed(ctx)
    except Exception:
        later.enqueue("refund")
        raise


def handled_by(handler):
    def function(ctx):
        try:
            changed(ctx)
        except Exception:
            handler(ctx)

    return function


def throw(error):
    raise error


CHANGES = {
    "added step": changed,
    "removed step": lambda ctx: [ctx.wait_signal("go"), do("ship")],
    "early return": lambda ctx: None,
    "other wait": lambda ctx: ctx.wait_signal("other"),
    "except": refunds_in_handler,
    "finally": refunds_in_finally,
    "enqueue in except": enqueues_in_handler,
    "swallowed": handled_by(lambda ctx: None),
    "fallback": handled_by(lambda ctx: ctx.step("refund", lambda: done.append("refund"))),
    "child job": handled_by(lambda ctx: ctx.call(later, what="refund")),
    "ctx.fail()": handled_by(lambda ctx: ctx.fail("no")),
    "ctx.cancel()": handled_by(lambda ctx: ctx.cancel("no")),
    "other error": handled_by(lambda ctx: throw(ExceptionGroup("", [ValueError()]))),
}


@pytest.mark.first_case
@pytest.mark.parametrize("change", CHANGES)
def test_rollback_saves_the_order(change):
    handle = break_job(new=CHANGES[change])
    assert (handle.state, done, cleanup_jobs()) == ("paused", ["charge"], [])
    assert (roll_back(handle), done) == ("succeeded", ["charge", "ship"])


@pytest.mark.first_case
@pytest.mark.parametrize("form", ["@step", "ctx.step", "approval"])
def test_mismatch_of_arguments_names_ignore_args_where_that_rescues_the_job(form):
    def ask(prompt):
        done.append(prompt)

    def release(prompt, **options):
        def main(ctx):
            if form == "approval":
                approvals.request(prompt)
            elif form == "@step":
                step(**options)(ask)(prompt)
            else:
                ctx.step("ask", ask, prompt, **options)
            ctx.wait_signal("go")

        return main

    handle = start(release("Summarize."))
    deploy(release("Shorten."))
    if form == "approval":
        approvals.approve(handle.id, by="ann")
    assert programs.freezes(handle)
    is_advised = "ignore_args. The step then returns its recorded result" in programs.last_error(handle)
    assert is_advised == (form != "approval")
    if is_advised:
        deploy(release("Shorten.", ignore_args=["prompt"]))
        handle.unfreeze()
        assert (programs.finish(handle), done) == ("succeeded", ["Summarize."])


def test_mismatch_inside_a_handler_does_not_stop_the_job_for_good():
    def define(first):
        def function(ctx):
            try:
                raise LookupError
            except LookupError:
                do("fallback")
                do(first)
                ctx.wait_signal("go")
            do("ship")

        return function

    handle = break_job(define("charge"), define("changed"))
    assert handle.state == "paused"
    assert (roll_back(handle, define("charge")), done) == ("succeeded", ["fallback", "charge", "ship"])


@pytest.mark.first_case
@pytest.mark.parametrize(
    "options", [{"max_attempts": 1}, {"give_up_on": [Exception]}, {"retry_on": [OSError]}]
)
def test_first_mismatch_freezes_a_job_that_has_no_retry(options):
    handle = break_job(**options)
    assert (handle.state, len(handle.job.errors)) == ("paused", 1)
    assert handle.unfreeze().state == "ready"
    assert (roll_back(handle, **options), done) == ("succeeded", ["charge", "ship"])


def test_mismatch_is_retried_first_because_another_worker_may_have_the_right_code():
    handle = start(buy)
    deploy(changed)
    handle.signal("go")
    assert drain().counts == {"retry": 1}
    assert roll_back(handle) == "succeeded"


def test_mismatches_leave_the_job_the_attempts_that_it_had():
    def flaky(ctx):
        charge()
        fail_once("before")
        ctx.wait_signal("go")
        fail_once("after")

    handle = deploy(flaky).enqueue()
    run_all()
    deploy(changed)
    handle.signal("go")
    for errors in (3, 5):
        run_all()
        row = handle.refresh().job
        assert (row.state, row.max_attempts - row.attempt, len(row.errors)) == ("paused", 2, errors)
        handle.unfreeze()
    assert (roll_back(handle, flaky), done) == ("succeeded", ["charge"])
    assert handle.job.attempt == handle.job.max_attempts


def test_error_after_a_rollback_does_not_find_the_attempts_spent(clock):
    handle = start(buy)
    deploy(changed)
    handle.signal("go")
    assert drain(with_scheduled=True, limit=2).counts == {"retry": 2}
    assert (roll_back(handle, lambda ctx: [buy(ctx), fail_once()]), done) == ("succeeded", ["charge", "ship"])


@pytest.mark.release
def test_job_with_more_attempts_than_stored_errors_is_frozen():
    assert break_job(max_attempts=55).state == "paused"


def test_exception_after_the_recorded_calls_is_an_accident():
    handle = break_job(new=lambda ctx: [buy(ctx), 1 / 0])
    assert (handle.state, done) == ("paused", ["charge", "ship"])
    assert handle.job.errors[-1]["accident"] is True


def reads_missing_setting(ctx):
    throw(AttributeError())


def misreads_result(ctx):
    charge()["id"]


@pytest.mark.parametrize("new", [reads_missing_setting, misreads_result])
def test_release_that_raises_before_the_recorded_calls_is_a_mismatch(new):
    handle = break_job(new=new)
    assert (handle.state, done) == ("paused", ["charge"])
    assert "accident" not in handle.job.errors[-1]
    assert (roll_back(handle), done) == ("succeeded", ["charge", "ship"])


def test_error_that_the_job_gives_up_on_is_a_real_failure():
    handle = break_job(new=reads_missing_setting, give_up_on=AttributeError)
    assert (handle.state, done) == ("failed", ["charge", "refund"])


def test_exception_beside_a_task_that_got_further_is_a_real_failure():
    async def function(ctx):
        async def reject():
            if ctx.attempt == 1:
                await shipped.wait()
            raise LookupError

        async def ship():
            if ctx.attempt > 1:
                await shipped.wait()  # This time, the other task fails first.
            await ado("ship")
            shipped.set()

        shipped = asyncio.Event()
        await asyncio.gather(reject(), ship())

    handle = deploy(function).enqueue()
    assert (run_all(), handle.refresh().state) == ([], "failed")


@pytest.mark.parametrize(("new", "error"), [(changed, StepMismatch), (lambda ctx: None, ReplayDiverged)])
def test_drain_raises_the_error_that_froze_a_job(new, error):
    handle = start(buy, max_attempts=1)
    deploy(new)
    handle.signal("go")
    with pytest.raises(error):
        drain()
    assert handle.refresh().state == "paused"


def test_on_failure_does_not_run():
    @job(kind="programs.failed")
    def failed(job_id):
        done.append("on_failure")

    assert (break_job(on_failure=failed).state, done) == ("paused", ["charge"])


def test_job_keeps_its_key_its_turn_and_its_signals(clock):
    options = {"unique": True, "serial": True}
    handle = break_job(**options)
    clock.advance(400 * 86_400)
    assert deploy(buy, **options).enqueue().id == handle.id
    assert run_all() == []
    assert (roll_back(handle, **options), done) == ("succeeded", ["charge", "ship"])


def test_parent_keeps_waiting():
    child = deploy(buy)
    parent = start(lambda ctx: ctx.call(child), kind="programs.parent")
    [handle] = client.list_jobs(kind="programs.main")
    deploy(changed)
    handle.signal("go")
    run_all()
    assert (handle.refresh().state, parent.refresh().state) == ("paused", "awaiting")
    assert (roll_back(handle), parent.refresh().state) == ("succeeded", "succeeded")


def test_cancelling_runs_the_stored_compensations():
    handle = break_job()
    handle.cancel()
    assert (run_all(), handle.refresh().state, done) == ([], "cancelled", ["charge", "refund"])


def test_pending_cancellation_wins():
    def cancelled(ctx):
        client.cancel(ctx.id, reason="changed my mind")
        changed(ctx)

    handle = break_job(new=cancelled, max_attempts=1)
    assert (handle.state, done) == ("cancelled", ["charge", "refund"])
    assert handle.job.errors[-1]["reason"] == "changed my mind"


@pytest.mark.release
def test_command_resumes_only_the_jobs_that_a_mismatch_froze():
    by_operator = start(buy, kind="programs.other")
    by_operator.freeze()
    frozen_again, other_kind, handle = break_job(), break_job(kind="programs.second"), break_job()
    frozen_again.unfreeze()
    frozen_again.freeze()
    for options, resumed in (["--kind", "programs.main"], handle), ([], other_kind):
        output = belay_jobs("unfreeze", "--auto-frozen", *options)
        assert output == f"Job {resumed.id}: unfreeze done\n1 done, 0 skipped\n"
    assert [one.refresh().state for one in (by_operator, frozen_again)] == ["paused", "paused"]


def test_mismatch_in_a_step_with_retries_and_a_fallback():
    def define(inner):
        @step(name="checkout", max_attempts=3, backoff=[1])
        def checkout():
            inner(current_context())

        def function(ctx):
            try:
                checkout()
            except Exception:
                do("fallback")

        return function

    handle = break_job(define(buy), define(changed))
    assert (handle.state, done) == ("paused", ["charge"])
    assert (roll_back(handle, define(buy)), done) == ("succeeded", ["charge", "ship"])


def test_mismatch_in_a_branch_of_a_race():
    def define(inner):
        return lambda ctx: ctx.first(order=lambda: inner(ctx), timeout=lambda: ctx.wait_signal("never"))

    handle = break_job(define(buy), define(changed))
    assert (handle.state, done) == ("paused", ["charge"])
    assert (roll_back(handle, define(buy)), done) == ("succeeded", ["charge", "ship"])


async def in_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


async def ignoring_errors(*coroutines):
    await asyncio.gather(*coroutines, return_exceptions=True)


@pytest.mark.first_case
@pytest.mark.parametrize("together", [in_group, ignoring_errors])
def test_mismatch_in_a_concurrent_task(together):
    def define(first):
        async def function(ctx):
            async def book(what, argument):
                await ado(argument)
                await ctx.wait_signal("go", newer=False)
                await ado(f"confirm {what}")

            await ctx.on_abort(refund)
            with contextlib.suppress(Exception):
                await together(book("flight", first), book("hotel", "hotel"))
            await ado("end")

        return function

    handle = break_job(define("flight"), define("train"))
    assert handle.state == "paused"
    assert roll_back(handle, define("flight")) == "succeeded"
    assert sorted(done) == ["confirm flight", "confirm hotel", "end", "flight", "hotel"]


def test_recorded_value_that_no_longer_decodes():
    def define(annotation):
        def quote():
            return "a secret"

        quote.__annotations__["return"] = annotation
        quote = step(name="quote")(quote)
        return lambda ctx: [quote(), buy(ctx)]

    handle = break_job(define(str), define(int))
    assert (handle.state, done) == ("paused", ["charge"])
    assert handle.job.errors[-1]["difference"] == (
        "It called step 'quote#1', but its recorded value does not match its return annotation."
    )
    assert roll_back(handle, define(str)) == "succeeded"


@job(kind="frozen.untyped")
def returns_nothing() -> int:
    return None


@pytest.mark.parametrize(("handled", "state"), [(InvalidInput, "succeeded"), ((), "paused")])
def test_invalid_result_of_a_call_freezes_only_a_job_that_does_not_handle_it(handled, state):
    def parent(ctx):
        try:
            ctx.call(returns_nothing)
        except handled:
            do("fallback")

    handle = deploy(parent).enqueue()
    run_all()
    assert handle.refresh().state == state


def test_arguments_that_no_longer_decode_freeze_only_a_job_that_has_started():
    started = start(buy)
    new = deploy(buy).enqueue()
    deploy(lambda ctx, currency: buy(ctx))
    started.signal("go")
    assert [type(error) for error in run_all()] == [InvalidInput]
    assert (started.refresh().state, new.refresh().state, done) == ("paused", "failed", ["charge"])
    assert roll_back(started) == "succeeded"


def test_cleanup_job_is_frozen():
    def define(inner):
        def function(ctx):
            try:
                inner()
                ctx.wait_signal("go")
            except Cancel:
                do("release")
                raise

        return function

    handle = start(define(lambda: do("book")))
    deploy(define(screen))
    handle.cancel()
    run_all()
    [cleanup] = cleanup_jobs()
    assert (cleanup.state, done) == ("paused", ["book"])
    assert (roll_back(cleanup, define(lambda: do("book"))), done) == ("succeeded", ["book", "release"])


@pytest.mark.release
def test_compensation_that_was_removed_waits_for_the_rollback(monkeypatch):
    handle = start(buy)
    handle.cancel()
    with monkeypatch.context() as patch:
        patch.setattr("django_belay.engine.caller.known_steps.find_step", lambda *_: None)
        run_all()
    [cleanup] = cleanup_jobs()
    assert (cleanup.state, done) == ("paused", ["charge"])
    assert (roll_back(cleanup), done) == ("succeeded", ["charge", "refund"])


def wrap_errors(ctx, call_next):
    try:
        return call_next(ctx)
    except Exception as error:
        raise RuntimeError("The job failed.") from error


def test_middleware_that_wraps_errors():
    with override_belay(MIDDLEWARE=[f"{__name__}.wrap_errors"]):
        assert (break_job().state, done) == ("paused", ["charge"])


def list_problems():
    wait_for_index()
    return [problem for problem in find_problems() if problem.key not in ("no-workers", "index")]


@pytest.mark.postgres
def test_problems_search_only_the_queues_that_have_frozen_jobs():
    def list_searches():
        with CaptureQueriesContext(connection) as queries:
            find_problems()
        return [query["sql"] for query in queries if MISMATCH_SCOPE in query["sql"]]

    start(buy, kind="programs.second")
    assert list_searches() == []
    break_job(queue="mail")
    assert {"\"queue\" IN ('mail')" in sql for sql in list_searches()} == {True}


@pytest.mark.release
def test_problems_are_grouped_by_kind_and_difference_and_end_with_the_freeze():
    break_job(), break_job(), break_job(new=lambda ctx: None), break_job(kind="programs.second")
    problems = list_problems()
    assert len({problem.key for problem in problems}) == len(problems) == 3
    assert problems[0].text == (
        "2 programs.main jobs are frozen because their code doesn't match their step history. "
        "It called step 'screen#1', but an earlier run called 'charge#1' at this point. "
        "Roll back or fix the code, and then run: belay_jobs unfreeze --auto-frozen --kind programs.main"
    )
    assert "It returned without reaching" in problems[1].text
    deploy(buy), deploy(buy, kind="programs.second")
    belay_jobs("unfreeze", "--auto-frozen")
    assert (run_all(), list_problems()) == ([], [])


def test_problem_says_whom_the_jobs_hold_up():
    main = deploy(buy)
    start(lambda ctx: ctx.call(main), kind="programs.parent")
    flow = Workflow()
    flow.add("buy", main)
    flow.add("invoice", later, "invoice", deps=["buy"])
    flow.add("mail", later, "mail", deps=["invoice"])
    flow.add("other", deploy(buy, kind="programs.other"))
    flow.add("unrelated", later, "unrelated", deps=["other"])
    flow.enqueue()
    serial = deploy(buy, serial=True)
    first, *_ = (serial.enqueue() for _ in range(4))
    drain()
    deploy(changed)
    for handle in client.list_jobs(kind="programs.main"):
        handle.signal("go")
    assert len(run_all()) == 3
    [problem] = list_problems()
    assert "This holds up 1 parent job, 2 workflow members, 3 later serial jobs." in problem.text
    assert "This holds up 3 later serial jobs." in belay_jobs("show", first.id)


def test_show_advises_resuming_first():
    handle = break_job()
    lines = belay_jobs("show", handle.id).splitlines()
    assert lines[1] == "Frozen because its code doesn't match its step history."
    assert [line.removeprefix("  python manage.py ") for line in lines if "manage.py" in line] == [
        "belay_jobs unfreeze --auto-frozen --kind programs.main",
        f"belay_jobs unfreeze {handle.id}",
        f"belay_jobs cancel {handle.id}",
    ]


def test_drain_fails_instead_of_waiting_for_the_result_of_a_frozen_job():
    handle = start(buy, max_attempts=1)
    deploy(changed)
    with pytest.raises(StepMismatch):
        start(lambda ctx: [handle.signal("go"), handle.result()], kind="programs.waiting")
    assert [one.state for one in client.list_jobs()] == ["ready", "paused"]


def test_spawn_with_fewer_inputs_stops_a_job_that_catches_the_error(monkeypatch):
    def define(count):
        def function(ctx):
            charge()
            try:
                ctx.spawn_many("parcels", later, [{"what": "parcel"}] * count)
            except SpawnChanged:
                refund()

        return function

    with monkeypatch.context() as patch:  # As in an earlier release, only the child jobs show the inputs.
        patch.setattr(ChildJobs, "_begin", lambda *_: None)
        patch.setattr(StepRecords, "record_once", interrupt_spawn(StepRecords.record_once))
        handle = start(define(2))
    deploy(define(1))
    assert [type(error) for error in run_all()] == [SpawnChanged]
    assert "refund" not in done
    assert handle.refresh().state == "paused"


def interrupt_spawn(record_once):
    return lambda steps, name, value: (
        throw(ConnectionError()) if name == "$spawn:parcels" else record_once(steps, name, value)
    )


def test_job_is_snoozed_if_the_storage_cannot_freeze_it(monkeypatch):
    handle = start(buy, max_attempts=1)
    deploy(changed)
    handle.signal("go")
    unknown = property(lambda _: throw(ValueError("unknown outcome")))
    monkeypatch.setattr(Frozen, "scope", unknown)
    assert (drain().counts, handle.refresh().state, done) == ({"snooze": 1}, "ready", ["charge"])
