"""A job that damages its thread or process does not affect the worker or later jobs."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

import pytest
from django.db import connection, connections

from tests.app import misbehaving_jobs
from tests.app import worker_jobs as jobs
from tests.integration.lookups import count, get_row
from tests.integration.workers import Site, StartWorker, eventually, is_running

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]


def test_next_job_does_not_inherit_a_damaged_connection(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker("--concurrency", "1")

    def run(function, **arguments):
        job = function.enqueue(**arguments)
        eventually(lambda: get_row(job.id).state in ("succeeded", "failed"), what=lambda: worker.log)
        return get_row(job.id)

    for damage in (
        misbehaving_jobs.leaves_a_transaction_open,
        misbehaving_jobs.leaves_autocommit_off,
        misbehaving_jobs.breaks_its_connection,
    ):
        run(damage)
        assert run(misbehaving_jobs.queries_database, name="a").errors == [], damage.kind
    assert site.lines("a.threads") == ["belay-job-1"] * 3


def test_process_with_a_dead_loop_is_replaced(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker()
    misbehaving_jobs.breaks_worker_loops.enqueue()
    worker.await_log("loop stopped unexpectedly; exiting the worker process")
    after = jobs.marks.enqueue(name="m")
    eventually(lambda: get_row(after.id).state == "succeeded", what=lambda: worker.log)


@pytest.fixture
def persistent_database() -> dict[str, object]:
    """Database settings with persistent connections."""
    return {**connections["default"].settings_dict, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}


def test_next_job_does_not_inherit_a_terminated_connection(
    site: Site, start_worker: StartWorker, persistent_database: dict[str, object]
) -> None:
    start_worker("--concurrency", "1", database=persistent_database)
    for number in range(3):
        job = misbehaving_jobs.records_connection.enqueue(name="c")
        eventually(lambda job=job: get_row(job.id).state in ("succeeded", "failed"))
        assert get_row(job.id).errors == []
        pid = site.lines("c")[number].split(":")[1]
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(%s, 5000)", [int(pid)])


def test_jobs_share_threads_and_connections(
    site: Site, start_worker: StartWorker, persistent_database: dict[str, object]
) -> None:
    """Django's query log is also cleared between jobs."""
    ids = [misbehaving_jobs.records_connection.enqueue(name="c").id for _ in range(40)]
    start_worker("--concurrency", "2", database=persistent_database)
    eventually(lambda: count(ids=ids, states=["succeeded"]) == len(ids))
    threads, backends, logged = (
        set(column) for column in zip(*(line.split(":") for line in site.lines("c")), strict=True)
    )
    assert len(threads) <= 2
    assert len(backends) <= 2
    assert logged == {"0"}


def test_leaked_thread_does_not_keep_a_replaced_process_alive(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker("--max-jobs", "1")
    misbehaving_jobs.leaves_a_thread.enqueue(name="t")
    [pid] = map(int, site.started("t"))
    eventually(lambda: not is_running(pid), what=lambda: worker.log)


def test_leaked_thread_does_not_keep_an_orphaned_process_alive(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker()
    misbehaving_jobs.leaves_a_thread.enqueue(name="t")
    [pid] = map(int, site.started("t"))
    os.kill(worker.process.pid, signal.SIGKILL)
    eventually(lambda: not is_running(pid), what=lambda: worker.log)


def test_shutdown_works_after_a_job_closes_stdout_and_stderr(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker(SHUTDOWN_GRACE=0.5)
    held = jobs.holds.enqueue(name="h")
    site.started("h")
    misbehaving_jobs.closes_its_streams.enqueue(name="c")
    [pid] = map(int, site.started("c"))
    worker.terminate()
    assert worker.wait() == 0
    assert not is_running(pid)
    assert (get_row(held.id).state, get_row(held.id).attempt) == ("ready", 0)


def test_fork_exits_when_it_returns_from_the_job(site: Site, start_worker: StartWorker) -> None:
    """The fork neither acks the job nor closes the connections that it shares with its parent."""
    worker = start_worker("--concurrency", "1")
    before = misbehaving_jobs.queries_database.enqueue(name="b")
    forks = misbehaving_jobs.forks_and_both_return.enqueue(name="f")
    eventually(lambda: get_row(forks.id).state == "succeeded", what=lambda: worker.log)
    [pid] = eventually(lambda: site.lines("f.fork"))
    eventually(lambda: not is_running(int(pid)), what=lambda: worker.log)
    after = misbehaving_jobs.queries_database.enqueue(name="b")
    eventually(lambda: get_row(after.id).state == "succeeded", what=lambda: worker.log)
    assert get_row(before.id).state == "succeeded"
    assert get_row(forks.id).attempt == 1


@pytest.mark.parametrize(
    "function", [misbehaving_jobs.terminates_subprocesses, misbehaving_jobs.terminates_subprocesses_isolated]
)
def test_job_can_terminate_its_subprocesses(start_worker: StartWorker, function) -> None:
    """A SIGTERM sent to a fork must not cause the worker process to be replaced."""
    worker = start_worker()
    job = function.enqueue()
    eventually(lambda: get_row(job.id).state in ("succeeded", "failed"), what=lambda: worker.log)
    assert get_row(job.id).errors == []
    assert len(worker.children()) == 1


def test_dead_isolated_process_is_detected_while_its_fork_is_alive(
    site: Site, start_worker: StartWorker
) -> None:
    worker = start_worker(LEASE_TTL=600)
    job = misbehaving_jobs.forks_and_crashes.enqueue(name="f")
    [pid] = map(int, site.started("f"))
    try:
        eventually(lambda: get_row(job.id).state == "failed", what=lambda: worker.log)
    finally:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    assert "killed by SIGKILL" in get_row(job.id).errors[0]["error"]
