"""Compact a journal that has no storage backend to prune its jobs."""

from __future__ import annotations

from typing import Any

from django_belay.storage.journal.files.compaction import CompactionReport, compact
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.state.store_state import StoreState, derive_id


class AgePruner:
    """Prunes the jobs that had finished by ``until_ms``."""

    def __init__(self, state: StoreState, until_ms: int) -> None:
        times = {key: job.terminal_at for key, job in state.jobs.items()}
        times |= {key: job.row.get("finished_at") for key, job in state.extended.items()}
        self._pruned = {key for key, at in times.items() if at is not None and at <= until_ms}

    def find_pruned(self, job_id: bytes) -> int | None:
        return derive_id(job_id) if job_id in self._pruned else None

    def forget(self, job_id: bytes) -> None:
        self._pruned.remove(job_id)


def compact_by_age(
    journal: Journal, *, now_ms: int, retention: Retention, **options: Any
) -> CompactionReport:
    """Compact a journal without the jobs that finished at least ``retention`` ago."""
    period = retention.milliseconds
    with journal.lock:
        pruner = None if period is None else AgePruner(journal.state, now_ms - period)
    return compact(journal, now_ms=now_ms, retention=retention, pruner=pruner, **options)
