"""A step in a plain thread is recorded for the job that started the thread, unless that is a daemon."""

import asyncio
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool

import pytest
from django.db import connection

from django_belay import step
from django_belay.exceptions import ConfigurationError, LeaseLost
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import (
    ado,
    deploy,
    do,
    done,
    expire_leases,
    fail_once,
    finish,
    later,
    start,
)

clock = programs.clock
pytestmark = pytest.mark.django_db(transaction=True)


def run_threads(*targets):
    threads = [threading.Thread(target=target) for target in targets]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def equal_calls():
    run_threads(lambda: do("a"), lambda: do("a"))


def nested_threads():
    run_threads(lambda: run_threads(equal_calls))


def inside_an_unfinished_step():
    @step
    def outer():
        equal_calls()
        fail_once()

    outer()


def event_loop():
    run_threads(lambda: asyncio.run(ado("a")), lambda: asyncio.run(ado("a")))


def queue_of_work():
    items = queue.SimpleQueue()
    for item in ("a", "a", None, None):
        items.put(item)
    run_threads(*[lambda: list(map(do, iter(items.get, None)))] * 2)


def timer():
    for thread in (threading.Timer(0, do, "a"), threading.Timer(0, do, "a")):
        thread.start()
        thread.join()


@pytest.mark.first_case
@pytest.mark.parametrize(
    "work", [equal_calls, nested_threads, inside_an_unfinished_step, event_loop, queue_of_work, timer]
)
def test_each_call_runs_once(work):
    def main(ctx):
        work()
        ctx.sleep("pause", 60)
        do("b")

    assert (finish(start(main)), done) == ("succeeded", ["a", "a", "b"])


def test_async_job():
    async def main(ctx):
        await asyncio.to_thread(equal_calls)
        await ctx.sleep("pause", 60)

    assert (finish(start(main)), done) == ("succeeded", ["a", "a"])


def test_another_thread_may_make_the_call_in_the_next_run():
    orders = iter(["abc", "cab"])

    def main(ctx):
        for item in next(orders):
            run_threads(lambda item=item: do(item))
        ctx.sleep("pause", 60)

    assert (finish(start(main)), done) == ("succeeded", ["a", "b", "c"])


def test_backoff_does_not_look_like_a_failure():
    @step(wait_in_place=0, backoff=[60])
    def upload(name):
        fail_once()
        done.append(name)

    def work():
        try:
            upload("a")
        except Exception:
            done.append("refund")

    handle = start(lambda: run_threads(work))
    assert (finish(handle), done, handle.job.errors) == ("succeeded", ["a"], [])


def test_suspension_waits_for_the_running_step_and_stops_the_next():
    has_started, is_suspended, threads = threading.Event(), threading.Event(), []

    @step
    def slow():
        has_started.set()
        time.sleep(0.2)
        done.append("slow")

    def work():
        slow()
        is_suspended.wait(10)
        do("next")

    def main(ctx):
        threads.append(threading.Thread(target=work))
        threads[-1].start()
        has_started.wait(10)
        ctx.sleep("pause", 60)
        threads[-1].join()

    handle = start(main)
    is_suspended.set()
    threads[0].join()
    assert done == ["slow"]
    assert (finish(handle), done) == ("succeeded", ["slow", "next"])


def test_thread_that_outlives_its_job_still_calls_its_steps():
    has_ended = threading.Event()
    thread = threading.Thread(target=lambda: has_ended.wait(10) and do("mail"))
    handle = start(lambda: thread.start())
    has_ended.set()
    thread.join()
    assert (handle.refresh().state, done) == ("succeeded", ["mail"])


def test_thread_of_a_shared_pool_does_not_belong_to_the_job_that_first_used_it():
    with ThreadPoolExecutor(1) as pool:
        deploy(lambda ctx: [pool.submit(int).result(), ctx.wait_signal("go")]).enqueue()
        drain()
        assert pool.submit(do, "outside").result() == "outside"


def test_thread_that_outlives_its_step_is_not_stopped_with_the_job():
    is_suspended = threading.Event()
    thread = threading.Thread(target=lambda: is_suspended.wait(10) and do("mail"))

    def main(ctx):
        ctx.step("start", thread.start)
        ctx.sleep("pause", 60)

    handle = start(main)
    is_suspended.set()
    thread.join()
    assert (finish(handle), done) == ("succeeded", ["mail"])


def test_thread_is_not_a_daemon_just_because_the_workers_thread_is(monkeypatch):
    monkeypatch.setattr(threading.current_thread(), "_daemonic", True)
    test_each_call_runs_once(nested_threads)


def test_enqueue_in_a_handlers_thread_is_not_repeated():
    @step(max_attempts=1)
    def charge():
        raise ValueError

    def main():
        try:
            charge()
        except ValueError:
            do("invoice")
            run_threads(lambda: (later.enqueue("mail"), connection.close()))
            fail_once()

    assert (finish(start(main)), done) == ("succeeded", ["invoice", "mail"])


@pytest.fixture
def get_pool():
    """Return a function that creates a pool for the whole process on first use."""
    pools = []

    def get():
        pools[:] = pools or [ThreadPool(1)]
        return pools[0]

    yield get
    for pool in pools:
        pool.terminate()


def test_shared_thread_serves_others_while_its_starter_is_suspended(get_pool):
    def owner(ctx):
        get_pool()
        ctx.sleep("pause", 60)

    handle = start(owner)
    assert get_pool().apply_async(do, ["guest"]).get(10) == "guest"
    assert finish(handle) == "succeeded"


def test_step_in_a_shared_thread_is_not_recorded_for_its_starter(get_pool):
    has_started, answers = threading.Event(), queue.SimpleQueue()
    guest = threading.Thread(
        target=lambda: has_started.wait(10) and answers.put(get_pool().apply(do, ["guest"]))
    )
    guest.start()

    def owner():
        get_pool()
        has_started.set()
        answers.get(timeout=10)

    handle = start(owner)
    guest.join()
    assert (handle.refresh().state, done, list(handle.steps())) == ("succeeded", ["guest"], [])


@pytest.mark.parametrize("then", [lambda ctx: ctx.sleep("pause", 60), lambda ctx: fail_once()])
def test_job_freezes_before_it_repeats_a_daemons_step(get_pool, then):
    def main(ctx):
        get_pool().apply(do, ["a"])
        then(ctx)

    handle = deploy(main).enqueue()
    with pytest.raises(ConfigurationError, match="daemon thread that called step 'do'"):
        drain()
    assert (finish(handle), done) == ("paused", ["a"])


def test_step_may_use_a_daemon(get_pool):
    def main(ctx):
        ctx.step("all", lambda: get_pool().apply(do, ["a"]))
        ctx.sleep("pause", 60)

    assert (finish(start(main)), done) == ("succeeded", ["a"])


def test_crash_after_a_refund_in_a_handlers_daemon(get_pool):
    def main():
        try:
            fail_once()
        except Exception:
            get_pool().apply(do, ["refund"])
            raise LeaseLost from None
        do("ship")

    handle = start(main)
    expire_leases()
    assert (finish(handle), done) == ("failed", ["refund"])
