"""Forking a job from a step."""

import asyncio
import itertools
import json
from contextlib import suppress
from datetime import timedelta
from io import StringIO

import pytest
from asgiref.sync import async_to_sync
from django.core.management import CommandError, call_command
from django.db import transaction

from django_belay import (
    Budget,
    Cost,
    Unique,
    approvals,
    client,
    conf,
    current_context,
    current_step,
    job,
    patched,
    step,
)
from django_belay.contract.job import NewJob
from django_belay.db import storage_for_client
from django_belay.exceptions import Fail, InvalidInput, JobNotFound, PayloadErased, StorageError
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import NewStep
from django_belay.testing import drain, override_belay, simulated_time

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("restore_registry", "clock")]

kinds = (f"forks.job{n}" for n in itertools.count())


@pytest.fixture
def clock():
    with simulated_time() as clock:
        yield clock


def is_fork():
    return "$forked_from" in current_context().job.meta


def who() -> str:
    """Return "o" in an original and "f" in a fork, so that a result shows which steps ran again."""
    return "f" if is_fork() else "o"


draft = step(name="draft", cost=Cost(usd=1, tokens=10))(who)
send = step(name="send")(who)


@step(max_attempts=2, backoff=[5], retry_on=ConnectionError)
def charge(error: str = "") -> str:
    if error and not is_fork():
        raise {"declined": ValueError, "offline": ConnectionError}[error]
    return f"{who()}{current_step().attempt}"


@step
def chapter() -> str:
    return draft() + current_context().step("edit", who) + who()


def book(ctx):
    return " ".join([draft(), chapter(), ctx.step("bind", lambda: draft() + who()), send()])


def run(handle):
    drain(with_scheduled=True)
    return handle.refresh()


def start(function, **options):
    return run(job(kind=next(kinds), max_attempts=1, **options)(function).enqueue())


def result(handle):
    value = run(handle).result(timeout=0)
    assert handle.replay().agrees
    return value


def prune(clock, state):
    clock.advance(timedelta(days=2))
    return storage_for_client().storage.prune_jobs(
        RetentionPolicy({state: timedelta(days=1)}), now=clock.now()
    )


@pytest.mark.first_case
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("draft#1", "f fff ff f"),
        ("chapter", "o fff ff f"),
        ("chapter/draft", "o fff ff f"),
        ("edit", "o off ff f"),
        ("bind", "o ooo ff f"),
        ("send", "o ooo oo f"),
        (None, "o ooo oo o"),
    ],
)
def test_fork_reruns_from_the_step_and_leaves_the_original(name, expected, clock):
    original = start(book)
    before = original.job, original.steps()
    fork = original.fork(name)
    clock.advance(timedelta(seconds=1))  # A job that is claimed later can look like a first run.
    assert result(fork) == expected
    # A kept step that ran again would return its recorded value too, but would be charged.
    assert fork.job.spent_tokens == sum(record.tokens for record in fork.steps())
    assert (original.refresh().job, original.steps()) == before


def test_invalid_names_list_the_choices():
    original = start(book)
    with pytest.raises(InvalidInput, match=r"Choices: 'draft#1', 'chapter#2/draft#1', 'bind/draft#1'\.$"):
        original.fork("draft")
    with pytest.raises(InvalidInput, match=r"no step 'sned'.*'draft#1', 'chapter#2', .*'send#3'\."):
        original.fork("sned")
    with pytest.raises(InvalidInput, match="from_step: must be a string"):
        original.fork(2)
    with pytest.raises(JobNotFound):
        client.fork(original.id + 1)
    assert client.list_jobs() == [original]


@pytest.mark.parametrize("name", ["charge", "$failed:charge#2"])
def test_caught_failure_is_kept_unless_it_is_the_fork_point(name):
    def pay():
        first = draft()
        with suppress(ValueError):
            return first + charge("declined")
        return f"{first} invoice {send()}"

    original = start(pay)
    assert result(original.fork(name)) == "of1"
    assert result(original.fork("send")) == "o invoice f"


@pytest.mark.parametrize("name", ["charge", None])
def test_step_gets_its_attempts_back(name):
    assert result(start(lambda: draft() + charge("offline")).fork(name)) == "of1"


@pytest.mark.first_case
@pytest.mark.parametrize(("name", "expected"), [("go#1", [3, 4]), ("go#2", [1, 3]), ("$await:go:2", [1, 3])])
def test_fork_from_a_wait(name, expected, clock):
    def answer(handle, *payloads):
        for payload in payloads:
            clock.advance(timedelta(seconds=1))
            run(handle).signal("go", payload)
        return result(handle)

    @step
    def ask() -> int:
        return current_context().wait_signal("go", newer=True)

    original = start(lambda: [ask(), ask()])
    assert answer(original, 1, 2) == [1, 2]
    assert answer(original.fork(name), 3, 4) == expected


@pytest.mark.parametrize("name", ["go", None])
def test_pending_wait_gets_a_new_deadline(name, clock):
    original = start(lambda ctx: ctx.wait_signal("go", timeout=60))
    clock.advance(timedelta(seconds=40))
    assert run(original.fork(name)).job.ready_at - original.job.ready_at == timedelta(seconds=40)


@pytest.mark.first_case
@pytest.mark.parametrize(("name", "hours"), [("pause#1", 2), ("pause#2", 1), ("send", 0)])
def test_fork_from_a_sleep(name, hours, clock):
    original = start(lambda ctx: ctx.sleep("pause", 3600) or ctx.sleep("pause", 3600) or send())
    began = clock.now()
    assert result(original.fork(name)) == "f"
    assert (clock.now() - began) // timedelta(hours=1) == hours


@pytest.mark.first_case
@pytest.mark.parametrize("stage", ["pending", "answered", "finished"])
def test_approval_is_requested_again(stage, clock):
    original = start(lambda: [draft(), approvals.request("Send?", timeout=60).by, send()])
    if stage != "pending":
        approvals.reject(original.id, by="first")
    if stage == "finished":
        assert result(run(original).fork("send")) == ["o", "first", "f"]
        with pytest.raises(InvalidInput, match="Choices: 'draft#1', 'approval#2', 'send#3'"):
            original.fork("unknown")
    clock.advance(timedelta(seconds=90))
    fork = run(original.fork("approval" if stage == "finished" else None))
    approvals.approve(fork.id, by="second")
    assert result(fork) == ["o", "second", "f"]


def test_failed_step_without_a_record():
    assert result(start(lambda: draft() + charge("declined")).fork("charge")) == "of1"
    original = start(lambda: charge() + charge("declined"))
    with pytest.raises(InvalidInput, match="Choices: 'charge#1', 'charge#2'"):
        original.fork("charge")
    assert result(original.fork("charge#2")) == "o1f1"


def test_step_must_be_named_after_a_compensation():
    def pay():
        try:
            return draft() + charge("declined")
        except ValueError:
            send()
            raise Fail("declined") from None

    original = start(pay)
    with pytest.raises(InvalidInput, match=r"handler called 'send#3'.*retry it by its ID"):
        original.fork()
    assert result(original.fork("charge")) == "of1"


def test_failed_step_in_a_task_group():
    @step
    async def check() -> str:
        assert is_fork()
        return who()

    async def checks():
        async with asyncio.TaskGroup() as group:
            task = group.create_task(check())
        return task.result()

    assert result(start(checks).fork("check")) == "f"


def test_fork_follows_changed_code():
    version = 1

    def changing(ctx):
        first = draft()
        last = chapter() if version == 2 and patched("chapters") else send()
        return first + last + ctx.wait_signal("go")

    original, version = start(changing), 2
    original.signal("go", "!")
    assert result(original) == "oo!"
    fork = original.fork("send")
    fork.signal("go", "?")
    assert result(fork) == "offf?"


def test_concurrent_tasks_after_the_fork_point_may_change():
    @step
    async def fetch(page: int) -> str:
        return f"{page}{who()}"

    async def crawl():
        limit = asyncio.Semaphore(1)

        async def branch(page):
            async with limit:
                return await fetch(page)

        return await asyncio.gather(*map(branch, [1, 3] if is_fork() else [1, 2]))

    original = start(crawl)
    fork = async_to_sync(original.afork)(original.steps()[-1].name)
    assert result(fork) == ["1o", "3f"]


def test_kept_children_outlive_the_original(clock):
    child = job(kind=next(kinds), max_attempts=1)(lambda n: 6 // n)

    def parent(ctx):
        ctx.spawn_many("parts", child, [{"n": 1}, {"n": 0}])
        ctx.wait_children(return_exceptions=True)
        ctx.spawn("last", child, {"n": 3 if is_fork() else 2})
        first, failure, last = ctx.wait_children(return_exceptions=True)
        return [first, "ZeroDivisionError" in str(failure), last, send()]

    original = start(parent)
    fork = original.fork("last")
    assert prune(clock, "failed") == 1
    with pytest.raises(InvalidInput, match=r"after '\$spawn:parts' because child job \d+ was pruned"):
        original.fork("last")
    assert prune(clock, "succeeded") == 3
    assert result(fork) == [6, True, 2, "f"]
    for name, child_count in [("send", 0), ("last", 1), ("parts", 3)]:
        second = fork.fork(name)
        assert result(second) == [6, True, 2, "f"]
        assert len(client.list_jobs(parent_id=second.id)) == child_count


def test_unfinished_or_erased_children_cannot_be_kept():
    waiting = job(kind=next(kinds))(lambda ctx: ctx.wait_signal("go"))
    original = start(lambda ctx: ctx.map_children("parts", waiting, [{}]))
    with pytest.raises(InvalidInput, match="has not finished"):
        original.fork()
    [child] = client.list_jobs(parent_id=original.id)
    child.signal("go", 1)
    run(child).erase_payload()
    with pytest.raises(PayloadErased):
        original.fork()


def test_budget_and_spending_cover_only_new_steps():
    original = start(lambda: [draft() for _ in range(5)], budget=Budget(usd=1, tokens=99))
    assert run(original.fork()).job.errors[-1]["error"] == "budget_exceeded"
    fork = async_to_sync(client.afork)(original.id, budget=Budget(usd=3))
    assert result(fork) == list("oofff")
    assert [record.usd for record in fork.steps()] == [0, 0, 1, 1, 1]
    assert (fork.job.spent_usd_micros, fork.job.budget_tokens) == (3_000_000, 99)


def test_fork_has_its_own_shared_budget():
    paid = job(kind=next(kinds))(lambda: draft())
    budget = Budget(usd=5, include_children=True)
    original = start(lambda ctx: ctx.map_children("parts", paid, [{}]), budget=budget)
    assert run(original.fork("parts")).job.spent_tokens == 10
    [child] = client.list_jobs(parent_id=original.id)
    assert run(child.fork("draft")).job.budget_usd_micros == 5_000_000
    assert result(child.fork("draft", budget=Budget(usd=1))) == "f"
    assert original.refresh().job.spent_tokens == 10


def test_fork_is_an_independent_job(clock):
    copied = {"kind": "other", "queue": "q", "input": {"a": 1}, "priority": 3, "partition_key": "p"}
    dropped = {
        "unique_key": "key", "unique_mode": "always", "workflow_id": "w", "wf_name": "a",
        "cron_name": "nightly", "cron_slot": clock.now(), "parent_id": client.enqueue_job("parent").id,
    }  # fmt: skip
    storage = storage_for_client().storage
    [original] = storage.insert_jobs([NewJob(meta={"tenant": 7}, **copied, **dropped)], now=clock.now())
    for name in ("$attempt:1", "a", "b"):
        storage.put_step(original.job_id, NewStep(name=name, value=b"1"), now=clock.now())
    fork = client.fork(original.job_id, "b")
    assert {name: getattr(fork.job, name) for name in copied | dropped} == copied | dict.fromkeys(dropped)
    assert fork.job.meta == {"tenant": 7, "$forked_from": {"job": original.job_id, "step": "b"}}
    assert [(record.seq, record.name) for record in fork.steps()] == [(1, "a")]


def test_elixir_steps_are_copied_unless_reserved(clock):
    original, storage = client.enqueue_job("Elixir.Report"), storage_for_client().storage
    storage.put_step(original.id, NewStep(name="a", value=b"\x83a\x07"), now=clock.now())
    assert client.get_steps(original.fork().id)[0].value == b"\x83a\x07"
    storage.put_step(original.id, NewStep(name="$sleep:b", value=b"\x83a\x07"), now=clock.now())
    with pytest.raises(InvalidInput, match="only the Elixir SDK"):
        original.fork()


def test_encrypted_and_erased_jobs():
    with override_belay(ENCRYPTION_KEYS=[b"k" * 32]):
        original = run(job(kind=next(kinds), encrypted=True)(lambda text: text + send()).enqueue("secret "))
        fork = original.fork("send")
        original.erase_payload()
        assert (result(fork), list(fork.job.input)) == ("secret f", ["$enc"])
    with pytest.raises(PayloadErased):
        original.fork()


def test_fork_follows_the_callers_transaction():
    original = start(book)
    with transaction.atomic():
        lost = original.fork("send")
        transaction.set_rollback(True)
    with transaction.atomic():
        fork = original.fork("send")
    assert (client.list_jobs(), client.get_steps(lost.id)) == ([fork, original], [])
    assert result(fork) == "o ooo oo f"


def test_large_history_is_rejected_before_the_commit_on_the_journal(monkeypatch):
    monkeypatch.setattr("django_belay.db.outbox.table.MAX_BODY_BYTES", 1_000)
    original = start(lambda ctx: len(ctx.step("large", lambda: "x" * 1_000)))
    if conf.get().journal is None:
        assert result(original.fork()) == 1_000
        return
    with transaction.atomic(), pytest.raises(StorageError, match="Fork from an earlier step"):
        original.fork()


def test_command():
    original = start(book)

    def command(*args):
        call_command("belay_jobs", "fork", original.id, *args, stdout=(out := StringIO()))
        return out.getvalue()

    fork = client.get(json.loads(command("--from-step=send", "--budget-usd=2.5", "--format=json"))["id"])
    assert (result(fork), fork.job.budget_usd_micros) == ("o ooo oo f", 2_500_000)
    assert command() == f"Forked job {original.id} as job {client.list_jobs()[0].id}.\n"
    with pytest.raises(CommandError, match="ambiguous"):
        command("--from-step=draft")


@pytest.mark.parametrize("replace", [True, False])
def test_work_of_a_fork_is_not_repeated_once_the_holder_of_its_always_key_is_pruned(clock, replace):
    credited = []

    @job(kind=next(kinds), unique=Unique(scope="always"))
    def credit(ctx, event: int):
        if not is_fork():
            ctx.wait_signal("go") if replace else ctx.fail("down")
        credited.append(event)

    original = credit.enqueue(1)
    drain()
    client.fork(original.id, replace=replace)
    drain()
    state = original.refresh().state
    policy = RetentionPolicy(dict.fromkeys(["succeeded", "failed", "cancelled"], timedelta(0)))
    storage_for_client().storage.prune_jobs(policy, now=clock.advance(timedelta(days=30)))
    assert client.list_jobs() == []
    again = credit.enqueue(1)
    drain()
    assert (again.id, again.state, again.duplicate, credited) == (original.id, state, True, [1])
