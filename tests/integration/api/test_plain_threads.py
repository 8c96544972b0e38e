"""A step in a plain thread is recorded for the job that started the thread."""

import asyncio
import threading
import time
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.pool import ThreadPool

import pytest

from django_belay import step
from django_belay.testing import drain
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, done, fail_once, finish, start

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
    with ThreadPool(2) as pool:
        pool.map(do, "aa")


def timer():
    for thread in (threading.Timer(0, do, "a"), threading.Timer(0, do, "a")):
        thread.start()
        thread.join()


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


def test_backoff_does_not_kill_a_thread_that_the_job_waits_for():
    @step(wait_in_place=0, backoff=[60])
    def upload(name):
        fail_once()
        done.append(name)

    def main():
        with ThreadPool(1) as pool:
            pool.map_async(upload, "a").get(10)

    handle = start(main)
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
        with suppress(CancelledError):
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
