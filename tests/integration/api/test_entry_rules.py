"""The rules for creating jobs that the table in ``test_entry_points.py`` is too coarse to show."""

import asyncio
import copy
import inspect
import itertools
import pickle
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime, timedelta

import pytest
from django.db import connections, transaction
from django.test import TestCase

from django_belay import Batch, Unique, checks, client, job, schedules, step
from django_belay.contract.encryption import is_encrypted
from django_belay.exceptions import InvalidWorkflow, StillDeferred
from django_belay.records.messages import Inbox
from django_belay.storage.base import NewStep
from django_belay.testing import Crons, drain, override_belay, simulated_time
from tests.integration.manual_worker import storage

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry")]

kinds = (f"rules.job{n}" for n in itertools.count())
ELEVEN = datetime(2031, 5, 6, 11, tzinfo=UTC)
committed = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def clock():
    with simulated_time(ELEVEN - timedelta(hours=1)) as clock:
        yield clock


def define(function=lambda: None, **options):
    return job(kind=next(kinds), **options)(function)


def fire(function, clock, *, late=0, **options):
    """Enqueue the run of 11:00 some seconds late, and return its handle."""
    schedules.put("lunch", "0 11 * * *", function, timezone="UTC", **options)
    crons = Crons()
    clock.set(ELEVEN + timedelta(seconds=late))
    [handle] = crons.fire()
    return handle


# A forgotten await

CALLS = {"fail": ["Why"], "cancel": ["Why"], "snooze": [5], "sleep": ["nap", 5], "continue_as_new": []}


@pytest.mark.first_case
@pytest.mark.parametrize("has_step", [False, True])
@pytest.mark.parametrize("method", CALLS)
def test_forgotten_await_fails_the_job(clock, method, has_step):
    async def forgetful(ctx):
        if has_step:
            await ctx.step("first", int)
        getattr(ctx, method)(*CALLS[method])

    handle = define(forgetful).enqueue()
    clock.advance(1)  # Otherwise the run doesn't count as the first, and loads a step history.
    drain()
    assert handle.refresh().state == "failed"
    assert f"ctx.{method}() was called but never awaited" in handle.job.errors[-1]["error"]


def test_call_that_is_closed_or_given_to_a_cancelled_task_is_not_forgotten(clock):
    async def careful(ctx):
        ctx.fail("Unused").close()
        task = asyncio.create_task(ctx.sleep("nap", 5))
        task.cancel()
        await asyncio.wait([task])

    handle = define(careful).enqueue()
    clock.advance(1)
    drain()
    assert handle.refresh().state == "succeeded"


def test_call_that_the_job_returns_is_awaited_for_it(clock):
    async def brief(ctx):
        return ctx.cancel("Nothing to do")

    handle = define(brief).enqueue()
    clock.advance(1)
    drain()
    assert handle.refresh().state == "cancelled"


# Two databases


@contextmanager
def second_database():
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    handler = type(connections)({"default": settings})
    ledger = handler["default"].copy("ledger")
    ledger.connect()  # The test may not connect to a database that is in the settings.
    connections.settings["ledger"], connections["ledger"] = ledger.settings_dict, ledger
    try:
        yield
    finally:
        ledger.connection.close()
        del connections.settings["ledger"], connections["ledger"]


@pytest.mark.first_case
@committed
@pytest.mark.parametrize(
    ("opened", "rolled_back", "jobs", "warnings"),
    [
        (["default"], None, 2, 0),
        (["ledger"], None, 2, 0),
        (["ledger"], "ledger", 0, 0),
        (["default", "ledger"], None, 2, 1),
        (["default", "ledger"], "default", 0, 1),
        (["default", "ledger"], "ledger", 2, 1),
    ],
)
def test_enqueue_on_commit_warns_once_if_it_must_choose(caplog, opened, rolled_back, jobs, warnings):
    function = define()
    first, second = (
        transaction.atomic(alias) if alias in opened else nullcontext() for alias in ("default", "ledger")
    )
    with second_database(), first, second:
        function.enqueue_on_commit()
        function.enqueue_on_commit()
        if rolled_back:
            transaction.set_rollback(True, rolled_back)
    assert len(client.list_jobs()) == jobs
    assert sum("transaction.on_commit(" in message for message in caplog.messages) == warnings


def test_transaction_of_a_test_case_is_not_a_second_one(caplog):
    with second_database(), transaction.atomic("ledger"):
        define().enqueue_on_commit()
    assert (len(client.list_jobs()), caplog.messages) == (1, [])


# The continuations of a scheduled job


@step
def export_page(page: int, until: datetime) -> str:
    return until.isoformat()


def define_export(seen, *, is_async=False, **options):
    """Define a job that waits on each of its three pages."""

    def export(ctx, page: int = 1):
        until = export_page(page, ctx.job.cron_slot or ctx.now())
        seen.add((page, ctx.job.cron_name, ctx.job.cron_slot, until))
        ctx.sleep("rest", 60)
        return ctx.continue_as_new(page=page + 1) if page < 3 else None

    async def export_async(ctx, page: int = 1):
        async def rest(name):
            await ctx.sleep(name, 60)
            return await ctx.step(f"after {name}", str, ctx.job.cron_slot and ctx.job.cron_slot.isoformat())

        until, _ = await asyncio.gather(rest("one"), rest("two"))
        seen.add((page, ctx.job.cron_name, ctx.job.cron_slot, until))
        return await ctx.continue_as_new(page=page + 1) if page < 3 else None

    return define(export_async if is_async else export, **options)


@pytest.mark.first_case
@pytest.mark.parametrize("is_async", [False, True])
def test_every_link_sees_the_schedule(clock, is_async):
    seen = set()
    handle = fire(define_export(seen, is_async=is_async), clock, late=5)
    drain(with_scheduled=True, raise_failures=True, interrupt=True)
    assert seen == {(page, "lunch", ELEVEN, ELEVEN.isoformat()) for page in (1, 2, 3)}
    assert [(one.job.cron_name, one.job.cron_slot) for one in client.list_jobs()][:2] == [(None, None)] * 2
    replay = handle.refresh().replay()
    assert (handle.state, replay.ending, replay.error) == ("succeeded", "done", None)


def test_links_of_run_now_have_a_name_but_no_slot():
    seen = set()
    schedules.put("lunch", "@yearly", define_export(seen), timezone="UTC")
    schedules.run_now("lunch")
    drain(with_scheduled=True, raise_failures=True)
    assert {one[:3] for one in seen} == {(page, "lunch", None) for page in (1, 2, 3)}


def test_link_with_records_of_an_earlier_release_sees_no_schedule(clock):
    seen = set()
    handle = fire(define_export(seen), clock)
    drain(with_scheduled=True, limit=2)
    storage().put_step(handle.refresh().job.id, NewStep(name="earlier", value=b"null"), now=clock.now())
    drain(with_scheduled=True)
    assert {one[:2] for one in seen} == {(1, "lunch"), (2, None), (3, "lunch")}


def test_fork_of_a_link_matches_the_steps_that_it_keeps(clock):
    seen = set()
    handle = fire(define_export(seen), clock)
    drain(with_scheduled=True, limit=3)
    fork = handle.fork(replace=True)
    drain(with_scheduled=True, raise_failures=True)
    assert fork.refresh().state == "succeeded"
    assert {one[1:] for one in seen} == {("lunch", ELEVEN, ELEVEN.isoformat())}


def test_fork_of_the_first_link_sees_no_schedule(clock):
    seen = []
    handle = fire(define(lambda ctx: seen.append((ctx.job.cron_name, ctx.job.cron_slot))), clock)
    drain()
    handle.fork()
    drain()
    assert seen == [("lunch", ELEVEN), (None, None)]


def test_cleanup_of_a_link_sees_the_schedule(clock):
    seen = []

    @step
    def release(name: str | None) -> None:
        seen.append(name)

    def pages(ctx, page: int = 1):
        if page == 1:
            ctx.continue_as_new(page=2)
        try:
            export_page(page, ctx.job.cron_slot)
            ctx.wait_signal("go")
        finally:
            release(ctx.job.cron_name)

    handle = fire(define(pages), clock)
    drain()
    handle.cancel()
    drain(raise_failures=True)
    assert seen == ["lunch"]


def test_other_jobs_do_not_inherit_the_schedule(clock):
    seen = []
    other = define(lambda ctx: seen.append((ctx.job.cron_name, "$schedule" in ctx.meta)))

    def pages(ctx, page: int = 1):
        if page == 1:
            ctx.continue_as_new(page=2)
        other.using(meta=ctx.meta).enqueue()
        ctx.spawn("child", other)
        ctx.fail("For good.")

    fire(define(pages, on_failure=other), clock)
    drain()
    assert seen == [(None, False)] * 3


# Expiry


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("options", "late", "waits", "state"),
    [
        ({"expires": "30m"}, 9 * 3_600, 0, "cancelled"),
        ({"expires": "30m"}, 1_200, 599, "succeeded"),
        ({"expires": "30m"}, 1_200, 601, "cancelled"),
        ({"expires": 5}, 19, 1, "succeeded"),  # The scheduler looks every 20 seconds.
        ({"expires": 5}, 19, 6, "cancelled"),
        ({"expires": "30m", "run_after": "1h"}, 1_200, 3_600 + 599, "succeeded"),
        ({"expires": "30m", "run_after": "1h"}, 1_200, 3_600 + 601, "cancelled"),
    ],
)
def test_missed_run_expires_from_its_slot(clock, options, late, waits, state):
    handle = fire(define(**options), clock, late=late)
    clock.advance(waits)
    drain()
    assert handle.refresh().state == state


def test_slow_scheduler_does_not_expire_a_run(clock):
    with override_belay(CRON_INTERVAL=300):
        handle = fire(define(expires=60), clock, late=290)
        clock.advance(1)
        drain()
    assert handle.refresh().state == "succeeded"


@pytest.mark.parametrize("action", ["reschedule", "retry"])
def test_operator_can_run_a_missed_run(clock, action):
    handle = fire(define(expires="30m"), clock, late=9 * 3_600)
    if action == "retry":
        drain()
        assert handle.retry().done
    else:
        handle.reschedule(60)
        clock.advance(61)
    drain()
    assert handle.refresh().state == "succeeded"


def test_missed_run_that_has_started_does_not_expire(clock):
    seen = set()
    handle = fire(define_export(seen, expires=630), clock, late=600)
    drain(with_scheduled=True)
    assert (handle.refresh().state, len(seen)) == ("succeeded", 3)


# Other rules


def test_check_names_a_shared_handler_once():
    handler, plain = define(unique=True), define()
    for on_failure in (handler, handler, plain):
        define(on_failure=on_failure)
    define(debounce=5)
    [message] = [message for message in checks.check_belay() if message.id == "belay.W050"]
    assert f"The unique option of job {handler.kind!r}" in message.msg


def test_job_that_has_become_encrypted_keeps_its_arguments_and_its_turn():
    seen = []

    def sync(ctx, account: int, token: str):
        seen.append(token)
        if len(seen) < 3:
            ctx.continue_as_new(account=account, token=f"token {len(seen)}")

    options = {"kind": next(kinds), "serial": lambda account: f"account-{account}"}
    job(**options)(sync).enqueue(7, "token 0")
    job(**options, encrypted=True)(sync).enqueue(7, "next in line")
    drain(raise_failures=True)
    assert seen == ["token 0", "token 1", "token 2", "next in line"]
    assert [is_encrypted(one.job.input) for one in client.list_jobs()] == [True, True, True, False]


@pytest.mark.parametrize("_", [None, pytest.param(None, marks=committed)], ids=["TestCase", "committed"])
def test_debounced_job_has_no_id_until_the_outermost_block_ends(_):
    function = define(debounce=5)

    @transaction.atomic
    def save(earlier=None):
        with transaction.atomic():
            handle, report = function.enqueue(), function.enqueue_many([{}])
        for use in (lambda: handle.id, handle.refresh, handle.cancel, lambda: report.ids):
            with pytest.raises(StillDeferred):
                use()
        assert handle.duplicate is None
        assert earlier is None or earlier.id
        return handle

    first = save()
    second = save(first)
    assert [(one.id, one.duplicate) for one in (first, second)] == [(first.id, False), (first.id, True)]
    assert function.enqueue().id == first.id


@pytest.mark.postgres
@pytest.mark.parametrize(
    "duplicate", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))], ids=["deepcopy", "pickle"]
)
def test_handle_of_a_debounced_job_can_be_copied_in_a_test_case(duplicate):
    """Django copies the attributes that ``setUpTestData()`` sets."""
    function = define(debounce=5)
    with transaction.atomic():
        handle, report = function.enqueue(), function.enqueue_many([{}])
    assert [duplicate(handle).id] == duplicate(report).ids == [handle.id]


@pytest.mark.postgres
def test_debounced_job_adds_no_callback_to_a_test_case():
    with TestCase.captureOnCommitCallbacks() as callbacks, transaction.atomic():
        define(debounce=5).enqueue()
    assert (callbacks, len(client.list_jobs())) == ([], 1)


def test_member_keeps_a_fixed_time_and_a_former_key(clock):
    once = Unique(within="1h")
    old = define(unique=once)
    renamed = job(kind=next(kinds), aliases=[old.kind], unique=once)(inspect.unwrap(old))
    fixed, duplicate = Batch(), Batch()
    fixed.add(define(run_after=ELEVEN + timedelta(days=1)))
    duplicate.add(renamed)
    clock.advance(7_200)
    assert fixed.enqueue().job("0").job.ready_at == ELEVEN + timedelta(days=1)
    job(kind=old.kind, unique=once)(inspect.unwrap(old)).enqueue()
    with pytest.raises(InvalidWorkflow):
        duplicate.enqueue()


def test_message_to_a_continued_job_names_its_first_link(clock):
    def chat(ctx, turn: int = 0):
        return ctx.continue_as_new(turn=turn + 1) if turn < 2 else ctx.wait_signal("stop")

    function = define(chat, unique="room")
    first = function.enqueue()
    drain()
    start = function._builder(clock.now()).make((), {})
    [sent] = storage().put_message(Inbox("room"), "id", "Hello", start=start, now=clock.now())
    assert (sent.job_id, sent.state, sent.duplicate) == (first.id, "awaiting", True)
    assert function.enqueue().id == first.id
