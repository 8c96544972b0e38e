"""``@step(rate=...)``, and the other limits that the retries of steps observe."""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from io import StringIO

import pytest
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import transaction

from django_belay import conf, step, steps
from django_belay.checks import check_belay
from django_belay.engine.durable.limits.throttling import Throttle
from django_belay.exceptions import ConfigurationError, Contended, RetryAfter
from django_belay.failures import group_failures
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import deploy, do, done, failures, last_error
from tests.integration.manual_worker import storage

pytestmark = pytest.mark.release

clock = programs.clock
RATES = {"crm": "2/m", "fast": "2/s", "shop": {"allowed": 1, "period": "1m", "per_key": True}}
MINUTE = timedelta(minutes=1)
starts = []


@pytest.fixture(autouse=True)
def rates(clock):
    starts.clear()
    clock.set(clock.now().replace(minute=0, second=0, microsecond=0) + 60 * MINUTE)  # The start of a slice.
    with override_belay(RATES=RATES):
        yield


def limited(rate="crm", is_async=False, **options):
    def fetch(what, shop="north"):
        starts.append(conf.clock().now())
        done.append(what)

    async def afetch(what):
        fetch(what)

    return step(rate=rate, **options)(afetch if is_async else fetch)


def in_a_loop(name):
    for page in range(5):
        limited()(f"{name}{page}")


async def in_an_async_loop(name):
    for page in range(5):
        await limited(is_async=True)(f"{name}{page}")


async def in_tasks(name):
    await asyncio.gather(*(limited(is_async=True)(f"{name}{page}") for page in range(5)))


async def in_threads_of_tasks(name):
    await asyncio.gather(*(sync_to_async(limited())(f"{name}{page}") for page in range(5)))


def in_a_pool(name):
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(limited(), [f"{name}{page}" for page in range(5)]))


def in_a_step(name):
    step(name="outer")(lambda: in_a_loop(name))()


def in_a_race(ctx, name):
    ctx.first(late=lambda: ctx.sleep("late", 86400), work=lambda: in_a_loop(name))


@pytest.mark.parametrize("interrupt", [False, pytest.param(True, marks=pytest.mark.release)])
@pytest.mark.parametrize(
    "function", [in_a_loop, in_an_async_loop, in_tasks, in_threads_of_tasks, in_a_pool, in_a_step, in_a_race]
)
def test_jobs_share_a_limit_without_consuming_attempts(function, interrupt):
    main = deploy(function, max_attempts=1)
    main.enqueue("a")
    main.using(queue="other").enqueue("b")
    assert drain(with_scheduled=True, interrupt=interrupt, raise_failures=True).counts["succeeded"] == 2
    assert sorted(done) == [f"{name}{page}" for name in "ab" for page in range(5)]
    assert min(late - early for early, late in zip(starts, starts[2:], strict=False)) > MINUTE
    assert starts[-1] - starts[0] < 6 * MINUTE


def test_backlog_is_served_in_order_and_each_job_parks_once():
    deploy(lambda number: limited()(number)).enqueue_many([{"number": number} for number in range(12)])
    assert drain(with_scheduled=True).counts == {"succeeded": 12, "snooze": 10}
    assert done == list(range(12))


@pytest.mark.parametrize(("priority", "place"), [(0, 2), (-1, 4)])
def test_only_a_higher_priority_overtakes_a_parked_job(clock, priority, place):
    main = deploy(lambda what: limited()(what))
    main.enqueue_many([{"what": what} for what in ("a", "b", "parked")])
    drain()
    clock.advance(1)
    main.using(priority=priority).enqueue_many([{"what": "new"}] * 2)
    drain(with_scheduled=True)
    assert done.index("parked") == place


def test_drain_of_one_queue_is_not_held_up_by_another():
    main = deploy(lambda what: limited()(what))
    main.using(queue="other").enqueue_many([{"what": "other"}] * 6)
    main.enqueue_many([{"what": "own"}] * 2)
    drain("other")
    drain("default", with_scheduled=True)
    assert (done, starts[-1] - starts[0] < 2 * MINUTE) == (["other", "other", "own", "own"], True)


def test_resumed_job_makes_many_calls(clock):
    def main():
        for page in range(60):
            limited()(page)
            clock.advance(1)

    with override_belay(RATES={"crm": "20/h"}):
        deploy(main).enqueue()
        assert drain(with_scheduled=True).counts == {"succeeded": 1, "snooze": 2}


def test_drain_skips_short_waits(clock):
    deploy(lambda: [limited("fast")(page) for page in range(3)]).enqueue_many([{}] * 15)
    assert (drain().counts, len(done), set(starts)) == ({"succeeded": 15}, 45, {clock.now()})


@pytest.mark.parametrize("key", ["shop", lambda shop: shop, lambda **arguments: arguments["shop"]])
def test_each_key_has_its_own_limit(key):
    fetch, shops = (
        limited("shop", rate_key=key),
        [(), ("north",), (7,), ("7",), (Group(pk=7),), (Group(pk=8),)],
    )
    deploy(lambda index: fetch(index, *shops[index])).enqueue_many([{"index": index} for index in range(6)])
    drain(raise_failures=True)
    assert done == [0, 2, 5]


@pytest.mark.parametrize(("delay", "pause"), [(600, 600), (None, 77), (10**8, 86_400)])
@pytest.mark.parametrize("attempts", [1, 2])
def test_retry_after_holds_back_the_other_callers(clock, delay, pause, attempts):
    @step(rate="shop", rate_key="shop", max_attempts=attempts, backoff=[77])
    def rejected(shop):
        raise RetryAfter(delay)

    first = deploy(lambda: rejected("north"), kind="programs.rejected").enqueue()
    main = deploy(lambda shop: limited("shop", rate_key="shop")(shop, shop))
    main.enqueue_many([{"shop": "north"}, {"shop": "south"}])
    drain()
    first.cancel()
    drain(with_scheduled=True)
    assert (done, starts[1] - starts[0]) == (["south", "north"], timedelta(seconds=pause))


def test_lifting_a_pause_wakes_the_jobs_of_every_key_within_the_limit(clock):
    @step(rate="shop", rate_key="shop")
    def rejected(shop):
        raise RetryAfter(7200)

    def lift(*arguments):
        call_command("belay_rate", "lift", *arguments, stdout=(output := StringIO()))
        return output.getvalue().strip()

    shops = [{"shop": shop} for shop in ("north", "south")]
    deploy(lambda shop: rejected(shop), kind="programs.rejected", max_attempts=1).enqueue_many(shops)
    deploy(lambda shop: limited("shop", rate_key="shop")(shop, shop)).enqueue_many(shops * 2)
    drain()
    clock.advance(2 * MINUTE)
    assert lift("crm") == "Rate limit 'crm' is not paused."
    assert lift("shop", "--dry-run") == "Pause of rate limit 'shop' would be lifted."
    assert (drain().counts, done, storage().list_step_lines({}, due_at=clock.now())) == ({}, [], [])
    assert json.loads(lift("shop", "--format=json")) == {"rate": "shop", "what": "lifted", "keys": 2}
    assert len(storage().list_step_lines({}, due_at=clock.now())) == 2
    drain(with_scheduled=True)
    assert sorted(done) == ["north", "north", "south", "south"]
    assert MINUTE < starts[-1] - starts[0] < 2 * MINUTE
    with pytest.raises(CommandError, match="Did you mean 'shop'"):
        lift("shops")


def test_lift_that_cannot_reach_a_line_says_so_and_can_be_repeated(clock, monkeypatch):
    @step(rate="crm")
    def rejected():
        raise RetryAfter(7200)

    def refuse(*arguments, **options):
        raise Contended("The line is locked.")

    deploy(lambda: rejected(), kind="programs.rejected", max_attempts=1).enqueue()
    deploy(lambda: limited()("a")).enqueue()
    drain()
    with monkeypatch.context() as patch:
        patch.setattr(type(storage()), "make_step_line_due", refuse)
        with pytest.raises(CommandError, match="no longer paused, but its jobs"):
            call_command("belay_rate", "lift", "crm")
    assert storage().list_step_lines({}, due_at=clock.now()) == []
    call_command("belay_rate", "lift", "crm", stdout=StringIO())
    assert len(storage().list_step_lines({}, due_at=clock.now())) == 1


@pytest.mark.parametrize("delay_s", [30, 90])
def test_late_start_is_counted_when_it_happens(clock, monkeypatch, delay_s):
    take_unit, delays = Throttle._take_unit, [delay_s]

    def take_slowly(self, *, now):
        clock.advance(delays.pop() if delays else 0)
        return take_unit(self, now=now)

    monkeypatch.setattr(Throttle, "_take_unit", take_slowly)
    deploy(lambda: [limited("shop", rate_key="shop")(page) for page in "ab"]).enqueue()
    drain(with_scheduled=True)
    assert starts[1] - starts[0] > MINUTE


@pytest.mark.parametrize("delay_s", [0, 30, 90])
def test_each_quota_of_a_list_holds_and_is_used_in_full(clock, monkeypatch, delay_s):
    take_unit, delays = Throttle._take_unit, [delay_s]

    def take_slowly(self, *, now):
        clock.advance(delays.pop() if delays else 0)
        return take_unit(self, now=now)

    monkeypatch.setattr(Throttle, "_take_unit", take_slowly)
    with override_belay(RATES={"crm": ["2/m", "5/h"]}):
        deploy(lambda: [limited()(page) for page in range(7)]).enqueue()
        assert drain(with_scheduled=True).counts["succeeded"] == 1
    assert min(late - early for early, late in zip(starts, starts[2:], strict=False)) > MINUTE
    assert starts[4] - starts[0] < 5 * MINUTE
    assert 60 * MINUTE < starts[5] - starts[0] < 65 * MINUTE


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([], "at least one quota"),
        (["3/s", "often"], '["crm"][1]'),
        (["3/s", ["60/h"]], '["crm"][1]'),
        (["3/m", "5/60s"], "same period"),
        (["3/s", {"allowed": 60, "period": "1h", "per_key": True}], "all of its quotas or on none"),
        ([{"running": 1}, {"running": 2}], "same period and unit"),
        (["3/s", {"usd": 1, "resets": "daily"}], "its own name"),
        ({"running": 0}, "from 1 to"),
        ({"running": 1, "period": 60}, '["period"] is not a recognized'),
        ({"tokens": 1000}, '["period"] is missing'),
        ({"tokens": 0, "period": 60}, '["tokens"] has the invalid'),
        ({"tokens": 1, "allowed": 1, "period": 60}, '["allowed"] is not a recognized'),
        ({"tokens": 1, "resets": "daily", "period": 60}, '["period"] is not a recognized'),
        ({"usd": 1}, '["resets"] is missing'),
        ({"usd": 0.1, "resets": "daily"}, "float"),
        ({"usd": 1, "tokens": 1, "resets": "daily"}, '["usd"] is not a recognized'),
        ({"resets": "daily"}, "needs an amount"),
        ({"usd": 1, "resets": "weekly"}, "monthly"),
        ({"usd": 1, "resets": "daily", "timezone": "Berlin"}, "Europe/Berlin"),
    ],
)
def test_invalid_list_is_reported(value, message):
    [problem] = conf.read({"RATES": {"crm": value}})[1]
    assert message in f"{problem.path} {problem.message} {problem.hint}"


def in_a_transaction():
    with transaction.atomic():
        for name in "abc":
            step(name="save", rate="crm")(lambda name: Group.objects.create(name=name).pk)(name)


@pytest.mark.parametrize(
    "function", [in_a_transaction, lambda: step(name="outer", rate="crm")(lambda: in_a_loop("a"))()]
)
def test_job_does_not_park_if_that_would_repeat_limited_calls(function):
    deploy(function).enqueue()
    assert drain().counts == {"succeeded": 1}


def test_cancelled_job_makes_only_the_calls_of_its_cleanup():
    def main():
        try:
            in_a_loop("a")
        finally:
            limited()("cleanup")

    handle = deploy(main).enqueue()
    drain()
    handle.cancel()
    drain(with_scheduled=True, raise_failures=True)
    assert done == ["a0", "a1", "cleanup"]
    assert starts[2] - starts[0] > MINUTE


def test_job_that_waits_for_a_limit_is_neither_sleeping_nor_retrying(clock):
    def main(ctx):
        ctx.sleep("first", 0)
        programs.fail_once()
        in_a_loop("a")

    handle, output = deploy(main).enqueue(), StringIO()
    assert drain(with_scheduled=True, limit=2).counts == {"retry": 1, "snooze": 1}
    wait_for_index()
    call_command("belay_jobs", "show", handle.id, stdout=output)
    assert re.search(r"Waiting for rate limit \W?crm", output.getvalue())
    assert "reschedule" not in output.getvalue()
    assert not Job.objects.retrying().exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rate": "crn"}, "Did you mean 'crm'?"),
        ({"rate": "10/s"}, "Declare and name it there"),
        ({"rate": "shop"}, "Set rate_key"),
        ({"rate": "crm", "rate_key": "name"}, "not per key"),
    ],
)
def test_step_that_does_not_match_the_settings_is_an_error(monkeypatch, options, message):
    monkeypatch.setattr(steps, "definitions", [])
    call = step(**options)(in_a_loop)
    assert [message in error.msg for error in check_belay() if error.id == "belay.E024"] == [True]
    handle = deploy(lambda: call("a")).enqueue()
    assert drain().counts == {"failed": 1}
    assert message in last_error(handle)


@pytest.mark.parametrize(
    "options",
    [{"rate": 10}, {"rate": None, "rate_key": "shop"}, *({"rate_key": key} for key in ("x", 1, lambda x: x))],
)
def test_invalid_option_is_rejected(options):
    with pytest.raises(ConfigurationError, match="rate"):
        limited(**options)


def test_key_must_have_a_stable_text():
    handle = deploy(lambda: limited("shop", rate_key="shop")("a", Group())).enqueue()
    drain()
    assert "saved model instance" in last_error(handle)


@pytest.mark.parametrize(
    "value", [10, None, "often", "0/s", {"allowed": 1}, {"allowed": 1, "period": 1, "estimate": 2}]
)
def test_invalid_limit_is_reported(value):
    [problem] = conf.read({"RATES": {"crm": value}})[1]
    assert problem.path.startswith('BELAY["RATES"]["crm"]')


@pytest.mark.parametrize("strict", [False, True])
def test_retry_in_place_takes_a_unit_of_the_queue_or_parks(strict):
    queues = {"default": {"rate": {"allowed": 4, "estimate": 3, "period": 600, "strict": strict}}}
    with override_belay(QUEUES=queues):
        deploy(lambda: [do(what, flaky=True) for what in "ab"]).enqueue()
        assert (drain().counts, failures) == ({"snooze": 1}, {"a": 2, "b": 1})


def advancing():
    do("page")
    raise RetryAfter(1)


async def advancing_in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(sync_to_async(advancing)())


def rolled_back():
    with transaction.atomic():
        step(name="save")(lambda: Group.objects.create(name="a").pk)()
        raise RetryAfter(1)


@pytest.mark.parametrize(
    ("function", "settings", "options", "call", "outcomes"),
    [
        (advancing, {}, {}, {}, ["snooze", "retry"]),
        (advancing_in_a_group, {}, {}, {}, ["snooze", "retry"]),
        (advancing, {"MAX_ATTEMPTS": 20}, {}, {}, ["retry", "retry"]),
        (advancing, {}, {"max_attempts": 20}, {}, ["retry", "retry"]),
        (advancing, {}, {}, {"max_attempts": 1}, ["failed"]),
        (advancing, {}, {"give_up_on": RetryAfter}, {}, ["failed"]),
        (rolled_back, {}, {}, {}, ["retry", "retry"]),
        (lambda: do("page") / 0, {}, {}, {}, ["retry", "retry"]),
    ],
)
def test_retry_after_is_free_in_a_run_that_advanced(function, settings, options, call, outcomes):
    with override_belay(**settings):
        deploy(function, **{"max_attempts": None, **options}).using(**call).enqueue()
        assert [run.outcome for run in drain(with_scheduled=True, limit=2).runs] == outcomes


@pytest.mark.parametrize(("refusals", "errors"), [(3, 0), (4, 4)])
def test_export_that_advances_survives_long_throttling_of_every_step(refusals, errors):
    """The third refusal of a page reaches the job, in a run that has recorded nothing. A fourth follows no progress."""
    requests = []

    @step(max_attempts=3, wait_in_place=5)
    def fetch(page):
        requests.append(page)
        if requests.count(page) <= refusals:
            raise RetryAfter(600)

    def main():
        do("first")
        for page in range(4):
            fetch(page)

    handle = deploy(main, max_attempts=None).enqueue()
    drain(with_scheduled=True)
    assert (handle.refresh().state, len(handle.job.errors)) == ("succeeded", errors)


def test_steps_before_a_failure_do_not_make_a_retry_free(clock):
    def main(ctx):
        do("page")
        raise ValueError if ctx.job.attempt == 1 else RetryAfter(1)

    deploy(main, max_attempts=None).enqueue()
    assert [run.outcome for run in drain(with_scheduled=True, limit=2).runs] == ["retry", "retry"]


def test_job_that_throttling_has_failed_says_so():
    handle, output = deploy(advancing, max_attempts=2).enqueue(), StringIO()
    drain(with_scheduled=True)
    wait_for_index()
    call_command("belay_jobs", "show", handle.id, stdout=output)
    assert "2 of the job's 2 attempts ended with RetryAfter" in " ".join(output.getvalue().split())


def test_free_retry_after_counts_as_retrying_until_the_job_continues(clock, caplog):
    def main(ctx):
        if not done:
            advancing()
        do("page")
        ctx.sleep("pause", 60)

    deploy(main, max_attempts=None).enqueue()
    for expected in ([1], []):
        assert drain().counts == {"snooze": 1}
        wait_for_index()
        assert [group.retrying for group in group_failures().groups] == expected
        clock.advance(1)
    assert caplog.text.count("raised RetryAfter") == 1


def test_wait_of_one_task_does_not_make_the_failure_of_another_final():
    is_down, ended = [True], []

    async def call(number):
        while is_down and len(ended) < number:
            await asyncio.sleep(0.01)
        if is_down:
            raise ConnectionError

    async def main():
        once, twice = step(max_attempts=1)(call), step(max_attempts=2, backoff=[60])(call)
        tasks = [asyncio.ensure_future(one) for one in (once(0), once(1), twice(2))]
        tasks[1].add_done_callback(ended.append)
        try:
            await asyncio.gather(*tasks)
        finally:
            ended.append(True)

    handle = deploy(main).enqueue()
    assert drain().counts == {"retry": 1}
    is_down.clear()
    drain(with_scheduled=True)
    assert handle.refresh().state == "succeeded"


def test_long_pause_parks_a_job_in_a_transaction():
    def main():
        with transaction.atomic():
            step(name="save")(lambda: Group.objects.create(name="a").pk)()
            limited()("a")

    @step(rate="crm")
    def rejected():
        raise RetryAfter(3600)

    deploy(lambda: rejected(), kind="programs.rejected").enqueue()
    deploy(main).enqueue()
    assert (drain().counts, done) == ({"snooze": 2}, [])
