"""The journal owner's in-memory state, and the conversion of transactions to journal records.

The state built from the journal's records is authoritative, and the indexes are derived from it. All access
requires the journal's lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from typing import Any, Final, Literal, TypeAlias

import orjson

from django_belay.contract.state import TERMINAL, State
from django_belay.exceptions import JournalError, JournalFull
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import MAX_BODY_BYTES, Frame, Operation, encode_body
from django_belay.storage.journal.format.extension import Row as RowRecord
from django_belay.storage.journal.format.limits import MAX_U64
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.format.snapshot import Job as CoreJob
from django_belay.storage.journal.state import finished
from django_belay.storage.journal.state.rows import ExtendedJob, FinishedRow

from . import core, responses, strict
from .ids import IdMap
from .indexes import Indexes
from .row import COLUMNS, Row
from .transaction import Transaction

#: Called under the journal's lock after each change, with the last record's sequence number (0 if none was
#: written), the job rows by ID, and the table rows by table and key. Deleted rows are ``None``. An observer
#: must be fast, must not raise, and must not modify its arguments.
Observer: TypeAlias = Callable[
    [int, Mapping[int, Row | None], Mapping[str, Mapping[str, dict[str, Any] | None]]], None
]

Profile: TypeAlias = Literal["belay", "strict"]

# An operation with a larger body is split across records. The format allows up to 8 MiB per record.
BODY_BYTES: Final = 4 * 2**20
#: No lease expires for this long after an ack found the disk full. Workers retry acks more often than that.
ACK_GRACE_MS: Final = 15_000
_Relation: TypeAlias = tuple[str, Any]
_RELATION_COLUMNS: Final = ("parent_id", "workflow_id")
_FINISHED_STATES: Final[dict[str, State]] = {
    "completed": "succeeded",
    "discarded": "failed",
    "cancelled": "cancelled",
}


class Memory:
    """The journal's state together with the indexes derived from it.

    Args:
        journal: An open journal that this process owns.
        lease_ms: The minimum remaining lease for jobs that were running when the previous owner stopped.
        now_ms: The time at which this owner started.
        profile: With ``strict``, only standard Store-v2 records are written.
    """

    def __init__(self, journal: Journal, *, lease_ms: int, now_ms: int, profile: Profile = "belay") -> None:
        self.journal = journal
        self.profile = profile
        self.state = journal.state
        self.indexes = Indexes()
        self.ids = IdMap()
        self.pruned: set[int] = set()
        #: The IDs of pruned jobs, by the ``(column, value)`` that links them to a parent or workflow.
        self.pruned_by_relation: dict[_Relation, set[int]] = {}
        #: Entries that a running compaction removed from that index. They're restored if it's aborted.
        self._being_compacted: list[tuple[_Relation, int]] = []
        self.observers: list[Observer] = []
        self._recover(now_ms + lease_ms)

    def find(self, job_id: int) -> Row | None:
        """Return a job's full row, or ``None`` if it doesn't exist. Finished jobs are read from disk."""
        row = self.indexes.open.get(job_id)
        if row is not None:
            return row
        key = self.ids.get_key(job_id)
        if key is None or job_id in self.pruned:
            return None
        return self._read(job_id, key)

    def has(self, job_id: int) -> bool:
        """Return whether the job exists and hasn't been pruned."""
        return job_id in self.indexes.open or (
            job_id not in self.pruned and self.ids.get_key(job_id) is not None
        )

    def is_core(self, job_id: int) -> bool:
        """Return whether an existing job is stored entirely in standard Store-v2 records."""
        return self.get_key(job_id) in self.state.jobs

    def get_finished_state(self, job_id: int) -> State | None:
        """Return a finished job's state without reading from disk, or ``None`` if the job was pruned."""
        return None if job_id in self.pruned else self.get_last_state(job_id)

    def get_last_state(self, job_id: int) -> State | None:
        """Return a finished job's state, even if it was pruned, until compaction removes the job."""
        key = self.ids.get_key(job_id)
        if key is None:
            return None
        extended = self.state.extended.get(key)
        if extended is not None:
            state: State = extended.column("state")
            return state
        entry = self.state.jobs[key]
        return _FINISHED_STATES[finished.get_state(entry) if isinstance(entry, bytes) else entry.state]

    def newest_first(self, *, below: int | None = None) -> Iterator[int]:
        """Return job IDs in descending order, optionally only those less than ``below``."""
        ids = self.ids.newest_first() if below is None else self.ids.newest_first(below=below)
        return (job_id for job_id in ids if job_id not in self.pruned)

    def get_indexed_columns(self, job_id: int) -> Row | None:
        """Return a finished job's indexed columns, avoiding a disk read. Other columns may be ``None``."""
        key = self.ids.get_key(job_id)
        if key is None or job_id in self.pruned:
            return None
        entry = self.state.extended.get(key) or self.state.jobs[key]
        if isinstance(entry, FinishedRow) or not isinstance(entry, bytes):
            return self._load_index_row(job_id, key, entry)
        state = _FINISHED_STATES[finished.get_state(entry)]
        if state == "failed":  # Failed jobs are counted per queue, and the queue name is only on disk.
            return self._read(job_id, key)
        return _fill_columns({"id": job_id, "state": state, "finished_at": finished.get_terminal_at(entry)})

    def table(self, name: str) -> Mapping[str, dict[str, Any]]:
        """Return the rows of an extension table, by key."""
        return self.state.tables.setdefault(name, {})

    def _read(self, job_id: int, key: bytes) -> Row:
        extended = self.state.find_row(key)
        if extended is not None:
            return _fill_columns(extended.row)
        job = self.state.find_job(key)
        assert job is not None
        return core.build_row(job_id, job, self._result(key))

    def _result(self, key: bytes) -> ResultRecorded | None:
        entry = self.state.results.get(key)
        return self.journal.recovered.reader.result(entry) if isinstance(entry, int) else entry

    def _recover(self, lease_until: int) -> None:
        """Build the indexes, and extend the leases of running jobs to at least ``lease_until``."""
        recorded = {bytes.fromhex(key): row["number"] for key, row in self.table("ids").items()}
        for key in sorted(chain(self.state.jobs, self.state.extended)):
            number = self.ids.add(key, recorded=recorded)
            entry = self.state.extended.get(key) or self.state.jobs[key]
            row = self._load_index_row(number, key, entry)
            if row is not None:
                if row["state"] == "running":
                    row = row.copy()
                    row["lease_until"] = max(row["lease_until"] or 0, lease_until)
                self.indexes.replace(None, row)
        self.indexes.sort_finished()
        for table in ("steps", "events"):
            for key_text, table_row in self.table(table).items():
                self.indexes.index_table_row(table, key_text, table_row, None)

    def _load_index_row(self, number: int, key: bytes, entry: Any) -> Row | None:
        """Return the row to index for a stored job.

        For a succeeded or cancelled core job, index only its finish time and return ``None``.
        """
        if isinstance(entry, FinishedRow):
            return _fill_columns(entry.columns())
        if isinstance(entry, bytes):
            if finished.get_state(entry) == "discarded":
                return self._read(number, key)
            state = _FINISHED_STATES[finished.get_state(entry)]
            self.indexes.finished[state].extend((finished.get_terminal_at(entry), number))
            return None
        if isinstance(entry, CoreJob):
            return core.build_row(number, entry, self._result(key))
        assert isinstance(entry, ExtendedJob)
        return _fill_columns(entry.row)

    def commit(self, txn: Transaction) -> int:
        """Write a transaction's changes. Return the sequence number to wait for, or 0 if nothing changed.

        Raises:
            JournalError: The records were rejected and the store is unchanged.
        """
        if txn.is_empty:
            return 0
        records = _RecordBuilder(self, txn)
        batch = records.build()
        try:
            sequence = self.journal.submit(batch, is_new_work=txn.is_new_work) if batch else 0
        except JournalFull:
            if txn.name == "ack":
                self.indexes.no_expiry_before = txn.now_ms + ACK_GRACE_MS
            raise
        for job_id, key in txn.keys.items():
            number = self.ids.add(key)
            assert number == job_id
        for job_id, after in txn.rows.items():
            before, key = records.old_rows[job_id], records.keys[job_id]
            stored = self.state.extended.get(key)
            if self.profile == "strict":
                after = txn.rows[job_id] = strict.reload_row(self.state, key, after)
            if isinstance(stored, ExtendedJob):
                after = stored.row  # type: ignore[assignment]  # Share the row to save memory.
            self.indexes.replace(before, after)
        for relation in records.detached:
            self.pruned_by_relation.pop(relation, None)
        for table, rows in txn.tables.items():
            for key_text, row in rows.items():
                self.indexes.index_table_row(table, key_text, row, records.old_tables.get((table, key_text)))
        for observer in self.observers:
            observer(sequence, txn.rows, txn.tables)
        return sequence

    def get_key(self, job_id: int) -> bytes:
        """Return the 16-byte key of an existing job."""
        key = self.ids.get_key(job_id)
        assert key is not None
        return key

    def prune(self, row: Row) -> None:
        """Hide a finished job from all reads. Its records stay on disk until a compaction removes them."""
        self.indexes.replace(row, None)
        self.pruned.add(row["id"])
        self.indexes.steps.pop(row["id"], None)
        self.indexes.events.pop(row["id"], None)
        self._track_pruned(row)
        for observer in self.observers:
            observer(0, {row["id"]: None}, {})

    def _track_pruned(self, row: Row) -> None:
        """Track a pruned job under its parent and workflow for as long as they exist and can be retried."""
        self.pruned_by_relation.pop(("parent_id", row["id"]), None)
        for relation in _get_relations(row):
            name, value = relation
            if self.has(value) if name == "parent_id" else value in self.indexes.workflows:
                self.pruned_by_relation.setdefault(relation, set()).add(row["id"])
            else:
                self.pruned_by_relation.pop(relation, None)

    def try_prune(self, job_id: bytes) -> bool:
        """Return whether compaction may remove a finished job, which requires that it has been pruned.

        Once this returns ``True``, no new record may refer to the job.
        """
        number = self.ids.get_id(job_id)
        if number not in self.pruned:
            return False
        entry = self.state.extended.get(job_id)
        for relation in (
            _get_relations({name: entry.column(name) for name in _RELATION_COLUMNS})
            if entry is not None
            else ()
        ):
            job_ids = self.pruned_by_relation.get(relation, set())
            if number in job_ids:
                job_ids.discard(number)
                self._being_compacted.append((relation, number))
            if not job_ids:
                self.pruned_by_relation.pop(relation, None)
        return True

    def cancel_pruning(self) -> None:
        """Resume tracking the pruned jobs that an aborted compaction was going to remove."""
        for relation, number in self._being_compacted:
            self.pruned_by_relation.setdefault(relation, set()).add(number)
        self._being_compacted.clear()

    def get_job_number(self, job_id: bytes) -> int:
        """Return the integer ID for an existing job's 16-byte key."""
        return self.ids.get_id(job_id)

    def forget(self, job_ids: set[bytes]) -> None:
        """Drop the IDs of the pruned jobs that a compaction has removed."""
        self._being_compacted.clear()
        self.pruned -= self.ids.remove(job_ids)


class _RecordBuilder:
    """Builds the journal records for one transaction."""

    def __init__(self, memory: Memory, txn: Transaction) -> None:
        self._memory = memory
        self._txn = txn
        self._orders = core.OrderCounter(memory.state.next_order)
        self._records: list[Payload] = []
        self._jobs: dict[str, Any] = {}
        self._promoted: dict[int, int] = {}
        self._needs_operation = False
        self.old_rows: dict[int, Row | None] = {}
        #: The parents and workflows whose pruned jobs this transaction detaches.
        self.detached: list[_Relation] = []
        self.keys: dict[int, bytes] = dict(txn.keys)
        self.old_tables: dict[tuple[str, str], dict[str, Any]] = {}

    def build(self) -> list[Payload]:
        """Return the core records and promotions, followed by the extension records.

        Core records get their availability orders first, because orders are validated in record order.
        """
        txn = self._txn
        if self._memory.profile == "strict":
            strict.reject_tables(txn.tables)
        # A transaction that finishes one job and inserts another must survive a power failure as a whole,
        # because no client will resend it. Core records can't be grouped, so use an operation record.
        self._needs_operation = 0 < len(txn.keys) < len(txn.rows) and self._memory.profile != "strict"
        extended: list[Row] = []
        for job_id, row in txn.rows.items():
            if not (
                self._try_core_insert(txn.keys[job_id], row)
                if job_id in txn.keys
                else self._try_core_change(row)
            ):
                extended.append(row)
        for row in extended:
            self._add_extended(row)
        tables = {table: self._table_effects(table, rows) for table, rows in txn.tables.items()}
        self._add_operations(self._jobs, {table: rows for table, rows in tables.items() if rows})
        return self._records

    def _try_core_insert(self, key: bytes, row: Row) -> bool:
        """Try to record a new job as a core job, and return whether that was possible."""
        self.old_rows[row["id"]] = None
        definition = None if self._txn.force_extended else core.build_definition(row)
        if definition is None and self._memory.profile == "strict":
            strict.reject_insertion(row)
        if definition is None:
            return False
        order = self._orders.take() if _is_due(row, self._txn.now_ms) else None
        row["order"] = order
        self._records.append(core.build_inserted(key, row, definition, order))
        return True

    def _try_core_change(self, row: Row) -> bool:
        """Try to record a change with core records. Otherwise promote the job and return ``False``."""
        memory = self._memory
        before = memory.find(row["id"])
        assert before is not None
        self.old_rows[row["id"]] = before
        key = self.keys[row["id"]] = memory.get_key(row["id"])
        job = memory.state.find_job(key)
        if job is None and memory.profile == "strict":
            strict.reject("changing a job that uses features of the 'belay' profile")
        if job is None:
            return False
        events = None
        if not self._needs_operation:
            events = core.build_events(job, before, row, at=self._txn.now_ms, orders=self._orders)
        if events is None and memory.profile == "strict":
            events = strict.build_events(job, before, row, at=self._txn.now_ms, orders=self._orders)
        if events is None:
            body = encode_body({**before, "revision": job.revision})
            self._records.append(RowRecord(job_id=key, row=body))
            self._promoted[row["id"]] = job.revision
            return False
        row["order"] = None
        self._records += events
        return True

    def _add_extended(self, row: Row) -> None:
        """Add an extended job's changed columns to the operation record."""
        job_id, before = row["id"], self.old_rows[row["id"]]
        if before is None:
            row["order"] = self._orders.take() if _is_due(row, self._txn.now_ms) else None
            self._jobs[self._txn.keys[job_id].hex()] = {"revision": 1, "set": dict(row)}
            return
        if row["state"] != "ready":
            row["order"] = None
        elif before["state"] != "ready" or before["ready_at"] != row["ready_at"]:
            row["order"] = self._orders.take() if _is_due(row, self._txn.now_ms) else None
        key = self.keys[job_id]
        revision = self._promoted.get(job_id)
        columns: Mapping[str, Any] = before
        if revision is None:
            stored = self._memory.state.extended[key]
            revision = stored.revision
            if isinstance(stored, ExtendedJob):
                columns = stored.row  # ``before`` may include lease renewals that were never written.
        _check_row_size(row)
        changes = {name: row[name] for name in COLUMNS if row[name] != columns.get(name)}  # type: ignore[literal-required]
        self._jobs[key.hex()] = {"revision": revision + 1, "set": changes}
        if before["state"] in TERMINAL and row["state"] not in TERMINAL:
            self._detach_pruned(row)

    def _detach_pruned(self, row: Row) -> None:
        """Detach the pruned child jobs and workflow members of a job that is being retried.

        Otherwise the next owner would consider them still needed, and they would reappear.
        """
        for relation in (("parent_id", row["id"]), ("workflow_id", row["workflow_id"])):
            for job_id in sorted(self._memory.pruned_by_relation.get(relation, ())):
                key = self._memory.get_key(job_id)
                revision = self._memory.state.extended[key].revision
                effect = self._jobs.setdefault(key.hex(), {"revision": revision + 1, "set": {}})
                effect["set"][relation[0]] = None
            self.detached.append(relation)

    def _table_effects(self, table: str, rows: Mapping[str, dict[str, Any] | None]) -> dict[str, Any]:
        stored = self._memory.table(table)
        effects: dict[str, Any] = {}
        for key, row in rows.items():
            before = stored.get(key)
            if before is not None:
                self.old_tables[table, key] = before
            if row != before:
                effects[key] = row
        return effects

    def _add_operations(self, jobs: dict[str, Any], tables: dict[str, Any]) -> None:
        """Append the operation records, adding begin and commit markers where atomicity requires them."""
        if not jobs and not tables:
            return
        if self._txn.response is not None:
            key, row = self._txn.response
            tables = {**tables, responses.TABLE: {key: row}}
        bodies = list(_split(jobs, tables))
        operations: list[Payload] = [
            Operation(
                at=self._txn.now_ms,
                client=self._txn.client,
                effects=body,
                op=self._txn.name,
                request=self._txn.request,
            )
            for body in bodies
        ]
        if len(operations) == 1 and not (self._records and self._has_core_records()):
            self._records += operations
            return
        name = self._txn.name
        begin, commit = Frame(mark="begin", operation=name), Frame(mark="commit", operation=name)
        self._records = [begin, *self._records, *operations, commit]

    def _has_core_records(self) -> bool:
        """Return whether the batch has core records, which must be committed together with the operation."""
        return any(not isinstance(record, RowRecord) for record in self._records)


def _get_relations(row: Mapping[str, Any]) -> list[_Relation]:
    """Return the ``(column, value)`` pairs that link a job to its parent and workflow."""
    return [(name, row[name]) for name in _RELATION_COLUMNS if row[name] is not None]


def _check_row_size(row: Row) -> None:
    """Reject a row that has grown too large for one record, since compaction couldn't write it."""
    try:
        size = len(orjson.dumps(row))
    except orjson.JSONEncodeError:  # An integer exceeds 64 bits.
        size = MAX_BODY_BYTES
    if size > MAX_BODY_BYTES // 2:  # The record encoding is less than twice the size of orjson's.
        encode_body({**row, "revision": MAX_U64})


def _split(jobs: dict[str, Any], tables: dict[str, Any]) -> Iterator[bytes]:
    """Yield the encoded changes, split into bodies that each fit in one record."""
    effects: dict[str, Any] = {}
    if jobs:
        effects["jobs"] = jobs
    if tables:
        effects["tables"] = tables
    items = [("jobs", key, value) for key, value in jobs.items()]
    items += [(table, key, value) for table, rows in tables.items() for key, value in rows.items()]
    try:
        body = encode_body(effects)
    except JournalError:
        if len(items) == 1:
            raise
        body = b""
    if body and (len(body) <= BODY_BYTES or len(items) == 1):
        yield body
        return
    for half in (items[: len(items) // 2], items[len(items) // 2 :]):
        half_jobs = {key: value for kind, key, value in half if kind == "jobs"}
        half_tables: dict[str, Any] = {}
        for kind, key, value in half:
            if kind != "jobs":
                half_tables.setdefault(kind, {})[key] = value
        yield from _split(half_jobs, half_tables)


def _is_due(row: Row, at: int) -> bool:
    return row["state"] == "ready" and (row["ready_at"] is None or row["ready_at"] <= at)


def _fill_columns(row: Mapping[str, Any]) -> Row:
    """Return a stored row with any missing columns, such as those added later, set to ``None``."""
    if row.keys() >= set(COLUMNS):
        return row  # type: ignore[return-value]
    return {**dict.fromkeys(COLUMNS), **row}  # type: ignore[typeddict-item]
