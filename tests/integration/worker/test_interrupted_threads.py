"""An interrupt does not stop a job's threads, so the next run must find what they have enqueued and sent."""

from collections import Counter

import pytest

from django_belay.db import storage_for_client
from django_belay.storage.base import JobFilter
from tests.app.interrupted_jobs import notify_in_pool, notify_in_thread
from tests.app.message_jobs import tally

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize("way", ["to_thread", "sync_to_async", "pool"])
def test_next_run_repeats_the_cleanup_but_not_the_calls_of_a_thread(start_worker, way):
    inbox = tally.enqueue(turns=9)
    handle = notify_in_pool.enqueue(inbox.id) if way == "pool" else notify_in_thread.enqueue(inbox.id, way)
    start_worker(LEASE_TTL=30)
    handle.result(timeout=60)
    inbox.send("stop")
    notices = storage_for_client().storage.list_jobs(JobFilter(queue="notices"), limit=10)
    assert Counter(row.input["text"] for row in notices) == {"thread": 1, "finally": 2, "delegated": 2}
    assert inbox.result(timeout=60) == ["thread"]
