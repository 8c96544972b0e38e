"""A job that misses its ``deadline`` is cancelled with its descendants, in whichever state it is."""

import asyncio
from datetime import timedelta

import pytest
from django.core.management import CommandError

from django_belay import Chunk, Workflow, bulk, client, conf, job, signals, step
from django_belay.db import storage_for_client
from django_belay.engine.endings.on_failure import enqueue_deferred
from django_belay.engine.supervisor import overdue
from django_belay.exceptions import Cancel, ConfigurationError, InvalidInput, JobCancelled
from django_belay.problems import find_problems
from django_belay.records.deadlines import get_deadline
from django_belay.records.reserved import SCHEMA_KEY
from django_belay.records.tenancy import to_tenant_scope
from django_belay.registry import registry
from django_belay.testing import drain
from django_belay.testing._drain import _Drain
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.programs import cleanup_jobs, deploy, do, done, later, start

clock = programs.clock
release = pytest.mark.release

HOUR = 3600


@step
def refund(result):
    done.append(f"refund {result}")


@step(undo=refund)
def charge(order, takes_s=0):
    conf.clock().advance(takes_s)
    done.append(f"charge {order}")
    return order


@step(undo=refund)
def check_out(order):
    conf.clock().advance(2 * HOUR)
    do("reserve")
    do("pay")
    return order


@job(kind="deadlines.give_up")
def give_up(job_id, error):
    done.append(f"gave up: {error}")


OPTIONS = {"deadline": "1h", "on_failure": give_up}
UNDONE = ["charge 7", "gave up: deadline", "refund 7"]


def order(ctx):
    charge(7)
    ctx.wait_signal("go")
    do("ship")


def pass_time(seconds):
    """Advance the clock and sweep, while no worker has a free slot."""
    conf.clock().advance(seconds)
    drain("unused")


def make_drain():
    """Return the internals of ``drain()``, to sweep where a test can't call that."""
    return _Drain(storage_for_client().storage, None, limit=0, raise_failures=False, interrupt=False)


def state(handle):
    return handle.refresh().state


def seconds_left(handle):
    deadline = get_deadline(handle.refresh().job.meta)
    return deadline and round((deadline - conf.clock().now()).total_seconds())


def test_waiting_job_is_cancelled_undone_and_reported():
    handle = start(order, **OPTIONS)
    pass_time(HOUR - 1)
    assert state(handle) == "awaiting"
    pass_time(1)
    with pytest.raises(JobCancelled, match="deadline"):
        handle.result(timeout=0)
    pass_time(10 * HOUR)  # Neither the cleanup job nor the handler has inherited the deadline.
    drain()
    drain()
    assert sorted(done) == UNDONE
    assert [seconds_left(one) for one in cleanup_jobs()] == [None]


def test_duration_counts_from_when_the_job_is_first_due():
    handle = later.using(run_after="3d", deadline="15m").enqueue("remind")
    drain(with_scheduled=True)
    assert (state(handle), done) == ("succeeded", ["remind"])


@release
@pytest.mark.parametrize("delay", [0, 5 * HOUR])
def test_rescheduling_moves_the_deadline_only_before_the_job_is_due(delay):
    handle = later.using(run_after="2h", deadline=900).enqueue("remind")
    handle.reschedule(delay)
    assert seconds_left(handle) == delay + 900
    pass_time(delay)
    handle.reschedule(HOUR)
    assert seconds_left(handle) == 900


@release
def test_debounced_job_counts_from_the_end_of_its_delay():
    handle = later.using(debounce="1h", deadline="15m").enqueue("index")
    drain(with_scheduled=True)
    assert state(handle) == "succeeded"


@release
def test_time_is_not_moved_by_a_delay(clock):
    handle = later.using(run_after="3d", deadline=clock.now() + timedelta(hours=1)).enqueue("remind")
    pass_time(HOUR)
    assert state(handle) == "cancelled"


def keep_failing(ctx):
    raise ConnectionError


def keep_going(ctx):
    ctx.sleep(600)
    ctx.continue_as_new()


@release
@pytest.mark.parametrize("function", [keep_failing, keep_going, lambda ctx: ctx.sleep(2 * HOUR)])
def test_retries_continuations_and_sleeps_count(function):
    handle = start(function, max_attempts=100, backoff=[600], **OPTIONS)
    drain(with_scheduled=True, limit=50)
    assert client.get(handle.id).job.errors[-1] == {"reason": "deadline", "automatic": True}
    assert done == ["gave up: deadline"]


@release
def test_queued_and_held_jobs_need_no_slot():
    first, held = (later.using(serial="line", deadline=deadline).enqueue("x") for deadline in ("2h", "1h"))
    pass_time(HOUR)
    assert (state(first), state(held)) == ("ready", "cancelled")
    pass_time(HOUR)
    assert (state(first), done) == ("cancelled", [])


@release
def test_descendants_are_cancelled_unless_they_are_frozen():
    child = deploy(order, kind="deadlines.child")
    handle = start(lambda ctx: ctx.map_children("orders", child, [{}, {}]), **OPTIONS)
    waiting, frozen = client.list_jobs(kind=child.kind)
    frozen.freeze()
    pass_time(HOUR)
    drain()
    assert [state(one) for one in (handle, waiting, frozen)] == ["cancelled", "cancelled", "paused"]
    assert waiting.job.errors[-1]["reason"] == "deadline"
    assert sorted(done) == ["charge 7", *UNDONE]


@release
def test_job_that_is_claimed_late_does_not_run(monkeypatch):
    """No sweep comes before the claim."""
    deploy(lambda ctx: done.append("ran"), **OPTIONS).enqueue()
    chunk = deploy(lambda items: done.append("ran"), kind="deadlines.chunk", chunk=Chunk(size=2), **OPTIONS)
    client.enqueue_job(chunk.kind, {}, deadline="1h")
    conf.clock().advance(HOUR)
    with monkeypatch.context() as patch:
        patch.setattr(overdue.OverdueScanner, "scan", lambda *_: 0)
        assert drain().counts == {"cancelled": 2}
    drain()
    assert done == ["gave up: deadline"] * 2


async def order_in_tasks(ctx):
    await asyncio.to_thread(charge, 7, 2 * HOUR)
    await programs.ado("ship")


@pytest.mark.parametrize(
    "function", [lambda ctx: [charge(7, 2 * HOUR), do("ship")], pytest.param(order_in_tasks, marks=release)]
)
def test_no_step_starts_after_the_deadline(function):
    assert state(start(function, **OPTIONS)) == "cancelled"
    assert sorted(done) == UNDONE


@release
def test_step_with_an_undo_finishes_its_inner_steps():
    assert state(start(lambda ctx: check_out(7), deadline="1h")) == "cancelled"
    assert done == ["reserve", "pay", "refund 7"]


@release
def test_cleanup_code_and_its_children_outlive_the_deadline():
    def main(ctx):
        try:
            do("book")
            conf.clock().advance(0 if done.count("book") > 1 else 2 * HOUR)
            do("ship")
        except Cancel as cancel:
            do(cancel.reason)
            ctx.spawn("apology", later, {"what": "apology"})
            raise

    assert state(start(main, deadline="1h")) == "cancelled"
    assert done == ["book", "deadline", "apology"]


def wait_for_children(ctx):
    ctx.map_children("pages", later.using(queue="pages"), [{"what": 1}, {"what": 2}])


WAITS = {
    "signal": (lambda ctx: ctx.wait_signal("go"), lambda handle: handle.signal("go")),
    "scope": (lambda ctx: ctx.wait_signal("go", scope="shop"), lambda _: client.signal("shop", "go")),
    "message": (lambda ctx: ctx.receive(), lambda handle: handle.send("go")),
    "race": (
        lambda ctx: ctx.first(go=lambda: ctx.wait_signal("go"), stop=lambda: ctx.wait_signal("stop")),
        lambda handle: handle.signal("go"),
    ),
    "children": (wait_for_children, lambda _: drain("pages")),
}


@pytest.mark.parametrize(
    "name", [one if one == "signal" else pytest.param(one, marks=release) for one in WAITS]
)
def test_event_that_came_in_time_gives_one_more_run(name):
    wait, send = WAITS[name]
    handle = deploy(lambda ctx: [charge(7), wait(ctx), do("ship")], **OPTIONS).enqueue()
    drain("default")
    pass_time(HOUR - 1)
    send(handle)
    pass_time(5 * HOUR)
    drain()
    assert (state(handle), done[-1]) == ("succeeded", "ship")


@release
@pytest.mark.parametrize("name", WAITS)
def test_late_event_gives_no_run(name, monkeypatch):
    wait, send = WAITS[name]
    handle = deploy(lambda ctx: [wait(ctx), do("ship")], deadline="1h").enqueue()
    drain("default")
    conf.clock().advance(HOUR + 1)
    with monkeypatch.context() as patch:
        patch.setattr(overdue.OverdueScanner, "scan", lambda *_: 0)
        send(handle)
    pass_time(0)
    assert state(handle) == "cancelled"


@pytest.mark.first_case
@pytest.mark.parametrize(("sender", "expected"), [("north", "succeeded"), ("south", "cancelled")])
def test_tenants_signal_that_came_in_time_gives_one_more_run(sender, expected):
    def race(ctx):
        ctx.first(go=lambda: ctx.wait_signal("go", scope="shop"), pages=lambda: wait_for_children(ctx))

    handle = deploy(race, deadline="1h", meta={SCHEMA_KEY: "north"}).enqueue()
    drain("default")
    storage = storage_for_client().storage
    storage.put_signal(to_tenant_scope("shop", sender), "go", None, now=conf.clock().now())
    pass_time(5 * HOUR)
    drain()
    assert state(handle) == expected


@release
def test_first_child_is_not_the_awaited_event():
    handle = deploy(wait_for_children, deadline="1h").enqueue()
    drain("default")
    drain("pages", limit=1)
    assert state(handle) == "ready"
    pass_time(HOUR)
    drain()
    assert (state(handle), done) == ("cancelled", [1])


@release
@pytest.mark.parametrize(
    "then", [lambda ctx: ctx.wait_signal("next"), lambda ctx: ctx.sleep(1), keep_failing]
)
def test_there_is_only_one_more_run(then):
    def main(ctx):
        ctx.wait_signal("go")
        make_drain()._sweeper.reconcile()
        do("last run")
        then(ctx)

    handle = start(main, deadline="1h")
    handle.signal("go")
    pass_time(2 * HOUR)
    drain()
    assert (state(handle), done) == ("cancelled", ["last run"])


@release
def test_event_that_the_job_has_seen_gives_no_run():
    handle = start(lambda ctx: [ctx.wait_signal("go"), ctx.sleep(60)], deadline="1h")
    handle.signal("go")
    drain()
    pass_time(HOUR)
    assert state(handle) == "cancelled"


def test_frozen_job_is_reported_and_needs_a_new_deadline():
    handle = start(order, **OPTIONS)
    handle.freeze()
    pass_time(HOUR)
    assert state(handle) == "paused"
    assert "overdue-frozen:programs.main" in {problem.key for problem in find_problems()}
    assert handle.unfreeze().code == "overdue"
    assert handle.unfreeze(deadline="2h")
    pass_time(HOUR)
    assert (state(handle), seconds_left(handle), done) == ("awaiting", HOUR, ["charge 7"])


@release
@pytest.mark.parametrize(("deadline", "left"), [("2h", 2 * HOUR), (None, None)])
def test_retry_needs_a_new_deadline_or_removes_it(deadline, left):
    handle = deploy(lambda ctx: None, **OPTIONS).enqueue()
    pass_time(HOUR)
    assert handle.retry().code == "overdue"
    assert client.retry(handle.id, deadline=deadline)
    assert seconds_left(handle) == left
    pass_time(2 * HOUR)
    drain()
    assert (state(handle), len(done)) == (("cancelled", 2) if left else ("succeeded", 1))


@release
def test_retry_of_undone_work_is_refused_for_that_reason():
    handle = start(order, **OPTIONS)
    pass_time(HOUR)
    drain()
    assert handle.retry().code == handle.retry(deadline="1h").code == "undone"
    assert seconds_left(handle) == 0


@release
def test_retry_that_ends_a_backoff_takes_a_new_deadline():
    handle = start(keep_failing, backoff=[600], deadline="1h")
    assert handle.retry(deadline="2h")
    assert seconds_left(handle) == 2 * HOUR


@release
def test_retry_resumes_the_children_that_the_deadline_cancelled():
    handle = deploy(wait_for_children, deadline="1h").enqueue()
    drain("default")
    pass_time(HOUR)
    assert handle.retry(deadline="1h")
    drain()
    assert (state(handle), done) == ("succeeded", [1, 2])


@release
@pytest.mark.parametrize(("stop", "resume"), [("cancel", "retry"), ("freeze", "unfreeze")])
@pytest.mark.parametrize("through", ["bulk", "command"])
def test_group_skips_overdue_jobs_and_renews_only_those(stop, resume, through):
    handles = [later.using(deadline=deadline).enqueue("x") for deadline in ("1h", "9h", None)]

    def run(**options):
        if through == "bulk":
            return " ".join(
                str(one.reason) for one in getattr(bulk, resume)(bulk.where(kind=later.kind), **options)
            )
        return belay_jobs(resume, "--kind", later.kind, *(f"--deadline={one}" for one in options.values()))

    for handle in handles:
        getattr(handle, stop)()
    pass_time(HOUR)
    assert run().count("its deadline has passed") == 1
    for handle in handles[1:]:
        assert getattr(handle, stop)()
    run(deadline="2h")
    assert [(state(one), seconds_left(one)) for one in handles] == [
        ("ready", left) for left in (2 * HOUR, 8 * HOUR, None)
    ]


@release
def test_workflow_is_retried_with_a_new_deadline():
    workflow = Workflow()
    workflow.add("first", later.using(deadline="1h"), "first")
    handle = workflow.enqueue()
    handle.cancel()
    pass_time(HOUR)
    assert [one.code for one in handle.retry_failed(cancelled=True)] == ["overdue"]
    assert all(handle.retry_failed(cancelled=True, deadline=None))
    drain()
    assert done == ["first"]


@release
def test_show_explains_the_deadline_and_its_command_works():
    handle = later.using(deadline="1h").enqueue("x")
    pass_time(HOUR)
    shown = belay_jobs("show", str(handle.id))
    assert "Its deadline passed at" in shown
    assert "\n  Deadline " in shown
    assert f"belay_jobs retry {handle.id} --deadline 1h" in shown
    with pytest.raises(CommandError, match="future"):
        belay_jobs("retry", str(handle.id), "--deadline", "now")
    belay_jobs("retry", str(handle.id), "--deadline", "none")
    assert (state(handle), seconds_left(handle)) == ("ready", None)


@release
@pytest.mark.parametrize(
    ("is_time", "age", "left"), [(False, 600, HOUR), (True, 600, 3000), (True, 9000, HOUR)]
)
def test_deadline_of_a_fork_starts_again(clock, is_time, age, left):
    handle = start(order, deadline=clock.now() + timedelta(hours=1) if is_time else HOUR)
    handle.cancel()
    pass_time(age)
    assert seconds_left(handle.fork()) == left


@release
def test_receivers_hear_of_the_cancellation():
    heard = []

    def receive(job, state, **kwargs):
        heard.append((job.id, state))

    handle = later.using(deadline=60).enqueue("x")
    signals.job_finished.connect(receive)
    try:
        pass_time(60)
        pass_time(60)
    finally:
        signals.job_finished.disconnect(receive)
    assert heard == [(handle.id, "cancelled")]


@release
def test_sweeper_without_the_kind_leaves_the_handler_to_another():
    handle = start(order, **OPTIONS)
    definition = registry._by_kind.pop("programs.main")
    pass_time(HOUR)
    assert state(handle) == "cancelled"
    registry._by_kind["programs.main"] = definition
    enqueue_deferred(make_drain()._services)
    drain()
    assert sorted(done) == UNDONE


@release
def test_jobs_that_wait_for_their_last_run_do_not_hide_others(monkeypatch):
    monkeypatch.setattr(overdue, "BATCH", 2)
    function = deploy(lambda ctx: ctx.wait_signal("go"), deadline="1h")
    handles = [function.enqueue() for _ in range(5)]
    drain()
    for handle in handles[:3]:
        handle.signal("go")
    pass_time(HOUR)
    assert [state(one) for one in handles] == ["ready"] * 3 + ["cancelled"] * 2


@release
def test_job_with_a_deadline_survives_crashes():
    def main(ctx):
        later.using(deadline="1h").enqueue("mail")
        conf.clock().advance(1)
        ctx.call(later.using(deadline="1h"), "child")
        do("end")

    handle = deploy(main, deadline="1h").enqueue()
    drain(interrupt=True)
    assert (state(handle), sorted(done)) == ("succeeded", ["child", "end", "mail"])


@release
@pytest.mark.parametrize("value", [0, -1, "soon", True, 2_000_000_000])
def test_invalid_deadline_is_refused(value):
    with pytest.raises(ConfigurationError, match="deadline"):
        later.using(deadline=value)
    with pytest.raises(InvalidInput, match="deadline"):
        client.retry(1, deadline=value)


@release
@pytest.mark.parametrize("continues", [False, True])
def test_job_does_not_succeed_once_its_children_were_cancelled(continues):
    def main(ctx, is_first=True):
        if is_first:
            ctx.spawn("mail", later.using(run_after="2h"), {"what": "mail"})
            if continues:
                ctx.continue_as_new(is_first=False)
        conf.clock().advance(HOUR)
        sweeper.scan(conf.clock().now())  # It returns before the interrupt arrives.

    sweeper = overdue.OverdueScanner(make_drain()._services)
    handle = start(main, **OPTIONS)
    drain(with_scheduled=True)
    assert (state(handle), done) == ("cancelled", ["gave up: deadline"])
