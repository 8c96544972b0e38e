"""A job's undos start once the children that it has waited for have stopped and undone their own work."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command
from django.urls import reverse

from django_belay import bulk, client, conf, current_context, get_job, job, signals, step
from django_belay.contract import actions
from django_belay.db import storage_for_client
from django_belay.engine.durable.children.child_jobs import ChildJobs
from django_belay.exceptions import Cancel, JobError
from django_belay.storage.base import ClaimRound, Demand
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import cleanup_jobs, deploy, do, done, fail_once, reported, start

clock = programs.clock
pytestmark = pytest.mark.filterwarnings("ignore:Job .* needs attention")


@step
def refund(what):
    done.append(f"refund {what}")


@step(undo=refund)
def charge(what):
    pass


@step(max_attempts=1)
def void():
    if "printer is down" in done:
        raise ConnectionError
    done.append("void")


@step(undo=void)
def label():
    pass


@job(kind="stopping.child", max_attempts=1)
def child(ctx, script):
    """Follow a script. A list in it is the script of a child job."""
    for index, word in enumerate(script):
        match word:
            case "label":
                label()
            case "wait":
                ctx.wait_signal("go")
            case "fail":
                ctx.fail("no")
            case "typo":
                fail_once("typo")
            case "continue":
                ctx.continue_as_new(script=script[index + 1 :])
            case "detach":
                ctx.spawn("detached", child, {"script": ["label", "wait", "detached"]})
            case str():
                do(word)
            case _:
                ctx.call(child, word)


def call(ctx, script):
    ctx.call(child, script)


def map_children(ctx, script):
    ctx.map_children("parcels", child, [{"script": script}])


def spawn(ctx, script):
    ctx.spawn("parcel", child, {"script": script})


def spawn_and_wait(ctx, script):
    spawn(ctx, script)
    ctx.wait_children()


def race(ctx, script):
    spawn(ctx, script)
    ctx.first(done=ctx.wait_children, late=lambda: ctx.sleep("late", "1h"))


def order(way, script, **options):
    return start(lambda ctx: [charge("order"), way(ctx, script), ctx.wait_signal("over")], **options)


def list_children():
    return sorted(client.list_jobs(kind="stopping.child"), key=lambda handle: handle.id)


def states():
    return [handle.state for handle in list_children()]


def release_children():
    for handle in list_children():
        if handle.state == "awaiting":
            handle.signal("go")
    drain()


def cancel(handle, **options):
    handle.cancel(**options)
    drain()


@pytest.mark.release
@pytest.mark.parametrize("way", [call, map_children, spawn_and_wait, race])
@pytest.mark.parametrize(
    ("script", "undos"),
    [
        (["label", "wait", "ship"], 1),
        (["wait", "ship"], 0),
        (["label", ["label", "wait", "ship"]], 2),
        ([["label", "wait", "ship"]], 1),
        (["detach", "wait", "ship"], 1),
        (["detach", "continue", "label", "wait", "ship"], 2),
    ],
    ids=str,
)
def test_awaited_children_are_undone_first(way, script, undos):
    cancel(order(way, script))
    release_children()
    assert done == ["void"] * undos + ["refund order"]
    assert reported() == ""


@pytest.mark.release
def test_concurrent_waits_count():
    async def main(ctx):
        await ctx.spawn("parcel", child, {"script": ["label", "wait"]})
        await ctx.on_abort(refund, "order")
        await asyncio.gather(ctx.wait_children(), ctx.wait_signal("over"))

    cancel(start(main))
    assert done == ["void", "refund order"]


@pytest.mark.release
def test_decision_stops_a_child_that_lost_a_race(clock):
    start(lambda ctx: [charge("order"), race(ctx, ["label", "wait", "ship"]), ctx.fail("late")])
    clock.advance(3600)
    drain()
    assert (done, states()) == (["void", "refund order"], ["cancelled"])


@pytest.mark.release
def test_loser_of_a_race_runs_on_while_its_parent_does(clock):
    handle = start(lambda ctx: [charge("order"), race(ctx, ["label", "wait", "ship"]), ctx.wait_children()])
    clock.advance(3600)
    drain()
    release_children()
    assert (handle.refresh().state, done) == ("succeeded", ["ship"])


@pytest.mark.release
@pytest.mark.parametrize("way", [call, spawn_and_wait])
def test_undos_of_a_failed_child_come_first(way):
    order(way, ["label", "fail"])
    assert done == ["void", "refund order"]


@pytest.mark.release
def test_wait_that_finds_a_failure_at_once_counts():
    handle = start(
        lambda ctx: [
            charge("order"),
            spawn(ctx, ["printer is down", "label", "fail"]),
            ctx.wait_signal("over"),
            ctx.wait_children(),
        ]
    )
    handle.signal("over")
    drain(with_scheduled=True)
    assert (handle.refresh().state, done) == ("awaiting", ["printer is down"])
    cancel(handle)
    assert (handle.refresh().state, done) == ("cancelled", ["printer is down"])


@pytest.mark.release
def test_child_of_a_child_that_was_cancelled_alone_is_stopped():
    order(call, [["label", "wait", "ship"]])
    cancel(list_children()[0])
    release_children()
    assert done == ["void", "refund order"]


@pytest.mark.release
def test_job_that_is_cancelled_just_before_its_wait_stops_the_children():
    def way(ctx, script):
        spawn(ctx, script)
        ctx.step("cancel", lambda: bool(get_job(current_context().id).cancel()))
        ctx.wait_children()

    order(way, ["wait", "ship"])
    release_children()
    assert done == ["refund order"]


@pytest.mark.release
def test_children_of_an_interrupted_map_are_stopped(monkeypatch):
    insert = ChildJobs._insert
    monkeypatch.setattr(ChildJobs, "_insert", lambda *args: [insert(*args), 1 / 0])
    cancel(order(map_children, ["label", "wait"]))
    assert done == ["void", "refund order"]


def test_running_child_is_waited_for():
    handle = order(call, ["label", "wait", "ship"])
    [parcel] = list_children()
    storage, now = storage_for_client().storage, conf.clock().now()
    parcel.signal("go")
    claim_one(storage, now)
    cancel(handle)
    assert (done, states(), [one.state for one in cleanup_jobs()]) == ([], ["running"], ["awaiting"])
    programs.expire_leases()
    drain()
    assert (done, states()) == (["void", "refund order"], ["cancelled"])


def claim_one(storage, now):
    round_ = ClaimRound(leased_by="elsewhere", lease_until=now + timedelta(minutes=1))
    _, claimed = storage.ack_and_claim([], round_, demands=[Demand(queue="default", take=1)], now=now)
    assert len(claimed.jobs) == 1


@pytest.mark.release
def test_cancelled_children_are_announced():
    finished = []

    def note(sender, state, **kwargs):
        finished.append((sender, state))

    signals.job_finished.connect(note)
    try:
        cancel(order(call, ["wait"]))
    finally:
        signals.job_finished.disconnect(note)
    assert finished.count(("stopping.child", "cancelled")) == 1


def test_child_that_was_not_waited_for_runs_on():
    handle = start(lambda ctx: [charge("order"), spawn(ctx, ["wait", "apology"]), ctx.fail("sold out")])
    release_children()
    assert (handle.refresh().state, done) == ("failed", ["refund order", "apology"])
    assert "had finished" in reported()


@pytest.mark.release
def test_work_that_a_succeeded_child_has_started_runs_on():
    cancel(order(call, ["detach"]))
    release_children()
    assert done == ["refund order", "detached"]


@pytest.mark.release
def test_job_without_undos_leaves_its_children_running():
    cancel(start(lambda ctx: map_children(ctx, ["label", "wait", "ship"])))
    assert (states(), reported()) == (["awaiting"], "")
    release_children()
    assert done == ["ship"]
    assert "stays" in reported()


@pytest.mark.release
@pytest.mark.parametrize("has_undo", [False, True])
@pytest.mark.parametrize("script", [["label"], [["label"]]], ids=str)
def test_succeeded_children_stay_and_are_reported(has_undo, script):
    def nightly(ctx):
        if has_undo:
            charge("batch")
        ctx.map_children("orders", child, [{"script": script}] * 3)
        ctx.fail("no report")

    start(nightly)
    assert done == ["refund batch"] * has_undo
    assert reported().count("stays") == 1


@pytest.mark.release
@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("is_child", [False, True])
def test_refund_that_a_handler_spawns_is_not_cancelled(waits, is_child):
    def main(ctx):
        charge("order")
        try:
            ctx.call(child, ["wait", "ship"])
        except Cancel:
            (call if waits else spawn)(ctx, ["wait", "handwritten refund"])
            raise

    inner = deploy(main, kind="stopping.inner")
    cancel(start(lambda ctx: [charge("outer"), ctx.call(inner)]) if is_child else start(main))
    list_children()[1].signal("go")
    drain()
    assert sorted(done) == ["handwritten refund", "refund order"] + ["refund outer"] * is_child


@pytest.mark.first_case
@pytest.mark.parametrize(
    "script", [["label", "ship", "typo", "mail"], [["label", "ship", "typo", "mail"]]], ids=str
)
@pytest.mark.parametrize(
    ("choice", "expected"),
    [("cancel", ["ship", "void", "refund order"]), ("unfreeze", ["ship", "mail", "refund order"])],
)
def test_frozen_child_holds_the_undos_back(clock, script, choice, expected):
    cancel(order(call, script))
    clock.advance(3600)
    drain()
    frozen = list_children()[-1]
    assert (frozen.state, done) == ("paused", ["ship"])
    assert f"frozen jobs below it: {frozen.id} (stopping.child)" in reported()
    clock.advance(3600)  # The cleanup job is due before the child.
    getattr(frozen, choice)()
    drain()
    assert done == expected
    assert "frozen" not in reported()


@pytest.mark.release
def test_unfrozen_child_is_cancelled_once_it_waits(clock):
    handle = order(call, ["label", "wait", "ship"])
    [parcel] = list_children()
    parcel.freeze()
    cancel(handle)
    parcel.unfreeze()
    clock.advance(60)
    drain()
    assert done == ["void", "refund order"]


@pytest.mark.release
def test_wait_for_a_frozen_child_is_shown(admin_client):
    handle = order(call, ["label", "typo"])
    cancel(handle)
    for pk, text in (
        (handle.id, "wait for these frozen jobs"),
        (cleanup_jobs()[0].id, "compensations start once"),
    ):
        shown = StringIO()
        call_command("belay_jobs", "show", str(pk), stdout=shown)
        assert text in " ".join(shown.getvalue().split())
        assert text in admin_client.get(reverse("admin:belay_job_change", args=[pk])).content.decode()


@pytest.mark.release
@pytest.mark.parametrize(("choice", "undos"), [("retry", ["void"]), ("dismiss", [])])
def test_failed_undo_of_a_child_holds_the_undos_back(clock, choice, undos):
    cancel(order(call, ["label", "printer is down", "wait"]))
    drain(with_scheduled=True)
    clock.advance(60)
    drain()
    [cleanup] = client.list_jobs(kind="$cleanup:stopping.child")
    assert (cleanup.state, done) == ("failed", ["printer is down"])
    assert f"failed cleanup jobs of its child jobs: {cleanup.id}" in reported()
    done.clear()
    getattr(client, choice)(cleanup.id)
    clock.advance(60)
    drain()
    assert (done, reported()) == ([*undos, "refund order"], "")


@pytest.mark.release
def test_group_retry_includes_what_a_handler_has_spawned():
    def main(ctx):
        charge("order")
        spawn(ctx, ["typo", "ship"])
        try:
            ctx.wait_signal("over")
        except Cancel:
            ctx.spawn(
                "refund", deploy(lambda: [fail_once("bank"), do("bank")], "stopping.bank", max_attempts=1)
            )
            raise

    cancel(start(main))
    results = {get_job(one.job_id).job.kind: one.code for one in bulk.retry(bulk.where(states=["failed"]))}
    drain()
    assert (results, sorted(done)) == (
        {"stopping.child": "undone", "stopping.bank": None},
        ["bank", "refund order"],
    )


@pytest.mark.release
@pytest.mark.parametrize("way", [call, spawn, map_children])
@pytest.mark.parametrize(
    "script",
    [["wait", "ship"], [["wait", "ship"]], ["continue", "wait", "ship"], ["label", "wait", "ship"]],
    ids=str,
)
def test_retry_resumes_the_children_that_were_cancelled_with_the_job(way, script):
    handle = order(way, script)
    handle.cancel(tree=True)
    assert handle.retry()
    assert "cancelled" not in states()
    drain()
    release_children()
    assert (handle.refresh().state, done) == ("awaiting", ["ship"])


@pytest.mark.parametrize("continues", [False, True])
def test_retry_resumes_jobs_below_finished_ones(continues):
    def main(ctx, is_first=True):
        if is_first:
            call(ctx, ["detach"])
        if is_first and continues:
            ctx.continue_as_new(is_first=False)
        ctx.wait_signal("over")

    handle = start(main)
    handle.cancel(tree=True)
    handle.retry()
    drain()
    release_children()
    assert done == ["detached"]


@pytest.mark.release
def test_retry_while_the_undos_wait_keeps_all_work(clock):
    scripts = [{"script": ["label", "typo", "first"]}, {"script": ["wait", "second"]}]
    handle = start(lambda ctx: [charge("order"), ctx.map_children("parcels", child, scripts)])
    cancel(handle)
    assert states() == ["paused", "cancelled"]
    handle.retry()
    list_children()[0].unfreeze()
    drain()
    release_children()
    assert (handle.refresh().state, done, reported()) == ("succeeded", ["first", "second"], "")


@pytest.mark.release
@pytest.mark.parametrize("end", ["step", "lease"])
def test_retry_resumes_a_child_that_was_still_running(end):
    @job(kind="stopping.slow")
    def slow(ctx):
        if end == "step" and not done:
            done.append("cancelled")
            get_job(ctx.job.parent_id).cancel(tree=True)
            get_job(ctx.job.parent_id).retry()
        do("ship")

    handle = deploy(lambda ctx: ctx.map_children("all", slow, [{}], return_exceptions=True)).enqueue()
    if end == "lease":
        drain(limit=1)
        claim_one(storage_for_client().storage, conf.clock().now())
        handle.cancel(tree=True)
        handle.retry()
        programs.expire_leases()
    drain(with_scheduled=True)
    assert (handle.refresh().state, done[-1:]) == ("succeeded", ["ship"])


def test_retry_leaves_a_child_that_was_cancelled_alone_or_undone():
    def main(ctx):
        with suppress(JobError):
            ctx.map_children("parcels", child, [{"script": ["wait"]}, {"script": ["label", "wait"]}] * 2)

    handle = start(main)
    list_children()[0].cancel()
    cancel(handle, tree=True)
    handle.retry()
    drain()
    assert states() == ["cancelled", "cancelled", "awaiting", "cancelled"]


@step(undo=void)
def book(has_inner_steps):
    """Be cancelled while running, as an ancestor's cleanup job in another worker would do it."""
    action = actions.Cancel.automatically("an ancestor is being undone").for_descendants()
    storage_for_client().storage.control(action, [current_context().id], now=conf.clock().now())
    if has_inner_steps:
        do("pay")
        do("confirm")


@pytest.mark.release
@pytest.mark.parametrize("has_inner_steps", [False, True])
def test_running_child_finishes_a_step_with_an_undo_and_is_undone(has_inner_steps):
    handle = start(lambda: book(has_inner_steps))
    assert (handle.refresh().state, done) == ("cancelled", ["pay", "confirm"] * has_inner_steps + ["void"])
    assert reported() == ""
