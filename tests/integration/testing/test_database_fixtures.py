"""The job models can be queried with each of pytest-django's database fixtures."""

from __future__ import annotations

from typing import Any

from django_belay.models import Job
from tests.app import jobs


def enqueue_and_count() -> int:
    jobs.plain.enqueue(1)
    return Job.objects.count()


def test_db(db: None) -> None:
    assert enqueue_and_count() == 1


def test_transactional_db(transactional_db: None) -> None:
    assert enqueue_and_count() == 1


def test_live_server(live_server: Any) -> None:
    assert enqueue_and_count() == 1


def test_reset_sequences(django_db_reset_sequences: None) -> None:
    assert enqueue_and_count() == 1
