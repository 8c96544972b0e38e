"""Clients and workers check both versions in belay_meta before they touch a job (§1)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from django_belay.db import postgres
from django_belay.exceptions import SchemaError
from django_belay.models import Job
from tests.app import worker_jobs as jobs
from tests.integration.poison import execute
from tests.integration.workers import StartWorker

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.postgres,
    pytest.mark.parametrize(
        ("version_change", "major_change", "message"),
        [(0, 1, "contract version 2"), (-10, 0, "version 3 or later is required")],
        ids=["newer contract", "older migration"],
    ),
]


@contextmanager
def changed_versions(version_change: int, major_change: int) -> Iterator[None]:
    update = "UPDATE belay_meta SET version = version + %s, contract_major = contract_major + %s WHERE version = %s"
    execute(update, version_change, major_change, 3)
    try:
        yield
    finally:
        execute(update, -version_change, -major_change, 3 + version_change)


def test_client_rejects_unsupported_version(
    monkeypatch: pytest.MonkeyPatch, version_change: int, major_change: int, message: str
) -> None:
    monkeypatch.setattr(postgres, "_checked_databases", set())
    with changed_versions(version_change, major_change), pytest.raises(SchemaError, match=message):
        jobs.marks.enqueue(name="m")
    assert not Job.objects.exists()


def test_worker_rejects_unsupported_version(
    start_worker: StartWorker, version_change: int, major_change: int, message: str
) -> None:
    job = jobs.marks.enqueue(name="m")
    with changed_versions(version_change, major_change):
        worker = start_worker("--until-empty")
        assert worker.wait() == 1
    assert message in worker.log
    assert job.refresh().job.started_at is None
