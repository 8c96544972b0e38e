"""The journal's resource budgets, from the settings to the public API."""

from __future__ import annotations

from collections.abc import Callable
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import call_command
from django.db import transaction

from django_belay import Workflow, conf
from django_belay.db import storage_for_client
from django_belay.db.journal_connection import journal_directory, try_serve
from django_belay.exceptions import JournalFull
from tests.app import jobs

pytestmark = pytest.mark.django_db(transaction=True)

Configure = Callable[..., None]


@pytest.fixture(params=["max_state_bytes", "max_history_bytes"])
def set_budget(
    request: pytest.FixtureRequest, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> Configure:
    """Return a function that switches to a journal with the given budget."""
    monkeypatch.setattr("django_belay.db.is_test_run", lambda: False)

    def configure(limit: int | None, name: str = "belay") -> None:
        options = {
            "directory": tmp_path / name,
            "durability": "write",
            "auto_serve": False,
            request.param: limit,
        }
        settings.BELAY = {
            **settings.BELAY,
            "STORAGE": {"BACKEND": "django_belay.storage.journal", "OPTIONS": options},
        }

    return configure


def count_jobs() -> object:
    return storage_for_client().storage.stats()["jobs_open"]


def enqueue_workflow() -> None:
    flow = Workflow()
    flow.add("a", jobs.plain, 1)
    flow.add("b", jobs.plain, 2, deps=["a"])
    flow.enqueue()


@pytest.mark.first_case
def test_enqueue_is_rejected_before_the_commit(set_budget: Configure, monkeypatch) -> None:
    monkeypatch.setattr("django_belay.db.outbox.client.RESPONSE_TIMEOUT_S", 30)
    set_budget(1000)
    options = conf.get().journal
    for enqueue in (
        lambda: jobs.plain.enqueue(1),
        lambda: jobs.plain.enqueue_many([{"number": 1}] * 2),
        enqueue_workflow,
    ):
        with pytest.raises(JournalFull):
            enqueue()
        with try_serve(journal_directory(options), options), transaction.atomic(), pytest.raises(JournalFull):
            enqueue()
    assert count_jobs() == 0


@pytest.mark.first_case
def test_jobs_accepted_in_a_transaction_are_written_over_budget(set_budget: Configure) -> None:
    set_budget(5000)
    with transaction.atomic():
        jobs.echo.enqueue("x" * 5000)
        enqueue_workflow()
    assert count_jobs() == 3
    with pytest.raises(JournalFull):
        jobs.plain.enqueue(1)


def test_enqueue_on_commit_reports_the_rejection(
    set_budget: Configure, caplog: pytest.LogCaptureFixture
) -> None:
    set_budget(1000)
    with transaction.atomic():
        deferred = jobs.plain.enqueue_on_commit(1)
    assert "has no room for new jobs" in caplog.text
    with pytest.raises(JournalFull):
        deferred.get()


def test_import_over_budget_keeps_every_job(set_budget: Configure, tmp_path: Path) -> None:
    set_budget(None)
    jobs.plain.enqueue_many([{"number": 1}] * 10)
    call_command("belay_journal", "export", str(tmp_path / "jobs"), stdout=StringIO())
    set_budget(5000, "destination")
    call_command("belay_journal", "import", str(tmp_path / "jobs"), stdout=StringIO())
    assert count_jobs() == 10
    with pytest.raises(JournalFull):
        jobs.plain.enqueue(1)
