"""A child job's accident freezes the ancestor that has work to undo, and one unfreeze resumes them all."""

import asyncio
import contextlib

import pytest

from django_belay import client, current_context, step
from django_belay.exceptions import JobError, LeaseLost, StepMismatch
from django_belay.problems import find_problems
from django_belay.testing import drain
from tests.integration.api import accidents, programs
from tests.integration.api.accidents import (
    Declined,
    belay_jobs,
    buy,
    charge,
    down,
    refund,
    repair,
    run,
    ship,
    unfreeze,
)
from tests.integration.api.programs import deploy, do, done, failures

clock, outage = programs.clock, accidents.outage


def ships(what: str = "ship"):
    ship(what)


def declines(what: str = "ship"):
    failures["declines"] += 1
    raise Declined


def define(function=ships, kind="programs.child", **options):
    return deploy(function, kind, **options)


def calls(child):
    def function(ctx):
        charge()
        ctx.call(child)

    return function


def maps(child):
    def function(ctx):
        charge()
        ctx.map_children("all", child, [{"what": "ship"}])

    return function


def spawns(child):
    def function(ctx):
        charge()
        ctx.spawn("one", child, {"what": "ship"})
        ctx.sleep("pause", 600)
        ctx.wait_children()

    return function


def raises_result(child):
    def function(ctx):
        charge()
        [result] = ctx.map_children("all", child, [{"what": "ship"}], return_exceptions=True)
        if isinstance(result, JobError):
            raise result

    return function


def calls_in_step(child):
    @step
    def deliver():
        current_context().call(child)

    def function(ctx):
        charge()
        deliver()

    return function


PARENTS = [calls, maps, spawns, raises_result, calls_in_step]


def children():
    return sorted(client.list_jobs(kind="programs.child"), key=lambda one: one.id)


@pytest.mark.first_case
@pytest.mark.parametrize("parent", PARENTS)
def test_unfreeze_retries_the_child_that_failed_by_accident(parent):
    handle = run(parent(define()))
    assert (handle.state, [one.state for one in children()], done) == ("paused", ["failed"], ["charge"])
    assert (unfreeze(handle), failures["ship"]) == ("paused", 8)  # The child had three more attempts.
    assert (repair(handle), done) == ("succeeded", ["charge", "ship"])
    assert len(children()) == 1


@pytest.mark.first_case
@pytest.mark.parametrize("parent", PARENTS)
def test_child_that_failed_by_a_decision_fails_its_parent(parent):
    handle = run(parent(define(declines, give_up_on=Declined, max_attempts=1)))
    assert (handle.state, done) == ("failed", ["charge", "refund"])


def test_cancelled_child_fails_its_parent():
    handle = run(calls(define(lambda ctx: ctx.cancel("withdrawn"))))
    assert (handle.state, done) == ("failed", ["charge", "refund"])


def test_one_decision_among_the_children_is_enough():
    def either(what: str):
        declines() if what == "declined" else ship()

    child = define(either, give_up_on=Declined)

    def function(ctx):
        charge()
        ctx.map_children("all", child, [{"what": "ship"}, {"what": "declined"}])

    assert (run(function).state, done) == ("failed", ["charge", "refund"])


def test_parent_can_give_up_on_any_failed_child():
    assert (run(calls(define()), give_up_on=JobError).state, done) == ("failed", ["charge", "refund"])


def through_levels(leaf):
    middle = define(lambda ctx: ctx.call(leaf), "programs.middle")
    return calls(define(lambda ctx: ctx.map_children("all", middle, [{}]), "programs.upper"))


def test_unfreeze_reaches_through_several_levels():
    handle = run(through_levels(define()))
    assert (handle.state, unfreeze(handle), failures["ship"]) == ("paused", "paused", 8)
    assert (repair(handle), done) == ("succeeded", ["charge", "ship"])


def test_decision_reaches_through_several_levels():
    handle = run(through_levels(define(lambda ctx: ctx.fail("out of stock"))))
    assert (handle.state, done) == ("failed", ["charge", "refund"])


@pytest.mark.release
def test_freeze_on_error_of_the_child_does_not_affect_its_parent():
    handle = run(through_levels(define(freeze_on_error=False)))
    assert (handle.state, repair(handle)) == ("paused", "succeeded")
    done.clear()
    handle = run(calls(define(declines, give_up_on=Declined, freeze_on_error=False)))
    assert (handle.state, done) == ("failed", ["charge", "refund"])


def test_failure_that_an_earlier_release_stored_is_decided_by_a_retry(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("django_belay.engine.endings.decision.DECISION", "unread")
        handle = deploy(spawns(define(declines, give_up_on=Declined))).enqueue()
        drain()
    assert "decision" not in children()[0].job.errors[-1]
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("paused", ["charge"])
    assert (unfreeze(handle), done) == ("failed", ["charge", "refund"])


def test_child_with_work_to_undo_is_frozen_and_its_parent_waits():
    handle = run(calls(define(buy)))
    assert (handle.state, [one.state for one in children()]) == ("awaiting", ["paused"])
    assert (repair(handle), done) == ("succeeded", ["charge", "charge", "ship"])


def test_child_whose_work_was_undone_is_not_retried(caplog):
    handle = run(calls(define(buy, freeze_on_error=False)))
    assert (repair(handle), done) == ("paused", ["charge", "charge", "refund"])
    assert "could not retry its child job" in caplog.text


def test_child_that_lost_its_worker_is_retried(clock):
    def crashes():
        if down:
            raise LeaseLost

    handle = run(calls(define(crashes, max_attempts=1)))
    clock.advance(3600)
    drain(with_scheduled=True)
    assert (handle.refresh().state, repair(handle)) == ("paused", "succeeded")


@pytest.mark.release
def test_child_that_has_continued_is_retried():
    def continues(ctx, is_last: bool = False):
        ship() if is_last else ctx.continue_as_new(is_last=True)

    handle = run(calls(define(continues)))
    assert (handle.state, repair(handle), done) == ("paused", "succeeded", ["charge", "ship"])


@pytest.mark.release
def test_concurrent_calls_are_all_retried():
    child = define()
    down.update("ab")

    async def function(ctx):
        await ctx.on_abort(refund)
        await asyncio.gather(ctx.call(child, "a"), ctx.call(child, "b"))

    handle = run(function)
    assert (handle.state, repair(handle), sorted(done)) == ("paused", "succeeded", ["a", "b"])


@pytest.mark.release
def test_child_that_failed_before_the_parent_waited_is_retried():
    child = define()
    down.add("gift")

    def function(ctx):
        charge()
        ctx.spawn("gift", child, {"what": "gift"})
        ship()
        ctx.wait_children()

    handle = run(function)
    assert (handle.state, repair(handle), done) == ("paused", "succeeded", ["charge", "ship", "gift"])


@pytest.mark.release
def test_children_that_the_parent_does_not_need_stay_failed():
    child = define()
    down.update(["courier", "gift"])

    def function(ctx):
        charge()
        ctx.spawn("courier", child, {"what": "courier"})
        if isinstance(ctx.wait_children("courier", return_exceptions=True)[0], JobError):
            do("post")
        ctx.spawn("gift", child, {"what": "gift"})
        ship()
        ctx.wait_children("courier", return_exceptions=True)

    handle = run(function)
    assert (handle.state, repair(handle), done) == ("paused", "succeeded", ["charge", "post", "ship"])
    assert [one.state for one in children()] == ["failed", "failed"]


def test_child_that_is_spawned_after_the_unfreeze_gets_no_more_attempts():
    child = define(declines)

    def function(ctx):
        buy(ctx)
        with contextlib.suppress(JobError):
            ctx.call(child)

    assert (repair(run(function)), failures["declines"]) == ("succeeded", 3)


@pytest.mark.release
def test_unfrozen_jobs_survive_a_crash_at_every_call():
    handle = run(through_levels(define()))
    down.clear()
    handle.unfreeze()
    drain(with_scheduled=True, interrupt=True)
    assert (handle.refresh().state, done) == ("succeeded", ["charge", "ship"])


@pytest.mark.first_case
@pytest.mark.parametrize("is_nested", [False, True])
def test_unfreezing_a_child_also_retries_the_failed_children_of_its_ancestors(is_nested):
    def leg(ctx, is_early: bool):
        if is_early:
            ship()
        ctx.call(buying) if is_nested else buy(ctx)

    buying, child = define(buy, "programs.buying"), define(leg)

    def function(ctx):
        charge()
        ctx.map_children("all", child, [{"is_early": True}, {"is_early": False}])

    handle = run(function)
    assert (handle.state, children()[0].state) == ("awaiting", "failed")
    assert (repair(handle), sorted(done)) == ("succeeded", ["charge"] * 3 + ["ship"] * 3)


@pytest.mark.release
def test_job_that_a_mismatch_froze_also_retries_its_child():
    function = calls(define())
    handle = programs.start(function)
    deploy(lambda ctx: do("other"))
    with pytest.raises(StepMismatch):
        drain(with_scheduled=True)
    assert (handle.refresh().state, children()[0].state) == ("paused", "failed")
    deploy(function)
    assert (repair(handle), done) == ("succeeded", ["charge", "ship"])


def test_advice_names_the_give_up_on_of_the_child():
    handle = run(calls(define(declines)), give_up_on=Declined)
    advice = "give_up_on of the child job"
    assert advice in " ".join(belay_jobs("show", handle.id).split())
    assert any(advice in problem.text for problem in find_problems())
