"""Isolated, async and chunk jobs in real workers, and queue changes at run time."""

from __future__ import annotations

import signal
import sys

import psutil
import pytest
from django.contrib.auth.models import Group
from django.db import connection

from django_belay import queues
from django_belay.records.job_log import Tail
from tests.app import isolated_jobs as jobs
from tests.app import worker_jobs
from tests.integration.lookups import count, get_row
from tests.integration.manual_worker import storage
from tests.integration.workers import Site, StartWorker, eventually, is_running

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.postgres]


def test_each_isolated_job_runs_in_its_own_process(site: Site, start_worker: StartWorker) -> None:
    handles = [jobs.runs_isolated.enqueue(name="a") for _ in range(3)]
    assert start_worker("--until-empty").wait() == 0
    results = [handle.result(timeout=0) for handle in handles]
    assert len({result["pid"] for result in results}) == 3
    assert len({result["parent"] for result in results}) == 1
    assert [event.payload for event in handles[0].events()] == [{"from": results[0]["pid"]}]


@pytest.mark.release
def test_dead_process_consumes_an_attempt_and_stores_the_cause(start_worker: StartWorker) -> None:
    causes = {"kill": "killed by SIGKILL", "exit": "exited with code 3"}
    handles = {how: jobs.crashes_isolated.enqueue(name="d", how=how) for how in causes}
    worker = start_worker("--until-empty")
    assert worker.wait() == 0
    for how, cause in causes.items():
        row = get_row(handles[how].id)
        assert (row.state, row.attempt) == ("succeeded", 2)
        [error] = row.errors
        assert error["type"] == "django_belay.engine.isolation.ProcessDied"
        assert cause in error["error"]
    assert "stopped unexpectedly" not in worker.log


@pytest.mark.parametrize("stubborn", [False, True])
def test_timeout_stops_the_process(site: Site, start_worker: StartWorker, stubborn: bool) -> None:
    handle = jobs.times_out_isolated.enqueue(name="o", stubborn=stubborn)
    # The second interrupt kills the process.
    constants = {"engine.worker.timeouts.RESEND_S": 2 if stubborn else 60}
    assert start_worker("--until-empty", constants=constants, SHUTDOWN_GRACE=60, LEASE_TTL=60).wait() == 0
    [pid] = site.started("o")
    row = get_row(handle.id)
    assert (row.state, [e["type"] for e in row.errors]) == ("failed", ["django_belay.exceptions.Timeout"])
    assert ("was killed" in row.errors[0]["error"]) == stubborn
    assert site.lines("o")[:1] == ["interrupted"]
    assert not psutil.pid_exists(int(pid))


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems may refuse the limit.")
def test_job_over_its_memory_limit_fails(start_worker: StartWorker) -> None:
    small, big = jobs.allocates.enqueue(mib=16), jobs.allocates.enqueue(mib=512)
    assert start_worker("--until-empty").wait() == 0
    assert small.result(timeout=0) == 16
    assert get_row(big.id).errors[0]["type"] == "MemoryError"


def test_isolated_job_debits_a_rate_limit_set_at_run_time(start_worker: StartWorker) -> None:
    queues.put("work", rate={"allowed": 1_000, "period": 86_400, "estimate": 100})
    handle = jobs.uses_tokens.enqueue(tokens=7)
    assert start_worker("--until-empty").wait() == 0
    assert handle.result(timeout=0) is True


def test_shutdown_releases_the_job_and_stops_its_process(site: Site, start_worker: StartWorker) -> None:
    handle = jobs.holds_isolated.enqueue(name="h")
    worker = start_worker(SHUTDOWN_GRACE=0.5)
    [pid] = site.started("h")
    worker.terminate()
    assert worker.wait() == 0
    assert (get_row(handle.id).state, get_row(handle.id).attempt) == ("ready", 0)
    eventually(lambda: not psutil.pid_exists(int(pid)))


def test_isolated_job_exits_when_its_worker_process_is_killed(site: Site, start_worker: StartWorker) -> None:
    jobs.holds_isolated.enqueue(name="h")
    worker = start_worker()
    [pid] = site.started("h")
    for child in psutil.Process(worker.process.pid).children():
        child.kill()
    eventually(lambda: not is_running(int(pid)), timeout_s=30)  # The job gives up by itself after 60 s.


@pytest.mark.parametrize("how", ["timeout", "worker process killed"])
def test_subprocesses_of_a_killed_job_are_killed(site: Site, start_worker: StartWorker, how: str) -> None:
    """Otherwise, they would still be running during the next attempt."""
    jobs.starts_subprocess.enqueue(name="h")
    worker = start_worker(SHUTDOWN_GRACE=0.5)
    [pid] = site.started("h")
    if how != "timeout":
        for child in psutil.Process(worker.process.pid).children():
            child.kill()
    eventually(lambda: not is_running(int(pid)), what="the job's subprocess to exit")


def test_async_jobs_use_the_orm_and_leave_no_connection(start_worker: StartWorker) -> None:
    handles = [jobs.uses_async_orm.enqueue(name="g") for _ in range(5)]
    worker = start_worker(constants={"db.job_connections.pool.IDLE_S": 0.2})
    results = [handle.result(timeout=30) for handle in handles]
    assert len({pid for _, pid in results}) == 1
    assert Group.objects.count() == 5
    query = (
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
        " AND pid <> pg_backend_pid() AND application_name NOT LIKE 'belay%%'"
    )

    def count_job_connections() -> int:
        with connection.cursor() as cursor:
            cursor.execute(query)
            return int(cursor.fetchone()[0])

    eventually(lambda: count_job_connections() == 0, what=count_job_connections)
    worker.terminate()
    assert worker.wait() == 0


def test_chunks_are_filled_up_to_their_size(site: Site, start_worker: StartWorker) -> None:
    ids = jobs.indexes.enqueue_many([{"number": number} for number in range(25)]).ids
    assert start_worker("--until-empty", QUEUES={"chunks": 2}).wait() == 0
    assert sorted(int(line) for line in site.lines("chunks")) == [5, 10, 10]
    assert count(ids=ids, states=["succeeded"]) == 25


def test_running_worker_picks_up_new_queues_and_pause_signals(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker(QUEUES={"elsewhere": 1})
    worker.await_log("is ready")
    handle = worker_jobs.marks.enqueue(name="m")
    queues.put("work", limit=3)
    assert handle.result(timeout=30) == "m"
    worker.process.send_signal(signal.SIGUSR1)
    worker.await_log("WARNING Paused claiming jobs. Send SIGUSR2 to resume.")
    late = worker_jobs.marks.enqueue(name="late")
    worker.process.send_signal(signal.SIGUSR2)
    worker.await_log("WARNING Resumed claiming jobs.")
    assert late.result(timeout=30) == "late"


def test_log_survives_the_death_of_the_process(start_worker: StartWorker) -> None:
    handle = jobs.logs_and_dies.enqueue()
    assert start_worker("--until-empty").wait() == 0
    lines = Tail.decode(*storage().get_logs([handle.id])).lines
    assert [(line.attempt, line.message.text) for line in lines] == [(1, "last words"), (2, "last words")]
