"""Cleanup code runs once when a job is cancelled, whether the job was running or not."""

import asyncio
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest
from asgiref.sync import sync_to_async
from django.db import connection

from django_belay import Budget, Cost, approvals, client, current_context, current_step, get_job, job, step
from django_belay.exceptions import Cancel, InvalidInput, LeaseLost
from django_belay.testing import drain, simulated_time
from tests.project_kind import ADMIN

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]

kinds = (f"cleanup.job{n}" for n in itertools.count())
done = []
cancel_during = set()


@pytest.fixture
def clock():
    done.clear()
    cancel_during.clear()
    with simulated_time() as clock:
        yield clock


def perform(what):
    done.append(what)
    if what in cancel_during:
        client.cancel(current_context().id, "enough")
    return what


do = step(name="do")(perform)
pay = step(name="pay", cost=Cost(usd=1))(perform)


@step
async def ado(what, seconds=0):
    await asyncio.sleep(seconds)
    return await sync_to_async(perform)(what)


@job(kind="cleanup.child")
def child(ctx, what, wait=False):
    if wait:
        ctx.wait_signal("go")
    return do(what)


def start(function, during=None, **options):
    """Run a job until it stops. With ``during``, cancel it inside that step."""
    cancel_during.add(during)
    handle = job(kind=next(kinds), **options)(function).enqueue()
    drain()
    return handle


def cancel(handle):
    handle.cancel("enough")
    return drain(with_scheduled=True)


def state(handle):
    return handle.refresh().job.state


def cleanup_jobs():
    return [handle.job for handle in client.list_jobs() if handle.job.kind.startswith("$cleanup:")]


def cleanup_states():
    return [(row.state, *(entry.get("error") for entry in row.errors)) for row in cleanup_jobs()]


def saga(ctx):
    booked = []
    try:
        for item in ("flight", "hotel", "car"):
            booked.append(do(item))
            if item == "hotel":
                ctx.wait_signal("paid")
    except Cancel:
        for item in reversed(booked):
            do(f"undo {item}")
        raise


async def async_saga(ctx):
    booked = []
    try:
        for item in ("flight", "hotel", "car"):
            booked.append(await ado(item))
            if item == "hotel":
                await ctx.wait_signal("paid")
    except Cancel:
        for item in reversed(booked):
            await ado(f"undo {item}")
        raise


def named_saga(ctx):
    booked = []
    try:
        for item in ("flight", "hotel", "car"):
            booked.append(ctx.step(item, perform, item))
            if item == "hotel":
                ctx.wait_signal("paid")
    finally:
        for item in reversed(booked):
            ctx.step(f"undo {item}", perform, f"undo {item}")


def stacked_saga(ctx):
    with ExitStack() as stack:
        for item in ("flight", "hotel", "car"):
            stack.callback(do, f"undo {do(item)}")
            if item == "hotel":
                ctx.wait_signal("paid")
        stack.pop_all()


def nested_saga(ctx):
    step(saga)(ctx)


sagas = pytest.mark.parametrize("function", [saga, async_saga, named_saga, stacked_saga, nested_saga])
UNDONE = ["flight", "hotel", "undo hotel", "undo flight"]


@pytest.mark.first_case
@sagas
def test_running_job_undoes_the_step_during_which_it_was_cancelled(function):
    handle = start(function, during="hotel")
    assert (done, state(handle), cleanup_jobs()) == (UNDONE, "cancelled", [])


@pytest.mark.first_case
@sagas
def test_parked_job_is_cleaned_up_by_a_cleanup_job(function):
    handle = start(function)
    assert done == ["flight", "hotel"]
    client.signal(handle.id, "paid") if function is saga else None  # The job never saw this signal.
    assert len(cancel(handle)) == 1
    assert (done, state(handle), cleanup_states()) == (UNDONE, "cancelled", [("succeeded",)])
    assert not drain()


@pytest.mark.first_case
@pytest.mark.parametrize("wait", ["sleep", "approval", "backoff", "step backoff", "children"])
def test_cleanup_does_not_continue_past_an_unfinished_call(wait, clock):
    def fail():
        done.append("tried")
        raise ConnectionError

    def function(ctx):
        try:
            do("book")
            {
                "sleep": lambda: ctx.sleep("pause", 60),
                "approval": lambda: approvals.request("Go?", timeout=60),
                "backoff": step(fail),
                "step backoff": step(max_attempts=2, backoff=[3600])(fail),
                "children": lambda: ctx.map_children("all", child, [{"what": "child", "wait": True}]),
            }[wait]()
            done.append("continued")
        except Cancel as error:
            do(f"undo: {error.reason}")
            raise

    handle = start(function)
    before = list(done)
    handle.cancel("enough")
    clock.advance(120)
    drain()
    assert (done, cleanup_states()) == ([*before, "undo: enough"], [("succeeded",)])


def test_handler_in_the_function_that_calls_a_step_is_found_on_the_stack():
    def book():
        try:
            booked = do("flight")
            do("hotel")
        except Cancel:
            do(f"undo {booked}")
            raise

    functions = iter([book])  # The job's source does not lead to it.
    handle = start(lambda: next(functions)(), during="flight")
    assert (state(handle), done) == ("cancelled", ["flight", "undo flight"])


def test_job_without_cleanup_is_not_run_again():
    def function(ctx):
        done.append("started")
        try:
            do("book")
            ctx.wait_signal("paid")
        finally:
            perform("closed")

    handle = start(function)
    assert not cancel(handle)
    assert done == ["started", "book", "closed"]


def test_cleanup_that_is_not_evident_from_the_source_is_noticed_when_the_job_parks():
    @contextmanager
    def lock():
        do("lock")
        try:
            yield
        finally:
            do("unlock")

    managers = {"lock": lock}

    def function(ctx):
        with managers["lock"]():
            ctx.wait_signal("go")

    cancel(start(function))
    assert done == ["lock", "unlock"]


@pytest.mark.parametrize("during", ["book", None])
def test_job_that_swallows_the_cancellation_does_no_more_work(during):
    def function(ctx):
        for number in range(2):
            with suppress(Cancel):
                try:
                    do("book")
                    ctx.wait_signal("paid")
                except Cancel:
                    if number == 0:
                        do("undo")
        return "finished"

    handle = start(function, during)
    cancel(handle)
    assert (done, state(handle)) == (["book", "undo"], "cancelled")


def test_cancellation_does_not_interrupt_a_finally_block():
    def function():
        try:
            do("work")
        finally:
            do("unlock a")
            do("unlock b")
        do("more work")

    handle = start(function, during="work")
    assert (done, state(handle)) == (["work", "unlock a", "unlock b"], "cancelled")


@pytest.mark.first_case
@pytest.mark.parametrize("during", ["book", None])
def test_cleanup_can_retry_sleep_and_wait_for_children(during):
    keys = []

    @step(max_attempts=2, backoff=[5])
    def refund(job_id):
        keys.append(current_step().idempotency_key)
        if len(keys) == 1:
            raise ConnectionError

    def function(ctx):
        ctx.map_children("first", child, [{"what": "first"}])
        try:
            do(f"lock {ctx.id}")
            do("book")
            ctx.wait_signal("paid")
        finally:
            do("before")
            refund(ctx.id)
            ctx.sleep("pause", 60)
            do(f"after {ctx.map_children('last', child, [{'what': 'last'}])}")

    handle = start(function, during)
    cancel(handle)
    assert done == ["first", f"lock {handle.id}", "book", "before", "last", "after ['last']"]
    assert (state(handle), cleanup_states()) == ("cancelled", [("succeeded",)])
    assert keys == [keys[0]] * 2


def test_cleanup_can_wait_for_the_children_and_signals_of_the_cancelled_job():
    def function(ctx):
        try:
            ctx.map_children("all", child, [{"what": "child", "wait": True}])
        except Cancel:
            do(f"undo {ctx.wait_children()} {ctx.wait_signal('confirmed')}")
            raise

    cancel(handle := start(function))
    [waiting] = client.list_jobs(kind="cleanup.child")
    client.signal(waiting.id, "go")
    drain()
    client.signal(handle.id, "confirmed", "ok")
    drain()
    assert done == ["child", "undo ['child'] ok"]


@pytest.mark.first_case
@pytest.mark.parametrize("during", ["book", None])
def test_cleanup_that_fails_can_be_retried(during):
    is_down = True

    @step
    def refund():
        if is_down:
            raise ConnectionError("down")
        done.append("refund")

    def function(ctx):
        try:
            do("book")
            ctx.wait_signal("paid")
        finally:
            do("unlock")
            refund()

    handle = start(function, during, max_attempts=1)
    cancel(handle)
    [failed] = cleanup_jobs()
    assert (state(handle), failed.state) == ("cancelled", "failed")
    with pytest.raises(InvalidInput, match="cleanup job"):
        client.fork(failed.id)
    is_down = False
    client.retry(failed.id)
    drain()
    assert (done, get_job(failed.id).job.state) == (["book", "unlock", "refund"], "succeeded")


@pytest.mark.first_case
@pytest.mark.parametrize("during", ["fast", None])
def test_concurrent_steps_finish_before_the_cleanup_starts(during):
    async def function(ctx):
        booked = []

        async def book(item, seconds):
            booked.append(await ado(item, seconds))
            await ctx.wait_signal(item)

        async def undo(item):
            await ado(f"undo {item}")

        try:
            await asyncio.gather(book("slow", 0.2), book("fast", 0))
        finally:
            await asyncio.gather(*map(undo, booked))

    cancel(handle := start(function, during))
    assert (sorted(done), state(handle)) == (["fast", "slow", "undo fast", "undo slow"], "cancelled")
    assert cleanup_states() == ([] if during else [("succeeded",)])


@pytest.mark.first_case
@pytest.mark.parametrize("during", ["b", None])
def test_each_task_of_a_group_runs_its_own_cleanup(during):
    async def function(ctx):
        async def hold(item, seconds):
            await ado(item, seconds)
            try:
                await ctx.wait_signal(item)
            finally:
                await ado(f"undo {item}", 0.01)

        async with asyncio.TaskGroup() as group:
            group.create_task(hold("a", 0))
            group.create_task(hold("b", 0.1))

    cancel(handle := start(function, during))
    assert (sorted(done), state(handle)) == (["a", "b", "undo a", "undo b"], "cancelled")


@pytest.mark.parametrize("during", ["hotel", None])
def test_job_whose_cleanup_has_run_cannot_continue(during):
    cancel(handle := start(saga, during))
    assert "fork" in handle.retry().reason.lower()
    assert (done, state(handle)) == (UNDONE, "cancelled")
    with pytest.raises(InvalidInput, match="ran its cleanup"):
        handle.fork()
    cancel_during.clear()
    fork = handle.fork("do#1")
    client.signal(fork.id, "paid")
    drain()
    assert (done[4:], state(fork)) == (["flight", "hotel", "car"], "succeeded")


def test_retry_before_the_cleanup_starts_resumes_the_job():
    handle = start(saga)
    handle.cancel()
    drain("another queue")  # This only enqueues the cleanup job.
    handle.retry()
    drain()
    assert (done, state(handle), cleanup_jobs()[0].state) == (["flight", "hotel"], "awaiting", "cancelled")
    cancel(handle)
    assert done == UNDONE


def test_job_that_was_cancelled_outside_its_try_block_can_be_retried():
    def function(ctx):
        do("first")
        ctx.wait_signal("go")
        saga(ctx)

    cancel(handle := start(function))
    handle.retry()
    client.signal(handle.id, "go")
    drain()
    cancel(handle)
    assert done == ["first", *UNDONE]


def test_job_that_cancels_itself_needs_no_cleanup_job():
    def function(ctx):
        try:
            do("book")
            ctx.cancel("sold out")
        finally:
            do("undo")

    assert (state(start(function)), done, cleanup_jobs()) == ("cancelled", ["book", "undo"], [])


@pytest.mark.parametrize("during", ["book", None])
def test_cleanup_stays_within_the_budget(during):
    def function(ctx):
        try:
            pay("book")
            ctx.wait_signal("paid")
        finally:
            for number in range(4):
                pay(number)

    cancel(start(function, during, budget=Budget(usd=2)))
    assert done == ["book", 0, 1]


def test_cleanup_job_does_not_expire(clock):
    handle = start(saga, expires=10)
    handle.cancel()
    drain("another queue")
    clock.advance(60)
    drain()
    assert done == UNDONE


def test_erased_job_fails_its_cleanup_job():
    handle = start(saga)
    handle.cancel()
    client.erase_payload(handle.id)
    drain()
    [(outcome, error)] = cleanup_states()
    assert (outcome, "erased" in error, done) == ("failed", True, ["flight", "hotel"])


def test_cleanup_job_gets_past_a_named_step_that_failed():
    def decline():
        done.append("charge")
        raise ValueError("declined")

    def function(ctx):
        with suppress(ValueError):
            ctx.step("charge", decline)
        saga(ctx)

    cancel(start(function))
    assert done == ["charge", *UNDONE]


def test_unfinished_step_without_cleanup_does_not_run_again():
    @step
    def checkout():
        do("reserve")
        done.append("charge")
        raise ConnectionError

    def function():
        try:
            checkout()
        except Cancel:
            do("undo")
            raise

    cancel(start(function))
    assert done == ["reserve", "charge", "undo"]


def test_cleanup_job_knows_that_a_sleep_had_ended(clock):
    def function(ctx):
        undo = []
        try:
            ctx.sleep("pause", 5)
            undo.append("book")
            step(name="book")(lambda: 1 / 0)()
        except Cancel:
            do(f"undo {undo}")
            raise

    handle = start(function)
    clock.advance(5)
    drain()
    cancel(handle)
    assert done == ["undo ['book']"]


@pytest.mark.first_case
@pytest.mark.parametrize("during", ["book", None])
def test_cancellation_ends_a_race(during):
    def sync(ctx):
        try:
            do("book")
            ctx.first(paid=lambda: ctx.wait_signal("paid"), late=lambda: ctx.sleep("late", 60))
        except Cancel:
            do("undo")
            raise

    async def concurrent(ctx):
        try:
            await ado("book")
            await ctx.first(paid=ctx.wait_signal("paid"), late=ctx.sleep("late", 60))
        except Cancel:
            await ado("undo")
            raise

    for function in (sync, concurrent):
        cancel(start(function, during))
    assert done == ["book", "undo"] * 2


def test_race_in_the_cleanup_keeps_its_winner(clock):
    async def function(ctx):
        try:
            await asyncio.gather(ctx.wait_signal("a"), ctx.wait_signal("b"))
        except Cancel:
            winner, _ = await ctx.first(answer=ctx.wait_signal("answer"), late=ctx.sleep("late", 60))
            await ado(winner)
            await ctx.wait_signal("last")
            await ado(f"still {winner}")
            raise

    (handle := start(function)).cancel()
    drain()
    clock.advance(61)
    drain()
    client.signal(handle.id, "answer")
    client.signal(handle.id, "last")
    drain()
    assert (done, cleanup_states()) == (["late", "still late"], [("succeeded",)])


def test_cleanup_can_stop_a_background_task():
    async def function(ctx):
        reminder = asyncio.create_task(ctx.sleep("remind", 60))
        try:
            await ctx.wait_signal("paid")
        finally:
            reminder.cancel()
            with suppress(asyncio.CancelledError):
                await reminder
            await ado("undo")

    cancel(start(function))
    assert (done, cleanup_states()) == (["undo"], [("succeeded",)])


def test_cleanup_can_ask_for_an_approval():
    def function(ctx):
        try:
            ctx.wait_signal("paid")
        finally:
            do(approvals.request("Refund?").approved)

    cancel(start(function))
    [request] = approvals.pending()
    approvals.approve(request.job_id, by="ann")
    drain()
    assert done == [True]


def test_cancelled_job_spawns_no_child():
    def function(ctx):
        try:
            do("book")
            ctx.spawn("late", child, {"what": "child"})
        finally:
            do("undo")

    start(function, during="book")
    assert done == ["book", "undo"]


def test_each_job_of_a_tree_cleans_up():
    inner = job(kind=next(kinds))(saga)

    def function(ctx):
        try:
            ctx.map_children("all", inner, [{}])
        finally:
            do("parent")

    start(function).cancel(tree=True)
    drain()
    assert sorted(done) == sorted([*UNDONE, "parent"])


def test_cancelling_a_cleanup_job_abandons_the_cleanup():
    @step
    def abandon():
        client.cancel(cleanup_jobs()[0].id)

    def function(ctx):
        try:
            ctx.wait_signal("paid")
        finally:
            try:
                abandon()
            finally:
                do("undo")

    cancel(start(function))
    assert (done, [row.state for row in cleanup_jobs()]) == ([], ["cancelled"])


@pytest.mark.django_db(transaction=True)
def test_admin_links_the_two_jobs(admin_client):
    cancel(handle := start(saga))
    urls = [f"{ADMIN}belay/job/{pk}/change/" for pk in (handle.id, cleanup_jobs()[0].id)]
    for url, other, label in zip(urls, reversed(urls), ("Cleanup job", "Cleanup of"), strict=True):
        page = admin_client.get(url).content.decode()
        assert label in page
        assert other in page


@pytest.mark.django_db(transaction=True)
def test_cleanup_can_use_a_thread_pool():
    def function(ctx):
        try:
            ctx.wait_signal("paid")
        except Cancel:
            with ThreadPoolExecutor(1) as pool:
                list(pool.map(do, "ab"))
            raise

    cancel(start(function))
    assert done == ["a", "b"]


def test_cancelled_job_does_not_continue_as_new():
    def function(ctx):
        try:
            do("book")
            ctx.continue_as_new()
        except Cancel:
            do("undo")
            raise

    handle = start(function, during="book")
    assert (done, state(handle), len(client.list_jobs())) == (["book", "undo"], "cancelled", 1)


def test_cleanup_job_replays_messages():
    def function(ctx):
        booked = []
        try:
            while True:
                booked.append(do(ctx.receive().payload))
        finally:
            do(f"undo {booked}")

    (handle := start(function)).send("flight")
    drain()
    cancel(handle)
    assert done == ["flight", "undo ['flight']"]


def test_cleanup_counts_toward_a_shared_budget():
    @job(kind=next(kinds))
    def inner(ctx):
        try:
            ctx.wait_signal("paid")
        finally:
            for number in range(4):
                pay(number)

    parent = start(
        lambda ctx: ctx.map_children("all", inner, [{}]), budget=Budget(usd=1, include_children=True)
    )
    parent.cancel(tree=True)
    drain()
    assert (done, cleanup_states()) == ([0, 1], [("failed", "budget_exceeded")])


@pytest.mark.postgres
def test_cleanup_continues_after_another_sdk_reclaims_the_job():
    """The contract's reclaim makes the job ready despite its cancel flag, and adds an error (§6)."""

    def main(ctx):
        try:
            do("book")
            do("more")
        except Cancel:
            do("undo 1")
            if not cleanup_jobs():
                raise LeaseLost from None  # The attempt ends without an ack.
            do("undo 2")
            raise

    handle = start(main, during="book")
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE belay_jobs SET state = 'ready', lease_until = NULL, leased_by = NULL,"
            """ errors = errors || '[{"error": "lease_expired"}]' WHERE id = %s AND state = 'running' """,
            [handle.id],
        )
        assert cursor.rowcount == 1
    drain(with_scheduled=True)
    assert done == ["book", "undo 1", "undo 2"]
    assert (state(handle), cleanup_states()) == ("cancelled", [("succeeded",)])


def test_branch_of_a_synchronous_race_is_cleaned_up():
    def main(ctx):
        def hold():
            do("reserve")
            try:
                ctx.wait_signal("paid")
                do("ship")
            finally:
                do("release")

        ctx.first(paid=hold, expired=lambda: ctx.sleep("deadline", 60))

    start(main).cancel()
    drain()
    assert (done, cleanup_states()) == (["reserve", "release"], [("succeeded",)])
