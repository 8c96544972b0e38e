"""A job freezes before changed code repeats its work under another name, and unchanged code never does."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from django.contrib.auth.models import Group
from django.db import transaction

from django_belay import (
    apatched,
    current_context,
    current_step,
    job,
    next_call_was,
    patched,
    replay,
    step,
)
from django_belay.engine.durable.calls import keys
from django_belay.engine.durable.concurrency import activity
from django_belay.exceptions import Cancel, Fail, LeaseLost
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.accidents import belay_jobs
from tests.integration.api.programs import (
    ado,
    deploy,
    do,
    do_in_retry,
    done,
    expire_leases,
    fail_once,
    finish,
    freezes,
    last_error,
    later,
    reported,
    start,
)

pytestmark = pytest.mark.release

clock = programs.clock

#: The first key of each payment, and the errors of the payments that get no answer.
paid, unanswered = {}, {}


@pytest.fixture(autouse=True)
def service(monkeypatch):
    paid.clear()
    unanswered.clear()
    monkeypatch.setattr(keys, "asks_on_loop", {})
    monkeypatch.setattr(activity, "TASK_DELAY_S", 0.2)  # How long a replay waits for a call that never comes.


def send(what):
    paid.setdefault(current_step().idempotency_key, what)
    if what in unanswered:
        raise unanswered[what]


def payments():
    return sorted(paid.values())


def resume(handle, function):
    deploy(function)
    handle.unfreeze()
    return finish(handle)


@step
def pay(what):
    send(what)


@step
def renamed(what):
    send(what)


@step
async def apay(what):
    send(what)


@step
async def arenamed(what):
    send(what)


@step
def refund(what):
    done.append(f"refund {what}")


@step(undo=refund, undo_unfinished=True)
def undoable(what):
    send(what)


@step(undo=refund, undo_unfinished=True)
async def aundoable(what):
    send(what)


@step(undo=refund)
def reserve(what):
    done.append(what)


@step
def checkout(what):
    pay(what)


@step
def create(name):
    Group.objects.create(name=name)


@job(kind="programs.payout")
def payout(what):
    pay(what)


def wait():
    current_context().wait_signal("go")


def call(what):
    current_context().call(payout, what)


def spawn(what):
    current_context().spawn(what, payout, {"what": what})


def pay_in_named_step(what):
    current_context().step("pay", lambda: paid.setdefault("named", what))


def pay_in_pool(what):
    with ThreadPoolExecutor() as pool:
        list(pool.map(pay, [what]))


class TestGuards:
    @pytest.mark.parametrize("new", [call, spawn])
    @pytest.mark.parametrize("old", [pay_in_named_step, pay_in_pool])
    @pytest.mark.parametrize("is_in_step", [False, True])
    def test_old_code_freezes_before_a_call_without_a_position(self, old, new, is_in_step):
        def job(work):
            def main():
                work("host")
                wait()

            return (lambda: step(name="settle")(main)()) if is_in_step else main

        guarded = job(lambda what: (new if patched("payout-job") else old)(what))
        handle = start(guarded)
        deploy(job(old))
        assert (freezes(handle), payments()) == (True, ["host"])
        assert (resume(handle, guarded), payments()) == ("succeeded", ["host"])

    def test_old_async_code_freezes_before_a_named_step(self):
        async def new(ctx):
            await apatched("payout-job")
            await ctx.call(payout, "host")
            await ctx.wait_signal("go")

        async def old(ctx):
            await ctx.step("pay", paid.setdefault, "named", "host")

        handle = start(new)
        deploy(old)
        assert (freezes(handle), payments()) == (True, ["host"])

    @pytest.mark.parametrize(("old", "new"), [(pay, call), (pay, spawn), (spawn, call), (checkout, call)])
    def test_old_code_freezes_before_it_pays_again(self, old, new):
        def guarded():
            do("hold")
            (new if patched("payout-job") else old)("host")
            wait()

        handle = start(guarded)
        deploy(lambda: [do("hold"), old("host"), wait()])
        assert "after the patch marker 'payout-job'" in replay(handle.id).difference
        assert (freezes(handle), payments()) == (True, ["host"])
        assert (resume(handle, guarded), payments()) == ("succeeded", ["host"])

    def test_old_code_freezes_inside_a_step(self):
        def job(work):
            return lambda: step(name="settle")(lambda: [work("host"), wait()])()

        handle = start(job(lambda what: patched("payout-job") and call(what)))
        deploy(job(pay))
        assert (freezes(handle), payments()) == (True, ["host"])

    def test_old_code_freezes_before_concurrent_payments(self):
        async def new(ctx):
            await apatched("payout-job")
            await asyncio.gather(ctx.call(payout, "a"), ctx.call(payout, "b"))
            await ctx.wait_signal("go")

        async def old():
            await asyncio.gather(apay("a"), apay("b"))

        handle = start(new)
        deploy(old)
        assert (freezes(handle), payments()) == (True, ["a", "b"])

    def test_old_code_does_not_pay_without_a_guarded_wait(self):
        handle = start(lambda: [patched("approval") and wait(), pay("host")])
        deploy(lambda: pay("host"))
        assert (freezes(handle), payments()) == (True, [])

    def test_child_job_further_from_the_guard_counts(self):
        """The same history results if a guard was removed, and a step was then added before a child job."""
        handle = start(lambda: [patched("x"), do("hold"), call("host"), wait()])
        deploy(lambda: [do("hold"), do("added"), call("host"), wait()])
        assert freezes(handle)
        assert "added" not in done


def in_loop(guard):
    for what in "ab":
        guard()
        call(what)
        do(what)
        wait() if what == "a" else None


def in_step(guard):
    step(name="settle")(lambda: [guard(), call("a"), wait(), do("a")])()
    do("b")


def rolled_back(guard):
    guard()
    with transaction.atomic():
        create("a")
        transaction.set_rollback(current_context().attempt == 1)
    call_later = current_context().spawn("later", later, {"what": "a"})
    fail_once()
    return call_later


def after_caught_named_step(guard):
    with suppress(ConnectionError):
        current_context().step("optional", step(name="inner", max_attempts=1)(lambda: fail_once(object())))
    guard()
    call("a")
    wait()


def polling(guard):
    guard()
    if not done:
        done.append("polled")
        current_context().step("poll", int)
        current_context().sleep("pause", 1)
    do("a")


def beside_thread(guard):
    guard()
    has_spawned = threading.Event()
    with ThreadPoolExecutor() as pool:
        future = pool.submit(step(name="slow", max_attempts=1)(lambda: [has_spawned.wait(10), fail_once()]))
        spawn("a")
        has_spawned.set()
        future.result()


def after_recovered_named_step(guard):
    with suppress(ConnectionError):
        current_context().step("optional", fail_once)
        current_context().step("dependent", int)
    guard()
    call("a")
    wait()


def after_caught_call_in_pool(guard):
    with ThreadPoolExecutor() as pool, suppress(ConnectionError):
        pool.submit(do_in_retry, "optional").result()
    guard()
    call("a")
    wait()


def step_in_branch(guard):
    ctx = current_context()
    ctx.first(go=lambda: [wait(), do("note")], child=lambda: [guard(), spawn("a"), ctx.wait_signal("never")])


def named_step_on_retry(guard):
    if current_context().job.attempt > 1:
        current_context().step("alert", int)
    guard()
    spawn("a")
    fail_once()


def named_step_on_retry_of_step(guard):
    @step(max_attempts=2, backoff=[60])
    def settle():
        if current_step().attempt > 1:
            current_context().step("alert", int)
        guard()
        spawn("a")
        fail_once()

    settle()


def named_step_in_branch(guard):
    ctx = current_context()
    ctx.first(
        go=lambda: [wait(), ctx.step("note", int)],
        child=lambda: [guard(), spawn("a"), ctx.wait_signal("never")],
    )


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize(
    "program",
    [
        in_loop,
        in_step,
        rolled_back,
        after_caught_named_step,
        polling,
        beside_thread,
        after_recovered_named_step,
        named_step_on_retry,
        named_step_on_retry_of_step,
        named_step_in_branch,
        step_in_branch,
        after_caught_call_in_pool,
    ],
)
def test_guard_can_stay_or_be_removed(program, is_removed):
    handle = start(lambda: program(lambda: patched("x")))
    deploy(lambda: program(lambda: is_removed or patched("x")))
    assert finish(handle) == "succeeded"
    assert not any("difference" in entry for entry in handle.job.errors)


@pytest.mark.parametrize("shape", ["gather", "background"])
def test_guard_before_concurrent_tasks_can_be_removed(shape):
    def job(has_guard):
        async def main(ctx):
            has_spawned = asyncio.Event()

            @step(max_attempts=1)
            async def slow():
                await has_spawned.wait()
                fail_once()

            async def start_child():
                await asyncio.sleep(0.01)
                await ctx.spawn("a", payout, {"what": "a"})
                has_spawned.set()

            if has_guard:
                await apatched("x")
            if shape == "gather":
                await asyncio.gather(slow(), start_child())
            else:
                task = asyncio.create_task(slow())
                await start_child()
                await task

        return main

    handle = start(job(True))
    deploy(job(False))
    assert (finish(handle), payments(), len(handle.job.errors)) == ("succeeded", ["a"], 1)


def test_step_can_be_added_before_a_wait_after_a_guard_was_removed():
    handle = start(lambda: [patched("x"), do("hold"), wait()])
    deploy(lambda: [do("hold"), do("added"), wait()])
    assert finish(handle) == "succeeded"


def test_false_marker_does_not_count(clock):
    handle = start(lambda ctx: [ctx.sleep("pause", 5), wait()])
    deploy(lambda ctx: [patched("x"), ctx.sleep("pause", 5), wait()])
    clock.advance(5)
    drain()
    deploy(lambda ctx: [ctx.sleep("pause", 5), do("added"), wait()])
    assert finish(handle) == "succeeded"


def test_cancellation_handler_runs_under_old_code():
    def job(*calls):
        def main():
            try:
                do("hold")
                [one() for one in calls]
            except Cancel:
                pay("fee")
                raise

        return main

    handle = start(job(lambda: patched("x"), wait))
    deploy(job(lambda: do("old")))
    handle.cancel()
    drain()
    assert (payments(), done) == (["fee"], ["hold"])


def start_unanswered(function, error=LeaseLost, **options):
    """Start a job whose payment to the host gets no answer. By default, that is because the worker dies."""
    unanswered["host"] = error
    handle = start(function, **options)
    unanswered.clear()
    expire_leases()
    return handle


def pay_by_other_means(what):
    @step
    def careful(what):
        try:
            send(what)
        except TimeoutError:
            raise
        except Exception:
            done.append("paid in cash")

    careful(what)


def request_refund(what):
    try:
        renamed(what)
    except BaseException:
        later.enqueue("refund")


def swallow(what):
    @step
    def careless(what):
        with suppress(BaseException):
            send(what)

    careless(what)


def give_up(what):
    try:
        renamed(what)
    except BaseException:
        raise Fail("not paid") from None


def retried(what):
    step(name="retried", max_attempts=3, backoff=[0])(send)(what)


def wrapped(what):
    step(name="wrapper")(lambda: renamed(what))()


class TestUnanswered:
    @pytest.mark.parametrize(
        "new",
        [
            renamed,
            undoable,
            call,
            spawn,
            payout.enqueue,
            pay_by_other_means,
            request_refund,
            swallow,
            give_up,
            retried,
        ],
        ids=lambda function: function.__name__,
    )
    def test_job_freezes_until_the_change_is_reverted(self, new):
        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: new("host"))
        assert (freezes(handle), payments(), done) == (True, ["host"], [])
        assert "without reaching 'pay#1'" in last_error(handle)
        assert (resume(handle, lambda: pay("host")), payments(), done) == ("succeeded", ["host"], [])

    def test_status_names_the_step_that_was_refused_a_key(self):
        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: renamed("host"))
        assert freezes(handle)
        assert "raised in step renamed#1." in " ".join(belay_jobs("show", handle.id).split())

    @pytest.mark.parametrize("undo", [refund, None])
    def test_failure_before_the_key_leaves_the_change_revertible(self, undo):
        @step(undo=undo, max_attempts=3, backoff=[0])
        def flaky(what):
            fail_once()
            send(what)

        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: flaky("host"))
        assert freezes(handle)
        assert (resume(handle, lambda: pay("host")), payments()) == ("succeeded", ["host"])

    @pytest.mark.parametrize("shape", ["await", "gather"])
    def test_async_failure_before_the_key_leaves_the_change_revertible(self, shape):
        @step(max_attempts=3, backoff=[60])
        async def flaky(what):
            fail_once()
            send(what)

        def job(make):
            async def main():
                await (make("host") if shape == "await" else asyncio.gather(make("host"), ado("mail")))
                await ado("receipt")

            return main

        handle = start_unanswered(job(apay))
        deploy(job(flaky))
        assert freezes(handle)
        assert (resume(handle, job(apay)), payments()) == ("succeeded", ["host"])

    def test_added_step_without_a_key_gets_its_attempts(self):
        @step(max_attempts=3, backoff=[60])
        def screen():
            done.append(current_step().attempt)
            raise ConnectionError

        def new():
            with suppress(ConnectionError):
                screen()
            pay("host")

        handle = start_unanswered(lambda: pay("host"))
        deploy(new)
        assert (finish(handle), done, payments()) == ("succeeded", [1, 2, 3], ["host"])

    @pytest.mark.parametrize(("new", "is_reported"), [(renamed, True), (call, True), (None, False)])
    @pytest.mark.parametrize("old", [pay, undoable, pay_in_pool])
    @override_belay(STEP_DEFAULTS={"max_attempts": 1})  # A call that has been retried keeps its position.
    def test_retried_step_that_abandons_a_call_gets_a_warning(self, old, new, is_reported):
        """A rename looks like an attempt that takes another branch, which must not freeze the job."""

        def job(work):
            return lambda: [step(name="settle", max_attempts=2, backoff=[60])(lambda: work("host"))(), wait()]

        handle = start_unanswered(job(old), TimeoutError)
        deploy(job(new or old))
        assert finish(handle) == "succeeded"
        assert ("#1', which never finished" in reported()) == is_reported

    def test_move_to_an_enqueue_in_a_transaction_gets_a_warning(self):
        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: [transaction.atomic()(payout.enqueue)("host").id, do("receipt")])
        assert finish(handle) == "succeeded"
        assert "'pay#1', which never finished" in reported()

    @pytest.mark.parametrize("added", [[], ["screen"]])
    def test_advice_offers_a_revert_only_if_that_matches(self, added):
        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: [*map(do, added), renamed("host")])
        assert freezes(handle)
        assert ("you can also revert" in last_error(handle)) == (not added)
        assert ("Step 'do#1' is now recorded in its place" in last_error(handle)) == bool(added)

    @pytest.mark.parametrize("extra", [later.enqueue, renamed], ids=["enqueue", "key"])
    @pytest.mark.parametrize("is_in_step", [False, True])
    def test_call_that_only_a_retry_makes_continues_with_next_call_was(self, extra, is_in_step):
        def job(is_repaired):
            def main():
                if current_context().job.attempt > 1 and not (is_repaired and next_call_was(pay)):
                    extra("token")
                pay("host")

            return (lambda: step(name="settle")(main)()) if is_in_step else main

        handle = start_unanswered(job(False))
        if is_in_step and extra is not renamed:
            assert (finish(handle), done) == ("succeeded", ["token"])
        else:
            assert freezes(handle)
            assert "even if only a retry makes the new call" in last_error(handle)
            assert resume(handle, job(True)) == "succeeded"
        assert payments() == ["host"]

    def test_reverted_job_need_not_reach_the_refused_step(self):
        handle = start(lambda: [call("host"), wait()])
        deploy(lambda: [pay("host"), wait()])
        assert freezes(handle)
        assert (resume(handle, lambda: [call("host"), wait()]), payments()) == ("succeeded", ["host"])

    def test_job_without_freeze_on_error_is_protected_too(self):
        handle = start_unanswered(lambda: pay("host"), freeze_on_error=False)
        deploy(lambda: renamed("host"), freeze_on_error=False)
        assert (freezes(handle), payments()) == (True, ["host"])

    @pytest.mark.parametrize(("old", "new"), [(pay, wrapped), (checkout, spawn)])
    def test_call_inside_another_step(self, old, new):
        handle = start_unanswered(lambda: old("host"))
        deploy(lambda: new("host"))
        assert (freezes(handle), payments()) == (True, ["host"])

    @pytest.mark.parametrize("call", [pay, undoable, pay_by_other_means])
    def test_added_call_of_the_same_step(self, call):
        handle = start_unanswered(lambda: call("host"))
        deploy(lambda: [call("cleaner"), call("host")])
        assert (freezes(handle), payments(), done) == (True, ["host"], [])

    @pytest.mark.parametrize("shape", ["await", "gather", "group", "task"])
    @pytest.mark.parametrize("new", ["step", "undo", "child"])
    def test_async_job(self, shape, new):
        def job(make):
            async def main(ctx):
                async def settle():
                    await make(ctx)

                if shape == "group":
                    async with asyncio.TaskGroup() as group:
                        group.create_task(make(ctx))
                elif shape == "await":
                    await make(ctx)
                else:
                    await asyncio.gather(settle() if shape == "task" else make(ctx), ado("mail"))

            return main

        calls = {
            "step": lambda ctx: arenamed("host"),
            "undo": lambda ctx: aundoable("host"),
            "child": lambda ctx: ctx.call(payout, "host"),
        }
        handle = start_unanswered(job(lambda ctx: apay("host")))
        deploy(job(calls[new]))
        assert (freezes(handle), payments()) == (True, ["host"])
        assert (resume(handle, job(lambda ctx: apay("host"))), payments()) == ("succeeded", ["host"])

    def test_cancelling_does_not_undo_the_refused_call(self):
        handle = start_unanswered(lambda: [reserve("room"), pay("host")])
        deploy(lambda: [reserve("room"), undoable("host")])
        assert freezes(handle)
        handle.cancel()
        drain()
        assert done == ["room", "refund room"]

    @pytest.mark.parametrize("added", [[], ["screen"]])
    def test_intended_change_continues_with_next_call_was(self, added):
        def repaired():
            list(map(do, added))
            pay("host") if next_call_was(pay) else undoable("host")
            wait()

        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: [*map(do, added), undoable("host")])
        assert freezes(handle)
        assert (resume(handle, repaired), payments()) == ("succeeded", ["host"])

    def test_step_that_has_taken_the_position_can_finish_the_old_call(self):
        def job(work):
            return lambda: step(name="settle")(lambda: [do("screen"), work()])()

        handle = start_unanswered(lambda: pay("host"))
        deploy(job(lambda: renamed("host")))
        assert freezes(handle)
        repaired = job(lambda: (pay if next_call_was(pay) else renamed)("host"))
        assert (resume(handle, repaired), payments()) == ("succeeded", ["host"])

    @pytest.mark.parametrize("old", [pay, undoable])
    def test_intended_change_continues_in_a_fork(self, old):
        handle = start_unanswered(lambda: [do("hold"), old("host")])
        deploy(lambda: [do("hold"), renamed("other")])
        assert freezes(handle)
        assert (finish(handle.fork()), payments(), done) == ("succeeded", ["host", "other"], ["hold"])

    @pytest.mark.parametrize("child", [call, spawn])
    def test_call_moves_out_of_a_child_job(self, child):
        handle = start(lambda: [do("hold"), child("host"), wait()])
        deploy(lambda: [do("hold"), pay("host"), wait()])
        assert (freezes(handle), payments()) == (True, ["host"])
        assert resume(handle, lambda: [do("hold"), child("host"), wait()]) == "succeeded"

    def test_next_attempt_of_a_step_gets_its_key_without_reaching_its_child_job(self):
        @step(max_attempts=2, backoff=[60])
        def either():
            if current_step().attempt == 1:
                spawn("first")
                raise ConnectionError
            pay("second")

        handle = start(lambda: either())
        assert (freezes(handle), payments()) == (True, ["first", "second"])
        assert "It returned without reaching 'either#1/first'" in last_error(handle)

    def test_release_check_reports_a_child_job(self):
        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: call("host"))
        assert "without reaching 'pay#1'" in replay(handle.id).difference

    def test_added_steps_without_keys_run(self):
        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: [do("screen"), reserve("room"), pay("host"), renamed("cleaner"), call("agent")])
        assert (finish(handle), done, payments()) == (
            "succeeded",
            ["screen", "room"],
            ["agent", "cleaner", "host"],
        )

    def test_added_async_step_without_a_key_runs(self):
        async def old():
            await apay("host")

        async def new():
            await ado("screen")
            await apay("host")

        handle = start_unanswered(old)
        deploy(new)
        assert (finish(handle), done, payments()) == ("succeeded", ["screen"], ["host"])

    def test_call_moves_into_a_step(self):
        handle = start_unanswered(lambda: pay("host"))
        deploy(lambda: checkout("host"))
        assert (finish(handle), payments()) == ("succeeded", ["host"])

    def test_call_that_had_no_effect_can_be_replaced(self):
        handle = start_unanswered(lambda: declined("host"), TimeoutError)
        deploy(lambda: renamed("other"))
        assert finish(handle) == "succeeded"


@step(undo=refund, no_effect_on=TimeoutError, max_attempts=1)
def declined(what):
    send(what)


def caught():
    with suppress(TimeoutError):
        pay("host")
    fail_once()
    pay("other")


def caught_in_step():
    @step
    def optional():
        with suppress(TimeoutError):
            pay("host")

    optional()
    fail_once()
    pay("other")


def failover():
    pay_once = step(name="pay_once", max_attempts=1)(send)
    step(name="either", max_attempts=2, backoff=[60])(
        lambda: pay_once("host") if current_step().attempt == 1 else renamed("other")
    )()


def in_transaction():
    with transaction.atomic():
        step(name="insert")(lambda: [Group.objects.create(name="a"), send("other")][1])()
        later.enqueue("mail")
        pay("host")


def in_pool():
    is_retry, has_paid = bool(paid), threading.Event()

    def first():
        assert not is_retry or has_paid.wait(10)
        pay("host")

    with ThreadPoolExecutor() as pool:
        future = pool.submit(first)
        if not is_retry:
            future.result()
        pay("other")
        has_paid.set()
        future.result()


def pool_beside_job():
    is_retry = bool(paid)
    with ThreadPoolExecutor() as pool:
        future = pool.submit(lambda: is_retry and pay("other"))
        future.result()
        pay("host")


async def in_tasks():
    is_retry, has_paid = bool(paid), asyncio.Event()

    async def first():
        await (has_paid.wait() if is_retry else asyncio.sleep(0))
        await apay("host")

    async def second():
        await (asyncio.sleep(0) if is_retry else asyncio.Event().wait())
        await apay("other")
        has_paid.set()

    async with asyncio.TaskGroup() as group:
        group.create_task(second())
        group.create_task(first())


async def in_background():
    is_retry, has_paid = bool(paid), asyncio.Event()

    @step
    async def slow():
        if not is_retry:
            await asyncio.Event().wait()
        send("other")
        has_paid.set()

    async with asyncio.TaskGroup() as group:
        group.create_task(slow())
        await (has_paid.wait() if is_retry else asyncio.sleep(0))
        await apay("host")


async def timed_out():
    @step
    async def hang():
        current_step().idempotency_key  # noqa: B018
        paid["hang"] = "host"
        timeout.reschedule(0)
        await asyncio.Event().wait()

    with suppress(TimeoutError):
        async with asyncio.timeout(None if "hang" not in paid else 0.01) as timeout:
            await hang()
    await ado("between")
    fail_once()
    await apay("other")


@pytest.mark.parametrize(
    "program",
    [
        caught,
        caught_in_step,
        failover,
        in_transaction,
        in_pool,
        pool_beside_job,
        in_tasks,
        in_background,
        timed_out,
    ],
)
def test_unchanged_code_gets_its_keys(program):
    handle = start_unanswered(program, TimeoutError)
    assert handle.refresh().state == "ready"
    assert (finish(handle), payments()) == ("succeeded", ["host", "other"])
    assert not any("difference" in entry for entry in handle.job.errors)


def test_cleanup_gets_its_keys():
    def main(ctx):
        ctx.on_abort(renamed, "compensation")
        try:
            pay("host")
        except Cancel:
            renamed("handler")
            raise

    start_unanswered(main).cancel()
    drain()
    assert payments() == ["compensation", "handler", "host"]
