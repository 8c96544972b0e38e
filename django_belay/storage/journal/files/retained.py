"""Select the records that a compaction keeps, in canonical order.

An undo log provides the state as it was when the compaction started, so writes can continue.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final, Protocol, TypeAlias

from django_belay.contract.state import TERMINAL as TERMINAL_STATES
from django_belay.storage.journal.format.event_v2 import ResultRecorded, encode_event_v2
from django_belay.storage.journal.format.extension import Row, TableRows, encode_body
from django_belay.storage.journal.format.limits import STORED_LIMITS
from django_belay.storage.journal.format.manifest import Retention
from django_belay.storage.journal.format.payloads import encode_payload
from django_belay.storage.journal.format.snapshot import TERMINAL, CoreJob
from django_belay.storage.journal.state.histories import get_prefix
from django_belay.storage.journal.state.schedule import checkpoint
from django_belay.storage.journal.state.store_state import StoreState, UndoLog
from django_belay.storage.journal.state.tables import find_signal_job

_TABLE_BODY_BYTES: Final = 1 << 20

#: A record's type, schema and payload.
BaseRecord: TypeAlias = tuple[int, int, bytes]


class Pruner(Protocol):
    """Lets the storage backend decide which finished jobs a compaction removes."""

    def find_pruned(self, job_id: bytes) -> int | None:
        """Return the integer ID by which table rows refer to a job, or ``None`` if it must be kept."""

    def forget(self, job_id: bytes) -> None:
        """Forget a job that has left the state. Called with the journal lock held."""


@dataclass(slots=True)
class Selection:
    """The records that a compaction keeps. Iterating over them fills ``state.expired``."""

    state: StoreState
    log: UndoLog
    captured_at: int
    retention: Retention
    orders: dict[bytes, int] | None = None
    pruner: Pruner | None = None
    #: Called for each entry that is read, whether or not it is kept.
    on_entry: Callable[[], object] = lambda: None
    expired_count: int = 0

    def records(self) -> Iterator[BaseRecord]:
        """Yield the new base's records: core jobs, extended jobs, schedules, results and tables."""
        yield from self._job_records()
        yield from self._extended_job_records()
        yield from self._schedule_records()
        yield from self._result_records()
        yield from self._table_records()

    def get_revision(self, job_id: bytes) -> int:
        """Return the revision of a core job in the new base, or 0 if the job is not in it."""
        job: CoreJob | None = self.state.entry_at(self.log, "jobs", job_id)
        return 0 if job is None or job_id in self.state.expired else job.revision

    def drop_expired(self) -> Iterator[None]:
        """Remove the expired jobs and their table rows from the state, yielding after each entry."""
        state = self.state
        for job_id in state.expired:
            del state.jobs[job_id], state.results[job_id], state.extended[job_id], state.expired[job_id]
            if self.pruner is not None:
                self.pruner.forget(job_id)
                state.table("ids").pop(job_id.hex(), None)
            yield
        for prefix in state.expired_prefixes:
            state.steps.drop(prefix)
            state.events.drop(prefix)
            state.signals.drop_job(int(prefix.removesuffix("/")))
            del state.expired_prefixes[prefix]
            yield

    def _entries(self, name: str, *, in_memory: bool = False) -> Iterator[tuple[Any, Any]]:
        """Yield a table's keys and values in ascending order."""
        for key in self.state.keys_at(self.log, name, in_memory=in_memory):
            if (entry := self.state.entry_at(self.log, name, key)) is not None:
                yield key, entry
            self.on_entry()

    def _job_records(self) -> Iterator[BaseRecord]:
        for job_id, job in self._entries("jobs"):
            if job.state in TERMINAL and self._expire(job_id):
                continue
            if self.orders is not None and job.availability_order is not None:
                yield encode_payload(replace(job, availability_order=self.orders[job_id]))
            else:
                yield encode_payload(job)

    def _expire(self, job_id: bytes) -> bool:
        """Mark a finished job for removal if it has been pruned, and return whether it was marked."""
        if self.pruner is None or (number := self.pruner.find_pruned(job_id)) is None:
            return False
        self.state.expired_prefixes[f"{number}/"] = b""
        self.state.expired[job_id] = b""
        self.expired_count += 1
        return True

    def _extended_job_records(self) -> Iterator[BaseRecord]:
        parents, workflows = self._find_unfinished()
        for job_id, job in self._entries("extended"):
            # Keep a job that changed during the compaction (such as a child job detached from a retried
            # parent), because the new record needs its row in the base. Check this first, since no
            # later record may refer to an expired job.
            if (
                job.state in TERMINAL_STATES
                and job.row.get("parent_id") not in parents
                and job.row.get("workflow_id") not in workflows
                and ("extended", job_id) not in self.log
                and self._expire(job_id)
            ):
                continue
            row = encode_body({**job.row, "revision": job.revision})
            yield encode_payload(Row(job_id=job_id, row=row))

    def _find_unfinished(self) -> tuple[set[object], set[object]]:
        """Return the IDs of unfinished jobs and workflows, whose child jobs and members must be kept."""
        jobs = self._entries("extended", in_memory=True)
        rows = [job.row for _, job in jobs if job.state not in TERMINAL_STATES]
        return {row.get("id") for row in rows} - {None}, {row.get("workflow_id") for row in rows} - {None}

    def _schedule_records(self) -> Iterator[BaseRecord]:
        for _, schedule in self._entries("schedules"):
            event = checkpoint(schedule)
            yield event.event_type, 2, encode_event_v2(event, STORED_LIMITS)

    def _result_records(self) -> Iterator[BaseRecord]:
        for job_id, payload in self._entries("results"):
            if job_id not in self.state.expired:
                yield ResultRecorded.event_type, 2, payload

    def _table_records(self) -> Iterator[BaseRecord]:
        for table in sorted(self.state.tables):
            pending: list[list[Any]] = []
            size = 0
            for key, row in self._entries(table):
                if self._belongs_to_pruned_job(table, key):
                    continue
                row_size = len(encode_body([key, row]))
                if pending and size + row_size > _TABLE_BODY_BYTES:
                    yield encode_payload(TableRows(table=table, rows=encode_body(pending)))
                    pending, size = [], 0
                pending.append([key, row])
                size += row_size
            if pending:
                yield encode_payload(TableRows(table=table, rows=encode_body(pending)))

    def _belongs_to_pruned_job(self, table: str, key: str) -> bool:
        """Return whether a table row belongs to a job that is being removed."""
        if table == "ids":
            return self.pruner is not None and bytes.fromhex(key) in self.state.expired
        if table == "signals":
            job_id = find_signal_job(key)
            return job_id is not None and f"{job_id}/" in self.state.expired_prefixes
        return table in ("steps", "events") and get_prefix(key) in self.state.expired_prefixes


def renumber_orders(state: StoreState) -> dict[bytes, int] | None:
    """Return new availability orders, starting at 1, for an offline compaction.

    Return None if there are extended jobs, because they share the same counter.
    """
    if state.extended:
        return None
    waiting = [job for job in state.jobs.open.values() if job.state == "available"]
    waiting.sort(
        key=lambda job: (
            job.definition.queue_key.encode(),
            job.eligible_at or 0,
            job.availability_order or 0,
            job.job_id,
        )
    )
    return {job.job_id: number for number, job in enumerate(waiting, start=1)}
