"""The journal owner's state, and the conversion of transactions to journal records.

The state built from the journal's records is authoritative, and the indexes are derived from it. All access
requires the journal's lock.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import count, groupby
from operator import itemgetter
from typing import Any, Final, Literal, TypeAlias

import orjson

from django_belay.contract.state import TERMINAL, State
from django_belay.exceptions import JournalError, JournalFull
from django_belay.storage.journal.files.journal import Journal
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.extension import MAX_BODY_BYTES, Frame, Operation, encode_body
from django_belay.storage.journal.format.extension import Row as RowRecord
from django_belay.storage.journal.format.limits import MAX_U64
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.state.store_state import MAX_JOB_ID
from django_belay.storage.journal.state.tables import find_signal_job

from . import core, responses, strict
from .finished import FinishedJob, FinishedJobs
from .ids import IdMap
from .indexes import Indexes
from .row import COLUMNS, JobChanges, Row, TableChanges, is_due
from .sweep_index import SweepIndex
from .transaction import Transaction

#: Called under the journal's lock after each change, with the last record's sequence number (0 if none was
#: written), the job rows by ID, and the table rows by table and key. Deleted rows are ``None``. An observer
#: must be fast, must not raise, and must not modify its arguments.
Observer: TypeAlias = Callable[[int, JobChanges, TableChanges], None]
Profile: TypeAlias = Literal["belay", "strict"]
# A change in an operation record: the table (``None`` for a job), the key and the new content.
_Effect: TypeAlias = tuple[str | None, str, Any]

# An operation with a larger body is split across records. The format allows up to 8 MiB per record.
BODY_BYTES: Final = 4 * 2**20
#: No lease expires for this long after an ack found the disk full. Workers retry acks more often than that.
ACK_GRACE_MS: Final = 15_000
_COLUMN_SET: Final = frozenset(COLUMNS)


def rate_key(bucket: str, window: int) -> str:
    """Return the table key of a rate limit bucket's counter for one window."""
    return f"{bucket}\0{window}"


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
        self.ids = IdMap()
        self.finished = FinishedJobs(self.state, self.ids)
        self.indexes = Indexes(self.finished)
        self.observers: list[Observer] = []
        #: The number of finished jobs that haven't been pruned.
        self.finished_count = 0
        self._open_keys: dict[int, bytes] = {}
        # For unfinished jobs, these cache the table key of each step name, and the last event's number.
        self._step_keys: dict[int, dict[str, str]] = {}
        self._last_events: dict[int, int] = {}
        # The sorted windows of each rate limit bucket, from the first time that a range of them is read.
        self._rate_windows: dict[str, list[int]] | None = None
        self._recover(now_ms + lease_ms)
        self.sweep_index = SweepIndex(self.state, self.indexes)

    def find(self, job_id: int) -> Row | None:
        """Return a job's full row, or ``None`` if it doesn't exist."""
        row = self.indexes.open.get(job_id)
        if row is not None:
            return row
        job = self.finished.find(job_id)
        return None if job is None or job.is_pruned else self.read(job_id, job.key)

    def get_state(self, job_id: int, *, include_pruned: bool = False) -> State | None:
        """Return a job's state without decoding its row, or ``None`` if it doesn't exist."""
        row = self.indexes.open.get(job_id)
        if row is not None:
            return row["state"]
        job = self.finished.find(job_id)
        return None if job is None or (job.is_pruned and not include_pruned) else job.state

    def has(self, job_id: int) -> bool:
        """Return whether the job exists and hasn't been pruned."""
        return self.get_state(job_id) is not None

    def is_pruned_signal(self, key: str) -> bool:
        """Return whether a signal was pruned with its job. It stays in its table until a compaction."""
        job_id = find_signal_job(key)
        return job_id is not None and not self.has(job_id)

    def is_core(self, job_id: int) -> bool:
        """Return whether an existing job is stored entirely in standard Store-v2 records."""
        return self.get_key(job_id) in self.state.jobs

    def newest_first(self, below: int) -> Iterator[tuple[int, State | None]]:
        """Yield the ID and state of each job with a lower ID, in descending order. A pruned job has no state."""
        return self._add_finished(self._newest_in_memory(below), below)

    def list_ids(self) -> Iterator[int]:
        """Yield the IDs of all jobs in descending order. The iteration may continue without the journal's lock."""
        jobs = self._add_finished(list(self._newest_in_memory(MAX_JOB_ID + 1)), MAX_JOB_ID + 1)
        return (job_id for job_id, state in jobs if state is not None)

    def _newest_in_memory(self, below: int) -> Iterator[int]:
        return merge(
            self.indexes.open_ids.newest_first(below), self.ids.foreign_ids.newest_first(below), reverse=True
        )

    def _add_finished(self, job_ids: Iterable[int], below: int) -> Iterator[tuple[int, State | None]]:
        in_memory = ((job_id, self.get_state(job_id)) for job_id in job_ids)
        jobs = merge(in_memory, self.finished.newest_first(below), key=itemgetter(0), reverse=True)
        return (next(same) for _, same in groupby(jobs, itemgetter(0)))

    def table(self, name: str) -> Mapping[str, dict[str, Any]]:
        """Return the rows of an extension table, by key."""
        return self.state.table(name)

    def list_steps(self, job_id: int) -> list[tuple[str, dict[str, Any]]]:
        """Return the table key and row of each of a job's steps, in no particular order."""
        return self.state.steps.find_rows(job_id) if self.has(job_id) else []

    def get_step_keys(self, job_id: int) -> dict[str, str]:
        """Return the table key of each of a job's steps, by step name."""
        keys = self._step_keys.get(job_id)
        if keys is None:
            keys = {row["name"]: key for key, row in self.list_steps(job_id)}
            if job_id in self.indexes.open:
                self._step_keys[job_id] = keys
        return keys

    def get_last_event(self, job_id: int) -> int:
        """Return the sequence number of a job's last event, or 0 if it has none."""
        last = self._last_events.get(job_id)
        if last is None:
            events = self.state.events.get_history(f"{job_id}/") if self.has(job_id) else {}
            last = max(map(itemgetter("seq"), filter(None, events.values())), default=0)
            if job_id in self.indexes.open:
                self._last_events[job_id] = last
        return last

    def read(self, job_id: int, key: bytes) -> Row:
        """Build an existing job's row from the state."""
        extended = self.state.find_row(key)
        if extended is not None:
            return _fill_columns(extended.row)
        job = self.state.jobs[key]
        return core.build_row(job_id, job, self.state.find_result(key) if job.state == "completed" else None)

    def _recover(self, lease_until: int) -> None:
        """Build the indexes, and extend the leases of running jobs to at least ``lease_until``."""
        state = self.state
        open_keys = sorted([*state.jobs.open, *state.extended.open])
        own_ids = {int.from_bytes(key[:8]) for key in open_keys}
        recorded = {bytes.fromhex(key): row["number"] for key, row in self.table("ids").items()}
        self.ids.load(state.list_job_ids(), recorded, lambda n: n in own_ids or bool(self.finished.find(n)))
        self.finished_count = len(state.jobs) + len(state.extended) - len(open_keys)
        for key in open_keys:
            row = self.read(job_id := self.ids.get_id(key), key)
            if row["state"] == "running":
                row = row.copy()
                row["lease_until"] = max(row["lease_until"] or 0, lease_until)
            self._open_keys[job_id] = key
            self.indexes.replace(None, row)

    def commit(self, txn: Transaction) -> int:
        """Write a transaction's changes. Return the sequence number to wait for, or 0 if nothing changed.

        Raises:
            JournalError: The records were rejected and the store is unchanged.
        """
        if txn.is_empty:
            return 0
        records = _RecordBuilder(self, txn)
        try:
            batch = records.build()
        except JournalError as error:
            if error.kind != "argument":
                raise
            jobs = [key.hex() for key in records.keys.values()] if len(txn.rows) == 1 else []
            raise journal_error(
                error.kind, error.refusal, *error.details, *jobs, path=self.journal.path
            ) from None
        try:
            sequence = self.journal.submit(batch, is_new_work=txn.is_new_work) if batch else 0
        except JournalFull:
            if txn.name == "ack":
                self.indexes.postpone_expiry(txn.now_ms + ACK_GRACE_MS)
            raise
        if txn.keys:
            self.ids.advance(max(txn.keys))
        for job_id, row in txn.rows.items():
            key = records.keys[job_id]
            if self.profile == "strict":
                txn.rows[job_id] = strict.reload_row(self.state, key, row)
            self._index_job(key, records.old_rows[job_id], txn.rows[job_id])
        if txn.tables:
            self._index_histories(txn.tables)
            self._index_rates(txn.tables.get("rate", {}))
        self.sweep_index.update(records.old_rows, txn.rows, txn.tables)
        for observer in self.observers:
            observer(sequence, txn.rows, txn.tables)
        return sequence

    def _index_job(self, key: bytes, before: Row | None, after: Row) -> None:
        job_id = after["id"]
        if before is not None and before["state"] in TERMINAL:
            self.finished_count -= 1
        if after["state"] in TERMINAL:
            self.finished_count += 1
            for cache in (self._open_keys, self._step_keys, self._last_events):
                cache.pop(job_id, None)
        else:
            self._open_keys[job_id] = key
            if stored := self.state.extended.open.get(key):
                after = stored.row  # type: ignore[assignment]  # Share the row to save memory.
        self.indexes.replace(before, after)

    def _index_histories(self, tables: TableChanges) -> None:
        """Add new steps and events to the caches. Transactions never delete them."""
        for key, step in tables.get("steps", {}).items():
            if step is not None and step["job_id"] in self._step_keys:
                self._step_keys[step["job_id"]][step["name"]] = key
        for event in tables.get("events", {}).values():
            if event is not None and (job_id := event["job_id"]) in self._last_events:
                self._last_events[job_id] = max(self._last_events[job_id], event["seq"])

    def _index_rates(self, rows: Mapping[str, object]) -> None:
        if self._rate_windows is None:
            return
        for key, row in rows.items():
            bucket, _, window = key.rpartition("\0")
            windows, start = self._rate_windows.setdefault(bucket, []), int(window)
            windows[bisect_left(windows, start) : bisect_right(windows, start)] = [start] if row else []
            if not windows:
                del self._rate_windows[bucket]

    def read_counts(self, bucket: str, first: int, last: int) -> dict[int, int]:
        """Return a rate limit bucket's committed counts by window, from ``first`` to ``last``."""
        table = self.table("rate")
        if self._rate_windows is None:
            self._rate_windows = {}
            self._index_rates(table)
        windows = self._rate_windows.get(bucket, [])
        found = windows[bisect_left(windows, first) : bisect_right(windows, last)]
        return {window: table[rate_key(bucket, window)]["count"] for window in found}

    def get_key(self, job_id: int) -> bytes:
        """Return the 16-byte key of an existing job."""
        key = self._open_keys.get(job_id)
        if key is None:
            job = self.finished.find(job_id)
            assert job is not None
            key = job.key
        return key

    def prune(self, job: FinishedJob) -> None:
        """Hide a finished job from all reads. Its records stay on disk until a compaction removes them."""
        self.indexes.prune(job)
        self.sweep_index.forget(job.id)
        self.finished_count -= 1
        for observer in self.observers:
            observer(0, {job.id: None}, {})

    def find_pruned(self, job_id: bytes) -> int | None:
        """Return the integer ID for a job's key if the job was pruned, so that compaction may remove it."""
        job = self.finished.find(self.ids.get_id(job_id))
        return job.id if job is not None and job.is_pruned else None

    def forget(self, job_id: bytes) -> None:
        """Drop the key of a pruned job that a compaction has removed."""
        self.ids.forget(job_id)


class _RecordBuilder:
    """Builds the journal records for one transaction."""

    def __init__(self, memory: Memory, txn: Transaction) -> None:
        self._memory = memory
        self._txn = txn
        # Availability orders break ties between jobs that are due at the same time.
        self._orders = count(memory.state.next_order)
        self._records: list[Payload] = []
        self._jobs: dict[str, Any] = {}
        self._promoted: dict[int, int] = {}
        self._needs_operation = False
        self.old_rows: dict[int, Row | None] = {}
        self.keys: dict[int, bytes] = dict(txn.keys)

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
        effects: list[_Effect] = [(None, key, change) for key, change in self._jobs.items()]
        for table, rows in txn.tables.items():
            stored = self._memory.table(table)
            effects += [(table, key, row) for key, row in rows.items() if row != stored.get(key)]
        if effects:
            self._add_operations(effects)
        return self._records

    def _try_core_insert(self, key: bytes, row: Row) -> bool:
        """Try to record a new job as a core job, and return whether that was possible."""
        self.old_rows[row["id"]] = None
        definition = None if self._txn.force_extended else core.build_definition(row)
        if definition is None and self._memory.profile == "strict":
            strict.reject_insertion(row)
        if definition is None:
            return False
        order = next(self._orders) if is_due(row, self._txn.now_ms) else None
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
            row["order"] = next(self._orders) if is_due(row, self._txn.now_ms) else None
            self._jobs[self._txn.keys[job_id].hex()] = {"revision": 1, "set": dict(row)}
            return
        if row["state"] not in ("ready", "paused"):  # A frozen job keeps its place.
            row["order"] = None
        elif before["state"] not in ("ready", "paused") or before["ready_at"] != row["ready_at"]:
            row["order"] = next(self._orders) if is_due(row, self._txn.now_ms) else None
        key = self.keys[job_id]
        revision = self._promoted.get(job_id)
        columns: Mapping[str, Any] = before
        if revision is None:
            stored = self._memory.state.extended[key]
            # ``before`` may include lease renewals that were never written.
            revision, columns = stored.revision, stored.row
        _check_row_size(row)
        changes = {name: row[name] for name in COLUMNS if row[name] != columns.get(name)}  # type: ignore[literal-required]
        self._jobs[key.hex()] = {"revision": revision + 1, "set": changes}
        if before["state"] in TERMINAL and row["state"] not in TERMINAL:
            self._detach_pruned(row)

    def _detach_pruned(self, row: Row) -> None:
        """Detach the pruned child jobs and workflow members of a job that is being retried.

        Otherwise the next owner would consider them still needed, and they would reappear.
        """
        state, finished, workflow_id = self._memory.state, self._memory.finished, row["workflow_id"]
        members = [] if workflow_id is None else finished.list_members(workflow_id, pruned=True)
        links = [(job_id, "parent_id") for job_id in finished.list_children(row["id"], pruned=True)]
        for job_id, column in (*links, *((member[0], "workflow_id") for member in members)):
            key = self._memory.get_key(job_id)
            if key not in state.expired:
                revision = state.extended[key].revision
                self._jobs.setdefault(key.hex(), {"revision": revision + 1, "set": {}})["set"][column] = None

    def _add_operations(self, effects: list[_Effect]) -> None:
        """Append the operation records, adding begin and commit markers where atomicity requires them."""
        if self._txn.response is not None:
            effects = [*effects, (responses.TABLE, *self._txn.response)]
        operations: list[Payload] = [
            Operation(
                at=self._txn.now_ms,
                client=self._txn.client,
                effects=body,
                op=self._txn.name,
                request=self._txn.request,
            )
            for body in _split(effects)
        ]
        # Core records must be committed together with the operation.
        if len(operations) == 1 and all(isinstance(record, RowRecord) for record in self._records):
            self._records += operations
            return
        name = self._txn.name
        begin, commit = Frame(mark="begin", operation=name), Frame(mark="commit", operation=name)
        self._records = [begin, *self._records, *operations, commit]


def _check_row_size(row: Row) -> None:
    """Reject a row that has grown too large for one record, since compaction couldn't write it."""
    try:
        size = len(orjson.dumps(row))
    except orjson.JSONEncodeError:  # An integer exceeds 64 bits.
        size = MAX_BODY_BYTES
    if size > MAX_BODY_BYTES // 2:  # The record encoding is less than twice the size of orjson's.
        encode_body({**row, "revision": MAX_U64})


def _split(effects: Sequence[_Effect]) -> Iterator[bytes]:
    """Yield the encoded changes, split into bodies that each fit in one record."""
    content: dict[str, Any] = {}
    for table, key, value in effects:
        if table is None:
            content.setdefault("jobs", {})[key] = value
        else:
            content.setdefault("tables", {}).setdefault(table, {})[key] = value
    try:
        body = encode_body(content)
    except JournalError:
        if len(effects) == 1:
            raise
        body = b""
    if body and (len(body) <= BODY_BYTES or len(effects) == 1):
        yield body
    else:
        yield from _split(effects[: len(effects) // 2])
        yield from _split(effects[len(effects) // 2 :])


def _fill_columns(row: Mapping[str, Any]) -> Row:
    """Return a stored row with any missing columns, such as those added later, set to ``None``."""
    if row.keys() >= _COLUMN_SET:
        return row  # type: ignore[return-value]
    return {**dict.fromkeys(COLUMNS), **row}  # type: ignore[typeddict-item]
