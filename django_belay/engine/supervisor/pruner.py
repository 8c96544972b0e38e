"""Delete data that is past its retention period, one batch at a time (§8.7)."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial

from django_belay.contract.state import State
from django_belay.engine.services import Services
from django_belay.engine.telemetry import sweeper_log
from django_belay.exceptions import Unavailable
from django_belay.records.slices import RATE_TTL

PRUNE_BATCH = 500
NODE_TTL = timedelta(hours=1)


class Pruner:
    """Repeats each kind of deletion until it deletes nothing.

    A short batch doesn't mean that the work is done, because it may have met rows that are kept or locked.
    """

    def __init__(self, services: Services) -> None:
        self._services = services
        self._pending: dict[str, Callable[[], int]] = {}

    def begin(self, now: datetime) -> None:
        """Make the following batches delete what has expired by ``now``."""
        storage, options = self._services.storage, self._services.options
        # Prune succeeded jobs last, because they may be kept only for a failed job that is pruned first.
        states: list[State] = sorted(options.retention, key=lambda state: state == "succeeded")
        self._pending = {
            f"{state} jobs": partial(storage.prune_jobs, {state: period}, now=now, limit=PRUNE_BATCH)
            for state in states
            if (period := options.retention[state]) is not None
        }
        self._pending |= {
            "signals": lambda: storage.prune_signals(older_than=now - options.signal_ttl, limit=PRUNE_BATCH),
            "rate counters": lambda: storage.prune_rate(older_than=now - RATE_TTL),
            "heartbeats": lambda: storage.prune_nodes(older_than=now - NODE_TTL),
            "history": lambda: self._services.rollups.prune(now),
        }

    def prune(self) -> int:
        """Delete one batch of each kind that may have more, and return the number of rows."""
        total = 0
        for name, prune in list(self._pending.items()):
            try:
                count = prune()
            except Unavailable:
                raise
            except Exception:
                sweeper_log.exception(
                    "The sweeper could not prune %s; continuing with its other tasks.", name
                )
                count = 0
            if not count:
                del self._pending[name]
            total += count
        return total
