"""Quotas of tokens and running calls, caps, and steps that have several limits."""

import asyncio
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from io import StringIO
from itertools import accumulate

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import transaction

from django_belay import Cost, conf, current_context, current_step, job, rates, step
from django_belay.exceptions import ConfigurationError, InvalidInput, ReplayDiverged, RetryAfter
from django_belay.inspection.waiting import wait_for_index
from django_belay.problems import find_problems
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import deploy, done

clock = programs.clock
RATES = {
    "gpt": ["500/h", {"tokens": 1000, "period": "1h"}],
    "slots": {"running": 2},
    "slot": {"running": 1},
    "few": "2/h",
    "other": "100/m",
    "plan": {"usd": 3, "resets": "monthly", "per_key": True, "timezone": "America/Chicago"},
    "daily": {"tokens": 10, "resets": "daily", "timezone": "UTC"},
}
HOUR, DOLLAR = timedelta(hours=1), Cost(usd=1)
START, FEBRUARY = datetime(2040, 1, 10, tzinfo=UTC), datetime(2040, 2, 1, 6, tzinfo=UTC)
times = []


@pytest.fixture(autouse=True)
def limits(clock):
    times.clear()
    clock.set(START)
    with override_belay(RATES=RATES):
        yield


def note(what):
    done.append(what)
    times.append(conf.clock().now())


def paid(is_async=False, **options):
    def ask(tenant, what=None):
        note(tenant if what is None else what)

    async def aask(tenant, what=None):
        ask(tenant, what)

    options = {"rate": ["other", "plan"], "rate_key": "tenant", "cost": DOLLAR, **options}
    return step(**options)(aask if is_async else ask)


def spent(key=7, **options):
    return rates.get_usage("plan", key=key, **options).usd


def in_a_loop():
    for number in range(5):
        paid()(7, number)


def in_atomic_steps():
    for number in range(5):
        paid(atomic=True)(7, number)


def in_transactions():
    @step(rate="plan", rate_key="tenant", cost=DOLLAR)
    def write(tenant, number):
        Group.objects.create(name=str(number))
        note(number)

    for number in range(5):
        with transaction.atomic():
            write(7, number)


async def in_tasks():
    await asyncio.gather(*(paid(is_async=True)(7, number) for number in range(5)))


async def in_threads_of_tasks():
    await asyncio.gather(*(sync_to_async(paid())(7, number) for number in range(5)))


def in_a_pool():
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(paid(), [7] * 5, range(5)))


def in_a_step_with_the_cap():
    step(name="outer", rate="plan", rate_key=lambda: 7, estimate=Cost(usd=3))(lambda: in_a_loop())()


WAYS = [in_atomic_steps, in_transactions, in_tasks, in_threads_of_tasks, in_a_pool, in_a_step_with_the_cap]


@pytest.mark.first_case
@pytest.mark.parametrize("interrupt", [False, pytest.param(True, marks=pytest.mark.release)])
@pytest.mark.parametrize("function", [in_a_loop, *WAYS])
def test_work_waits_at_a_cap_until_its_local_month_turns(function, interrupt):
    interrupt &= function is not in_transactions  # A step that is rolled back runs and is charged again.
    deploy(function, max_attempts=1).enqueue()
    drain(interrupt=interrupt, raise_failures=True)
    assert (len(done), spent()) == (3, 3)
    assert drain(with_scheduled=True, interrupt=interrupt, raise_failures=True).counts["succeeded"] == 1
    assert sorted(done) == list(range(5))
    assert all(FEBRUARY <= at < FEBRUARY + timedelta(seconds=5) for at in times[3:])
    assert [spent(on=date(2040, month, 15)) for month in (1, 2)] == [3, 2]


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("options", "batches"),
    [
        pytest.param({"cost": lambda _: DOLLAR}, [1, 2], id="no estimate"),
        pytest.param({"cost": lambda _: DOLLAR, "estimate": Cost(tokens=9)}, [1, 2], id="only tokens"),
        pytest.param({"cost": lambda _: DOLLAR, "estimate": DOLLAR}, [3], id="dollars"),
        pytest.param({"cost": DOLLAR, "estimate": Cost(tokens=9)}, [3], id="a fixed cost"),
        pytest.param({"cost": lambda _: Cost(tokens=9)}, [1, 4], id="a free model"),
        pytest.param({}, [5], id="no cost"),
    ],
)
def test_running_calls_do_not_exceed_a_cap(options, batches):
    """``batches`` has the number of calls that start together, each time that the earlier ones have ended."""

    @step(rate="plan", rate_key=lambda: 7, **options)
    async def ask(number):
        size = next(total for total in accumulate(batches) if total > len(done))
        note(number)
        async with asyncio.timeout(10):
            while len(done) < size:
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.2)  # Leave time for one call too many.
        seen.append(len(done))

    async def main():
        await asyncio.gather(*map(ask, range(5)))

    seen = []
    deploy(main, max_attempts=1).enqueue()
    drain(raise_failures=True)
    assert sorted(set(seen)) == list(accumulate(batches))


def test_cap_is_not_skipped_just_before_it_resets(clock):
    clock.set(START - timedelta(seconds=2))
    main = deploy(lambda: step(name="ask", rate="daily", cost=Cost(tokens=10))(lambda: note(1))())
    main.enqueue_many([{}] * 2)
    drain()
    assert len(done) == 1
    drain(with_scheduled=True)
    assert START <= times[1] < START + HOUR
    assert rates.get_usage("daily", on=date(2040, 1, 9)) == Cost(tokens=10)


def test_key_at_its_cap_takes_nothing_from_its_other_limits():
    main = deploy(lambda tenant: paid(rate=["few", "plan"], cost=Cost(usd=3))(tenant))
    main.enqueue_many([{"tenant": tenant} for tenant in (7, 7, 7, 8)])
    drain()
    assert done == [7, 8]


def test_call_that_waits_for_one_limit_takes_nothing_from_another():
    main = deploy(lambda tenant: paid(rate=["few", "plan", "slot"])(tenant))
    main.enqueue_many([{"tenant": tenant} for tenant in (8, 8, 7, 7, 7)])
    drain()
    deploy(lambda: paid(rate=["plan", "slot"], cost=Cost(usd=3))(7)).using(queue="other").enqueue()
    drain("other")
    assert done == [8, 8, 7]


@pytest.mark.release
def test_put_raises_one_key_until_it_is_restored(clock):
    main = deploy(lambda tenant: paid()(tenant))
    main.enqueue_many([{"tenant": tenant} for tenant in [7] * 14 + [8] * 4])
    drain()
    with transaction.atomic():
        rates.put("plan", key=7, usd=9)
        transaction.set_rollback(True)
    drain()
    assert (spent(7), spent(8)) == (3, 3)
    with transaction.atomic():
        rates.put("plan", key="7", usd="4.50")
    drain()
    assert (spent(7), spent(8)) == (5, 3)
    clock.set(FEBRUARY)
    drain()
    assert (spent(7), spent(8)) == (5, 1)
    async_to_sync(rates.aput)("plan", key=7)
    clock.advance(timedelta(days=31))
    drain()
    assert spent(7) == 3


def test_erase_deletes_every_period_and_the_amount_of_one_key(clock):
    main = deploy(lambda tenant: paid(cost=Cost(usd=2500, tokens=3))(tenant))
    rates.put("plan", key=7, usd=0)
    rates.put("plan", key=8, usd=10_000)
    for at in START, FEBRUARY:
        clock.set(at)
        main.enqueue_many([{"tenant": tenant} for tenant in (8, 8, 9)])
        drain()
    assert rates.get_usage("plan", key=8) == Cost(usd=Decimal(5000), tokens=6)
    for key in 7, 8:
        rates.erase("plan", key=key)
    main.enqueue(7)
    drain()
    assert (spent(8), spent(8, on=START), spent(9, on=START), spent(7)) == (0, 0, 2500, 2500)


def test_failures_cost_a_cap_nothing_but_keep_their_tokens():
    @step(rate=["gpt", "plan"], rate_key=lambda: 7, cost=Cost(usd=3, tokens=400), backoff=[0])
    def ask():
        note(1)
        if len(done) < 3:
            raise OSError

    deploy(lambda: ask()).enqueue()
    drain(with_scheduled=True)
    assert [(at - START) // HOUR for at in times] == [0, 0, 1]
    assert spent() == 3


def test_cost_that_is_charged_late_reaches_the_cap():
    prices = [DOLLAR, "invalid"]
    handle = deploy(lambda: paid(cost=lambda _: prices.pop())(7)).enqueue()
    drain()
    handle.retry()
    drain()
    assert (done, spent()) == ([7], 1)


@job
def notify():
    paid()(7, "child")


@step(rate="plan", rate_key="tenant", cost=DOLLAR)
def refund(tenant):
    note("refund")
    current_context().call(notify)


@step(rate="plan", rate_key="tenant", cost=Cost(usd=3), undo=refund)
def spend(tenant):
    pass


def test_cap_never_blocks_an_undo_or_its_child_job():
    def main(ctx):
        spend(7)
        ctx.fail("no")

    deploy(main).enqueue()
    drain()
    assert ("refund" in done, "child" in done, spent()) == (True, True, 5)


def test_deadline_applies_at_a_cap():
    handle = deploy(in_a_loop).using(deadline=timedelta(days=2)).enqueue()
    drain(with_scheduled=True)
    assert (len(done), handle.refresh().state) == (3, "cancelled")


@pytest.mark.first_case
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("hours", "reads_key", "freezes"), [(25, True, True), (23, True, False), (25, False, False)]
)
def test_call_that_read_its_key_freezes_after_a_day_at_a_cap(clock, is_nested, hours, reads_key, freezes):
    @step(rate="plan", rate_key=lambda: 7, backoff=[0])
    def charge():
        note(current_step().idempotency_key if reads_key else "")
        if len(done) == 1:
            rates.put("plan", key=7, usd=0)
            if not is_nested:
                raise TimeoutError
        if is_nested:
            step(name="inner", rate="plan", rate_key=lambda: 7)(lambda: None)()

    handle = deploy(lambda: charge()).enqueue()
    drain()
    clock.advance(hours * HOUR)
    rates.put("plan", key=7)
    if freezes:
        with pytest.raises(ReplayDiverged, match="unconfirmed"):
            drain()
        assert (len(done), handle.refresh().state) == (1, "paused")
        wait_for_index()
        assert any("has an unconfirmed call" in problem.text for problem in find_problems())
        call_command("belay_jobs", "show", str(handle.id), stdout=(page := StringIO()))
        assert "repeating it must be confirmed" in page.getvalue()
        assert not re.search("match its step|accept", page.getvalue())
        assert handle.unfreeze().code == "unconfirmed"
        assert handle.unfreeze(confirm=True).done
    assert drain().counts == {"succeeded": 1}
    assert done == [done[0]] * 2


def test_retry_after_pauses_only_the_first_limit_that_is_not_a_cap():
    @step(rate=["plan", "gpt", "other"], rate_key=lambda: 7, max_attempts=1)
    def fail():
        raise RetryAfter(7200)

    def main():
        with pytest.raises(RetryAfter):
            fail()
        paid()(7, "fallback")
        paid(rate=["gpt", "plan"])(7, "paused")

    deploy(main).enqueue()
    drain(with_scheduled=True)
    assert [(at - START) // HOUR for at in times] == [0, 2]


def count_tokens(estimate, actual):
    @step(rate="gpt", estimate=lambda estimate: Cost(tokens=estimate), cost=lambda used: Cost(tokens=used))
    def ask(estimate, actual):
        note(estimate)
        return actual

    ask(estimate, actual)


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("calls", "hours"),
    [
        pytest.param([(400, 100)] * 8, [0] * 7 + [1], id="a refund"),
        pytest.param([(1, 600)] * 3, [0, 0, 1], id="an excess"),
        pytest.param([(5000, 10), (1, 1)], [0, 0], id="oversized, and the quota is empty"),
        pytest.param([(1, 1), (5000, 5000), (1, 1)], [0, 1, 2], id="oversized"),
        pytest.param(
            [(500, 500), (900, 900), (50, 50), (60, 60)], [0, 1, 1, 2], id="room for a waiting estimate"
        ),
    ],
)
def test_quota_of_tokens_counts_the_estimate_and_then_the_cost(calls, hours):
    deploy(count_tokens).enqueue_many([{"estimate": one, "actual": actual} for one, actual in calls])
    drain(with_scheduled=True, raise_failures=True)
    assert done == [estimate for estimate, _ in calls]
    assert [(at - START) // HOUR for at in times] == hours


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("cost", "calls"), [(DOLLAR, 2), (lambda _: DOLLAR, 2), (None, 2), (lambda _: Cost(), 5)]
)
def test_cost_in_dollars_alone_keeps_the_estimate_of_tokens(cost, calls):
    ask = step(name="ask", rate="gpt", estimate=Cost(tokens=400), cost=cost)(lambda: note(1))
    deploy(lambda: ask()).enqueue_many([{}] * 5)
    drain(raise_failures=True)
    assert len(done) == calls


class Gauge:
    def __init__(self):
        self.now = self.most = 0
        self.lock = threading.Lock()

    def add(self, amount):
        with self.lock:
            self.now += amount
            self.most = max(self.most, self.now)


@pytest.mark.first_case
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_running_unit_ends_with_its_attempt_and_is_lent_to_one_call_at_a_time(is_async, is_nested):
    gauge, failed = Gauge(), set()

    def work(number):
        gauge.add(1)
        time.sleep(0.05)
        gauge.add(-1)
        if number == 0 and not (failed or is_nested):
            failed.add(number)
            raise OSError
        note(number)

    async def awork(number):
        await asyncio.to_thread(work, number)

    limited = step(rate="slot", backoff=[0])

    def in_threads():
        note("outer")
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(limited(work), range(3)))

    async def in_gather():
        note("outer")
        await asyncio.gather(*map(limited(awork), range(3)))

    async def outer_task():
        await limited(in_gather)()

    nested = outer_task if is_async else lambda: limited(in_threads)()
    deploy(nested if is_nested else in_gather if is_async else in_threads).enqueue()
    assert drain(raise_failures=True).counts["succeeded"] == 1
    assert (gauge.most, sorted(one for one in done if one != "outer")) == (1, [0, 1, 2])
    assert not is_nested or done.count("outer") == 1


def test_running_unit_ends_when_its_job_is_suspended():
    @job(kind="tests.quotas.helper")
    def helper():
        step(name="ask", rate="slot")(lambda: note("child"))()

    deploy(lambda: step(name="agent", rate="slot")(lambda: current_context().call(helper))()).enqueue()
    assert drain(raise_failures=True).counts["succeeded"] == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rate": []}, "rate must name a limit"),
        ({"rate": ["gpt", "gpt"]}, "list different ones"),
        ({"estimate": DOLLAR}, "rate must name a limit"),
        ({"rate": "gpt", "estimate": 3000}, "estimate must be a Cost"),
        ({"rate": "gpt", "estimate": lambda text: DOLLAR}, "estimate must accept the step's arguments"),
    ],
)
def test_invalid_option_is_rejected(options, message):
    with pytest.raises(ConfigurationError, match=message):
        step(**options)(lambda tenant: None)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rate": ["gpt", "plna"]}, "Did you mean 'plan'"),
        ({"rate": ["gpt", "other"]}, "not per key"),
        ({"rate_key": None}, "which is per key"),
        ({"estimate": lambda: 5}, "must return a Cost"),
    ],
)
def test_option_that_does_not_fit_keeps_the_step_from_running(options, message):
    deploy(lambda: paid(**options)(7), max_attempts=1).enqueue()
    with pytest.raises(ConfigurationError, match=message):
        drain(raise_failures=True)
    assert not done


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: rates.put("gpt", tokens=1), "not a cap"),
        (lambda: rates.put("plan", usd=1), "needs a key"),
        (lambda: rates.put("plan", key=7, tokens=1), "counts usd"),
        (lambda: rates.put("plan", key=7, usd=0.1), "float"),
        (lambda: rates.put("daily", tokens=-1), "between 0"),
        (lambda: rates.erase("daily", key=7), "not per key"),
        (lambda: rates.get_usage("daily", on="2030-01-01"), "must be a date"),
    ],
)
def test_invalid_call_is_rejected(call, message):
    with pytest.raises(InvalidInput, match=message):
        call()
