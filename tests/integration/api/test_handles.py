"""Job handles and the client functions that read jobs."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.test import override_settings
from django.utils import timezone
from django.utils.timezone import make_aware

from django_belay import client, schedules
from django_belay._api import results
from django_belay.contract.outcome import Cancelled, Failed, Retried, Succeeded
from django_belay.exceptions import (
    BudgetExceeded,
    ConfigurationError,
    InvalidInput,
    JobCancelled,
    JobFailed,
    JobNotFound,
    PayloadTooLarge,
    ResultTimeout,
)
from django_belay.storage.base import Controlled, NewStep
from django_belay.testing import drain, override_belay
from tests.app import jobs
from tests.integration.manual_worker import claim, run, storage

pytestmark = [pytest.mark.django_db, pytest.mark.quick]


def was_applied(result: Any) -> bool:
    """Return whether an operation changed the job. The operation must not have been deferred."""
    assert isinstance(result, Controlled)
    return result.done


def test_equality_hash_and_repr() -> None:
    job = jobs.echo.enqueue(1)
    assert (job, hash(job)) == (client.get(job.id), hash(client.get(job.id)))
    assert repr(job) == f"<JobHandle {job.id}: ready>"
    assert not job.is_finished


def test_result_is_decoded() -> None:
    job = jobs.echo.enqueue(1)
    run(Succeeded(b'{"answer":42}'))
    assert job.result(timeout=1) == {"answer": 42}
    assert async_to_sync(job.aresult)(1) == {"answer": 42}
    nothing = jobs.echo.enqueue(1)
    run(Succeeded())
    assert nothing.result(timeout=1) is None


@pytest.mark.parametrize(
    ("outcome", "error", "message"),
    [
        (Failed(error={"error": "boom", "attempt": 1}), JobFailed, "attempt 1 of 20: boom"),
        (Failed(error={"error": "no", "type": "ValueError"}), JobFailed, "of 20: ValueError: no"),
        (Failed(error={"error": "KeyError", "type": "KeyError"}), JobFailed, "of 20: KeyError$"),
        (Cancelled(reason="no need"), JobCancelled, "no need"),
        (Failed(error={"error": "budget_exceeded", "detail": "usd"}), BudgetExceeded, "usd"),
    ],
)
def test_result_raises_for_unsuccessful_job(outcome: Any, error: type[JobFailed], message: str) -> None:
    job = jobs.echo.enqueue(1)
    run(outcome)
    with pytest.raises(error, match=message) as caught:
        job.result(timeout=1)
    assert caught.value.job_id == job.id
    assert len(caught.value.errors) == 1


def test_result_times_out() -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(ResultTimeout, match="did not finish within 0 s") as caught:
        job.result(timeout=0)
    assert caught.value.job_id == job.id
    with pytest.raises(ResultTimeout):
        async_to_sync(job.aresult)(0.001)
    with pytest.raises(InvalidInput, match="timeout"):
        job.result(timeout=-1)


@pytest.mark.needs_owner
def test_waiting_in_test_transaction_suggests_drain() -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(ConfigurationError, match=r"testing\.drain\(\)"):
        job.result()
    for wait in (lambda: job.result(timeout=0), lambda: async_to_sync(job.aresult)(0.001)):
        with pytest.raises(ResultTimeout, match=r"testing\.drain\(\)"):
            wait()
    drain()
    assert job.result() == 1


@pytest.mark.django_db(transaction=True)
def test_waiting_in_enqueueing_transaction_is_rejected() -> None:
    other = jobs.echo.enqueue(0)

    def is_rejected(job: client.JobHandle) -> bool:
        try:
            job.result(timeout=0)
        except ConfigurationError as error:
            return "after the atomic() block" in str(error)
        except ResultTimeout:
            return False
        raise AssertionError("result() returned for a job that has not run.")

    with transaction.atomic():
        assert not is_rejected(other)
        job = jobs.echo.enqueue(1)
        with transaction.atomic():
            inner = jobs.echo.enqueue(2)
        assert (is_rejected(job), is_rejected(inner), is_rejected(other)) == (True, True, False)
        with ThreadPoolExecutor(1) as pool:  # This job commits after the current transaction began.
            later = pool.submit(enqueue_and_disconnect).result()
        assert not is_rejected(later)
    assert not is_rejected(job)


def enqueue_and_disconnect() -> client.JobHandle:
    try:
        return jobs.echo.enqueue(3)
    finally:
        connection.close()


@pytest.mark.postgres
@pytest.mark.parametrize("wait", [client.await_result, async_to_sync(client.aawait_result)])
def test_wait_does_not_return_the_result_of_a_later_job_with_the_same_id(
    wait: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_over(job_id: int) -> None:
        connection.cursor().execute(
            "UPDATE belay_jobs SET state = 'succeeded', result = '1', inserted_at = inserted_at + '5 s'"
        )

    monkeypatch.setattr(results, "_reject_uncommitted_job", fail_over)  # This follows the first poll.
    with pytest.raises(JobNotFound):
        wait(jobs.echo.enqueue(3).id, timeout=30)


def test_missing_job_raises() -> None:
    with pytest.raises(JobNotFound, match="pruned"):
        client.get(2**40)
    for call in (client.cancel, client.retry, client.await_result):
        with pytest.raises(JobNotFound):
            call(2**40)  # type: ignore[operator]
    with pytest.raises(JobNotFound):
        client.signal(2**40, "go")


@pytest.mark.parametrize("job_id", [0, -1, 2**63, "one", True, None])
def test_invalid_job_id_is_rejected(job_id: Any) -> None:
    with pytest.raises(InvalidInput, match="job id"):
        client.get(job_id)


def test_retry_adds_an_attempt() -> None:
    job = jobs.send_receipt.using(max_attempts=1, queue="default").enqueue(1)
    assert not was_applied(job.retry())
    run(Failed(error={"error": "x"}))
    assert was_applied(job.retry())
    assert (job.refresh().state, job.job.max_attempts) == ("ready", 2)


def test_cancel_running_job_sets_flag() -> None:
    job = jobs.echo.enqueue(1)
    claim()
    result = job.cancel("enough")
    assert isinstance(result, Controlled)
    assert result.requested
    assert job.refresh().job.cancel_requested
    assert job.state == "running"


def test_cancel_finished_job_does_nothing() -> None:
    job = jobs.echo.enqueue(1)
    run(Succeeded())
    result = job.cancel()
    assert isinstance(result, Controlled)
    assert not result.done
    assert "succeeded" in str(result.reason)


def test_steps_and_events_are_decoded() -> None:
    job = jobs.echo.enqueue(1)
    claim()
    now = datetime.now(UTC)
    storage().put_step(job.id, NewStep(name="a", value=b"[1]", usd_micros=20_000, tokens=5), now=now)
    storage().put_step(job.id, NewStep(name="$sleep:x", value=b"0"), now=now)
    for n in range(3):
        storage().append_event(job.id, {"n": n}, now=now)
    first, second = job.steps()
    assert (first.seq, first.name, first.value, first.usd, first.tokens) == (1, "a", [1], Decimal("0.02"), 5)
    assert second.is_reserved
    assert not first.is_reserved
    assert [event.payload["n"] for event in job.events(after=1)] == [1, 2]
    assert len(async_to_sync(job.aevents)(limit=1)) == 1
    assert async_to_sync(job.asteps)() == job.steps()


@pytest.mark.parametrize(
    ("name", "payload", "path"),
    [("go", "\0", "payload"), ("go", float("nan"), "payload"), ("", 1, "name"), ("$children", 1, "name"),
     ("a\0", 1, "name"), ("x" * 1001, 1, "name"), ("√" * 334, 1, "name"), (3, 1, "name")],
)  # fmt: skip
def test_invalid_signal_is_rejected(name: Any, payload: Any, path: str) -> None:
    with pytest.raises(InvalidInput, match=path):
        jobs.echo.enqueue(1).signal(name, payload)


def test_longest_signal_scope_and_name_fit_in_index() -> None:
    """The strings are random so that PostgreSQL cannot compress them."""
    random = Random(7)
    scope, name = ("".join(chr(random.randrange(0x4E00, 0x9FFF)) for _ in range(333)) for _ in "sn")
    assert client.signal(scope, name, 1) == []
    with pytest.raises(InvalidInput, match="scope"):
        client.signal(scope + "√", name, 1)


@pytest.mark.parametrize(
    "call",
    [
        lambda job: job.events(after=2**63),
        lambda job: job.events(after=True),
        lambda job: job.events(limit=-1),
        lambda job: job.events(limit=2**31),
        lambda job: client.list_jobs(ids=[job.id, 2**63]),
        lambda job: client.list_jobs(ids=["one"]),
        lambda job: client.list_jobs(parent_id=2**63),
        lambda job: client.list_jobs(before_id=2**63),
        lambda job: client.list_jobs(since=timedelta(1)),  # type: ignore[arg-type]
        lambda job: client.list_jobs(since=datetime(2030, 1, 1)),
        lambda job: client.list_jobs(limit="5"),  # type: ignore[arg-type]
        lambda job: client.list_jobs(states=[[]]),  # type: ignore[list-item]
        lambda job: client.list_jobs(queue="a\0"),
        lambda job: client.list_jobs(kind="\ud800"),
        lambda job: client.list_jobs(workflow_id=7),  # type: ignore[arg-type]
    ],
)
def test_invalid_read_does_not_break_transaction(call: Any) -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(InvalidInput):
        call(job)
    assert job.refresh().state == "ready"


def test_signal_size_limit() -> None:
    job = jobs.echo.enqueue(1)
    with (
        override_belay(MAX_SIGNAL_BYTES=10),
        pytest.raises(PayloadTooLarge, match="MAX_SIGNAL"),
    ):
        job.signal("go", "x" * 9)


def test_list_jobs_pagination() -> None:
    ids = jobs.echo.enqueue_many([{"value": n} for n in range(5)]).ids
    jobs.send_receipt.enqueue(1)
    first = client.list_jobs(kind="belay_testapp.echo", limit=3)
    assert [job.id for job in first] == ids[:1:-1]
    assert [job.id for job in client.list_jobs(queue="default", before_id=first[-1].id)] == ids[1::-1]
    assert client.list_jobs(limit=0) == []
    assert client.list_jobs(since=datetime.now(UTC) + timedelta(minutes=1)) == []
    with pytest.raises(InvalidInput, match="awaiting"):
        client.list_jobs(states=["waiting"])  # type: ignore[list-item]


def test_stats_count_by_queue() -> None:
    jobs.echo.enqueue(1)
    jobs.echo.using(run_after=timedelta(hours=1)).enqueue(1)
    run(Retried(ready_at=datetime.now(UTC), error={"error": "x"}))
    (queue,) = client.stats()
    assert (queue.queue, queue.ready, queue.scheduled, queue.running) == ("default", 1, 1, 0)


@override_settings(USE_TZ=False)
def test_naive_datetimes_without_use_tz() -> None:
    later = timezone.now().replace(microsecond=0) + timedelta(hours=1)
    aware = make_aware(later)
    job = jobs.echo.using(run_after=later).enqueue(1)
    assert client.get_row(job.id).ready_at == aware
    job.reschedule(later + timedelta(hours=1))
    assert client.get_row(job.id).ready_at == aware + timedelta(hours=1)
    assert client.list_jobs(since=later) == []
    assert client.list_jobs(since=later - timedelta(hours=2)) == [job]
    schedules.put("hourly", "0 * * * *", jobs.echo, {"value": 1})
    assert aware < schedules.next_runs("hourly", count=1, after=later)[0] <= aware + timedelta(hours=1)
