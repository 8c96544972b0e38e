"""The cleanup of a cancelled job survives killed workers and interruptions."""

import pytest
from django.db import connection, transaction

from django_belay import client
from django_belay.exceptions import JobCancelled
from tests.app import waiting_jobs as jobs
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = pytest.mark.django_db(transaction=True)


def test_cleanup_finishes_despite_a_killed_worker(site: Site, start_worker: StartWorker) -> None:
    """Kill the worker in each job's own work, in its own cleanup, and in its cleanup job."""
    handles = {
        f"{function.kind}-{case}": function.enqueue(name=f"{function.kind}-{case}")
        for function in (jobs.cleans_up, jobs.cleans_up_async, jobs.cleans_up_isolated)
        for case in ("killed", "running", "parked")
    }
    worker = start_worker()
    for name, handle in handles.items():
        site.release(f"{name}.unlock")
        site.started(f"{name}.work")
        if name.endswith("parked"):
            site.release(f"{name}.work")
            eventually(lambda handle=handle: handle.refresh().job.state == "awaiting")
        handle.cancel()
        if not name.endswith("killed"):
            site.release(f"{name}.work")
            site.started(f"{name}.refund")
    worker.kill_all()

    worker = start_worker()
    # An isolated job's process outlives its worker for a moment, and must not finish its cleanup then.
    eventually(lambda: all(handle.refresh().job.state == "cancelled" for handle in handles.values()))
    for name in handles:
        site.release(f"{name}.refund")
    eventually(lambda: len(client.list_jobs(states=["succeeded"])) == 9, what=lambda: worker.log[-3000:])
    for name, handle in handles.items():
        assert handle.refresh().job.state == "cancelled"
        work, unlock, refund = (site.lines(f"{name}.{what}.started") for what in ("work", "unlock", "refund"))
        assert (len(work), len(unlock)) == (1, 1)
        assert refund == [refund[0]] * (1 if name.endswith("killed") else 2)


def test_interrupt_stops_processes_and_queries(site: Site, start_worker: StartWorker) -> None:
    handles = {
        "sleep": jobs.is_blocked.enqueue("sleep", "sleep"),
        "loop": jobs.is_blocked.enqueue("loop", "loop"),
        "steps": jobs.cleans_up_isolated.enqueue("steps"),
    }
    if connection.vendor == "postgresql":
        handles["query"] = jobs.is_in_query.enqueue("query")
    # A resend kills a process that has not yet reported the start of its cleanup.
    start_worker(SHUTDOWN_GRACE=600, constants={"engine.worker.timeouts.RESEND_S": jobs.RESEND_S})
    for name in handles:
        site.started(f"{name}.work")
    with transaction.atomic():
        for handle in handles.values():
            handle.cancel("enough", interrupt=True)
    site.started("steps.unlock")
    for name, handle in handles.items():
        if name == "steps":  # By now, its cleanup has taken longer than a resend.
            site.release("steps.unlock")
            site.release("steps.refund")
        with pytest.raises(JobCancelled, match="enough"):
            handle.result(timeout=60)
    assert site.lines("loop.cleaned") == ["enough"]
    assert site.lines("query.cleaned") == ["0"] * ("query" in handles)
    assert [len(site.lines(f"steps.{what}.started")) for what in ("work", "unlock", "refund")] == [1, 1, 1]
