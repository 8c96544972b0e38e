"""Pydantic AI agents in real workers."""

from __future__ import annotations

import pytest
from django.contrib.auth.models import Group

from django_belay.exceptions import BudgetExceeded, JobFailed
from tests.app import agent_jobs as jobs
from tests.integration.workers import Site, StartWorker

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.slow]


def test_killed_agent_resumes_and_stops_at_its_budget(site: Site, start_worker: StartWorker) -> None:
    handles = {"sync": jobs.sync_agent.enqueue(), "async": jobs.async_agent.enqueue()}
    worker = start_worker(AUTODISCOVER="agent_jobs")
    for name in handles:
        site.started(name, 3)
    worker.kill_all()
    for name in handles:
        site.release(name)
    start_worker(AUTODISCOVER="agent_jobs")
    for name, handle in handles.items():
        with pytest.raises(BudgetExceeded):
            handle.result(timeout=60)
        # The third request was in progress, and therefore unrecorded, when the worker was killed.
        assert site.lines(f"{name}.started") == ["1", "2", "3", "3", "4", "5"]
        assert (handle.refresh().job.spent_usd_micros, handle.job.spent_tokens) == (50_000, 20_000)
        assert Group.objects.filter(name__startswith=name).count() == 4


def test_job_timeout_stops_run_sync(site: Site, start_worker: StartWorker) -> None:
    handle = jobs.hanging_agent.enqueue()
    start_worker(AUTODISCOVER="agent_jobs")
    with pytest.raises(JobFailed, match="timeout"):
        handle.result(timeout=60)
    assert site.lines("cleanup.started")
