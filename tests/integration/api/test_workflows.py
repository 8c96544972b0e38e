"""Building, running, waiting for and controlling workflows (§8.3)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, connections, transaction

from django_belay import client, workflows
from django_belay.contract.job import Lease
from django_belay.contract.outcome import Cancelled, Failed, Succeeded
from django_belay.db import storage_for_client
from django_belay.deferred import Deferred
from django_belay.exceptions import (
    ConfigurationError,
    InvalidInput,
    InvalidWorkflow,
    ResultTimeout,
    WorkflowNotFound,
)
from django_belay.models import Job
from django_belay.signals import job_enqueued
from django_belay.storage.base import Ack, Controlled
from django_belay.storage.postgres import control
from django_belay.testing import drain
from django_belay.workflows import Workflow, WorkflowHandle, call, call_kind
from tests.app import jobs
from tests.integration.lookups import count, is_close_to, rows
from tests.integration.manual_worker import ack, claim, park, storage
from tests.integration.workers import eventually

pytestmark = [pytest.mark.django_db, pytest.mark.quick]
committed = pytest.mark.django_db(transaction=True)

FAILED = Failed(error={"error": "boom"})


def diamond(**options: Any) -> Workflow:
    """Return a workflow in which b and c depend on a, and d depends on both b and c."""
    flow = Workflow("diamond", **options)
    a = flow.add("a", jobs.plain, 1)
    b = flow.add("b", jobs.plain, number=2, deps=[a])
    flow.add("c", jobs.echo, 3, deps="a")
    flow.add("d", jobs.echo, value=4, deps=[b, "c"])
    return flow


def run_ready(outcomes: dict[str, Any] | None = None) -> set[str]:
    """Ack all ready jobs and return their names. Jobs not listed in ``outcomes`` succeed."""
    claimed = claim(take=100)
    for job in claimed:
        ack(job, (outcomes or {}).get(str(job.wf_name), Succeeded(b'"%s"' % str(job.wf_name).encode())))
    return {str(job.wf_name) for job in claimed}


def immediate(value: Any) -> list[Controlled]:
    """Return an operation's results, asserting that it was not deferred."""
    assert isinstance(value, list)
    return value


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda flow: flow.add("a", jobs.plain, 1), "already has a member named 'a'"),
        (lambda flow: flow.add("b", jobs.plain, 1, deps=["b"]), "'b' depends on itself"),
        (lambda flow: flow.add("b", jobs.plain, 1, ignore=["succeeded"]), "'b' cannot ignore 'succeeded'"),
        (lambda flow: flow.add("", jobs.plain, 1), "Member name must be .* got ''"),
        (lambda flow: flow.add("b", jobs.plain, 1, deps=[7]), "must be nodes or names, got 7"),
        (
            lambda flow: flow.add("b", jobs.plain, 1, deps=[Workflow().add("x", jobs.plain, 1)]),
            "another workflow",
        ),
        (lambda _: Workflow("a\0b"), "name must be a string"),
        (lambda _: Workflow(id="x" * 300), "id must be a string"),
    ],
)
def test_invalid_member_or_name_is_rejected(build: Callable[[Workflow], Any], message: str) -> None:
    flow = Workflow()
    flow.add("a", jobs.plain, 1)
    with pytest.raises(InvalidWorkflow, match=message):
        build(flow)
    assert len(flow) == 1


def test_add_validates_arguments() -> None:
    flow = Workflow()
    with pytest.raises(InvalidInput, match=r"x\.input"):
        flow.add("x", jobs.plain, number="many")
    with pytest.raises(ConfigurationError, match="Expected a function decorated with @job"):
        flow.add("x", print, 1)  # type: ignore[arg-type]
    with pytest.raises(ConfigurationError, match="Pass the job's arguments to call"):
        flow.add("x", call(jobs.plain, 1), 2)
    assert len(flow) == 0


def test_cycle_is_rejected() -> None:
    flow = Workflow()
    flow.add("a", jobs.plain, 1, deps=["c"])
    flow.add("b", jobs.plain, 1, deps=["a"])
    flow.add("c", jobs.plain, 1, deps=["b"])
    with pytest.raises(InvalidWorkflow, match="a → c → b → a"):
        flow.enqueue()
    assert not rows()


@pytest.mark.parametrize("flow", [Workflow, lambda: _with_unknown_dep()])
def test_invalid_workflow_inserts_nothing(flow: Callable[[], Workflow]) -> None:
    with pytest.raises(InvalidWorkflow):
        flow().enqueue()
    assert not rows()


def _with_unknown_dep() -> Workflow:
    flow = Workflow()
    flow.add("a", jobs.plain, 1, deps=["nobody"])
    return flow


def test_forward_references() -> None:
    flow = Workflow()
    flow.add("late", jobs.plain, 1, deps=["early"])
    flow.add("early", jobs.plain, 1)
    assert flow.check() == ["early", "late"]


def test_call_and_call_kind() -> None:
    flow = Workflow()
    flow.add("a", call(jobs.send_receipt.using(queue="default"), order_id=1, copy=True))
    flow.add("b", call_kind("MyApp.Mailer", {"deps": ["x"]}, queue="elixir", priority=2), deps=["a"])
    handle = flow.enqueue()
    a, b = (member.job for member in handle.jobs())
    assert (a.kind, a.queue, a.input, a.max_attempts) == (
        "belay_testapp.send_receipt",
        "default",
        {"order_id": 1, "copy": True},
        5,
    )
    assert (b.kind, b.queue, b.input, b.priority, b.state) == (
        "MyApp.Mailer",
        "elixir",
        {"deps": ["x"]},
        2,
        "held",
    )


def test_workflow_columns_are_stored() -> None:
    flow = Workflow("etl")
    a = flow.add("a", jobs.plain, 1)
    flow.add("b", jobs.plain, 2, deps=[a, "a"], ignore="failed")
    handle = flow.enqueue()
    assert handle.id.startswith("etl-")
    rows = [member.job for member in handle.jobs()]
    assert [
        (row.wf_name, row.workflow_id, row.state, list(row.wf_deps), list(row.wf_ignore)) for row in rows
    ] == [
        ("a", handle.id, "ready", [], []),
        ("b", handle.id, "held", ["a"], ["failed"]),
    ]


@pytest.mark.postgres
def test_large_workflow_uses_one_insert(django_assert_max_num_queries: Any) -> None:
    flow = Workflow()
    for n in range(6_000):
        flow.add(str(n), jobs.plain, n, deps=[str(n - 1)] if n else [])
    with django_assert_max_num_queries(6) as queries:
        handle = flow.enqueue()
    assert sum("INSERT INTO belay_jobs" in query["sql"] for query in queries.captured_queries) == 1
    assert handle.status().counts == {"ready": 1, "held": 5_999}


def test_inserted_at_is_time_of_enqueue() -> None:
    flow = Workflow()
    flow.add("later", jobs.plain.using(run_after=timedelta(hours=1)), 1)
    built_by = datetime.now(UTC)
    row = flow.enqueue().job("later").job
    assert row.inserted_at >= built_by or is_close_to(row.inserted_at, built_by)
    assert row.ready_at is not None
    assert built_by <= row.ready_at - timedelta(hours=1) <= datetime.now(UTC) + timedelta(milliseconds=1)


@pytest.mark.postgres
@committed
def test_rollback_removes_workflow() -> None:
    flow = diamond()
    with pytest.raises(RuntimeError), transaction.atomic():  # noqa: PT012
        handle = flow.enqueue()
        assert handle.status().total == 4
        raise RuntimeError
    with pytest.raises(WorkflowNotFound):
        handle.status()
    assert flow.enqueue().status().total == 4


def test_duplicate_id_is_rejected() -> None:
    diamond(id="mine").enqueue()
    with pytest.raises(InvalidWorkflow, match="'mine' already"):
        diamond(id="mine").enqueue()
    assert workflows.get("mine").status().total == 4


@pytest.mark.postgres
@committed
def test_concurrent_duplicate_id_is_rejected() -> None:
    outcomes: list[str] = []

    def insert() -> None:
        try:
            diamond(id="shared").enqueue()
            outcomes.append("inserted")
        except InvalidWorkflow:
            outcomes.append("rejected")
        finally:
            connections.close_all()

    second = threading.Thread(target=insert)
    with transaction.atomic():
        diamond(id="shared").enqueue()
        second.start()
        eventually(lambda: bool(outcomes) or has_lock_waiter())
    second.join(30)
    assert outcomes == ["rejected"]
    assert workflows.get("shared").status().total == 4


def has_lock_waiter() -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SELECT EXISTS (SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted)")
        return bool(cursor.fetchone()[0])


@pytest.mark.postgres
def test_held_unique_key_rejects_workflow_without_breaking_transaction() -> None:
    holder = jobs.once.enqueue(order_id=1)
    received: list[int] = []

    def receive(job_ids: list[int], **_: Any) -> None:
        received.extend(job_ids)

    flow = Workflow()
    flow.add("a", jobs.plain, 1)
    flow.add("b", jobs.once, order_id=1, deps=["a"])
    with transaction.atomic():
        job_enqueued.connect(receive)
        try:
            with pytest.raises(InvalidWorkflow, match=f"member 'b' is held by job {holder.id}"):
                flow.enqueue()
        finally:
            job_enqueued.disconnect(receive)
        jobs.plain.enqueue(2)
    assert count() == 2
    assert not received


def test_members_with_same_unique_key_are_rejected() -> None:
    flow = Workflow()
    flow.add("a", jobs.once, order_id=1)
    flow.add("b", jobs.once, order_id=1, deps=["a"])
    # The error is immediate even on the journal, which only inserts after the commit.
    with transaction.atomic(), pytest.raises(InvalidWorkflow, match="'a' and 'b' have the same unique key"):
        flow.enqueue()
    assert not rows()


def test_job_enqueued_is_sent_for_members() -> None:
    received: list[int] = []

    def receive(job_ids: list[int], **_: Any) -> None:
        received.extend(job_ids)

    job_enqueued.connect(receive)
    try:
        handle = diamond().enqueue()
    finally:
        job_enqueued.disconnect(receive)
    assert sorted(received) == [member.id for member in handle.jobs()]


def test_members_run_in_dependency_order() -> None:
    handle = diamond().enqueue()
    assert [run_ready(), run_ready(), run_ready(), run_ready()] == [{"a"}, {"b", "c"}, {"d"}, set()]
    status = handle.wait(timeout=0)
    assert status.is_finished
    assert status.is_successful
    assert handle.results() == {"a": "a", "b": "b", "c": "c", "d": "d"}


def test_failure_cancels_dependents_unless_ignored() -> None:
    flow = diamond()
    flow.add("always", jobs.plain, 9, deps=["d", "b"], ignore=["failed", "cancelled"])
    handle = flow.enqueue()
    run_ready()
    run_ready({"b": FAILED})
    assert dict(handle.status().states) == {
        "a": "succeeded", "b": "failed", "c": "succeeded", "d": "cancelled", "always": "ready",
    }  # fmt: skip
    run_ready()
    status = handle.status()
    assert (status.done, status.total, status.is_finished, status.is_successful) == (5, 5, True, False)
    assert status.counts == {"succeeded": 3, "failed": 1, "cancelled": 1}


def run_concurrently(*calls: Callable[[], None]) -> None:
    threads = [threading.Thread(target=target) for target in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert not any(thread.is_alive() for thread in threads)


@pytest.mark.merge
@pytest.mark.postgres
@committed
def test_concurrent_acks_release_dependent_once() -> None:
    for _ in range(20):
        flow = Workflow()
        flow.add("left", jobs.plain, 1)
        flow.add("right", jobs.plain, 2)
        flow.add("child", jobs.plain, 3, deps=["left", "right"])
        handle = flow.enqueue()
        barrier = threading.Barrier(2)

        def make_acker(job: Any, barrier: threading.Barrier = barrier) -> Callable[[], None]:
            def run() -> None:
                try:
                    with transaction.atomic():
                        connection.ensure_connection()
                        barrier.wait(20)
                        storage().ack(
                            Ack(lease=Lease.from_job(job), outcome=Succeeded()), now=datetime.now(UTC)
                        )
                finally:
                    connections.close_all()

            return run

        run_concurrently(*(make_acker(job) for job in claim()))
        assert handle.job("child").state == "ready"
        assert [job.wf_name for job in claim()] == ["child"]
        assert not claim()
        handle.cancel()


def test_wait_times_out() -> None:
    handle = diamond().enqueue()
    with pytest.raises(ResultTimeout, match="unfinished members: 4 of 4") as caught:
        handle.wait(timeout=0)
    assert caught.value.job_id == handle.job("a").id
    with pytest.raises(ResultTimeout):
        async_to_sync(handle.await_end)(0.001)
    with pytest.raises(InvalidInput, match="timeout"):
        handle.wait(timeout=-1)


def test_wait_in_test_transaction_suggests_drain() -> None:
    handle = diamond().enqueue()
    with pytest.raises(ConfigurationError, match=r"testing\.drain\(\)"):
        handle.wait()
    drain()
    assert handle.wait().is_finished


@committed
def test_wait_in_transaction_requires_timeout() -> None:
    with transaction.atomic():
        handle = diamond().enqueue()
        for wait in (handle.wait, async_to_sync(handle.await_end)):
            with pytest.raises(ConfigurationError, match=r"after the atomic\(\) block"):
                wait()


@committed
def test_wait_returns_when_last_member_finishes() -> None:
    flow = Workflow()
    flow.add("only", jobs.plain, 1)
    handle = flow.enqueue()
    waiting = threading.Event()

    def work() -> None:
        try:
            assert waiting.wait(10)
            run_ready()
        finally:
            connections.close_all()

    async def wait() -> Any:
        waiting.set()
        return await asyncio.wait_for(handle.await_end(), 20)

    worker = threading.Thread(target=work)
    worker.start()
    try:
        assert async_to_sync(wait)().is_successful
    finally:
        worker.join(10)


@pytest.mark.postgres
def test_wait_includes_member_with_deleted_dependency() -> None:
    flow = Workflow()
    flow.add("a", jobs.plain, 1)
    flow.add("b", jobs.plain, 2, deps=["a"])
    handle = flow.enqueue()
    Job._base_manager.filter(pk=handle.job("a").id)._raw_delete(using="default")
    with pytest.raises(ResultTimeout, match="unfinished members: 1 of 1"):
        handle.wait(timeout=0)


def test_handle_is_awaitable() -> None:
    flow = Workflow()
    flow.add("only", jobs.plain, 1)
    handle = flow.enqueue()
    run_ready()

    async def wait() -> Any:
        return await handle

    assert async_to_sync(wait)().is_finished


def test_missing_workflow_or_member_raises() -> None:
    for operation in (
        lambda: workflows.get("no"),
        lambda: WorkflowHandle("no").status(),
        lambda: WorkflowHandle("no").wait(timeout=0),
        lambda: WorkflowHandle("no").results(),
        lambda: WorkflowHandle("no").cancel(),
        lambda: WorkflowHandle("no").retry_failed(),
    ):
        with pytest.raises(WorkflowNotFound, match="'no' does not exist"):
            operation()
    with pytest.raises(InvalidWorkflow, match="no member 'x'"):
        diamond().enqueue().job("x")


def test_cancel_does_not_release_dependents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "CHUNK_SIZE", 1)  # With one transaction per member, the order matters.
    flow = diamond()
    flow.add("always", jobs.plain, 9, deps=["d"], ignore=["failed", "cancelled"])
    handle = flow.enqueue()
    (running,) = claim()
    results = immediate(handle.cancel("enough"))
    assert [(result.done, result.requested) for result in results].count((True, True)) == 1
    assert handle.status().counts == {"running": 1, "cancelled": 4}
    ack(running, Cancelled(reason="asked to"))
    assert handle.status().counts == {"cancelled": 5}
    assert handle.job("d").job.errors == [{"reason": "enough"}]


@committed
def test_cancel_and_retry_are_deferred_until_commit() -> None:
    handle = diamond().enqueue()
    with transaction.atomic():
        cancelled = handle.cancel()
        assert isinstance(cancelled, Deferred)
        assert handle.status().counts == {"ready": 1, "held": 3}
    assert len(cancelled.get()) == 4
    with transaction.atomic():
        retried = handle.retry_failed(cancelled=True)
        assert isinstance(retried, Deferred)
    assert len(retried.get()) == 4
    assert handle.status().counts == {"ready": 1, "held": 3}


def test_retry_reruns_failed_member_and_dependents() -> None:
    handle = diamond().enqueue()
    run_ready({"a": FAILED})
    assert handle.status().counts == {"failed": 1, "cancelled": 3}
    results = immediate(handle.retry_failed())
    assert [result.state for result in results] == ["ready", "held", "held", "held"]
    assert all(result.done for result in results)
    assert [run_ready(), run_ready(), run_ready()] == [{"a"}, {"b", "c"}, {"d"}]
    assert handle.status().is_successful


def test_retry_skips_succeeded_members_and_adds_an_attempt() -> None:
    flow = Workflow()
    flow.add("a", jobs.plain, 1)
    flow.add("b", jobs.plain.using(max_attempts=1), 1, deps=["a"])
    handle = flow.enqueue()
    run_ready()
    run_ready({"b": FAILED})
    (result,) = immediate(handle.retry_failed())
    b = handle.job("b").job
    assert (result.job_id, result.state) == (b.id, "ready")
    assert (b.state, b.max_attempts) == ("ready", 2)


def test_retry_skips_explicitly_cancelled_member_and_dependents() -> None:
    handle = diamond().enqueue()
    run_ready()
    handle.job("b").cancel("not needed")
    assert [(result.done, result.reason) for result in immediate(handle.retry_failed())] == [
        (False, "depends on a member that stays cancelled")
    ]
    assert handle.status().counts == {"succeeded": 1, "cancelled": 2, "ready": 1}
    retried = immediate(handle.retry_failed(cancelled=True))
    assert [result.state for result in retried] == ["ready", "held"]


def test_retry_does_not_query_per_member(django_assert_max_num_queries: Any) -> None:
    flow = Workflow()
    flow.add("root", jobs.plain, 0)
    for n in range(600):
        flow.add(str(n), jobs.plain, n, deps=["root"])
    handle = flow.enqueue()
    run_ready({"root": FAILED})
    with django_assert_max_num_queries(70):
        assert len(immediate(handle.retry_failed())) == 601
    assert handle.status().counts == {"ready": 1, "held": 600}


def test_retry_skips_member_with_held_unique_key() -> None:
    flow = Workflow()
    flow.add("a", jobs.once, order_id=1)
    flow.add("b", jobs.plain, 1)
    handle = flow.enqueue()
    run_ready({"a": FAILED, "b": FAILED})
    holder = jobs.once.enqueue(order_id=1)
    assert {result.job_id: result.reason for result in immediate(handle.retry_failed())} == {
        handle.job("a").id: f"key held by {holder.id}", handle.job("b").id: None,
    }  # fmt: skip


@committed
def test_signal_wakes_members() -> None:
    flow = Workflow()
    flow.add("a", jobs.plain, 1)
    handle = flow.enqueue()
    waiting = park("go")
    assert handle.signal("go", {"by": "us"}) == [waiting.id]
    assert client.get(waiting.id).state == "ready"
    assert handle.scope == f"wf:{handle.id}"


@pytest.mark.postgres
def test_unnamed_members() -> None:
    handle = diamond().enqueue()
    first = handle.job("a").id
    with connection.cursor() as cursor:
        cursor.execute("UPDATE belay_jobs SET wf_name = NULL WHERE id = %s", [first])
    assert f"#{first}" in handle.status().states
    assert handle.job(f"#{first}").id == first
    assert len(immediate(handle.cancel())) == 4


def test_async_variants() -> None:
    async def main() -> None:
        handle = await diamond().aenqueue()
        assert (await handle.astatus()).total == 4
        assert len(await handle.ajobs()) == 4
        assert await handle.aresults() == {}
        assert len(immediate(await handle.acancel())) == 4
        assert len(immediate(await handle.aretry_failed(cancelled=True))) == 4
        assert await handle.asignal("go") == []

    async_to_sync(main)()


@pytest.mark.postgres
@committed
def test_enqueue_without_unique_keys_takes_one_round_trip(monkeypatch: pytest.MonkeyPatch) -> None:
    session, sent = storage_for_client().session, []
    run_pipeline = session._run_pipeline
    monkeypatch.setattr(session, "_prepare", True)
    monkeypatch.setattr(session, "_run", lambda *_: pytest.fail("Unexpected statement."))
    monkeypatch.setattr(session, "transaction", lambda: pytest.fail("Unexpected transaction."))
    monkeypatch.setattr(session, "_run_pipeline", lambda *args: sent.append(args) or run_pipeline(*args))
    flow = Workflow()
    flow.add("first", jobs.echo, 1)
    flow.add("second", jobs.echo, 2, deps=["first"])
    flow.enqueue()
    assert len(sent) == 1
    with pytest.raises(InvalidWorkflow):
        flow.enqueue()
    assert Job.objects.count() == 2
