"""Operations either join the caller's transaction or are deferred until it commits."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest
from django.db import connection, transaction
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

from django_belay import client, db
from django_belay.contract.outcome import Failed
from django_belay.deferred import Deferred
from django_belay.exceptions import ConfigurationError, JobNotFound, StillDeferred
from django_belay.models import Job, Signal
from django_belay.storage.base import Controlled, NewStep
from django_belay.testing import BelayTestMixin, run_inline
from tests.app import jobs
from tests.integration.lookups import count
from tests.integration.manual_worker import claim, park, run, storage

pytestmark = pytest.mark.quick

committed = pytest.mark.django_db(transaction=True)


class Rollback(Exception):
    """Raised to roll back a transaction."""


@pytest.fixture
def repeatable_read() -> Iterator[None]:
    """Make REPEATABLE READ the connection's default isolation level."""
    with connection.cursor() as cursor:
        cursor.execute("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    yield
    connection.close()


@pytest.mark.postgres
@committed
def test_signal_joins_transaction_and_wakes_job_after_commit() -> None:
    job = jobs.echo.enqueue(1)
    park("go")
    with transaction.atomic():
        woken = job.signal("go", {"a": 1})
        assert isinstance(woken, Deferred)
        assert not woken.is_done
        assert job.refresh().state == "awaiting"
        assert Signal.objects.get(scope=f"job:{job.id}").payload == {"a": 1}
    assert woken.get() == [job.id]
    assert job.refresh().state == "ready"


@committed
def test_rollback_discards_signal() -> None:
    job = jobs.echo.enqueue(1)
    park("go")
    with pytest.raises(Rollback), transaction.atomic():  # noqa: PT012
        woken = job.signal("go")
        raise Rollback
    assert isinstance(woken, Deferred)
    with pytest.raises(StillDeferred, match="rolled back"):
        woken.get()
    assert not Signal.objects.exists()
    assert job.refresh().state == "awaiting"


@pytest.mark.postgres
@committed
@pytest.mark.usefixtures("repeatable_read")
def test_signal_wakes_job_parked_after_snapshot() -> None:
    job = jobs.echo.enqueue(1)
    with transaction.atomic():
        assert count() == 1  # Take the snapshot before the job is parked.
        park_in_thread()
        woken = job.signal("go")
    assert isinstance(woken, Deferred)
    assert woken.get() == [job.id]


def park_in_thread() -> None:
    """Park the next job using a separate connection."""

    def work() -> None:
        try:
            park("go")
        finally:
            connection.close()

    thread = threading.Thread(target=work)
    thread.start()
    thread.join(30)


@committed
def test_signal_outside_transaction_is_immediate() -> None:
    job = jobs.echo.enqueue(1)
    park("go")
    assert job.signal("go") == [job.id]


@committed
def test_steer_stores_signal() -> None:
    job = jobs.echo.enqueue(1)
    job.steer("left")
    assert Signal.objects.get().name == "$steer"


@committed
def test_cancel_and_retry_are_deferred_until_commit() -> None:
    job, other = jobs.echo.enqueue(1), jobs.echo.enqueue(2)
    other.cancel()
    with transaction.atomic():
        cancelled, retried = job.cancel("no need"), other.retry()
        assert isinstance(cancelled, Deferred)
        assert isinstance(retried, Deferred)
        assert (job.refresh().state, other.refresh().state) == ("ready", "cancelled")
    assert cancelled.get().done
    assert retried.get().done
    assert (job.refresh().state, other.refresh().state) == ("cancelled", "ready")
    assert job.job.errors[-1]["reason"] == "no need"


@committed
def test_rollback_discards_cancel() -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(Rollback), transaction.atomic():  # noqa: PT012
        job.cancel()
        raise Rollback
    assert job.refresh().state == "ready"


@pytest.mark.postgres
@committed
def test_join_cancels_in_the_callers_transaction() -> None:
    job = jobs.echo.enqueue(1)
    with pytest.raises(Rollback), transaction.atomic():  # noqa: PT012
        result = job.cancel(join=True)
        assert isinstance(result, Controlled)
        assert result.done
        assert job.refresh().state == "cancelled"
        raise Rollback
    assert job.refresh().state == "ready"


@committed
def test_deferred_error_is_logged_and_raised_by_get(caplog: pytest.LogCaptureFixture) -> None:
    ran = []
    with transaction.atomic():
        result = client.cancel(2**40)
        transaction.on_commit(lambda: ran.append(1))
    assert ran == [1]
    assert isinstance(result, Deferred)
    with pytest.raises(JobNotFound):
        result.get()
    assert "cancelling job" in caplog.text


@pytest.mark.postgres
@committed
@pytest.mark.usefixtures("repeatable_read")
def test_internal_transactions_use_read_committed() -> None:
    job = jobs.echo.enqueue(1)
    with CaptureQueriesContext(connection) as queries:
        job.cancel()
    assert "ISOLATION LEVEL READ COMMITTED" in queries[1]["sql"]  # after BEGIN


@committed
def test_joining_does_not_change_isolation_level() -> None:
    with transaction.atomic(), CaptureQueriesContext(connection) as queries:
        jobs.echo.enqueue_many([{"value": 1}, {"value": 2}])
    assert not [query for query in queries if "ISOLATION" in query["sql"] or "SAVEPOINT" in query["sql"]]


class TestCaseTests(BelayTestMixin, TestCase):
    """TestCase's atomic blocks never commit, so they do not defer operations."""

    def test_operations_are_immediate(self) -> None:
        job = jobs.echo.enqueue(1)
        park("go")
        assert job.signal("go") == [job.id]
        run(Failed(error={"error": "x"}))
        result = job.retry()
        assert isinstance(result, Controlled)
        assert result.done

    def test_nested_atomic_block_defers_operations(self) -> None:
        job = jobs.echo.enqueue(1)
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            result = job.cancel()
            assert isinstance(result, Deferred)
        assert job.refresh().state == "cancelled"

    def test_actions_take_effect_in_order_at_the_end_of_the_outermost_block(self) -> None:
        job = jobs.echo.enqueue(1)
        with transaction.atomic():
            with transaction.atomic():
                results = [job.cancel(), job.retry(), job.move(priority=3), job.freeze()]
            assert job.refresh().state == "ready"
        assert [result.get().state for result in results] == ["cancelled", "ready", "ready", "paused"]
        assert job.refresh().job.priority == 3
        assert connection.execute_wrappers == []

    def test_signal_wakes_its_job_at_the_end_of_the_block(self) -> None:
        job = jobs.echo.enqueue(1)
        park("go")
        with transaction.atomic():
            woken = job.signal("go")
        assert woken.get() == [job.id]

    def test_action_follows_the_enqueue_in_its_block(self) -> None:
        with transaction.atomic():
            job = jobs.echo.enqueue(1)
            result = job.cancel()
        assert result.get().done

    def test_block_without_a_savepoint(self) -> None:
        """``Model.delete()`` sends its signals in such a block."""
        job = jobs.echo.enqueue(1)
        with transaction.atomic(savepoint=False):
            job.cancel()
        assert Job.objects.get(pk=job.id).state == "cancelled"

    def test_rolled_back_actions_have_no_effect(self) -> None:
        kept, inner, outer = (jobs.echo.enqueue(number) for number in range(3))
        with transaction.atomic():
            kept.cancel()
            with suppress(Rollback), transaction.atomic():
                inner.cancel()
                raise Rollback
        with suppress(Rollback), transaction.atomic():
            with transaction.atomic():
                outer.cancel()
            with transaction.atomic(savepoint=False):
                outer.freeze()
                raise Rollback
        assert [job.refresh().state for job in (kept, inner, outer)] == ["cancelled", "ready", "ready"]

    def test_job_that_runs_inside_the_block_does_not_lose_the_action(self) -> None:
        later = jobs.echo.using(run_after="1h").enqueue(1)
        with transaction.atomic(), run_inline():
            result = later.cancel()
            jobs.echo.enqueue(2)
            assert not result.is_done
        assert result.get().done

    def test_callbacks_of_the_project_still_wait_for_a_commit(self) -> None:
        with transaction.atomic():
            transaction.on_commit(self.fail)
            deferred = jobs.echo.enqueue_on_commit(1)
            jobs.echo.enqueue(2).cancel()
        assert not deferred.is_done


@pytest.mark.postgres
@committed
def test_atomic_step_uses_django_transaction() -> None:
    job = jobs.echo.enqueue(1)
    claim()
    with pytest.raises(Rollback), storage().atomic_step() as joined:  # noqa: PT012
        joined.put_step(job.id, NewStep(name="a", value=b"1"), now=job.job.inserted_at)
        raise Rollback
    assert job.steps() == []
    with storage().atomic_step() as joined:
        joined.put_step(job.id, NewStep(name="a", value=b"1"), now=job.job.inserted_at)
        assert connection.in_atomic_block
    assert [step.value for step in job.steps()] == [1]


@pytest.mark.postgres
@committed
def test_atomic_step_in_open_transaction_is_rejected() -> None:
    with (
        pytest.raises(ConfigurationError, match="cannot run inside an open transaction"),
        transaction.atomic(),
        storage().atomic_step(),
    ):
        pass


@pytest.mark.postgres
@committed
@pytest.mark.usefixtures("repeatable_read")
def test_atomic_step_uses_read_committed() -> None:
    with CaptureQueriesContext(connection) as queries, storage().atomic_step():
        pass
    assert any("ISOLATION LEVEL READ COMMITTED" in query["sql"] for query in queries)


@pytest.mark.postgres
@committed
def test_worker_atomic_step_uses_django_connection() -> None:
    store = db.storage_for_worker(pool_size=1)
    try:
        with store.atomic_step():
            assert connection.in_atomic_block
    finally:
        store.close()
