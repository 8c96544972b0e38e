"""An error inside the engine is an accident like any other, whichever executor runs the job."""

import pytest

from django_belay import Chunk, step
from django_belay.engine.endings import acks
from django_belay.engine.endings.finishing import Finisher
from django_belay.engine.execution.runner import Runner
from tests.behaviour.supervised import eventually


@step
def refund():
    pass


def pays(ctx):
    ctx.on_abort(refund)


async def pays_async(ctx):
    await ctx.on_abort(refund)


async def returns_async():
    pass


KINDS = {
    "thread": (lambda: None, {}),
    "async": (returns_async, {}),
    "isolated": (lambda: None, {"isolation": "process"}),
    "chunk": (lambda items: None, {"chunk": Chunk(size=2, gather=0.01)}),
}


@pytest.fixture(autouse=True)
def broken_engine(monkeypatch):
    monkeypatch.setattr(Finisher, "finish", lambda *args, **kwargs: 1 / 0)
    monkeypatch.setattr(Finisher, "try_finish_without_blocking", lambda *args, **kwargs: [])


def run(worker, state, count=1):
    """Run jobs with two attempts until they are in a state, and return their errors."""
    ids = [worker.add(max_attempts=2) for _ in range(count)]
    worker.start()
    eventually(lambda: all(worker.state(job_id) == state for job_id in ids))
    return [[entry["error"] for entry in worker.bench.storage.get_job(job_id).errors] for job_id in ids]


@pytest.mark.parametrize("kind", KINDS)
def test_job_is_retried_and_then_reported(make_child, kind):
    function, options = KINDS[kind]
    worker = make_child(
        function, {"backoff": [0.0], "give_up_on": (Exception,), "on_failure": "report", **options}
    )
    reported = []
    worker.bench.define(lambda job_id: reported.append(job_id), kind="report")
    assert run(worker, "failed", 2) == [["the engine failed: ZeroDivisionError"] * 2] * 2
    eventually(lambda: len(set(reported)) == 2)


@pytest.mark.parametrize("function", [pays, pays_async])
def test_job_with_work_to_undo_is_frozen(make_child, function):
    worker = make_child(function, {"backoff": [0.0]})
    assert run(worker, "paused") == [["the engine failed: ZeroDivisionError"] * 2]


def test_lease_is_left_to_expire_if_no_ack_can_be_built(make_child, monkeypatch):
    monkeypatch.setattr(acks, "decide", lambda *args: 1 / 0)
    worker = make_child(lambda: None)
    job_id = worker.add()
    worker.start()
    eventually(lambda: any(message["t"] == "done" for message in worker.messages))
    assert worker.state(job_id) == "running"


def test_job_that_cannot_be_started_is_reported(make_child, monkeypatch):
    def prepare(self, job, **kwargs):
        return original(self, job, **kwargs) if job.kind == "report" else 1 / 0

    original, reported = Runner.prepare, []
    monkeypatch.setattr(Runner, "prepare", prepare)
    worker = make_child(lambda: None, {"on_failure": "report"})
    worker.bench.define(lambda job_id: reported.append(job_id), kind="report")
    assert run(worker, "failed") == [["division by zero"]]
    eventually(lambda: reported)
