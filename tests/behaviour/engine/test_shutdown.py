"""Which jobs a shutdown ends instead of releasing. ``tests/projects/test_stopping.py`` stops a real worker."""

from contextlib import nullcontext

import pytest

from django_belay.contract.actions import Retry
from django_belay.engine.isolated.executor import is_crash_suspect
from django_belay.engine.run import current_run
from django_belay.exceptions import Shutdown
from tests.behaviour.workbench import Workbench


@pytest.fixture
def bench(store, clock):
    return Workbench(store, clock)


def shut_down(is_waiting: bool = False):
    run = current_run.get()
    with run.timeout_paused() if is_waiting else nullcontext(), run.engine():
        run.note_shutdown()
        run.interrupt(Shutdown)


def test_job_with_one_attempt_fails_also_after_an_operators_retry(bench):
    bench.define(shut_down, max_attempts=1)
    job_id = bench.add(max_attempts=1)
    for _ in range(2):
        job = bench.run()
        assert (job.state, job.errors[-1]["error"]) == ("failed", "lease_expired")
        assert "shut down" in job.errors[-1]["detail"]
        assert not is_crash_suspect(job)
        bench.storage.control(Retry(), [job_id], now=bench.clock.now())


def test_waiting_job_resumes(bench):
    job = bench.run_once(shut_down, max_attempts=1, input={"is_waiting": True})
    assert (job.state, job.attempt) == ("ready", 0)


def test_job_that_has_not_started_resumes(bench):
    bench.define(shut_down)
    job_id = bench.add(max_attempts=1)
    run = bench.prepare()
    run.interrupt(Shutdown)
    bench.write(bench.runner.execute(run))
    assert bench.storage.get_job(job_id).state == "ready"


def test_last_of_several_attempts_resumes(bench):
    def fail_once(ctx):
        if ctx.attempt == 1:
            raise ConnectionError
        shut_down()

    bench.run_once(fail_once, max_attempts=2)
    bench.clock.advance(3600)
    job = bench.run()
    assert (job.state, job.attempt) == ("ready", 1)
