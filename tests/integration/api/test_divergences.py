"""A run that leaves its step history is frozen until an operator accepts that, and other runs are not."""

import asyncio
import inspect
import itertools
from contextlib import suppress
from datetime import timedelta
from tempfile import NamedTemporaryFile

import pytest
from django.contrib.auth.models import Group
from django.core.mail import EmailMessage
from django.db import transaction
from django.db.models import Value
from django.db.models.functions import Concat
from django.db.models.signals import post_save

from django_belay import client, patched, step
from django_belay.exceptions import InvalidInput, LeaseLost, ReplayDiverged, StepMismatch
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import (
    ado,
    deploy,
    do,
    done,
    fail_once,
    finish,
    last_error,
    later,
    reported,
    start,
)
from tests.project_kind import User

clock = programs.clock


@step(name="do", max_attempts=1)
def do_in_second_run(what):
    fail_once(what)
    done.append(what)


def guard(ctx):
    if not Group.objects.exists():
        do("paid")
        Group.objects.create(name="paid")
        do_in_second_run("shipped")


def guard_before_the_first_step(ctx):
    if Group.objects.get_or_create(name="busy")[1]:
        do_in_second_run("paid")


def guard_before_a_wait(ctx):
    if Group.objects.get_or_create(name="busy")[1]:
        ctx.wait_signal("go")
        do("shipped")


def guard_in_a_step(ctx):
    step(max_attempts=1)(guard)(ctx)


def skipped_spawn(ctx):
    if not done:
        ctx.map_children("all", later, [{"what": "child"}])


def changed_spawn(ctx):
    ctx.map_children("all", later, [{"what": len(done)}])


def other_child(ctx):
    ctx.call(deploy(lambda what: done.append("other"), "programs.other") if done else later, "child")


def changed_enqueue(ctx):
    later.enqueue(min(len(done), 1))
    ctx.sleep("pause", 5)


def changed_enqueue_before_a_failure(ctx):
    later.enqueue(ctx.attempt)
    do_in_second_run("paid")


def changed_enqueue_before_a_step(ctx):
    later.enqueue(min(len(done), 1))
    do("paid")
    ctx.wait_signal("go")


def added_enqueue(ctx):
    if done:
        later.enqueue("new")
    do("paid")
    later.enqueue("old")
    ctx.wait_signal("go")


def changed_email(ctx):
    step(name="send")(lambda email: done.append("sent"))(EmailMessage(f"{len(done)} items"))
    ctx.wait_signal("go")


def changed_signal(ctx):
    client.signal("news", "count", len(done))
    do("paid")
    ctx.wait_signal("go")


def waits_again(ctx):
    if done:
        ctx.wait_signal("never")
    do("paid")
    ctx.wait_signal("go")


def reused_name(ctx):
    for what in "ab":
        with suppress(Exception):
            ctx.step("same", done.append, what)


def wait_in_a_transaction(ctx):
    with transaction.atomic():
        step(name="create")(lambda: done.append(Group.objects.create(name="paid").name))()
        ctx.sleep("settle", 5)


async def guard_with_a_heartbeat(ctx):
    asyncio.create_task(asyncio.Event().wait())  # noqa: RUF006 - it is meant to be left behind
    await async_guard(ctx)


def repeated_insert(ctx):
    Group.objects.create(name=Group.objects.count())
    ctx.sleep("pause", 5)


async def async_guard(ctx):
    if not done:
        await asyncio.gather(ado("paid"), ado("paid"))
        await ctx.sleep("pause", 5)


def diverge(function):
    """Run a job until it has frozen, and return its handle."""
    handle = deploy(function).enqueue()
    with pytest.raises(ReplayDiverged):  # noqa: PT012 - either drain can raise it
        drain()
        finish(handle)
    assert handle.refresh().state == "paused"
    return handle


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("function", "texts", "work"),
    [
        (guard, ["returned without reaching 'do#1'"], ["paid"]),
        (guard_before_the_first_step, ["returned without reaching 'do#1'"], []),
        (guard_before_a_wait, ["returned without reaching '$await:go:1'"], []),
        (guard_in_a_step, ["returned without reaching 'guard#1/do#1'"], ["paid"]),
        (async_guard, ["returned without reaching 'ado#"], ["paid", "paid"]),
        (guard_with_a_heartbeat, ["returned without reaching 'ado#"], ["paid", "paid"]),
        (repeated_insert, ["created a row of auth.Group"], []),
        (skipped_spawn, ["returned without reaching 'all'"], ["child"]),
        (changed_spawn, ["other inputs to spawn 'all'"], [0]),
        (
            added_enqueue,
            ["enqueue of programs.later that its earlier runs did not make"],
            ["paid", "new", "old"],
        ),
        (waits_again, ["started to wait without reaching 'do#1'"], ["paid"]),
        (reused_name, ["name 'same' twice"], ["a"]),
        (changed_email, ["different data in 'email'"], ["sent"]),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_divergence_freezes_the_job_until_it_is_accepted(function, texts, work):
    handle = diverge(function)
    for text in texts:
        assert text in last_error(handle)
        assert handle.accept_divergence().done
        with suppress(ReplayDiverged):
            finish(handle)
    state = "awaiting" if function is waits_again else "succeeded"
    assert (handle.refresh().state, sorted(done), reported()) == (state, sorted(work), "")


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("function", "text"),
    [
        (changed_enqueue, "enqueue of programs.later where an earlier run made a different call"),
        (
            changed_enqueue_before_a_step,
            "enqueue of programs.later where an earlier run made a different call",
        ),
        (
            changed_enqueue_before_a_failure,
            "enqueue of programs.later where an earlier run made a different call",
        ),
        (other_child, "a call of programs.other where an earlier run made a different call"),
        (changed_signal, "signal() for 'count' where an earlier run made a different call"),
        (wait_in_a_transaction, "rolls back the finished step 'create#1'"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_divergence_that_would_repeat_a_finished_call_cannot_be_accepted(function, text):
    handle = diverge(function)
    assert text in last_error(handle)
    result = handle.accept_divergence()
    assert (result.reason, handle.refresh().state) == ("continuing may repeat a finished call", "paused")


def test_replay_predicts_a_repeated_enqueue():
    handle = start(lambda ctx: [later.enqueue("a"), ctx.wait_signal("go")])
    assert handle.replay().agrees
    deploy(lambda ctx: [later.enqueue("b"), ctx.wait_signal("go")])
    assert "enqueue of programs.later" in handle.replay().divergences[0]
    assert not reported()


@pytest.mark.parametrize("sleeps", [1, 3])
def test_polling_and_unread_named_steps_are_not_divergences(clock, sleeps):
    began = clock.now()

    def poll(ctx, count):
        while clock.now() < began + timedelta(seconds=5 * count):
            ctx.sleep("poll", 5)

    def main(ctx):
        if not done:
            ctx.step("once", do, "once")
        User(pk=1, last_login=clock.now()).save()
        later.enqueue("export")
        poll(ctx, sleeps)
        later.enqueue("notify")
        poll(ctx, 2 * sleeps)
        do("end")

    assert (finish(start(main)), done) == ("succeeded", ["once", "export", "notify", "end"])


@pytest.mark.parametrize("by_receiver", [True, False])
@pytest.mark.django_db(transaction=True)
def test_last_save_of_a_polling_loop(by_receiver, request):
    group, statuses = Group.objects.create(), ["on its way"]
    notify = deploy(lambda: done.append(Group.objects.get().name), "programs.notify")

    def saved(**_):
        transaction.on_commit(notify.enqueue)

    def main(ctx):
        while True:
            group.name = statuses[-1]
            group.save()
            if not by_receiver:
                notify.enqueue()
            if group.name == "delivered":
                break
            ctx.sleep("poll", 5)
        ctx.sleep("survey", 5)

    if by_receiver:
        post_save.connect(saved, Group)
        request.addfinalizer(lambda: post_save.disconnect(saved, Group))
    handle = start(main)
    statuses.append("delivered")
    if by_receiver:
        assert (finish(handle), done) == ("succeeded", statuses)
    else:
        with pytest.raises(ReplayDiverged):
            finish(handle)
        assert (handle.refresh().state, done) == ("paused", statuses[:1])


def test_two_spawns_cannot_share_a_name():
    handle = start(lambda ctx: [ctx.map_children("batch", later, [{"what": what}]) for what in "ab"])
    assert (finish(handle), done) == ("failed", ["a"])
    assert "two different spawns" in last_error(handle)


request_ids = itertools.count()


def capture():
    return {"request": next(request_ids)}


DEPLOYMENTS = {
    "queue": {"queue": "billing"},
    "alias": {"kind": "programs.invoice", "aliases": ["programs.bill"]},
    "options": {"meta": {"team": "a"}, "partition_key": "a", "priority": 3},
    "encryption": {"encrypted": True},
}


@pytest.mark.first_case
@pytest.mark.parametrize("change", DEPLOYMENTS)
@override_belay(META=[f"{__name__}.capture"], ENCRYPTION_KEYS=[b"k" * 32])
def test_deployment_does_not_change_the_identity_of_a_call(change):
    def main(ctx):
        for name in ("first", "go"):
            bill.enqueue("enqueue")
            ctx.call(bill, "call")
            ctx.spawn(name, bill, {"what": "spawn"})
            ctx.wait_signal(name)

    bill = deploy(lambda what: done.append(what), "programs.bill")
    handle = start(main)
    bill = deploy(lambda what: done.append(what), **{"kind": "programs.bill", **DEPLOYMENTS[change]})
    assert handle.replay().agrees
    handle.signal("first")
    drain()
    with override_belay(ENCRYPTION_KEYS=[b"n" * 32, b"k" * 32]):
        assert (finish(handle), done) == ("succeeded", ["enqueue", "call", "spawn"] * 2)


@pytest.mark.first_case
@pytest.mark.parametrize("change", DEPLOYMENTS)
@override_belay(ENCRYPTION_KEYS=[b"k" * 32])
def test_unrecorded_enqueue_is_found_after_a_deployment(change, clock):
    def main(ctx):
        do("paid")
        if ctx.attempt > 1:
            patched("new")
        for what in "ab":
            bill.enqueue(what)
        if ctx.attempt == 1:
            raise LeaseLost  # The attempt ends without an ack.

    bill = deploy(lambda what: done.append(what), "programs.bill")
    handle = start(main)
    bill = deploy(lambda what: done.append(what), **{"kind": "programs.bill", **DEPLOYMENTS[change]})
    clock.advance(3600)
    assert (finish(handle), done) == ("succeeded", ["paid", "a", "b"])


def test_interruptions_change_nothing_for_a_deterministic_job():
    runs = []

    def main(ctx):
        runs.append(ctx.now())
        later.enqueue("mail")
        try:
            ctx.step("named", done.append, "named")
            ctx.on_abort(do, "undo")
            ctx.first(late=lambda: ctx.sleep("late", 60), go=lambda: do(ctx.wait_signal("go")))
            ctx.call(later, "child")
        finally:
            do("end")

    handle = deploy(main, max_attempts=1).enqueue()
    handle.signal("go", "go")
    assert drain(interrupt=True).counts == {"await": 1, "succeeded": 3}
    assert (done, handle.refresh().state) == (["named", "go", "mail", "child", "end"], "succeeded")
    assert len(runs) > 10


def test_interruptions_change_nothing_for_concurrent_tasks():
    async def main(ctx):
        async def task(name):
            await ado(f"{name}1")
            await later.aenqueue(f"{name}2")
            await ctx.sleep(name, await ctx.now() + timedelta(seconds=5))
            await ctx.step(name, done.append, f"{name}3")

        await asyncio.gather(task("a"), task("b"))

    assert finish(deploy(main).enqueue(), interrupt=True) == "succeeded"
    assert sorted(done) == ["a1", "a2", "a3", "b1", "b2", "b3"]


@pytest.mark.parametrize("function", [guard, lambda: do(len(done))])
def test_interruptions_find_a_job_that_would_not_survive_a_crash(function):
    deploy(function).enqueue()
    with pytest.raises(StepMismatch, match="do#1"):
        drain(interrupt=True)


@pytest.mark.parametrize(("ready_after", "result"), [(20, [True, 20]), (99, [False, 30])])
def test_deadline_from_the_recorded_time_expires(clock, ready_after, result):
    began = clock.now()

    def poll(ctx):
        deadline = ctx.now() + timedelta(seconds=30)
        while not (is_ready := (clock.now() - began).seconds >= ready_after) and ctx.now() < deadline:
            ctx.sleep("poll", 10)
        return is_ready

    finish(handle := start(lambda ctx: [poll(ctx), (ctx.now() - began).seconds]))
    assert handle.result(timeout=0) == result


@pytest.mark.parametrize(
    ("name", "args"), [("step", ["a", list]), ("sleep", ["a", 5]), ("on_abort", [do, "a"])]
)
def test_context_method_that_is_never_awaited_fails_the_job(name, args):
    async def main(ctx):
        assert inspect.iscoroutinefunction(getattr(ctx, name))
        getattr(ctx, name)(*args)

    assert f"ctx.{name}() was called but never awaited" in last_error(start(main))


def test_salts_temporary_names_and_rejected_spawns_are_not_divergences():
    def main(ctx):
        for name in "ab":
            (user := User(username=name)).set_unusable_password()
            with NamedTemporaryFile() as file:
                step(name="create")(lambda user, file: None)(user, file)
        fail_once()
        with suppress(InvalidInput):
            ctx.spawn("child", later, {})
        ctx.spawn("child", later, {"what": 1})

    assert finish(start(main)) == "succeeded"


@pytest.mark.parametrize(
    ("effect", "text"),
    [
        (lambda: Group.objects.update(name=Concat("name", Value("x"))), "changed auth.Group rows again"),
        (lambda: EmailMessage(to=["a@example.com"]).send(), "sent an email again"),
    ],
)
@pytest.mark.filterwarnings("ignore:.*settings.MAILERS")  # Django 5.2 has no such setting.
def test_interruptions_find_an_effect_outside_steps(effect, text):
    Group.objects.create()
    deploy(lambda: [effect(), do("a")]).enqueue()
    with pytest.raises(StepMismatch, match=text):
        drain(interrupt=True)


def test_interruptions_accept_writes_that_are_safe_to_repeat():
    @step
    def activate(user, is_active):
        user.is_active = is_active
        user.save()

    def main():
        user, _ = User.objects.get_or_create()
        for name in "ab":
            Group.objects.update_or_create(pk=1, defaults={"name": name})
            activate(user, name == "b")
        Group.objects.create(name="last")

    assert finish(deploy(main).enqueue(), interrupt=True) == "succeeded"


def sale(ctx):
    old = Group.objects.get().name
    Group.objects.update(name="sale")
    ctx.sleep("sale", 5)
    Group.objects.update(name=old)


def rename(ctx):
    group = Group.objects.get()
    ctx.step("rename", Group.objects.update, name="new")
    return group.name


def maintenance(ctx):
    ctx.step("lock", Group.objects.update, name="locked")
    try:
        ctx.sleep("work", 5)
    finally:
        Group.objects.update(name="open")


@pytest.mark.parametrize(
    ("function", "text"),
    [(sale, "variable 'old' of sale"), (rename, "variable 'group'"), (maintenance, "in a finally")],
)
def test_interruptions_find_state_that_a_wait_loses(function, text):
    Group.objects.create()
    deploy(function).enqueue()
    with pytest.raises(StepMismatch, match=text):
        drain(interrupt=True)


def test_interruptions_accept_polling(clock):
    end = clock.now() + timedelta(seconds=12)

    def main(ctx):
        while (status := clock.now()) < end:
            Group.objects.update_or_create(pk=1, defaults={"name": str(status)})
            ctx.sleep("poll", 5)
        do("end")
        Group.objects.update(name="done")

    assert (finish(deploy(main).enqueue(), interrupt=True), done) == ("succeeded", ["end"])
