"""The contents of a journal, updated one record at a time."""

from collections import Counter
from collections.abc import Iterator, MutableMapping
from dataclasses import replace
from heapq import merge
from itertools import groupby
from typing import Any, Final, TypeAlias

from django_belay.storage.journal.format import event_v1
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v1 import Inserted, JobEvent
from django_belay.storage.journal.format.event_v2 import ResultRecorded, decode_event_v2, encode_event_v2
from django_belay.storage.journal.format.extension import TABLES, Frame, Operation, Row, TableRows
from django_belay.storage.journal.format.limits import STORED_LIMITS
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.format.snapshot import CoreJob

from . import rows
from .histories import HistoryTable
from .projection import PAGE, Projection, Table
from .schedule import Schedule, ScheduleEvent, advance, is_standard
from .tables import (
    FINISHED_STATES,
    ExtendedJobTable,
    JobTable,
    SignalTable,
    make_byte_table,
    make_core_jobs,
)
from .transition import check_revision, insert, transition

#: The original value of each changed entry, by table name and key. It is ``None`` for a new entry.
UndoLog: TypeAlias = dict[tuple[str, Any], Any]
_MUTATIONS: Final = frozenset(event_v1.CLASSES.values())
MAX_JOB_ID: Final = 2**53 - 1


def derive_id(key: bytes) -> int:
    """Return the integer ID that a job's 16-byte key stands for, unless another job already has it."""
    return int.from_bytes(key[:8]) & MAX_JOB_ID


class StoreState:
    """The jobs, results, schedules and tables of a journal, rebuilt by recovery and updated by its owner.

    Finished jobs, results, steps, events and signals are kept in the projection, and the rest in memory. This
    class is not thread-safe unless a method says otherwise.
    """

    def __init__(self, projection: Projection | None = None) -> None:
        self.projection = projection = projection or Projection()
        self.jobs = make_core_jobs(projection)
        self.extended = ExtendedJobTable(projection)
        #: The payloads of the core jobs' result records.
        self.results = make_byte_table(projection, "results")
        self._open_ids: set[int] = set()
        self.jobs.on_move = self.extended.on_move = self._move_histories
        self.steps = HistoryTable(projection, "steps", self._open_ids)
        self.events = HistoryTable(projection, "events", self._open_ids)
        self.signals = SignalTable(projection)
        self.tables: dict[str, MutableMapping[str, dict[str, Any]]] = {
            "steps": self.steps,
            "events": self.events,
            "signals": self.signals,
        }
        self.schedules: dict[str, Schedule] = {}
        #: Whether any schedule record was in a form that only django-belay can read.
        self.has_nonstandard_schedules = False
        #: The jobs that the running compaction removes. No record may refer to them.
        self.expired = make_byte_table(projection, "expired")
        #: The prefixes of the keys of their steps and events.
        self.expired_prefixes = make_byte_table(projection, "expired_prefixes")
        self.next_order = 1
        self.open_frame: str | None = None
        self._buffered: list[tuple[Payload, bytes | None]] = []
        self._undo_logs: list[UndoLog] = []
        self._orders: set[int] = set()
        self._last_keys: dict[str, Any] = {}
        self._completed: dict[bytes, int] = {}

    def _move_histories(self, job_id: bytes, is_open: bool) -> None:
        """Keep a job's steps and events in memory only while it is unfinished."""
        number = derive_id(job_id)
        if is_open:
            self._open_ids.add(number)
            return
        self._open_ids.discard(number)
        for table in (self.steps, self.events):
            if table.loaded:
                table.unload(f"{number}/")

    def find_job(self, job_id: bytes) -> CoreJob | None:
        """Return a core job, or ``None`` if there is none."""
        job: CoreJob | None = self.jobs.get(job_id)
        return job

    def find_row(self, job_id: bytes) -> rows.ExtendedJob | None:
        """Return an extended job, or ``None`` if there is none."""
        job: rows.ExtendedJob | None = self.extended.get(job_id)
        return job

    def find_result(self, job_id: bytes) -> ResultRecorded | None:
        """Return a core job's result, or ``None`` if it has none."""
        payload = self.results.get(job_id)
        event = payload and decode_event_v2(ResultRecorded.event_type, 2, payload, STORED_LIMITS)
        return event if isinstance(event, ResultRecorded) else None

    def list_job_ids(self, start: bytes = b"") -> Iterator[bytes]:
        """Yield the IDs of all core and extended jobs in ascending order, from ``start`` on."""
        open_ids = sorted(key for key in (*self.jobs.open, *self.extended.open) if key >= start)
        return merge(open_ids, self.jobs.scan(start), self.extended.scan(start))

    def count_states(self) -> dict[str, int]:
        """Return the number of core jobs in each state."""
        counts = Counter(job.state for job in self.jobs.open.values())
        finished = dict(self.projection.query("count_core_states"))
        counts.update({name: finished[state] for name, state in FINISHED_STATES.items() if state in finished})
        return dict(sorted(counts.items()))

    def apply_base(self, item: Payload, payload: bytes | None = None, sequence: int = 0) -> None:
        """Apply a record from the base, the snapshot written by the last compaction."""
        if isinstance(item, CoreJob):
            self._restore_job(item)
        elif isinstance(item, ResultRecorded):
            self._restore_result(item, payload)
        elif isinstance(item, ScheduleEvent):
            self._change_schedule(item, sequence)
        elif isinstance(item, Row):
            self._restore_row(item)
        elif isinstance(item, TableRows):
            self._restore_table(item)
        else:
            raise journal_error("unsupported_semantics", "record_profile", type(item).__name__)

    def finish_base(self, availability_frontier: int | None) -> None:
        """Finish loading the base snapshot, and advance ``next_order`` past every value used so far."""
        self.next_order = max([self.next_order, (availability_frontier or 0) + 1])
        self._orders.clear()
        self._last_keys.clear()
        self._completed.clear()

    def _restore_job(self, job: CoreJob) -> None:
        self._check_ascending("jobs", job.job_id)
        if self.extended.get(job.job_id):
            raise journal_error("consumer_rejected", "duplicate_snapshot", job.job_id.hex())
        order = job.availability_order
        if order is not None:
            self._reserve_order(order)
        self.jobs[job.job_id] = job

    def _restore_row(self, item: Row) -> None:
        job = rows.read_row(item)
        self._check_ascending("extended", job.job_id)
        if self.jobs.get(job.job_id):
            raise journal_error("consumer_rejected", "duplicate_snapshot", job.job_id.hex())
        self._put_row(job)

    def _restore_result(self, item: ResultRecorded, payload: bytes | None) -> None:
        # Results are in the same order as their jobs, so one query serves to validate many.
        if item.job_id not in self._completed:
            self._completed = dict(self.projection.query("completed_revisions", item.job_id, PAGE))
        if payload and self._completed.get(item.job_id) == item.expected_revision:
            self.results[item.job_id] = payload
        else:
            self._record_result(item, payload)

    def _restore_table(self, item: TableRows) -> None:
        table, new_rows = self.table(item.table), rows.read_table(item)
        self._check_ascending("tables", (item.table, min(new_rows)))
        self._last_keys["tables"] = (item.table, max(new_rows))
        (table.put_rows if isinstance(table, HistoryTable) else table.update)(new_rows)

    def _reserve_order(self, order: int) -> None:
        if order in self._orders:
            raise journal_error("consumer_rejected", "duplicate_availability_order", order)
        self._orders.add(order)
        self.next_order = max(self.next_order, order + 1)

    def _check_ascending(self, kind: str, key: Any) -> None:
        previous = self._last_keys.get(kind)
        if previous is not None and key <= previous:
            reason = "duplicate_snapshot" if key == previous else "snapshot_order"
            raise journal_error("consumer_rejected", reason, kind)
        self._last_keys[kind] = key

    def apply(self, item: Payload, payload: bytes | None = None, sequence: int = 0) -> None:
        """Apply a record appended after the base snapshot. A rejected record leaves the state unchanged.

        Records inside an open frame (an atomic group) are buffered, then validated when the frame commits.

        Args:
            payload: The record's encoded form, which saves encoding it again.
        """
        if type(item) is Frame:
            self._apply_frame(item)
        elif self.open_frame is not None:
            self._buffered.append((item, payload))
        else:
            self._apply(item, payload, sequence)

    def apply_atomically(self, items: list[tuple[Payload, bytes | None]]) -> None:
        """Apply several records atomically, rolling all of them back if any is rejected."""
        log: UndoLog = {}
        frame, buffered, order = self.open_frame, list(self._buffered), self.next_order
        self._undo_logs.append(log)
        try:
            for item, payload in items:
                self.apply(item, payload)
        except BaseException:
            for (name, key), before in list(log.items()):
                self._put(name, key, before)
            self.open_frame, self._buffered, self.next_order = frame, buffered, order
            raise
        finally:
            self._undo_logs.pop()

    def _apply_frame(self, item: Frame) -> None:
        if item.mark == "begin":
            if self.open_frame is not None:
                raise journal_error("consumer_rejected", "invalid_transition", "frame already open")
            self.open_frame = item.operation
            return
        if self.open_frame != item.operation:
            raise journal_error("consumer_rejected", "invalid_transition", "no such frame", item.operation)
        buffered = self._buffered
        self.open_frame, self._buffered = None, []
        if item.mark == "commit":
            try:
                self.apply_atomically(buffered)
            except BaseException:  # A rejected commit is not written, so the frame is still open on disk.
                self.open_frame, self._buffered = item.operation, buffered
                raise

    def _apply(self, item: Payload, payload: bytes | None, sequence: int) -> None:
        kind = type(item)
        if kind is Inserted:
            self._insert(item)  # type: ignore[arg-type]
        elif kind in _MUTATIONS:
            self._mutate(item)  # type: ignore[arg-type]
        elif isinstance(item, ResultRecorded):
            self._record_result(item, payload)
        elif isinstance(item, ScheduleEvent):
            self._change_schedule(item, sequence)
        elif isinstance(item, Operation):
            self._apply_operation(item)
        elif isinstance(item, Row):
            self._promote(item)
        else:
            raise journal_error("unsupported_semantics", "record_profile", kind.__name__)

    def _change_schedule(self, event: ScheduleEvent, sequence: int) -> None:
        previous = self.schedules.get(event.schedule_id)
        self._put("schedules", event.schedule_id, advance(previous, event, sequence, self._is_active))
        self.has_nonstandard_schedules |= not is_standard(previous, event)

    def _is_active(self, hex_id: str) -> bool:
        return bytes.fromhex(hex_id) in self.jobs.open

    def _insert(self, event: Inserted) -> None:
        if self.jobs.get(event.job_id) or self.extended.get(event.job_id):
            raise journal_error("consumer_rejected", "duplicate_insert", event.job_id.hex())
        order = event.availability_order
        if order is not None:
            self._check_order(order)
        self._put_job(insert(event))
        if order is not None:
            self.next_order += 1

    def _mutate(self, event: JobEvent) -> None:
        job = self._get_job(event.job_id)
        check_revision(job, event)
        order: int | None = getattr(event, "availability_order", None)
        if order is not None:
            self._check_order(order)
        self._put_job(transition(job, event))
        if order is not None:
            self.next_order += 1

    def _put_job(self, job: CoreJob) -> None:
        if self._undo_logs:
            self._put("jobs", job.job_id, job)
        else:  # A shortcut for recovery, which stores each job several times.
            self.jobs[job.job_id] = job

    def _check_order(self, order: int) -> None:
        if order != self.next_order:
            raise journal_error("consumer_rejected", "availability_order_conflict", self.next_order, order)

    def _get_job(self, job_id: bytes) -> CoreJob:
        job: CoreJob | None = self.jobs.get(job_id)
        if job is None:
            raise journal_error("consumer_rejected", "missing_job", job_id.hex())
        return job

    def _record_result(self, item: ResultRecorded, payload: bytes | None) -> None:
        job = self._get_job(item.job_id)
        if job.state != "completed":
            raise journal_error("consumer_rejected", "job_not_completed", item.job_id.hex())
        _check_expected_revision(job, item.expected_revision)
        self._put("results", item.job_id, payload or encode_event_v2(item, STORED_LIMITS))

    def _promote(self, item: Row) -> None:
        job = rows.read_row(item)
        _check_expected_revision(self._get_job(job.job_id), job.revision)
        self._put("results", job.job_id, None)
        self._put("jobs", job.job_id, None)
        self._put_row(job)

    def _apply_operation(self, item: Operation) -> None:
        effects = list(rows.read_effects(item))
        # Validate every job before changing any. A job appears at most once in an operation.
        jobs = {
            effect.job_id: self._change_row(effect)
            for effect in effects
            if isinstance(effect, rows.JobEffect)
        }
        for effect in effects:
            if isinstance(effect, rows.TableEffect):
                self._put(effect.table, effect.key, effect.row)
            elif (job := jobs[effect.job_id]) is None:
                self._put("extended", effect.job_id, None)
            else:
                self._put_row(job)

    def _change_row(self, effect: rows.JobEffect) -> rows.ExtendedJob | None:
        """Validate an effect and return the job that results from it, or ``None`` if it deletes the job."""
        before = self.find_row(effect.job_id)
        if before is None and effect.job_id in self.jobs:
            raise journal_error("consumer_rejected", "invalid_transition", effect.job_id.hex(), "core job")
        if effect.changes is None:
            return None
        revision, row = (0, {}) if before is None else (before.revision, before.row)
        if effect.revision <= revision:
            raise journal_error(
                "consumer_rejected", "revision_conflict", effect.job_id.hex(), effect.revision, revision
            )
        return rows.ExtendedJob(job_id=effect.job_id, revision=effect.revision, row={**row, **effect.changes})

    def _put_row(self, job: rows.ExtendedJob) -> None:
        """Store an extended job. Unlike core jobs, extended jobs may share an availability order."""
        if (order := job.order) is not None:
            self.next_order = max(self.next_order, order + 1)
        self._put("extended", job.job_id, job)

    def start_snapshot(self) -> UndoLog:
        """Start and return an undo log, which records the original value of every entry that changes."""
        self._undo_logs.append({})
        for table in (self.jobs, self.extended, self.results, self.signals):
            table.deleted = []
        return self._undo_logs[0]

    def stop_snapshot(self) -> None:
        self._undo_logs.clear()
        for table in (self.jobs, self.extended, self.results, self.signals):
            table.deleted = None

    def keys_at(self, log: UndoLog, name: str, *, in_memory: bool = False) -> Iterator[Any]:
        """Yield keys in ascending order, including all that a table had when the snapshot was started.

        This is safe while another thread applies records, because copying a dict's keys is atomic and removed
        keys are in the log.

        Args:
            in_memory: Only the keys that were in memory are needed.
        """
        table = self.table(name)
        keys = list(table.open if isinstance(table, JobTable) else table if isinstance(table, dict) else ())
        keys += [key for table_name, key in tuple(log) if table_name == name]
        stored = table.scan() if isinstance(table, Table | HistoryTable) and not in_memory else ()
        return (key for key, _ in groupby(merge(sorted(keys), stored)))

    def entry_at(self, log: UndoLog, name: str, key: Any) -> Any:
        """Return an entry's value from when the snapshot was started, or ``None``. This is thread-safe."""
        # Read the log again after the table, because writers update the log before the table.
        current = None if (name, key) in log else self.table(name).get(key)
        return log.get((name, key), current)

    def renumber(self, orders: dict[bytes, int]) -> None:
        """Apply the new availability orders (1 to n) that an offline compaction assigned to queued jobs."""
        for job_id, order in orders.items():
            self.jobs[job_id] = replace(self.jobs[job_id], availability_order=order)
        self.next_order = len(orders) + 1

    def table(self, name: str) -> MutableMapping[Any, Any]:
        """Return an extension table, or the jobs, extended jobs, results or schedules."""
        table: MutableMapping[Any, Any] = (
            self.tables.setdefault(name, {}) if name in TABLES else getattr(self, name)
        )
        return table

    def _put(self, name: str, key: Any, value: Any) -> None:
        """Set an entry, or remove it if ``value`` is ``None``, after adding the original to the undo logs."""
        table = self.tables.setdefault(name, {}) if name in TABLES else getattr(self, name)
        for log in self._undo_logs:
            if (name, key) not in log:
                log[name, key] = table.get(key)
        if value is None:
            table.pop(key, None)
        else:
            table[key] = value


def _check_expected_revision(job: CoreJob, expected: int) -> None:
    if expected != job.revision:
        raise journal_error(
            "consumer_rejected", "revision_conflict", job.job_id.hex(), expected, job.revision
        )
