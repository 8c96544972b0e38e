"""A step's transient error is retried before it reaches the job's code."""

import asyncio
import io
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import requests
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection, transaction

from django_belay import conf, current_step, step
from django_belay.checks import check_belay
from django_belay.exceptions import RetryAfter
from django_belay.testing import drain, override_belay
from tests.integration.api import programs
from tests.integration.api.programs import ado, deploy, do, done, fail_once, finish, later
from tests.project_kind import User

clock = programs.clock


def run(function, **options):
    """Run a job to its end, and return the outcomes of its runs."""
    handle = deploy(function, **options).enqueue()
    return [run.outcome for run in drain(with_scheduled=True).runs if run.job_id == handle.id]


def fail():
    done.append(current_step().attempt)
    raise ConnectionError


@step
async def flaky(what):
    fail_once(what)
    done.append(what)


async def in_tasks():
    await asyncio.gather(flaky("a"), sync_to_async(do)("b", flaky=True))


def in_threads():
    with ThreadPoolExecutor() as pool:
        list(pool.map(do, "ab", [True, True]))


def in_a_race(ctx):
    ctx.first(never=lambda: ctx.wait_signal("never"), work=lambda: [do("a", True), do("b", True)])


def with_a_handler():
    do("a")
    try:
        step(name="outer")(lambda: do("b", flaky=True))()
    except Exception:
        do("failed")
        raise


@pytest.mark.parametrize("function", [in_tasks, in_threads, in_a_race, with_a_handler])
def test_short_backoff_is_spent_in_the_run(function):
    assert (run(function), sorted(done)) == (["succeeded"], ["a", "b"])


def test_interruptions_do_not_prolong_a_backoff():
    deploy(lambda: do("a", flaky=True)).enqueue()
    assert (drain(interrupt=True).counts, done) == ({"succeeded": 1}, ["a"])


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("setting", "options", "outcomes"),
    [
        ({}, {}, []),
        ({"max_attempts": 1}, {}, ["retry"]),
        ({"max_attempts": 1}, {"max_attempts": 2}, []),
        ({"wait_in_place": 0}, {}, ["snooze"]),
        ({"wait_in_place": 0}, {"wait_in_place": 5}, []),
        ({}, {"max_attempts": 1}, ["retry"]),
        ({}, {"backoff": [5]}, []),
        ({}, {"backoff": [6]}, ["snooze"]),
        ({}, {"wait_in_place": 0}, ["snooze"]),
        ({}, {"give_up_on": ConnectionError}, ["retry"]),
        ({"backoff": ["1m"]}, {}, ["snooze"]),
        ({"retry_on": ValueError}, {}, ["retry"]),
        ({"give_up_on": ["builtins.OSError"]}, {}, ["retry"]),
        ({"give_up_on": OSError}, {"give_up_on": ()}, []),
    ],
)
def test_each_option_of_a_step_overrides_its_default(setting, options, outcomes):
    with override_belay(STEP_DEFAULTS=setting):
        assert run(lambda: step(**options)(fail_once)()) == [*outcomes, "succeeded"]


def test_long_retry_after_suspends_the_job():
    @step
    def call():
        if current_step().attempt == 1:
            raise RetryAfter(60)

    assert run(lambda: call()) == ["snooze", "succeeded"]


@pytest.mark.first_case
@pytest.mark.parametrize("options", [{"max_attempts": 1}, {"give_up_on": OSError}, {"retry_on": ValueError}])
@pytest.mark.parametrize(("max_attempts", "attempts"), [(None, [1]), (2, [1, 2])])
def test_only_default_attempts_follow_the_options_of_the_job(options, max_attempts, attempts):
    assert run(lambda: step(max_attempts=max_attempts)(fail)(), **options) == ["failed"]
    assert done == attempts


@pytest.mark.parametrize(("options", "attempts"), [({}, [1, 2, 3]), ({"give_up_on": OSError}, [1])])
def test_attempts_do_not_multiply_through_nested_steps(options, attempts):
    @step
    def middle():
        try:
            step(**options)(fail)()
        except ConnectionError as error:
            raise LookupError from error

    def main():
        with suppress(LookupError):
            step(name="outer")(lambda: middle())()

    assert (run(main), done) == (["succeeded"], attempts)


def test_default_attempts_follow_the_options_of_an_enclosing_step():
    def main():
        with suppress(OSError):
            step(name="outer", give_up_on=OSError)(lambda: step(fail)())()

    assert (run(main), done) == (["succeeded"], [1])


def test_unchanged_data_and_clients_are_retried_in_place():
    def main(ctx):
        values = [
            ctx,
            ctx.log,
            requests.Session(),
            SimpleNamespace(page=1),
            Mock(),
            partial(int, "1"),
            Path("report.csv"),
            lambda: ctx.attempt,
            Group.objects.create(),
            {"a": [1]},
        ]
        step(take)(values, len)

    assert run(main) == ["succeeded"]


def test_wait_that_timed_out_is_not_retried():
    def main(ctx):
        with suppress(Exception):
            step(name="ask")(lambda: [done.append("asked"), ctx.wait_signal("never", timeout=0)])()

    assert (run(main), done) == (["succeeded"], ["asked"])


def test_arguments_may_change_until_a_step_has_an_outcome():
    fetch = step(name="fetch")(lambda token: token == 2 or fail())
    assert (run(lambda ctx: fetch(ctx.attempt)), done) == (["retry", "succeeded"], [1, 2, 3])


def take(source, read):
    item = read(source)
    fail_once()
    done.append(item)


def rename(group):
    group.name += "a"
    return group.name


def with_a_cursor():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 'a'")
        step(take)(cursor, lambda cursor: cursor.fetchone()[0])


def with_a_closure():
    group = Group()
    step(name="take")(lambda: take(group, rename))()


def with_a_queryset():
    Group.objects.get_or_create()
    step(take)(Group.objects.all(), lambda groups: rename(next(iter(groups))))


def with_a_list_in_a_closure():
    rows = ["b", "a"]
    step(name="take")(transaction.atomic(lambda: take(rows, list.pop)))()


def with_a_local_helper():
    rows = ["b", "a"]

    def pop(_):
        return rows.pop()

    step(name="take")(lambda: take(None, pop))()


def with_a_callback():
    rows = ["b", "a"]
    step(take)(None, lambda _: rows.pop())


def with_a_default():
    rows = iter("ab")
    step(name="take")(lambda rows=rows: take(rows, next))()


class Batch:
    __slots__ = ("rows", "unset")

    def __init__(self):
        self.rows = ["b", "a"]

    def read(self):
        take(self.rows, list.pop)


@dataclass
class Reader:
    def __post_init__(self):
        self.rows = iter("ab")

    def read(self):
        take(self.rows, next)


USED_UP = {
    "closure_list": with_a_list_in_a_closure,
    "local_helper": with_a_local_helper,
    "callback": with_a_callback,
    "default": with_a_default,
    "slots": lambda: step(Batch.read)(Batch()),
    "bound_list": lambda: step(Batch().read)(),
    "builtin_method": lambda: step(take)(io.StringIO("ab").read, lambda read: read(1)),
    "partial": lambda: step(take)(partial(next, iter("ab")), lambda read: read()),
    "dataclass": lambda: step(Reader.read)(Reader()),
    "bound_method": lambda: step(Reader().read)(),
    "nested_object": lambda: step(take)(
        SimpleNamespace(reader=Reader(), log=print), lambda one: next(one.reader.rows)
    ),
    "cursor": with_a_cursor,
    "closure": with_a_closure,
    "queryset": with_a_queryset,
    "related": lambda: step(take)(User.groups.through(group=Group()), lambda link: rename(link.group)),
    "held_instance": lambda: step(take)(
        SimpleNamespace(group=Group(), log=print), lambda one: rename(one.group)
    ),
    "ignored_list": lambda: step(ignore_args="source")(take)(["b", "a"], list.pop),
    "file": lambda: step(take)(io.StringIO("ab"), lambda file: file.read(1)),
    "iterator": lambda: step(take)([iter("ab")], lambda rows: next(rows[0])),
    "ignored": lambda: step(ignore_args="source")(take)(iter("ab"), next),
    "attribute": lambda: step(take)(SimpleNamespace(rows=iter("ab")), lambda one: next(one.rows)),
    "list": lambda: step(take)(["b", "a"], list.pop),
    "held_list": lambda: step(take)(SimpleNamespace(rows=["b", "a"]), lambda one: one.rows.pop()),
    "unsaved": lambda: step(take)(Group(), rename),
    "saved": lambda: step(take)(Group.objects.get_or_create()[0], rename),
}


@pytest.mark.first_case
@pytest.mark.parametrize("name", USED_UP)
def test_step_that_may_have_changed_its_argument_is_retried_in_a_new_run(name):
    assert (run(USED_UP[name]), done) == (["snooze", "succeeded"], ["a"])


@pytest.mark.parametrize("is_async", [False, True])
def test_task_gets_a_new_iterator_for_its_next_attempt(is_async):
    @step
    async def atake(source, read):
        take(source, read)

    async def main():
        call = atake if is_async else sync_to_async(step(take))
        await asyncio.gather(call(iter("ab"), next), ado("c"), return_exceptions=True)

    assert (run(main), sorted(done)) == (["snooze", "succeeded"], ["a", "c"])


def test_branch_gets_a_new_iterator_for_its_next_attempt():
    def main(ctx):
        rows = iter("ab")
        ctx.first(never=lambda: ctx.wait_signal("never"), work=lambda: step(take)(rows, next))

    assert (run(main), done) == (["snooze", "succeeded"], ["a"])


def test_transaction_is_rolled_back_before_the_next_attempt():
    def main():
        with transaction.atomic():
            step(name="create")(lambda: Group.objects.create(name="a").name)()
            do("a", flaky=True)

    assert (run(main), done, Group.objects.count()) == (["snooze", "succeeded"], ["a"], 1)


@pytest.mark.django_db(transaction=True)
def test_atomic_step_is_retried_in_place():
    create = step(name="create", atomic=True)(lambda: [Group.objects.create(name="a").name, fail_once()])
    assert (run(lambda: create()), Group.objects.count()) == (["succeeded"], 1)


def test_durable_calls_of_a_failed_attempt_are_not_repeated():
    outer = step(name="outer")(lambda: [later.enqueue("mail").id, do("a"), fail_once()])
    assert (finish(deploy(lambda: outer()).enqueue()), done) == ("succeeded", ["a", "mail"])


def test_setting_accepts_text():
    config, problems = conf.read({"STEP_DEFAULTS": {"max_attempts": "4", "wait_in_place": "7s"}})
    assert (config.step_defaults, problems) == ({"max_attempts": 4, "wait_in_place": 7}, [])


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("value", "check_id"),
    [
        ({"timeout": 5}, "belay.E002"),
        ({"max_attempts": 0}, "belay.E003"),
        ({"wait_in_place": -1}, "belay.E003"),
        ({"retry_on": [5]}, "belay.E003"),
        ({"retry_on": "shop.Missing"}, "belay.E013"),
        ({"give_up_on": ["builtins.print"]}, "belay.E013"),
    ],
)
def test_invalid_setting_is_reported(value, check_id):
    with override_belay(STEP_DEFAULTS=value):
        assert [message.id for message in check_belay() if "STEP_DEFAULTS" in message.msg] == [check_id]
