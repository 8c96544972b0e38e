"""Calling one child job with ``ctx.call()``."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal

import pytest

from django_belay import client, current_context, get_job, job, step
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, JobFailed, ResultTimeout, StepMismatch
from django_belay.testing import drain, override_belay, simulated_time

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]

kinds = (f"calls.job{n}" for n in itertools.count())
outages = []


@pytest.fixture
def clock():
    outages.clear()
    with simulated_time() as clock:
        yield clock


@job(kind="calls.price", max_attempts=1)
def price(ctx, cents: int, *, job: int = 1) -> Decimal:
    if outages:
        raise ConnectionError
    return Decimal(cents * job) / 100


def run(function):
    handle = job(kind=next(kinds), backoff=[1], max_attempts=2)(function).enqueue()
    drain(with_scheduled=True)
    return handle.refresh()


def children(handle):
    return storage_for_client().storage.children(handle.id)


def test_each_call_runs_one_child_and_returns_its_typed_result():
    @step(name="nested")
    def nested() -> Decimal:
        return current_context().call(price, 150)

    def main(ctx):
        values = [ctx.call(price, 150), ctx.call(price, 150), nested()]
        return repr([*values, ctx.call(price.using(queue="other"), cents=1, job=2)])

    handle = run(main)
    assert handle.result() == repr([Decimal("1.5")] * 3 + [Decimal("0.02")])
    assert [child.queue for child in children(handle)] == ["default"] * 3 + ["other"]
    assert handle.replay().agrees


def test_concurrent_calls_in_an_async_job():
    async def twice(ctx, cents):
        return await ctx.call(price, int(await ctx.call(price, cents)))

    async def main(ctx):
        slow = price.using(run_after=timedelta(hours=1))
        return repr(await asyncio.gather(ctx.call(slow, 1), twice(ctx, 200), twice(ctx, 300)))

    handle = run(main)
    assert handle.result() == repr([Decimal("0.01"), Decimal("0.02"), Decimal("0.03")])
    assert len(children(handle)) == 5


@pytest.mark.first_case
@pytest.mark.parametrize("in_step", [False, True])
def test_calls_in_a_thread_pool_may_start_in_any_order(caplog, in_step):
    runs = itertools.count()

    def fan_out() -> str:
        ctx, first, has_called = current_context(), next(runs) % 2, threading.Event()

        def call(number):
            assert number == first or has_called.wait(10)
            try:
                return ctx.call(price, number)
            finally:
                has_called.set()

        with ThreadPoolExecutor(2) as pool:
            return repr(list(pool.map(call, range(2))))

    handle = run((lambda: step(name="fan_out")(fan_out)()) if in_step else fan_out)
    assert handle.result() == repr([Decimal(0), Decimal("0.01")])
    assert len(children(handle)) == 2
    assert "diverged" not in caplog.text


@pytest.mark.release
def test_many_threads_call_at_once():
    def main(ctx):
        with ThreadPoolExecutor(4) as pool:
            return repr(sum(pool.map(lambda cents: ctx.call(price, cents), range(8))))

    handle = run(main)
    assert (handle.result(), len(children(handle)), handle.job.errors) == (repr(Decimal("0.28")), 8, [])


def test_call_races_a_deadline(clock):
    def main(ctx):
        slow = price.using(run_after=timedelta(hours=2))
        late = ctx.first(price=lambda: ctx.call(slow, 1), expired=lambda: ctx.sleep("a", 60))
        early = ctx.first(price=lambda: ctx.call(price, 2), expired=lambda: ctx.sleep("b", 60))
        return [late[0], *early]

    handle = job(kind=next(kinds))(main).enqueue()
    drain()
    clock.advance(60)
    drain()
    assert handle.result(timeout=0) == ["expired", "price", "0.02"]
    assert len(children(handle)) == 2


def test_failure_is_final_until_the_child_is_retried():
    outages.append(1)
    handle = run(lambda ctx: ctx.call(price, 100))
    [error] = handle.job.errors
    assert (handle.state, error["type"].rpartition(".")[2]) == ("failed", "JobFailed")
    outages.clear()
    [child] = children(handle)
    get_job(child.id).retry()
    handle.retry()
    drain()
    assert handle.result() == "1"


def test_caught_failure_survives_a_retry_of_the_child():
    def main(ctx):
        try:
            outcome = ctx.call(price, 100)
        except JobFailed as error:
            outcome = error.job_id
        ctx.wait_signal("close")
        return outcome

    outages.append(1)
    handle = run(main)
    outages.clear()
    [child] = children(handle)
    get_job(child.id).retry()
    drain()
    handle.signal("close")
    drain()
    assert handle.result() == child.id


@pytest.mark.first_case
@pytest.mark.parametrize("encrypted", [False, True])
def test_different_arguments_in_a_later_run_are_a_mismatch(encrypted):
    amounts = itertools.chain([100, 100], itertools.repeat(200))

    def main(ctx):
        ctx.call(price.using(encrypted=encrypted), next(amounts))
        ctx.sleep("nap", 5)

    with (
        override_belay(ENCRYPTION_KEYS=[b"k" * 32]),
        pytest.raises(StepMismatch, match="different arguments"),
    ):
        run(main)
    [handle] = client.list_jobs(states=["paused"])
    assert len(children(handle)) == 1


def test_undefined_return_type_freezes_the_parent_until_it_is_imported(monkeypatch):
    @job(kind="calls.quote")
    def quote() -> Money:  # noqa: F821
        return Decimal("4.2")

    with pytest.raises(ConfigurationError, match="TYPE_CHECKING"):
        run(lambda ctx: repr(ctx.call(quote)))
    [handle] = client.list_jobs(states=["paused"])
    assert children(handle) == []
    monkeypatch.setitem(globals(), "Money", Decimal)
    client.unfreeze(handle.id)
    drain()
    assert handle.result() == "Decimal('4.2')"


def test_wait_children_ignores_called_jobs():
    def main(ctx):
        ctx.call(price, 100)
        ctx.spawn("other", price, {"cents": 200})
        return ctx.wait_children()

    assert run(main).result() == ["2"]


def test_fork_from_a_call_runs_a_new_child():
    handle = run(lambda ctx: [ctx.call(price, 100), ctx.call(price, 200)])
    fork = handle.fork("calls.price#2")
    drain()
    assert fork.result() == ["1", "2"]
    assert [child.input for child in children(fork)] == [{"cents": 200}]


@pytest.mark.parametrize(
    ("target", "arguments", "problem"),
    [(price, ["x"], "cents"), (price, [], "cents"), ("calls.price", [1], "@job"), (print, [], "@job")],
)
def test_invalid_call_spawns_nothing(target, arguments, problem):
    handle = run(lambda ctx: ctx.call(target, *arguments))
    assert problem in handle.job.errors[0]["error"]
    assert not children(handle)


def test_blocking_wait_in_a_job_points_to_call_once(caplog):
    def main():
        for _ in range(2):
            with suppress(ResultTimeout):
                price.enqueue(1).result(timeout=0.01)

    assert run(main).result(timeout=1) is None
    assert caplog.text.count("Use ctx.call()") == 1
