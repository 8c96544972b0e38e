"""Jobs that spoil their thread or process: the worker and the jobs after them go on."""

from __future__ import annotations

import os
import signal

import psutil
import pytest
from django.db import connection, connections

from tests.app import misbehaving_jobs
from tests.app import worker_jobs as jobs
from tests.integration.lookups import count, get_row
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = pytest.mark.django_db(transaction=True)


def has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize(
    "spoil",
    [
        misbehaving_jobs.leaves_a_transaction_open,
        misbehaving_jobs.leaves_autocommit_off,
        misbehaving_jobs.breaks_its_connection,
    ],
)
def test_a_spoilt_connection_is_not_the_next_jobs(site: Site, start_worker: StartWorker, spoil) -> None:
    """Connection hygiene: the next job of the thread finds a connection in order."""
    worker = start_worker("--concurrency", "1")
    first = spoil.enqueue()
    eventually(lambda: get_row(first.id).state in ("succeeded", "failed"), what=lambda: worker.log)
    after = misbehaving_jobs.asks_the_database.enqueue(name="a")
    eventually(lambda: get_row(after.id).state in ("succeeded", "failed"), what=lambda: worker.log)
    assert get_row(after.id).errors == []
    assert site.lines("a.threads") == ["belay-job-1"]


def test_a_process_that_lost_a_loop_ends_and_is_replaced(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker()
    misbehaving_jobs.ends_the_loops_of_its_process.enqueue()
    worker.await_log("loop has died; this process ends")
    after = jobs.marks.enqueue(name="m")
    eventually(lambda: get_row(after.id).state == "succeeded", what=lambda: worker.log)


@pytest.fixture
def kept_connections() -> dict[str, object]:
    """A database whose connections Django keeps for the next request."""
    return {**connections["default"].settings_dict, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}


@pytest.mark.postgres
def test_a_connection_that_the_server_ended_is_not_the_next_jobs(
    site: Site, start_worker: StartWorker, kept_connections: dict[str, object]
) -> None:
    start_worker("--concurrency", "1", database=kept_connections)
    for number in range(3):
        job = misbehaving_jobs.tells_its_connection.enqueue(name="c")
        eventually(lambda job=job: get_row(job.id).state in ("succeeded", "failed"))
        assert get_row(job.id).errors == []
        pid = site.lines("c")[number].split(":")[1]
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(%s, 5000)", [int(pid)])


@pytest.mark.postgres
def test_many_jobs_share_few_threads_and_connections(
    site: Site, start_worker: StartWorker, kept_connections: dict[str, object]
) -> None:
    """Nor does Django's log of queries grow from job to job."""
    ids = [misbehaving_jobs.tells_its_connection.enqueue(name="c").id for _ in range(40)]
    start_worker("--concurrency", "2", database=kept_connections)
    eventually(lambda: count(ids=ids, states=["succeeded"]) == len(ids))
    threads, backends, logged = (
        set(of) for of in zip(*(line.split(":") for line in site.lines("c")), strict=True)
    )
    assert len(threads) <= 2
    assert len(backends) <= 2
    assert logged == {"0"}


def test_a_thread_that_a_job_leaves_keeps_no_process_alive(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker("--max-jobs", "1")
    misbehaving_jobs.leaves_a_thread.enqueue(name="t")
    [pid] = map(int, site.started("t"))
    eventually(lambda: has_ended(pid), what=lambda: worker.log)


def test_a_child_with_a_left_thread_ends_after_its_supervisor(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker()
    misbehaving_jobs.leaves_a_thread.enqueue(name="t")
    [pid] = map(int, site.started("t"))
    os.kill(worker.process.pid, signal.SIGKILL)
    eventually(lambda: has_ended(pid), what=lambda: worker.log)


def test_closed_streams_keep_nothing_from_ending(site: Site, start_worker: StartWorker) -> None:
    """The hand-back and the exit do without them, also where a job does not stop."""
    worker = start_worker(SHUTDOWN_GRACE=1)
    held = jobs.holds.enqueue(name="h")
    site.started("h")
    misbehaving_jobs.closes_its_streams.enqueue(name="c")
    [pid] = map(int, site.started("c"))
    worker.terminate()
    assert worker.wait() == 0
    assert has_ended(pid)
    assert (get_row(held.id).state, get_row(held.id).attempt) == ("ready", 0)


def test_a_forked_process_ends_with_its_job(site: Site, start_worker: StartWorker) -> None:
    """It acks nothing, and the connections it shares with its parent stay the parent's."""
    worker = start_worker("--concurrency", "1")
    before = misbehaving_jobs.asks_the_database.enqueue(name="b")
    forks = misbehaving_jobs.forks_and_both_return.enqueue(name="f")
    eventually(lambda: get_row(forks.id).state == "succeeded", what=lambda: worker.log)
    [pid] = eventually(lambda: site.lines("f.fork"))
    eventually(lambda: has_ended(int(pid)), what=lambda: worker.log)
    after = misbehaving_jobs.asks_the_database.enqueue(name="b")
    eventually(lambda: get_row(after.id).state == "succeeded", what=lambda: worker.log)
    assert get_row(before.id).state == "succeeded"
    assert get_row(forks.id).attempt == 1


@pytest.mark.parametrize(
    "starts", [misbehaving_jobs.ends_what_it_starts, misbehaving_jobs.ends_what_it_starts_apart]
)
def test_processes_that_a_job_starts_end_when_they_are_told(start_worker: StartWorker, starts) -> None:
    """And what they do with a signal is not taken for their parent's: it would be replaced."""
    worker = start_worker()
    job = starts.enqueue()
    eventually(lambda: get_row(job.id).state in ("succeeded", "failed"), what=lambda: worker.log)
    assert get_row(job.id).errors == []
    assert len(worker.children()) == 1


def test_the_end_of_an_isolated_job_is_seen_though_its_fork_lives_on(
    site: Site, start_worker: StartWorker
) -> None:
    worker = start_worker(LEASE_TTL=600)
    job = misbehaving_jobs.dies_beside_its_fork.enqueue(name="f")
    [pid] = map(int, site.started("f"))
    try:
        eventually(lambda: get_row(job.id).state == "failed", timeout_s=20, what=lambda: worker.log)
    finally:
        os.kill(pid, signal.SIGKILL)
    assert "killed by SIGKILL" in get_row(job.id).errors[0]["error"]
