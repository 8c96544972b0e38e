"""Starting, stopping and killing real workers.

Tests that do not depend on the storage backend are marked ``postgres`` so that they run only once.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest
from django.db import connections

from django_belay import queues
from django_belay.db import storage_for_client
from django_belay.engine.processes.liveness import find_running_step
from django_belay.engine.supervisor.stopping import SIGNAL_DEBOUNCE_S
from django_belay.testing.postgres import PostgresServer
from tests.app import worker_jobs as jobs
from tests.integration.lookups import count, get_row
from tests.integration.workers import Site, StartWorker, eventually, is_running

pytestmark = pytest.mark.django_db(transaction=True)

#: The end of the log line "Worker process 1 (pid 7) stopped."
PROCESS_STOPPED = ") stopped."


@pytest.fixture
def unreachable_database(closed_port: int) -> dict[str, object]:
    return {**connections["default"].settings_dict, "HOST": "127.0.0.1", "PORT": closed_port}


def state(job_id: int) -> str:
    return get_row(job_id).state


def all_in(expected: str, ids: list[int]) -> bool:
    return count(ids=ids, states=[expected]) == len(ids)


def test_until_empty_runs_each_job_once_and_exits(site: Site, start_worker: StartWorker) -> None:
    ids = [jobs.marks.enqueue(name="m").id for _ in range(25)]
    assert start_worker("--until-empty").wait() == 0
    assert all_in("succeeded", ids)
    assert sorted(line.split(":")[0] for line in site.lines("m")) == sorted(map(str, ids))
    assert {line.split(":")[1] for line in site.lines("m")} == {"1"}


def test_until_empty_ignores_paused_queues(site: Site, start_worker: StartWorker) -> None:
    queues.pause("spare")
    paused, job = jobs.marks.using(queue="spare").enqueue(name="m"), jobs.marks.enqueue(name="m")
    worker = start_worker("--until-empty", "--queue", "work", "--queue", "spare")
    assert worker.wait() == 0
    assert "Exiting with ready jobs left in paused queues: spare" in worker.log
    assert (state(paused.id), state(job.id)) == ("ready", "succeeded")


def test_once_claims_a_single_batch(site: Site, start_worker: StartWorker) -> None:
    ids = [jobs.marks.enqueue(name="m").id for _ in range(5)]
    assert start_worker("--once", "--queue", "work=3").wait() == 0
    assert count(ids=ids, states=["succeeded"]) == 3
    assert count(ids=ids, states=["ready"]) == 2


@pytest.mark.merge
def test_killed_worker_loses_no_job_and_repeats_no_step(site: Site, start_worker: StartWorker) -> None:
    with_steps = jobs.runs_steps.enqueue(name="w", count=4, hold_at=2)
    ids = [jobs.marks.enqueue(name="m").id for _ in range(30)]
    first, second = start_worker(), start_worker()
    [line] = site.started("w")
    killed = first if int(line.split(":")[2]) in first.children() else second
    killed.kill_all()
    site.release("w")
    eventually(lambda: state(with_steps.id) == "succeeded", what=lambda: second.log)
    eventually(lambda: all_in("succeeded", ids))
    row = get_row(with_steps.id)
    assert site.lines("w.effects") == ["0", "1", "2", "3"]
    assert row.attempt == 2
    assert row.spent_usd_micros == 40_000
    assert [entry["error"] for entry in row.errors] == ["lease_expired"]


def test_crashed_process_consumes_an_attempt_and_is_replaced(site: Site, start_worker: StartWorker) -> None:
    """The job is reclaimed rather than released, and ``--until-empty`` waits for its next attempt."""
    job = jobs.crashes.enqueue(name="d", times=1)
    worker = start_worker("--until-empty")
    assert worker.wait() == 0
    assert site.lines("d") == ["1", "2"]
    assert (state(job.id), get_row(job.id).attempt) == ("succeeded", 2)
    assert "stopped unexpectedly: it was killed by SIGKILL" in worker.log
    assert "It will run again after its backoff." in worker.log


@pytest.mark.merge
def test_job_that_holds_the_gil_keeps_its_lease(site: Site, start_worker: StartWorker) -> None:
    """The supervisor renews leases, so job code cannot block renewal."""
    job = jobs.holds_gil.enqueue(seconds=7)
    worker = start_worker(LEASE_TTL=4)
    other = start_worker(LEASE_TTL=4)  # This worker would reclaim an expired lease.
    row = eventually(lambda: row if (row := get_row(job.id)).state == "succeeded" or row.errors else None)
    assert (row.state, row.attempt, row.errors) == ("succeeded", 1, [])
    assert "stopped unexpectedly" not in worker.log + other.log


@pytest.mark.merge
def test_sigterm_releases_jobs_that_outlast_the_grace_period(site: Site, start_worker: StartWorker) -> None:
    quick = jobs.holds.enqueue(name="quick")
    slow = jobs.holds.enqueue(name="slow")
    worker = start_worker(SHUTDOWN_GRACE=2)
    site.started("quick")
    site.started("slow")
    worker.terminate()
    worker.await_log("Stopping. Waiting up to 2 s for 2 jobs to finish. Press Ctrl-C again to stop now.")
    site.release("quick")
    eventually(lambda: state(quick.id) == "succeeded", what=lambda: worker.log)
    late = jobs.marks.enqueue(name="late")
    assert worker.wait() == 0
    row = get_row(slow.id)
    assert (row.state, row.attempt, row.errors, row.leased_by) == ("ready", 0, [], None)
    assert state(late.id) == "ready"
    assert site.lines("late") == []


@pytest.mark.postgres
def test_two_signals_in_quick_succession_count_as_one(site: Site, start_worker: StartWorker) -> None:
    """A wrapper script may forward the terminal's Ctrl-C, and some platforms send SIGTERM twice."""
    job = jobs.holds.enqueue(name="h")
    worker = start_worker(constants={"engine.supervisor.stopping.SIGNAL_DEBOUNCE_S": 60}, SHUTDOWN_GRACE=60)
    site.started("h")
    worker.process.send_signal(signal.SIGINT)
    worker.terminate()
    worker.await_log("Stopping.")
    site.release("h")
    assert worker.wait() == 0
    assert state(job.id) == "succeeded"


@pytest.mark.postgres
def test_second_signal_stops_the_worker_immediately(site: Site, start_worker: StartWorker) -> None:
    job = jobs.holds.enqueue(name="h")
    worker = start_worker(SHUTDOWN_GRACE=60)
    site.started("h")
    worker.terminate()
    worker.await_log("Stopping.")
    time.sleep(SIGNAL_DEBOUNCE_S)
    worker.terminate()
    assert worker.wait(45) == 1
    assert state(job.id) == "running"
    assert "stopped unexpectedly" not in worker.log


def test_orphaned_process_renews_leases_finishes_jobs_and_exits(
    site: Site, start_worker: StartWorker
) -> None:
    job = jobs.holds.enqueue(name="h")
    worker = start_worker(LEASE_TTL=2, SHUTDOWN_GRACE=30)
    [line] = site.started("h")
    pid = int(line.split(":")[2])
    os.kill(worker.process.pid, signal.SIGKILL)
    eventually(lambda: "Lost the connection to the supervisor" in worker.log, what=lambda: worker.log)
    first = get_row(job.id).lease_until
    eventually(lambda: get_row(job.id).lease_until > first, what="a lease renewal")
    site.release("h")
    eventually(lambda: state(job.id) == "succeeded")
    eventually(lambda: not is_running(pid), what="the worker process to exit")


@pytest.mark.merge
def test_worker_survives_a_database_crash(
    site: Site, start_worker: StartWorker, postgres_server: PostgresServer
) -> None:
    if not postgres_server.can_restart:
        pytest.skip(f"{postgres_server} cannot be restarted from here")
    with connections["default"].cursor() as cursor:
        cursor.execute("CHECKPOINT")  # Otherwise recovery replays the earlier tests, which can take minutes.
    with_steps = jobs.runs_steps.enqueue(name="w", count=4, hold_at=2)
    ids = [jobs.marks.enqueue(name="m").id for _ in range(20)]
    worker = start_worker(LEASE_TTL=10)
    site.started("w")
    connections["default"].close()
    postgres_server.restart("immediate")
    site.release("w")
    eventually(lambda: state(with_steps.id) == "succeeded", timeout_s=60)
    ids += [jobs.marks.enqueue(name="m").id for _ in range(20)]
    eventually(lambda: all_in("succeeded", ids), timeout_s=60)
    assert site.lines("w.effects") == ["0", "1", "2", "3"]
    assert get_row(with_steps.id).spent_usd_micros == 40_000
    worker.terminate()
    assert worker.wait() == 0


@pytest.mark.postgres
def test_timed_out_job_is_interrupted_and_retried(site: Site, start_worker: StartWorker) -> None:
    job = jobs.times_out.enqueue(name="o")
    start_worker("--until-empty")
    eventually(lambda: state(job.id) == "failed")
    row = get_row(job.id)
    assert site.lines("o") == ["1", "2"]
    assert [entry["type"] for entry in row.errors] == ["django_belay.exceptions.Timeout"] * 2


@pytest.mark.postgres
def test_stuck_thread_times_out_and_its_process_is_replaced(site: Site, start_worker: StartWorker) -> None:
    """A thread cannot be killed, so the worker records the timeout without waiting for it."""
    stuck = jobs.ignores_interrupts.enqueue(name="r")
    worker = start_worker("--queue", "work=2", "--concurrency", "2", SHUTDOWN_GRACE=0.5, LEASE_TTL=4)
    [pid] = site.started("r")
    worker.await_log("abandoning its thread")
    worker.await_log("is being replaced because it has 1 stuck thread")
    eventually(lambda: not is_running(int(pid)), what="the worker process to exit")
    after = jobs.marks.enqueue(name="m")
    eventually(lambda: state(after.id) == "succeeded")
    eventually(lambda: state(stuck.id) == "failed")
    assert [e["type"] for e in get_row(stuck.id).errors] == ["django_belay.exceptions.Timeout"]


@pytest.mark.postgres
def test_max_jobs_starts_the_replacement_before_stopping_a_process(
    site: Site, start_worker: StartWorker
) -> None:
    worker = start_worker("--max-jobs", "5")
    ids = [jobs.marks.enqueue(name="m").id for _ in range(6)]
    worker.await_log(PROCESS_STOPPED)
    log = worker.log
    assert log.index("reached --max-jobs") < log.index("Worker process 2") < log.index(PROCESS_STOPPED)
    eventually(lambda: all_in("succeeded", ids))
    later = jobs.marks.enqueue(name="m")
    eventually(lambda: state(later.id) == "succeeded")


@pytest.mark.postgres
def test_terminated_process_finishes_its_jobs_and_is_replaced(site: Site, start_worker: StartWorker) -> None:
    job = jobs.holds.enqueue(name="h")
    worker = start_worker(SHUTDOWN_GRACE=60)
    [line] = site.started("h")
    os.kill(int(line.split(":")[2]), signal.SIGTERM)
    worker.await_log("is ready", count=2)
    later = jobs.marks.enqueue(name="m")
    eventually(lambda: state(later.id) == "succeeded")
    assert state(job.id) == "running"
    site.release("h")
    eventually(lambda: state(job.id) == "succeeded")
    worker.await_log(PROCESS_STOPPED)
    assert "stopped unexpectedly" not in worker.log


@pytest.mark.postgres
def test_changed_code_is_reloaded(
    site: Site, start_worker: StartWorker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = tmp_path / "lib" / "belay_reloaded_middleware.py"
    module.parent.mkdir()
    text = "def handler(context, call_next):\n    call_next(context)\n    return {!r}\n"
    module.write_text(text.format("old"))
    monkeypatch.setenv("BELAY_TEST_PATH", str(module.parent))
    worker = start_worker("--reload", MIDDLEWARE=["belay_reloaded_middleware.handler"])
    first = jobs.marks.enqueue(name="m")
    assert first.result(timeout=30) == "old"
    module.write_text(text.format("new!"))
    worker.await_log(PROCESS_STOPPED)
    second = jobs.marks.enqueue(name="m")
    assert second.result(timeout=30) == "new!"


@pytest.mark.postgres
def test_heartbeat_reports_the_latest_claim_time(start_worker: StartWorker) -> None:
    start_worker(constants={"engine.supervisor.heartbeats.HEARTBEAT_S": 0.2})
    storage = storage_for_client().storage
    row = eventually(lambda: next((node for node in storage.list_nodes() if node.claimed_at), None))
    assert row.facts["queues"] == {"work": 20}
    eventually(lambda: any("running_by_queue" in node.facts for node in storage.list_nodes()))
    eventually(lambda: any(node.claimed_at > row.claimed_at for node in storage.list_nodes()))


def test_heartbeat_names_the_running_step(start_worker: StartWorker) -> None:
    start_worker(constants={"engine.supervisor.heartbeats.HEARTBEAT_S": 0.2})
    job, storage = jobs.stays_in_step.enqueue(), storage_for_client().storage
    step = eventually(lambda: find_running_step(storage.list_nodes(), job.id, get_row(job.id).leased_by))
    assert step == "upload"
    job.cancel(interrupt=True)


@pytest.mark.postgres
def test_worker_fails_if_its_processes_cannot_start(
    start_worker: StartWorker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The middleware can be imported in the supervisor but not in a worker process."""
    (tmp_path / "belay_lacking.py").write_text(
        "import sys\n"
        "if 'django_belay.management.processes.worker' in sys.orig_argv:\n"
        "    raise ImportError('it is not here')\n"
        "def handler(context, call_next):\n"
        "    return call_next(context)\n"
    )
    monkeypatch.setenv("BELAY_TEST_PATH", str(tmp_path))
    worker = start_worker(MIDDLEWARE=["belay_lacking.handler"])
    assert worker.wait() != 0
    assert "Stopping the worker. The settings are invalid. See the errors above." in worker.log


@pytest.mark.postgres
def test_worker_waits_for_an_unavailable_database(
    start_worker: StartWorker, unreachable_database: dict[str, object]
) -> None:
    worker = start_worker(
        database=unreachable_database,
        STORAGE={"OPTIONS": {"connect_timeout": 1}},
        constants={"engine.supervisor.main.STARTUP_NOTICE_S": 0.2},
    )
    worker.await_log("Waiting for storage to become available.")
    worker.await_log("Storage is unavailable; the schema loop will retry")
    worker.await_log("refused")
    worker.terminate()
    assert worker.wait() == 0


@pytest.mark.postgres
def test_once_fails_if_the_database_is_unavailable(
    start_worker: StartWorker, unreachable_database: dict[str, object]
) -> None:
    worker = start_worker(
        "--once", database=unreachable_database, STORAGE={"OPTIONS": {"connect_timeout": 1}}
    )
    assert worker.wait() == 1
    assert "CommandError" in worker.log
    assert "refused" in worker.log


@pytest.mark.postgres
def test_max_rss_does_not_replace_an_unused_process(site: Site, start_worker: StartWorker) -> None:
    worker = start_worker("--max-rss", "1")
    worker.await_log("--max-rss is 1 MB")
    assert "is being replaced" not in worker.log
    job = jobs.marks.enqueue(name="m")
    eventually(lambda: state(job.id) == "succeeded")
    worker.await_log("is being replaced because its memory use exceeds --max-rss")


IN_A_THREAD = """
import signal, threading
import django
from django.core.management import call_command

django.setup()
before = signal.getsignal(signal.SIGTERM)
thread = threading.Thread(target=call_command, args=("belay_worker", "--until-empty"))
thread.start()
thread.join()
assert signal.getsignal(signal.SIGTERM) is before
"""


def test_worker_in_a_thread_installs_no_signal_handlers(site: Site, start_worker: StartWorker) -> None:
    """Django's autoreloader runs commands in a thread."""
    job = jobs.marks.enqueue(name="m")
    worker = start_worker(code=IN_A_THREAD)
    assert worker.wait() == 0, worker.log
    assert state(job.id) == "succeeded"
