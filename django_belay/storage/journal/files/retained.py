"""Select the records that a compaction keeps, in canonical order.

A change log provides the state as it was when the compaction started, so writes can continue. The state
is not copied, and only one list of keys is held at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Final, NamedTuple, Protocol

from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v2 import encode_event_v2
from django_belay.storage.journal.format.extension import Row, TableRows, encode_body
from django_belay.storage.journal.format.limits import MAX_TIME, STORED_LIMITS
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.format.payloads import encode_payload
from django_belay.storage.journal.format.snapshot import TERMINAL, Job
from django_belay.storage.journal.state import finished
from django_belay.storage.journal.state.rows import TERMINAL as TERMINAL_STATES
from django_belay.storage.journal.state.rows import ExtendedJob, FinishedRow
from django_belay.storage.journal.state.schedule import Schedule, checkpoint
from django_belay.storage.journal.state.store_state import StoreState, UndoLog

from .reader import SegmentReader

_TABLE_BODY_BYTES: Final = 1 << 20
# Rows in these tables are deleted together with their job.
_PER_JOB_TABLES: Final = frozenset({"steps", "events"})


class Pruner(Protocol):
    """Hooks that let the storage backend keep expired jobs and update its indexes during compaction."""

    def try_prune(self, job_id: bytes) -> bool:
        """Return whether a finished job can be removed. If so, no later record may refer to it."""

    def cancel_pruning(self) -> None:
        """Keep all jobs because the compaction was aborted. Called with the journal lock held."""

    def get_job_number(self, job_id: bytes) -> int:
        """Return the integer ID by which table rows refer to the job."""

    def forget(self, job_ids: set[bytes]) -> None:
        """Drop jobs from the indexes after they leave the state. Called with the journal lock held."""


class BaseRecord(NamedTuple):
    """An encoded record for the new base, with the state table and key that it came from."""

    record_type: int
    payload_schema: int
    payload: bytes
    table: str
    key: Any


@dataclass(slots=True)
class Selection:
    """The records that a compaction keeps. Iterating over them fills ``expired`` and ``dropped``."""

    state: StoreState
    log: UndoLog
    reader: SegmentReader
    captured_at: int
    retention: Retention
    orders: dict[bytes, int] | None = None
    pruner: Pruner | None = None
    expired: set[bytes] = field(default_factory=set)
    expired_extended: set[bytes] = field(default_factory=set)
    dropped: list[tuple[str, str]] = field(default_factory=list)

    def records(self) -> Iterator[BaseRecord]:
        """Yield the new base's records: core jobs, extended jobs, schedules, results and tables."""
        yield from self._job_records()
        yield from self._extended_job_records()
        yield from self._schedule_records()
        yield from self._result_records()
        yield from self._table_records()

    def _keys(self, name: str) -> Iterator[Any]:
        """Iterate over a table's distinct keys in ascending order."""
        return (key for key, _ in groupby(self.state.keys_at(self.log, name)))

    def _job_records(self) -> Iterator[BaseRecord]:
        for job_id in self._keys("jobs"):
            entry = self.state.entry_at(self.log, "jobs", job_id)
            if entry is None:
                continue
            if self._is_expired(entry) and self._try_prune(job_id):
                self.expired.add(job_id)
                continue
            if isinstance(entry, bytes):
                entry = finished.unpack(job_id, entry, self.reader.definition)
            if self.orders is not None and entry.availability_order is not None:
                entry = replace(entry, availability_order=self.orders[job_id])
            yield BaseRecord(*encode_payload(entry), "jobs", job_id)

    def _is_expired(self, entry: Job | bytes) -> bool:
        if isinstance(entry, bytes):
            return self._is_past_retention(finished.get_terminal_at(entry))
        return entry.state in TERMINAL and self._is_past_retention(entry.terminal_at)

    def _try_prune(self, job_id: bytes) -> bool:
        return self.pruner is None or self.pruner.try_prune(job_id)

    def _is_past_retention(self, terminal_at: object) -> bool:
        duration = self.retention.milliseconds
        if duration is None:
            return False
        if type(terminal_at) is not int or not 0 <= terminal_at <= MAX_TIME:
            raise journal_error("invalid_payload", "retention_timestamp_unavailable")
        return self.captured_at >= duration and terminal_at <= self.captured_at - duration

    def _extended_job_records(self) -> Iterator[BaseRecord]:
        parents, workflows = self._find_unfinished()
        for job_id in self._keys("extended"):
            entry = self.state.entry_at(self.log, "extended", job_id)
            if entry is None:
                continue
            # Keep a job that changed during the compaction (such as a child job detached from a retried
            # parent), because the new record needs its row in the base. Check this before calling the
            # pruner, since no later record may refer to a pruned job.
            if (
                self._is_row_expired(entry, parents, workflows)
                and ("extended", job_id) not in self.log
                and self._try_prune(job_id)
            ):
                self.expired_extended.add(job_id)
                continue
            job = self.state.load_full_row(job_id, entry)
            row = encode_body({**job.row, "revision": job.revision})
            yield BaseRecord(*encode_payload(Row(job_id=job_id, row=row)), "extended", job_id)

    def _find_unfinished(self) -> tuple[set[object], set[object]]:
        """Return the IDs of unfinished jobs and workflows, whose child jobs and members must be kept."""
        parents: set[object] = set()
        workflows: set[object] = set()
        for job_id in self._keys("extended"):
            entry = self.state.entry_at(self.log, "extended", job_id)
            if entry is not None and entry.column("state") not in TERMINAL_STATES:
                parents.add(entry.column("id"))
                workflows.add(entry.column("workflow_id"))
        return parents, workflows

    def _is_row_expired(
        self, entry: ExtendedJob | FinishedRow, parents: set[object], workflows: set[object]
    ) -> bool:
        if entry.column("state") not in TERMINAL_STATES or not self._is_past_retention(
            entry.column("finished_at")
        ):
            return False
        parent, workflow = entry.column("parent_id"), entry.column("workflow_id")
        needed = (parent is not None and parent in parents) or (
            workflow is not None and workflow in workflows
        )
        return not needed

    def _schedule_records(self) -> Iterator[BaseRecord]:
        names = self._keys("schedules")
        for name in sorted(names, key=str.encode):
            entry: Schedule | None = self.state.entry_at(self.log, "schedules", name)
            if entry is not None:
                event = checkpoint(entry)
                yield BaseRecord(
                    event.event_type, 2, encode_event_v2(event, STORED_LIMITS), "schedules", name
                )

    def _result_records(self) -> Iterator[BaseRecord]:
        for job_id in self._keys("results"):
            entry = self.state.entry_at(self.log, "results", job_id)
            if entry is None or job_id in self.expired:
                continue
            item = self.reader.result(entry) if isinstance(entry, int) else entry
            yield BaseRecord(10, 2, encode_event_v2(item, STORED_LIMITS), "results", job_id)

    def _table_records(self) -> Iterator[BaseRecord]:
        pruned = self._get_pruned_numbers()
        for table in sorted(self.state.tables):
            pending: list[list[Any]] = []
            size = 0
            for key in self._keys(f"tables.{table}"):
                row = self.state.entry_at(self.log, f"tables.{table}", key)
                if row is None:
                    continue
                if self._belongs_to_pruned_job(table, key, row, pruned):
                    self.dropped.append((table, key))
                    continue
                row_size = len(encode_body([key, row]))
                if pending and size + row_size > _TABLE_BODY_BYTES:
                    yield _table_record(table, pending)
                    pending, size = [], 0
                pending.append([key, row])
                size += row_size
            if pending:
                yield _table_record(table, pending)

    def _get_pruned_numbers(self) -> set[int]:
        if self.pruner is None:
            return set()
        return {self.pruner.get_job_number(job_id) for job_id in (*self.expired, *self.expired_extended)}

    def _belongs_to_pruned_job(self, table: str, key: str, row: dict[str, Any], pruned: set[int]) -> bool:
        """Return whether a table row belongs to a job that is being removed."""
        if self.pruner is None:
            return False
        if table == "ids":
            job_id = bytes.fromhex(key)
            return job_id in self.expired or job_id in self.expired_extended
        return table in _PER_JOB_TABLES and row.get("job_id") in pruned


def renumber_orders(state: StoreState) -> dict[bytes, int] | None:
    """Return new availability orders, starting at 1, for an offline compaction.

    Return None if there are extended jobs, because they share the same counter.
    """
    if state.extended:
        return None
    waiting = [job for job in state.jobs.values() if isinstance(job, Job) and job.state == "available"]
    waiting.sort(
        key=lambda job: (
            job.definition.queue_key.encode(),
            job.eligible_at or 0,
            job.availability_order or 0,
            job.job_id,
        )
    )
    return {job.job_id: number for number, job in enumerate(waiting, start=1)}


def _table_record(table: str, rows: list[list[Any]]) -> BaseRecord:
    return BaseRecord(
        *encode_payload(TableRows(table=table, rows=encode_body(rows))), f"tables.{table}", None
    )
