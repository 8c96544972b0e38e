"""Real workers discover and run Django tasks."""

from __future__ import annotations

import django
import pytest

pytest.importorskip("django.tasks" if django.VERSION >= (6, 0) else "django_tasks")

from django_belay.tasks_backend._compat import TaskResultStatus
from tests.app import tasks
from tests.integration.workers import Site, StartWorker

pytestmark = pytest.mark.django_db(transaction=True)


def test_worker_runs_tasks(site: Site, start_worker: StartWorker) -> None:
    plain = tasks.marks.enqueue("t")
    coroutine = tasks.echo_async.using(queue_name="work").enqueue([1, 2])
    retried = tasks.attempt.using(queue_name="work", max_attempts=2).enqueue(1)
    failed = tasks.fails.using(queue_name="work", max_attempts=1).enqueue("bad luck")
    assert start_worker("--until-empty", BACKOFF=[0.1]).wait() == 0
    for result in (plain, coroutine, retried, failed):
        result.refresh()
    assert site.lines("t") == ["ran"]
    assert (plain.return_value, coroutine.return_value, retried.return_value) == ("ran", [1, 2], 2)
    assert (retried.attempts, len(set(retried.worker_ids))) == (2, 1)
    assert "unknown" not in retried.worker_ids
    assert failed.status == TaskResultStatus.FAILED
