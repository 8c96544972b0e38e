"""Real workers record history, which outlives their jobs."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_belay import conf
from django_belay.queries.history import read_series
from django_belay.records.retention import RetentionPolicy
from django_belay.storage.base import JobFilter
from django_belay.storage.journal.rpc.directory import JournalDirectory
from tests.app import isolated_jobs, worker_jobs
from tests.integration.manual_worker import claim, storage
from tests.integration.workers import StartWorker, eventually, stop_owner

pytestmark = pytest.mark.django_db(transaction=True)


def totals() -> dict[str, tuple[int, ...]]:
    """Return the successes, retries, failures and spend by function name."""
    now = timezone.now()
    series = read_series(now - timedelta(hours=1), now + timedelta(hours=1), now=now)
    names = ("succeeded", "retried", "failed", "usd_micros")
    return {
        kind.rpartition(".")[2]: tuple(counts.get(name, 0) for name in names)
        for (_, kind), counts in series.items()
    }


def test_history_of_workers_and_sweepers_outlives_the_jobs(start_worker: StartWorker) -> None:
    def abandon_job() -> None:
        past = timezone.now() - timedelta(minutes=5)
        worker_jobs.breaks.using(max_attempts=1, run_after=past).enqueue()
        assert claim("work", now=past + timedelta(seconds=1))

    abandon_job()
    call_command("belay_sweeper")
    abandon_job()
    isolated_jobs.pays_and_crashes.enqueue()
    assert start_worker("--until-empty").wait() == 0
    expected = {"breaks": (0, 0, 2, 0), "pays_and_crashes": (1, 1, 0, 250_000)}
    assert totals() == expected

    later = timezone.now() + timedelta(days=1)
    assert (
        storage().prune_jobs(RetentionPolicy(dict.fromkeys(("succeeded", "failed"), timedelta(0))), now=later)
        == 3
    )
    if journal := conf.get().journal:
        stop_owner(Path(journal.directory))
        eventually(lambda: not JournalDirectory(Path(journal.directory)).is_locked())
        call_command("belay_journal", "compact")
        Path(journal.directory, "index.sqlite3").unlink()
        call_command("belay_journal", "verify")
    storage().list_jobs(JobFilter(), limit=1)  # This starts a new owner.
    assert totals() == expected
