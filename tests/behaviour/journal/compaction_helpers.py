"""Helpers that ``test_compaction.py`` shares with other test modules."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

from django_belay.contract.state import State
from django_belay.records.cleanup import COMPENSATING
from django_belay.storage.base import NewStep
from django_belay.storage.journal.files.compaction import CompactionReport, compact
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.store.store import JournalStore
from django_belay.storage.journal.store.timestamps import floor_ms
from django_belay.testing.clock import SimClock

HOUR = timedelta(hours=1)
RETENTION: dict[State, timedelta | None] = {"succeeded": HOUR, "failed": HOUR, "cancelled": HOUR}


def run_compaction(
    store: JournalStore, clock: SimClock, throttle: Callable[[int], None] | None = None
) -> CompactionReport:
    return compact(
        store.journal,
        now_ms=floor_ms(clock.now()),
        retention=Retention(unit="hours", amount=1),
        pruner=store.memory,
        throttle=throttle,
    )


def mark_undone(store, clock, job):
    """Let a job's failed children be pruned before it."""
    store.put_step(job.id, NewStep(name=COMPENSATING, value=b"1"), now=clock.now())
