"""A worker with no free slots still reclaims jobs and fires schedules."""

from __future__ import annotations

from datetime import timedelta

import pytest
from django.utils import timezone

from django_belay import schedules
from django_belay.contract.job import NewJob
from tests.app import worker_jobs as jobs
from tests.integration.lookups import count, get_row
from tests.integration.manual_worker import claim, storage
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = pytest.mark.django_db(transaction=True)


def test_full_worker_reclaims_expired_leases(site: Site, start_worker: StartWorker) -> None:
    start_worker("--concurrency", "1")
    jobs.holds.enqueue(name="h")
    site.started("h")
    before = timezone.now() - timedelta(minutes=10)
    storage().insert_jobs([NewJob(kind="belay_testapp.marks", queue="work", input={"name": "m"})], now=before)
    [lost] = claim("work", now=before)
    eventually(lambda: get_row(lost.id).state == "ready")
    assert [entry["error"] for entry in get_row(lost.id).errors] == ["lease_expired"]
    assert site.lines("m") == []


def test_full_worker_fires_schedules(site: Site, start_worker: StartWorker) -> None:
    jobs.holds.enqueue(name="h")  # First, so that it is due before any job of the schedule.
    schedules.put("each minute", "* * * * *", jobs.marks, {"name": "m"})
    # The lease must outlast the clock's jump, or the slot would be freed.
    start_worker(
        "--concurrency", "1", CLOCK="tests.app.worker_jobs.LeapingClock", CRON_INTERVAL=0.1, LEASE_TTL=600
    )
    site.started("h")
    before = count(kind=jobs.marks.kind)  # The schedule may already have fired in real time.
    (site.path / "leap").write_text("60")
    eventually(lambda: count(kind=jobs.marks.kind) > before)
    assert site.lines("m") == []
