"""Each fixture of pytest-django that gives a test the database gives it the models of jobs, too."""

from __future__ import annotations

from typing import Any

from django_belay.models import Job
from tests.app import jobs


def enqueued() -> int:
    jobs.plain.enqueue(1)
    return Job.objects.count()


def test_db(db: None) -> None:
    assert enqueued() == 1


def test_transactional_db(transactional_db: None) -> None:
    assert enqueued() == 1


def test_live_server(live_server: Any) -> None:
    assert enqueued() == 1


def test_reset_sequences(django_db_reset_sequences: None) -> None:
    assert enqueued() == 1
