"""Commands that show or move a job that waits for several signals."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from django_belay import client
from django_belay.contract.job import Job
from tests.app import jobs
from tests.behaviour.operations import make_awaiting
from tests.integration.commands.jobs_helpers import as_json
from tests.integration.commands.transfer_helpers import empty_tables, transfer, use_journal  # noqa: F401
from tests.integration.manual_worker import ack, claim

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def job() -> Job:
    jobs.plain.enqueue(1)
    [job] = claim()
    ack(job, replace(make_awaiting(job, "paid"), others=(make_awaiting(job, "changed", scope="prices"),)))
    return job


def test_show_lists_awaited_signals(job: Job) -> None:
    assert as_json("belay_jobs", "show", job.id)["job"]["awaited_signals"] == ["changed", "paid"]


def test_records_of_wait_are_not_listed_as_signals(job: Job) -> None:
    client.reschedule(job.id, datetime.now(UTC))
    client.signal(job.id, "other", 1)
    assert [signal.name for signal in client.signals(job.id)] == ["other"]


@pytest.mark.postgres
def test_wait_survives_export_and_import(
    job: Job,
    tmp_path: Path,
    use_journal: Callable[[], Any],  # noqa: F811
) -> None:
    transfer("export", str(tmp_path / "first"))
    with use_journal():
        transfer("import", str(tmp_path / "first"))
        transfer("export", str(tmp_path / "second"))
    empty_tables()
    transfer("import", str(tmp_path / "second"))
    assert client.signal("prices", "changed", 1) == [job.id]
