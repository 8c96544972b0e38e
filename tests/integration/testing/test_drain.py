"""``drain()``: job selection, transaction handling and the report."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import timedelta
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group, User
from django.db import IntegrityError, connection, transaction
from django.test import TestCase, TransactionTestCase

from django_belay import Cost, client, get_job, queues, step
from django_belay.contract.envelope import MAX_JOURNAL_RESULT_BYTES
from django_belay.contract.outcome import Awaiting
from django_belay.db import storage_for_client
from django_belay.exceptions import ConfigurationError, JobFailed, PayloadTooLarge
from django_belay.jobs import job
from django_belay.registry import registry
from django_belay.signals import job_enqueued, job_finished, job_started
from django_belay.testing import DrainReport, SimClock, adrain, assert_enqueued, drain, override_belay
from tests.integration import manual_worker
from tests.integration.workers import eventually

pytestmark = [pytest.mark.django_db, pytest.mark.quick]
committed = pytest.mark.django_db(transaction=True)

ran: list[Any] = []


@pytest.fixture(autouse=True)
def clear_runs() -> Iterator[None]:
    ran.clear()
    yield
    ran.clear()


@job(kind="drain.note")
def note(ctx, text: str = "") -> str:
    ran.append(text)
    return text


@job(kind="drain.failure_handler")
def failure_handler(ctx, kind: str, error: str) -> None:
    ran.append((kind, error))


@job(kind="drain.repeats", on_failure="drain.failure_handler")
def repeats(ctx, text: str, times: int) -> str:
    return text * times


@job(kind="drain.debits")
def debits(ctx) -> bool:
    return ctx.debit(2)


@job(kind="drain.count_groups")
def count_groups(ctx) -> int:
    return Group.objects.count()


@job(kind="drain.make_group")
def make_group(ctx, name: str) -> None:
    Group.objects.create(name=name)


@job(kind="drain.fails", max_attempts=2, backoff=[60])
def fails(ctx, error: str = "no") -> None:
    ran.append(ctx.attempt)
    raise ValueError(error)


@job(kind="drain.locks")
def locks() -> int:
    return len(Group.objects.select_for_update())


@job(kind="drain.enqueues")
def enqueues(ctx, remaining: int) -> None:
    ran.append(remaining)
    if remaining:
        enqueues.using(queue="mail" if remaining % 2 else "ai").enqueue(remaining - 1)


@job(kind="drain.on_commit", backoff=lambda *_: 3600)
def calls_back(ctx, error: str = "") -> None:
    def callback() -> None:
        ran.append("committed")
        if error:
            raise ValueError(error)

    with transaction.atomic():
        transaction.on_commit(callback)


@job(kind="drain.makes_group_in_step")
def makes_group_in_step(ctx, in_block: bool, atomic: bool = False) -> None:
    with transaction.atomic() if in_block else nullcontext():
        ctx.step("make", lambda: Group.objects.create(name="made").pk, atomic=atomic)


@job(kind="drain.maps_steps")
def maps_steps() -> list[int]:
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(step(name="double", cost=Cost(tokens=1))(lambda n: 2 * n), range(3)))


@job(kind="drain.fails_the_test")
def fails_the_test(ctx) -> None:
    pytest.fail("seen in the job")


@job(kind="drain.gives_up")
def gives_up(ctx) -> None:
    ctx.fail("no use")


@job(kind="drain.reads_result")
def reads_result(job_id: int) -> None:
    get_job(job_id).result()


@job(kind="drain.blocks")
def blocks() -> None:
    with pytest.raises(JobFailed):
        gives_up.using(queue="mail").enqueue().result()
    ran.append("continued")


@job(kind="drain.drains")
def drains(ctx) -> None:
    drain()


@job(kind="drain.asynchronous")
async def asynchronous(ctx) -> list[str]:
    await Group.objects.acreate(name="from the job")
    return [group.name async for group in Group.objects.order_by("name")]


def test_job_sees_uncommitted_test_data() -> None:
    Group.objects.create(name="a")
    handle = count_groups.enqueue()
    drain()
    assert handle.result(timeout=0) == 1


def test_job_changes_are_visible_to_test() -> None:
    make_group.enqueue("made")
    drain()
    assert Group.objects.filter(name="made").exists()


@committed
def test_job_changes_are_committed_outside_transaction() -> None:
    make_group.enqueue("made")
    drain()
    seen: list[int] = []

    def read_count() -> None:
        seen.append(Group.objects.count())
        connection.close()

    thread = threading.Thread(target=read_count)
    thread.start()
    thread.join()
    assert seen == [1]


@pytest.mark.postgres
@committed
def test_connection_stays_open() -> None:
    connection.ensure_connection()
    before = connection.connection
    note.enqueue()
    drain()
    assert connection.connection is before
    assert not before.closed


@pytest.mark.postgres
def test_lock_outside_a_block_is_warned_of() -> None:
    handle = locks.enqueue()
    with pytest.warns(RuntimeWarning, match=r"select_for_update\(\) outside transaction.atomic") as caught:
        drain(raise_failures=True)
    assert (caught[0].filename, handle.result(timeout=0)) == (__file__, 0)


def test_invalid_foreign_key_of_the_test_does_not_fail_the_job() -> None:
    link = Group.permissions.through.objects.create(group_id=10**8, permission_id=10**8)
    make_group.enqueue("made")
    drain(raise_failures=True)
    link.delete()
    assert Group.objects.get().name == "made"


def test_sqlite_does_not_read_rows_that_the_job_ignores() -> None:
    if connection.vendor != "sqlite":
        pytest.skip("It counts the instructions that SQLite executes.")

    def count_instructions(name: str) -> int:
        make_group.enqueue(name)
        calls: list[None] = []
        connection.connection.set_progress_handler(lambda: calls.append(None), 1)
        try:
            drain(raise_failures=True)
        finally:
            connection.connection.set_progress_handler(None, 1)
        return len(calls)

    before = count_instructions("first")
    groups = Group.objects.bulk_create(Group(name=str(number)) for number in range(1000))
    User.objects.create().groups.set(groups)
    assert count_instructions("second") <= before


@pytest.mark.postgres
def test_constraints_keep_their_modes() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            'CREATE TABLE "Modes" (early int UNIQUE DEFERRABLE, late int UNIQUE DEFERRABLE INITIALLY DEFERRED)'
        )
        make_group.enqueue("made")
        drain(raise_failures=True)
        cursor.execute('INSERT INTO "Modes" VALUES (1, 1), (2, 1)')
        with pytest.raises(IntegrityError), transaction.atomic():
            cursor.execute('INSERT INTO "Modes" VALUES (1, 3)')
        cursor.execute('DELETE FROM "Modes"')


@pytest.mark.postgres
@committed
def test_atomic_step_runs_at_the_callers_isolation_level() -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        makes_group_in_step.enqueue(False, atomic=True)
        assert drain(raise_failures=True).counts == {"succeeded": 1}


def test_job_of_an_earlier_block_is_visible_in_a_later_one() -> None:
    with transaction.atomic():  # As two requests under ATOMIC_REQUESTS.
        job_id = note.enqueue("x").id
    with transaction.atomic():
        assert get_job(job_id).state == "ready"


def test_reading_a_finished_result_runs_no_other_job() -> None:
    finished = note.enqueue("finished")
    drain()
    note.using(queue="mail").enqueue("other")
    reads_result.enqueue(finished.id)
    assert len(drain("default", raise_failures=True)) == 1


def test_failure_of_an_awaited_job_is_raised() -> None:
    blocks.enqueue()
    with pytest.raises(JobFailed, match="no use"):
        drain("default", raise_failures=True)
    assert ran == ["continued"]


def test_job_on_commit_callbacks_run() -> None:
    transaction.on_commit(lambda: ran.append("from the test"))
    calls_back.enqueue()
    drain(raise_failures=True)
    assert ran == ["committed"]


def test_failing_callback_fails_attempt() -> None:
    calls_back.enqueue(error="no")
    [run] = drain().runs
    assert run.outcome == "retry"
    assert str(run.error) == "no"


@pytest.mark.parametrize("in_block", [True, False])
def test_step_depends_on_the_jobs_block_but_not_on_the_test_transaction(in_block: bool) -> None:
    handle = makes_group_in_step.enqueue(in_block)
    assert drain(raise_failures=True).counts["succeeded"] == 1
    names = [record.name for record in storage_for_client().storage.get_steps(handle.id)]
    assert names == (["$transaction:make:1", "make"] if in_block else ["make"])


def test_steps_in_a_thread_pool_are_recorded() -> None:
    handle = maps_steps.enqueue()
    assert drain(raise_failures=True).counts == {"succeeded": 1}
    assert (handle.result(), handle.refresh().job.spent_tokens) == ([0, 2, 4], 3)


def test_async_job_uses_test_connection() -> None:
    Group.objects.create(name="from the test")
    handle = asynchronous.enqueue()
    drain(raise_failures=True)
    assert handle.result(timeout=0) == ["from the job", "from the test"]


@pytest.mark.postgres
@committed
def test_no_connections_are_leaked() -> None:
    """A leaked connection would prevent the test database from being dropped."""

    def other_connections() -> set[Any]:
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT pid, application_name FROM pg_stat_activity"
                " WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
            )
            return set(cursor.fetchall())

    before = other_connections()
    handles = [count_groups.enqueue(), asynchronous.enqueue()]
    drain(raise_failures=True)
    assert [handle.result(timeout=1) for handle in handles] == [0, ["from the job"]]
    # PostgreSQL lists a closed connection, including one of an earlier test, until its backend has exited.
    eventually(lambda: other_connections() <= before, timeout_s=4, what=other_connections)


@committed
def test_adrain_runs_jobs() -> None:
    async def main() -> DrainReport:
        await note.aenqueue("x")
        await asynchronous.aenqueue()
        return await adrain(raise_failures=True)

    assert async_to_sync(main)().counts == {"succeeded": 2}


def test_jobs_enqueued_by_jobs_run_in_any_queue() -> None:
    enqueues.enqueue(3)
    assert len(drain()) == 4
    assert ran == [3, 2, 1, 0]


def test_queue_argument() -> None:
    note.enqueue("default")
    note.using(queue="mail").enqueue("mail")
    drain("mail")
    assert ran == ["mail"]


def test_unconfigured_queue_is_drained() -> None:
    note.using(queue="elsewhere").enqueue("x")
    assert drain().runs[0].queue == "elsewhere"


def test_lower_priority_value_runs_first() -> None:
    for priority in (3, -1, 2):
        note.using(priority=priority).enqueue(str(priority))
    drain()
    assert ran == ["-1", "2", "3"]


def test_queues_take_turns_by_weight() -> None:
    with override_belay(QUEUES={"free": 1, "pro": {"weight": 3}}):
        for queue in ["free"] * 4 + ["pro"] * 6:
            note.using(queue=queue).enqueue(queue)
        drain()
    assert [sorted(ran[start : start + 4]) for start in (0, 4)] == [["free", "pro", "pro", "pro"]] * 2
    assert ran[8:] == ["free", "free"]


def test_limit() -> None:
    for number in range(3):
        note.enqueue(str(number))
    assert len(drain(limit=2)) == 2
    assert ran == ["0", "1"]
    assert len(drain(limit=0)) == 0


def test_paused_queue_is_skipped() -> None:
    note.using(queue="mail").enqueue("x")
    queues.pause("mail")
    assert len(drain(with_scheduled=True)) == 0
    assert len(drain("mail")) == 0
    queues.resume("mail")
    assert len(drain()) == 1


def test_enqueue_loop_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_belay.testing._drain.MAX_RUNS", 5)
    enqueues.enqueue(10)
    with pytest.raises(RuntimeError, match="limit="):
        drain()
    assert len(ran) == 5


def test_drain_inside_job_is_rejected() -> None:
    drains.enqueue()
    [run] = drain().runs
    assert isinstance(run.error, ConfigurationError)
    note.enqueue()
    assert len(drain()) == 1


def test_unknown_kind_is_snoozed_once() -> None:
    handle = client.enqueue_job("Elsewhere.Mailer")
    report = drain(with_scheduled=True)
    assert report.counts == {"snooze": 1}
    assert handle.refresh().state == "ready"


@pytest.mark.postgres
def test_stored_signal_wakes_awaiting_job() -> None:
    handle = note.enqueue("woken")
    parked = manual_worker.claim(take=1)[0]
    scope = f"job:{parked.id}"
    manual_worker.ack(parked, Awaiting(scope=scope, name="go", read_scopes=(scope,)))
    assert len(drain()) == 0
    storage_for_client().storage.write_signal(scope, "go", 1, now=parked.inserted_at)
    drain()
    assert handle.refresh().state == "succeeded"


def test_scheduled_job_waits_until_due(belay_clock: SimClock) -> None:
    note.using(run_after=timedelta(hours=1)).enqueue("later")
    assert len(drain()) == 0
    belay_clock.advance(3600)
    assert len(drain()) == 1


def test_with_scheduled_moves_a_simulated_clock(belay_clock: SimClock) -> None:
    started = belay_clock.now()
    note.using(run_after=timedelta(hours=2)).enqueue("second")
    note.using(run_after=timedelta(hours=1)).enqueue("first")
    drain(with_scheduled=True)
    assert ran == ["first", "second"]
    assert belay_clock.now() == started + timedelta(hours=2)


def test_with_scheduled_runs_a_job_that_becomes_due_just_after_a_claim(belay_clock: SimClock) -> None:
    note.using(run_after=timedelta(seconds=1)).enqueue("late")
    storage = type(storage_for_client().storage)
    claim = storage.ack_and_claim

    def slow_claim(*args: Any, **kwargs: Any) -> Any:
        belay_clock.advance(2)
        return claim(*args, **kwargs)

    with mock.patch.object(storage, "ack_and_claim", slow_claim):
        drain(with_scheduled=True)
    assert ran == ["late"]


def test_with_scheduled_runs_retries_on_real_clock() -> None:
    handle = fails.enqueue()
    report = drain(with_scheduled=True)
    assert report.counts == {"retry": 1, "failed": 1}
    assert ran == [1, 2]
    assert handle.refresh().state == "failed"


def test_backoff_follows_the_clock(belay_clock: SimClock) -> None:
    fails.enqueue()
    assert drain().counts == {"retry": 1}
    belay_clock.advance(59)
    assert len(drain()) == 0
    belay_clock.advance(1)
    assert drain().counts == {"failed": 1}


def test_expired_lease_is_reclaimed(belay_clock: SimClock) -> None:
    handle = note.enqueue("again")
    manual_worker.claim(now=belay_clock.now())
    belay_clock.advance(29)
    assert len(drain()) == 0
    belay_clock.advance(2)
    assert len(drain()) == 0  # The job is reclaimed, but its backoff has not elapsed.
    belay_clock.advance(2)
    drain()
    assert handle.refresh().job.attempt == 2
    assert ran == ["again"]


def test_rate_limit_follows_the_clock(belay_clock: SimClock) -> None:
    with override_belay(QUEUES={"default": {"limit": 10, "rate": {"allowed": 2, "period": 60}}}):
        for number in range(5):
            note.enqueue(str(number))
        assert len(drain()) == 2
        assert len(drain()) == 0
        belay_clock.advance(180)
        assert len(drain()) == 2


def test_debit_uses_rate_limit_from_queue_override() -> None:
    queues.put("default", rate={"allowed": 10, "period": 60})
    handle = debits.enqueue()
    drain(raise_failures=True)
    assert handle.result(timeout=0) is True


def test_global_concurrency_counts_other_workers() -> None:
    with override_belay(QUEUES={"default": {"limit": 10, "global_limit": 1}}):
        note.enqueue("claimed by another worker")
        held = manual_worker.claim(take=1)
        note.enqueue("x")
        assert len(drain()) == 0
        assert len(held) == 1


def test_report() -> None:
    good, bad = note.enqueue("good"), fails.enqueue("bad luck")
    report = drain()
    assert report.counts == {"succeeded": 1, "retry": 1}
    assert report.counts["failed"] == 0
    assert report.job_ids == [good.id, bad.id]
    [failure] = report.failures
    assert (failure.job_id, failure.attempt, failure.state) == (bad.id, 1, "ready")
    assert str(failure.error) == "bad luck"
    assert "bad luck" in repr(report)
    assert repr(DrainReport()) == "<DrainReport: nothing to run>"


def test_raise_failures_raises_after_ack() -> None:
    handle = fails.enqueue("original error")
    note.enqueue("not reached")
    with pytest.raises(ValueError, match="original error"):
        drain(raise_failures=True)
    assert len(handle.refresh().job.errors) == 1
    assert ran == [1]


def test_ctx_fail_is_reported_and_raised() -> None:
    gives_up.enqueue()
    report = drain()
    assert isinstance(report.failures[0].error, JobFailed)
    assert "no use" in repr(report)
    gives_up.enqueue()
    with pytest.raises(JobFailed, match="no use"):
        drain(raise_failures=True)


@pytest.mark.journal
def test_oversized_result_fails_job() -> None:
    handle = repeats.enqueue("x", MAX_JOURNAL_RESULT_BYTES)
    run, _ = drain().runs
    assert (run.outcome, run.state, type(run.error)) == ("failed", "failed", PayloadTooLarge)
    assert ran == [("drain.repeats", "the end of the job could not be stored")]
    assert "could not be stored" in handle.refresh().job.errors[-1]["error"]
    repeats.enqueue("x", MAX_JOURNAL_RESULT_BYTES)
    with pytest.raises(PayloadTooLarge):
        drain(raise_failures=True)


def test_pytest_fail_propagates() -> None:
    handle = fails_the_test.enqueue()
    with pytest.raises(pytest.fail.Exception, match="seen in the job"):
        drain()
    assert handle.refresh().state == "ready"


def test_job_started_and_job_finished_are_sent() -> None:
    received: list[Any] = []

    def started(sender: str, **_: Any) -> None:
        received.append((sender, "started"))

    def finished(sender: str, *, outcome: str, **_: Any) -> None:
        received.append((sender, outcome))

    job_started.connect(started)
    job_finished.connect(finished)
    try:
        note.enqueue()
        drain()
    finally:
        job_started.disconnect(started)
        job_finished.disconnect(finished)
    assert received == [("drain.note", "started"), ("drain.note", "succeeded")]


def trace(context: Any, call_next: Callable[[Any], Any]) -> Any:
    ran.append("before")
    result = call_next(context)
    ran.append("after")
    return result


def test_middleware_is_applied() -> None:
    with override_belay(MIDDLEWARE=[f"{__name__}.trace"]):
        note.enqueue("job")
        drain()
    assert ran == ["before", "job", "after"]


class TestCaseTests(TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        Group.objects.create(name="from the class")

    def test_jobs_see_class_data(self) -> None:
        handle = count_groups.enqueue()
        drain(raise_failures=True)
        assert handle.result(timeout=0) == 1

    def test_on_commit_needs_captured_callbacks(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            with transaction.atomic():
                note.enqueue_on_commit("later")
            assert len(drain()) == 0
        assert len(drain()) == 1


class TransactionTestCaseTests(TransactionTestCase):
    def test_jobs_run(self) -> None:
        note.enqueue("x")
        assert len(drain()) == 1


def test_jobs_in_test_modules_are_registered() -> None:
    assert "drain.note" in registry
    note.enqueue("x")
    assert_enqueued(note)


@job(kind="drain.spawns_children")
def spawns_children(ctx) -> list[str]:
    return ctx.map_children("notes", note, [{"text": "a"}, {"text": "b"}])


def test_job_enqueued_is_sent_for_child_jobs() -> None:
    received: list[tuple[str, list[int]]] = []

    def receiver(sender: str, job_ids: list[int], **_: Any) -> None:
        received.append((sender, job_ids))

    job_enqueued.connect(receiver)
    try:
        parent = spawns_children.enqueue()
        drain()
    finally:
        job_enqueued.disconnect(receiver)
    assert parent.result(timeout=0) == ["a", "b"]
    children = sorted(child.id for child in client.list_jobs(parent_id=parent.id))
    assert received == [("drain.spawns_children", [parent.id]), ("drain.note", children)]


@step
async def pass_on(text: str) -> str:
    await asyncio.sleep(0.02)
    return text


@job(kind="drain.task_group", max_attempts=1)
async def use_task_group() -> None:
    async def translate(language: str) -> None:
        await pass_on(await pass_on(language))

    async with asyncio.TaskGroup() as group:
        for language in ("de", "fr"):
            group.create_task(translate(language))


def test_task_group_survives_interruptions() -> None:
    handles = [use_task_group.enqueue() for _ in range(5)]
    drain(interrupt=True)
    assert {handle.refresh().state for handle in handles} == {"succeeded"}
