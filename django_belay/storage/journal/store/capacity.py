"""Store-v2's resource budgets, ``max_state_bytes`` and ``max_history_bytes``.

The budgets only reject new work. They never prevent a store from opening or an accepted job from finishing,
because finishing jobs is how a store gets back within them.
"""

from collections.abc import Mapping
from typing import Final

import orjson

from django_belay.contract.state import TERMINAL
from django_belay.exceptions import JournalFull
from django_belay.storage.journal.files.disk import entry_stat
from django_belay.storage.journal.format.segment import segment_name

from .memory import Memory
from .row import Row
from .transaction import Transaction

#: The estimated size of a job, excluding its input and metadata.
JOB_BYTES: Final = 2048

_DESCRIPTIONS: Final = {
    "max_state_bytes": ("unfinished jobs", "Run or cancel some jobs"),
    "max_history_bytes": ("segment files", "Compact the journal once its finished jobs have expired"),
}


class Capacity:
    """Checks new jobs against the budgets. ``None`` means unlimited. All access requires the journal's lock."""

    def __init__(self, memory: Memory, *, max_state_bytes: int | None, max_history_bytes: int | None) -> None:
        self.max_state_bytes = max_state_bytes
        self.max_history_bytes = max_history_bytes
        self._journal = memory.journal
        self._job_sizes: dict[int, int] = {}
        self._state_bytes = 0
        self._sealed_bytes = 0
        self._active_segment: tuple[int, int] | None = None
        if max_state_bytes is not None:
            self._track(memory.indexes.open)
            memory.observers.append(lambda sequence, rows, tables: self._track(rows))

    def check_inserts(self, txn: Transaction) -> None:
        """Raise ``JournalFull`` if a transaction's new jobs exceed a budget.

        Child jobs are exempt, because their parent can't finish without them.
        """
        rows = [row for job_id in txn.keys if (row := txn.rows[job_id])["parent_id"] is None]
        txn.is_new_work = bool(rows)
        if self.max_state_bytes is not None or self.max_history_bytes is not None:
            self.check(sum(map(_estimate_size, rows)))

    def check(self, size: int) -> None:
        """Raise ``JournalFull`` if new jobs with a total size of ``size`` bytes exceed a budget or the disk."""
        if size:
            for option, usage in self.get_usage().items():
                self._check_budget(option, usage["limit"], usage["used"], size)
            self._journal.check_space(size)

    def get_usage(self) -> dict[str, dict[str, int]]:
        """Return the bytes used and allowed for each budget that is set."""
        usage = {}
        if self.max_state_bytes is not None:
            usage["max_state_bytes"] = {"used": self._state_bytes, "limit": self.max_state_bytes}
        if self.max_history_bytes is not None:
            usage["max_history_bytes"] = {"used": self._measure_history(), "limit": self.max_history_bytes}
        return usage

    def _check_budget(self, option: str, limit: int, used: int, size: int) -> None:
        if used + size <= limit:
            return
        subject, advice = _DESCRIPTIONS[option]
        if size > limit:
            advice = "Enqueue fewer or smaller jobs"
        raise JournalFull(
            f"The journal at {self._journal.path} has no room for new jobs: {subject} use {used:,} bytes, "
            f"another {size:,} are needed, and {option} is {limit:,}. {advice}, or increase {option} in "
            'BELAY["STORAGE"]["OPTIONS"] and restart the journal owner.',
            refusal=option,
            kind="resource_limit",
            details=(used, size, limit),
            path=self._journal.path,
        )

    def _track(self, rows: Mapping[int, Row | None]) -> None:
        for job_id, row in rows.items():
            if row is None or row["state"] in TERMINAL:
                self._state_bytes -= self._job_sizes.pop(job_id, 0)
            elif job_id not in self._job_sizes:
                size = self._job_sizes[job_id] = _estimate_size(row)
                self._state_bytes += size

    def _measure_history(self) -> int:
        """Return the size of the segments, including queued records. The sealed size is cached."""
        journal = self._journal
        written, planned = journal.tail.written, journal.tail.planned
        active_segment = (journal.generation, written.segment_id)
        if active_segment != self._active_segment:
            segments = journal.recovered.generation.segments
            sealed = (entry_stat(segments, segment_name(n)) for n in range(1, written.segment_id))
            self._sealed_bytes = sum(info.st_size for info in sealed if info is not None)
            self._active_segment = active_segment
        pending_rotations = planned.segment_id - written.segment_id
        return self._sealed_bytes + pending_rotations * journal.options.rotation_target_bytes + planned.size


def _estimate_size(row: Row) -> int:
    return JOB_BYTES + len(orjson.dumps(row["input"])) + len(orjson.dumps(row["meta"]))
