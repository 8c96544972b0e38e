"""Real workers keep to a strict rate limit for each tenant."""

from __future__ import annotations

import pytest

from django_belay import queues
from tests.app import worker_jobs
from tests.integration.workers import Site, StartWorker, eventually

pytestmark = pytest.mark.django_db(transaction=True)


def test_workers_never_exceed_the_limit_of_a_tenant(start_worker: StartWorker, site: Site) -> None:
    """A job reads the clock some time after it starts, so half a second of the period is not checked."""
    rate = {"allowed": 4, "period": 2, "strict": True, "per_key": True}
    queues.put("work", rate=rate, partition=("input", "tenant"))
    for function, tenant in ((worker_jobs.calls_api, "a"), (worker_jobs.calls_api_async, "b")):
        function.enqueue_many([{"tenant": tenant}] * 12)
    for _ in range(2):
        start_worker()
    for tenant in "ab":
        eventually(lambda tenant=tenant: len(site.lines(tenant)) == 12)
        starts = sorted(map(float, site.lines(tenant)))
        assert min(later - first for first, later in zip(starts, starts[4:], strict=False)) > 1.5
