"""Only what the program states undoes a job's work. A handler's steps decide nothing."""

import asyncio

import pytest

from django_belay import client, current_step, step
from django_belay.engine.endings.finishing import Finisher
from django_belay.exceptions import Cancel, JobError, LeaseLost, SignalTimeout
from django_belay.models import Job
from django_belay.testing import drain, override_belay
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import (
    Declined,
    belay_jobs,
    charge,
    down,
    refund,
    rerun,
    resume,
    run,
    ship,
    unfreeze,
)
from tests.integration.api.programs import ado, cleanup_jobs, deploy, do, done, failures, later
from tests.integration.api.recorded_accidents import (
    aship,
    handles_group,
    in_finally,
    in_manager,
    in_with,
    list_repeated,
    names_step,
    nested,
    paid,
    parks,
    waits_for_child,
)

pytestmark = pytest.mark.release

clock, outage = programs.clock, accidents.outage


def handles(call=lambda ctx: do("after"), work=lambda ctx: ship(), error=None):
    def shape(ctx):
        try:
            work(ctx)
        except ConnectionError, JobError:
            call(ctx)
            if error:
                raise error  # noqa: B904 - the error has only a context
            raise

    return shape


@step
def notify():
    done.append("after" if current_step().idempotency_key else None)


def ships_without_step(ctx):
    if down:
        raise ConnectionError
    done.append("ship")


async def handles_in_task(ctx):
    async def task():
        try:
            await aship()
        except ConnectionError:
            await ado("after")
            raise

    await asyncio.gather(task())


SHAPES = {
    "except": handles(),
    "key": handles(lambda ctx: notify()),
    "other error": handles(work=ships_without_step, error=RuntimeError),
    "no step": handles(work=ships_without_step),
    "ctx.step": handles(work=lambda ctx: ctx.step("ship", lambda: ships_without_step(ctx))),
    "child": handles(work=lambda ctx: ctx.call(deploy(lambda: ship(), "programs.child"))),
    **{
        shape.__name__: shape
        for shape in (
            in_finally, in_with, in_manager, nested, parks, names_step, waits_for_child,
            handles_group, handles_in_task,
        )
    },
}  # fmt: skip


@pytest.mark.parametrize(
    ("name", "is_child"),
    [
        *((name, False) for name in SHAPES),
        *((name, True) for name in ("except", "no step", "ctx.step", "child", "parks")),
    ],
)
def test_job_whose_handler_called_a_step_is_frozen_until_it_is_resumed_by_its_id(name, is_child):
    child = deploy(SHAPES[name], "programs.middle")
    handle = run(paid((lambda ctx: ctx.call(child)) if is_child else SHAPES[name]))
    assert (handle.state, done, len(handle.job.errors)) == ("paused", ["start", "after"], 1)
    assert handle.job.errors[-1]["handler_step"].split(", ")[0] in ("do", "ado", "notify", "after")
    assert (unfreeze(handle), len(handle.job.errors)) == ("paused", 1)  # A group action skips it.
    assert (rerun(handle), done) == ("paused", ["start", "after"])
    assert "handler_step" in handle.job.errors[-1]
    down.clear()
    assert (rerun(handle), done) == (
        "succeeded",
        ["start", "after", "ship", *list_repeated(SHAPES[name]), "end"],
    )
    assert client.replay(handle.id).agrees


@pytest.mark.parametrize("name", ["except", "other error", "in_finally", "nested", "handles_group"])
def test_cancelling_runs_the_compensations_and_not_the_failed_call(name):
    handle = run(paid(SHAPES[name]))
    down.clear()
    handle.cancel()
    drain(with_scheduled=True)
    assert done == ["start", "after", "refund"]
    assert {one.state for one in cleanup_jobs()} == {"succeeded"}


def test_cancelling_runs_the_handler_of_the_cancellation():
    def shape(ctx):
        try:
            in_finally(ctx)
        except Cancel:
            do("release")
            raise

    handle = run(paid(shape))
    handle.cancel()
    drain(with_scheduled=True)
    assert sorted(done) == ["after", "refund", "release", "start"]


@pytest.mark.parametrize("name", ["except", "nested", "child", "handles_group"])
def test_resumed_job_survives_a_crash_at_every_call(name):
    handle = run(paid(SHAPES[name]))
    down.clear()
    handle.retry()
    drain(with_scheduled=True, interrupt=True)
    assert (handle.refresh().state, done) == (
        "succeeded",
        ["start", "after", "ship", *list_repeated(SHAPES[name]), "end"],
    )


def test_failed_call_keeps_its_idempotency_key():
    @step
    def pay_out():
        keys.append(current_step().idempotency_key)
        if down:
            raise ConnectionError

    keys = []
    handle = run(paid(handles(work=lambda ctx: pay_out())))
    down.clear()
    assert (rerun(handle), keys) == ("succeeded", [keys[0]] * 4)


def test_every_step_of_the_handler_is_named():
    handle = run(paid(handles(lambda ctx: (do("delayed"), refund(), do("sorry")))))
    assert handle.job.errors[-1]["handler_step"] == "do, refund"


def test_accident_without_a_handler_names_no_step():
    assert "handler_step" not in run().job.errors[-1]


@step
def mail():
    later.enqueue("after")


def test_step_of_a_handler_may_enqueue():
    handle = run(paid(handles(lambda ctx: mail())))
    down.clear()
    assert (rerun(handle), done) == ("succeeded", ["start", "after", "ship", "end"])


def withdraws(ctx):
    do("after")
    ctx.withdraw_undo(charge)


@pytest.mark.parametrize("call", [withdraws, lambda ctx: ctx.call(later, "after")])
def test_handler_that_withdraws_an_undo_or_starts_a_child_cannot_be_rerun(call):
    handle = run(paid(lambda ctx: (charge(), handles(call)(ctx))))
    assert handle.job.errors[-1]["no_rerun"] is True
    down.clear()
    assert (rerun(handle), done) == ("paused", ["start", "charge", "after"])


def test_refund_by_hand_that_withdraws_the_undo_is_not_repeated():
    handle = run(lambda ctx: (charge(), handles(lambda ctx: (refund(), ctx.withdraw_undo(charge)))(ctx)))
    assert (handle.state, done) == ("failed", ["charge", "refund"])


def test_fixed_bug_in_a_handler_continues_the_handler():
    def shape(ctx):
        try:
            ship()
        except ConnectionError:
            do("voucher")
            {}["missing"] if down else None

    handle = run(paid(shape))
    down.clear()
    assert (resume(handle), done) == ("succeeded", ["start", "voucher", "end"])


def test_unfreeze_for_another_cause_does_not_run_the_failed_call():
    down.add("mail")
    handle = run(paid(handles(lambda ctx: (do("refund by hand"), ship("mail")))))
    assert (len(handle.job.errors), "handler_step" in handle.job.errors[-1]) == (3, False)
    down.clear()
    assert (resume(handle), done) == ("paused", ["start", "refund by hand", "mail"])
    assert handle.job.errors[-1]["handler_step"] == "do, ship"


def wraps(ctx, call_next):
    try:
        return call_next(ctx)
    except ConnectionError as error:
        raise RuntimeError from error


@pytest.mark.parametrize("name", ["except", "no step"])
def test_error_that_middleware_replaces_is_not_retried(name):
    with override_belay(MIDDLEWARE=[f"{__name__}.wraps"]):
        [entry] = run(paid(SHAPES[name])).job.errors
    assert (entry["type"], entry["handler_step"]) == ("RuntimeError", "do")


@pytest.mark.parametrize("is_child", [False, True])
def test_crash_before_the_ack_does_not_run_the_failed_call(clock, monkeypatch, is_child):
    finish, child = Finisher.finish, deploy(handles(), "programs.middle")

    def crash(self, run, results, started):
        if isinstance(results[0].error, ConnectionError) and down:
            down.clear()
            results[0].error = LeaseLost()
        return finish(self, run, results, started=started)

    monkeypatch.setattr(Finisher, "finish", crash)
    handle = run(paid((lambda ctx: ctx.call(child)) if is_child else handles()))
    for _ in range(3):
        clock.advance(3600)
        drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("paused", ["start", "after"])
    assert handle.job.errors[-1]["handler_step"] == "do"


@pytest.mark.parametrize("max_attempts", [1, 3])
@pytest.mark.parametrize("name", ["no step", "ctx.step"])
def test_crash_before_the_ack_freezes_a_job_whose_error_has_no_record(clock, monkeypatch, name, max_attempts):
    finish = Finisher.finish

    def crash(self, run, results, started):
        if down:
            down.clear()
            results[0].error = LeaseLost()
        return finish(self, run, results, started=started)

    monkeypatch.setattr(Finisher, "finish", crash)
    handle = run(paid(SHAPES[name]), max_attempts=max_attempts)
    clock.advance(3600)
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("paused", ["start", "after"])
    assert handle.job.errors[-1]["handler_step"] == "do"
    assert (rerun(handle), done) == ("succeeded", ["start", "after", "ship", "end"])


@pytest.mark.parametrize(
    ("has_undo", "options"),
    [(True, {}), (False, {}), (False, {"give_up_on": JobError})],
    ids=["frozen", "failed", "decided"],
)
def test_group_retry_skips_a_child_whose_failure_a_handler_has_acted_on(has_undo, options):
    child = deploy(lambda: ship(), "programs.child")
    shape = handles(work=lambda ctx: ctx.call(child))
    handle = run(paid(shape) if has_undo else shape, **options)
    [failed] = client.list_jobs(kind=child.kind)
    down.clear()
    assert "or a related job's, called step 'do'" in belay_jobs("retry", "--kind", child.kind)
    assert failed.refresh().state == "failed"
    assert f"It belongs to job {handle.id}. That job, or" in belay_jobs("retry", failed.id)
    assert failed.refresh().state == "ready"


def test_cleanup_replays_a_frozen_job_up_to_its_failed_call():
    def shape(ctx):
        try:
            handles()(ctx)
        except Cancel:
            do("release")
            raise

    run(paid(shape)).cancel()
    drain(with_scheduled=True)
    assert sorted(done) == ["after", "refund", "release", "start"]
    assert {one.state for one in cleanup_jobs()} == {"succeeded"}


def waits(ctx):
    ctx.wait_signal("approved", timeout=60)


@pytest.mark.parametrize("is_child", [False, True])
@pytest.mark.parametrize(
    ("shape", "options"),
    [
        (handles(lambda ctx: (do("after"), ctx.fail("no"))), {}),
        (handles(), {"give_up_on": ConnectionError}),
        (handles(error=Declined), {"give_up_on": Declined}),
        (lambda ctx: (do("after"), waits(ctx)), {}),
    ],
    ids=["fail", "give_up_on", "other error", "signal timeout"],
)
def test_stated_decision_undoes_the_work_on_the_first_attempt(clock, shape, options, is_child):
    child = deploy(shape, "programs.middle", **options)
    handle = run(paid(lambda ctx: ctx.call(child))) if is_child else run(paid(shape), **options)
    clock.advance(3600)
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("failed", ["start", "after", "refund"])
    assert {len(one.errors) for one in Job.objects.filter(state="failed")} == {1}


def test_error_that_retry_on_leaves_out_freezes_at_once():
    handle = run(retry_on=SignalTimeout)
    assert (handle.state, done, failures["ship"]) == ("paused", ["charge"], 1)
