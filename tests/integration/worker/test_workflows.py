"""Workflows, batches and event streams with real workers."""

from __future__ import annotations

import pytest

from django_belay import Batch, Workflow
from django_belay.streams import stream_events
from django_belay.workflows import call
from tests.app import worker_jobs as jobs
from tests.integration.workers import Site, StartWorker

pytestmark = pytest.mark.django_db(transaction=True)


def test_batch_completes_once_despite_a_killed_worker(site: Site, start_worker: StartWorker) -> None:
    batch = Batch(call(jobs.totals, name="end"))
    batch.add(jobs.holds, name="h")
    for _ in range(20):
        batch.add(jobs.marks, name="m")
    batch.add(jobs.breaks)
    handle = batch.enqueue()
    killed = start_worker()
    site.started("h")
    killed.kill_all()
    site.release("h")
    start_worker()
    progress = handle.wait(timeout=60)
    assert progress.is_finished
    assert handle.on_complete.result(timeout=60) == {"total": 22, "succeeded": 21, "failed": 1}
    assert len(site.lines("end")) == 1


def test_workflow_runs_in_order_despite_a_killed_worker(site: Site, start_worker: StartWorker) -> None:
    flow = Workflow()
    flow.add("a", jobs.marks, name="order")
    flow.add("b", jobs.holds, name="h", deps=["a"])
    flow.add("c", jobs.breaks, deps=["a"])
    flow.add("d", jobs.marks, name="order", deps=["b", "c"], ignore=["failed"])
    flow.add("e", jobs.marks, name="never", deps=["c"])
    handle = flow.enqueue()
    killed = start_worker()
    site.started("h")
    killed.kill_all()
    site.release("h")
    start_worker()
    assert dict(handle.wait(timeout=60).states) == {
        "a": "succeeded", "b": "succeeded", "c": "failed", "d": "succeeded", "e": "cancelled",
    }  # fmt: skip
    assert [line.split(":")[0] for line in site.lines("order")] == [str(handle.job(name).id) for name in "ad"]
    assert site.lines("never") == []


def test_stream_yields_every_event(start_worker: StartWorker) -> None:
    job = jobs.emits_numbers.enqueue(count=200)
    start_worker("--until-empty")
    assert [event.payload for event in stream_events(job, timeout=60)] == list(range(200))
    assert job.result(timeout=10) == 200
