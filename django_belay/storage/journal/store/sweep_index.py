"""The candidates for a sweep's tasks. A sweep blocks other requests, so it must not read every job."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import Any, Final

from django_belay.records.reserved import INBOX_SCOPE
from django_belay.storage.journal.state.store_state import StoreState

from .indexes import RETRIABLE, Indexes
from .row import JobChanges, TableChanges
from .transitions import signal_key

#: How many awaiting jobs one sweep checks for a missed wake-up.
WAITS_PER_SWEEP: Final = 200
_MESSAGES: Final = signal_key(INBOX_SCOPE, "")


class SweepIndex:
    """The jobs and messages that a sweep has to examine.

    Attributes:
        aborted: The finish time of each failed or cancelled job that may need a cleanup, by ID. A search removes
            the jobs that need none, and any change to a job or its steps adds it again.
        starting: The address of each unread message that can still start a job, by table key.
    """

    def __init__(self, state: StoreState, indexes: Indexes) -> None:
        self._indexes = indexes
        self._last_wait = 0
        self.aborted = {
            job.id: job.finished_at
            for name in RETRIABLE
            for job in indexes.finished.oldest_first(name, until_ms=2**63 - 1)
        }
        self.starting: dict[str, str] = {}
        for key in state.signals.list_keys(INBOX_SCOPE):
            self._index_signal(key, state.signals.get(key))

    def update(self, rows: JobChanges, tables: TableChanges) -> None:
        """Update the candidates after a commit."""
        for job_id, row in rows.items():
            if row is not None and row["state"] in RETRIABLE:
                self.aborted[job_id] = row["finished_at"] or 0
        for step in tables.get("steps", {}).values():
            if step is not None and step["job_id"] not in self._indexes.open and step["job_id"] not in rows:
                job = self._indexes.finished.find(step["job_id"])
                if job is not None and job.state in RETRIABLE:
                    self.aborted[job.id] = job.finished_at or 0
        for key, signal in tables.get("signals", {}).items():
            self._index_signal(key, signal)

    def _index_signal(self, key: str, row: Mapping[str, Any] | None) -> None:
        match row:
            case {"payload": {"address": str(address), "start": dict()}} if key.startswith(_MESSAGES):
                self.starting[key] = address
            case _:
                self.starting.pop(key, None)

    def take_next_waits(self, waiting: Iterable[int]) -> set[int]:
        """Return the next batch of awaiting jobs, starting after the previous batch."""
        job_ids = sorted(waiting)
        start = bisect_right(job_ids, self._last_wait)
        batch = (job_ids[start:] + job_ids[:start])[:WAITS_PER_SWEEP]
        self._last_wait = batch[-1] if batch else 0
        return set(batch)
