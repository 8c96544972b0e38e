"""The in-memory contents of a journal, updated one record at a time."""

from __future__ import annotations

from collections import Counter
from collections.abc import MutableMapping
from dataclasses import replace
from typing import Any, Final, Protocol, TypeAlias

from django_belay.storage.journal.format import event_v1
from django_belay.storage.journal.format.definition import JobDefinition
from django_belay.storage.journal.format.errors import journal_error
from django_belay.storage.journal.format.event_v1 import Inserted, JobEvent
from django_belay.storage.journal.format.event_v2 import ResultRecorded
from django_belay.storage.journal.format.extension import Frame, Operation, Row, TableRows
from django_belay.storage.journal.format.payloads import Payload
from django_belay.storage.journal.format.snapshot import TERMINAL, Job

from . import finished, rows
from .results import Results
from .schedule import Schedule, ScheduleEvent, advance, is_standard
from .transition import check_revision, insert, transition

UndoLog: TypeAlias = dict[tuple[str, Any], Any]
_MISSING: Final = object()
_MUTATIONS: Final = frozenset(event_v1.CLASSES.values())


class Loader(Protocol):
    """Reads job data that is no longer in memory from the segment files."""

    def definition(self, position: int) -> JobDefinition:
        """Return the job definition in the snapshot or insert record at a position."""

    def columns(self, position: int, job_id: bytes) -> dict[str, Any]:
        """Return the columns that the row or operation record at a position sets for a job."""


class StoreState:
    """The jobs, results, schedules and tables of a journal, rebuilt by recovery and updated by its owner.

    This class is not thread-safe unless a method says otherwise. With a ``loader``, the definitions and rows
    of finished jobs are dropped from memory once they are on disk. Without it, everything stays in memory.
    """

    def __init__(self, loader: Loader | None = None) -> None:
        self.jobs: dict[bytes, Job | bytes] = {}
        self.results = Results(self.jobs)
        self.schedules: dict[str, Schedule] = {}
        #: Whether any schedule record was in a form that only django-belay can read.
        self.has_nonstandard_schedules = False
        self.extended: dict[bytes, rows.ExtendedJob | rows.FinishedRow] = {}
        self.tables: dict[str, dict[str, dict[str, Any]]] = {}
        self.next_order = 1
        self.open_frame: str | None = None
        self._loader = loader
        self._positions: dict[bytes, int] = {}
        self._unwritten: list[tuple[str, bytes, int]] | None = None
        self._buffered: list[tuple[Payload, int]] = []
        self._undo_logs: list[UndoLog] = []
        self._orders: set[int] = set()
        self._last_keys: dict[str, Any] = {}

    def find_job(self, job_id: bytes) -> Job | None:
        """Return a core job, loading its definition from disk if needed, or ``None`` if there is none."""
        entry = self.jobs.get(job_id)
        return entry if entry is None or isinstance(entry, Job) else self._unpack(job_id, entry)

    def find_row(self, job_id: bytes) -> rows.ExtendedJob | None:
        """Return an extended job, loading its row from disk if needed, or ``None`` if there is none."""
        entry = self.extended.get(job_id)
        return None if entry is None else self.load_full_row(job_id, entry)

    def load_full_row(self, job_id: bytes, entry: rows.ExtendedJob | rows.FinishedRow) -> rows.ExtendedJob:
        """Return an extended job with all its columns, rebuilding the row from disk if it is packed."""
        if isinstance(entry, rows.ExtendedJob):
            return entry
        assert self._loader is not None
        row: dict[str, Any] = {}
        for position in entry.trail:
            row.update(self._loader.columns(position, job_id))
        return rows.ExtendedJob(job_id=job_id, revision=entry.revision, row=row, trail=entry.trail)

    def has_job(self, job_id: bytes) -> bool:
        """Return whether a core or extended job has this ID."""
        return job_id in self.jobs or job_id in self.extended

    def count_states(self) -> dict[str, int]:
        """Return the number of core jobs in each state."""
        counts = Counter(
            finished.get_state(entry) if isinstance(entry, bytes) else entry.state
            for entry in self.jobs.values()
        )
        return dict(sorted(counts.items()))

    def _unpack(self, job_id: bytes, entry: bytes) -> Job:
        assert self._loader is not None
        return finished.unpack(job_id, entry, self._loader.definition)

    def apply_base(self, item: Payload, position: int = 0, sequence: int = 0) -> None:
        """Apply a record from the base, the snapshot written by the last compaction."""
        if isinstance(item, Job):
            self._restore_job(item, position)
        elif isinstance(item, ResultRecorded | ScheduleEvent):
            self._apply(item, position, sequence)
        elif isinstance(item, Row):
            self._restore_row(item, position)
        elif isinstance(item, TableRows):
            self._restore_table(item)
        else:
            raise journal_error("unsupported_semantics", "record_profile", type(item).__name__)

    def finish_base(self, availability_frontier: int | None) -> None:
        """Finish loading the base snapshot, and advance ``next_order`` past every value used so far."""
        self.next_order = max([self.next_order, (availability_frontier or 0) + 1])
        self._orders.clear()
        self._last_keys.clear()

    def _restore_job(self, job: Job, position: int) -> None:
        self._check_ascending("jobs", job.job_id)
        if job.job_id in self.extended:
            raise journal_error("consumer_rejected", "duplicate_snapshot", job.job_id.hex())
        order = job.availability_order
        if order is not None:
            self._reserve_order(order)
        self._put_job(job, position)

    def _restore_row(self, item: Row, position: int) -> None:
        job = rows.read_row(item)
        self._check_ascending("extended", job.job_id)
        if job.job_id in self.jobs:
            raise journal_error("consumer_rejected", "duplicate_snapshot", job.job_id.hex())
        self._put_row(job, rows.extend_trail((), position, first=True))

    def _restore_table(self, item: TableRows) -> None:
        table = self.tables.setdefault(item.table, {})
        for key, row in rows.read_table(item).items():
            self._check_ascending("tables", (item.table, key))
            table[key] = row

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

    def apply(self, item: Payload, position: int = 0, sequence: int = 0) -> None:
        """Apply a record appended after the base snapshot. A rejected record leaves the state unchanged.

        Records inside an open frame (an atomic group) are buffered, then validated when the frame commits.
        """
        if isinstance(item, Frame):
            self._apply_frame(item)
        elif self.open_frame is not None:
            self._buffered.append((item, position))
        else:
            self._apply(item, position, sequence)

    def apply_atomically(self, items: list[tuple[Payload, int]]) -> None:
        """Apply several records atomically, rolling all of them back if any is rejected."""
        log: UndoLog = {}
        frame, buffered, order = self.open_frame, list(self._buffered), self.next_order
        unwritten = len(self._unwritten or ())
        self._undo_logs.append(log)
        try:
            for item, position in items:
                self.apply(item, position)
        except BaseException:
            self._undo(log)
            self.open_frame, self._buffered, self.next_order = frame, buffered, order
            if self._unwritten is not None:
                del self._unwritten[unwritten:]
            raise
        finally:
            self.stop_undo_log(log)

    def drop_open_frame(self) -> None:
        """Discard the buffered records of an uncommitted frame."""
        self.open_frame = None
        self._buffered.clear()

    def _apply_frame(self, item: Frame) -> None:
        if item.mark == "begin":
            if self.open_frame is not None:
                raise journal_error("consumer_rejected", "invalid_transition", "frame already open")
            self.open_frame = item.operation
            return
        if self.open_frame != item.operation:
            raise journal_error("consumer_rejected", "invalid_transition", "no such frame", item.operation)
        buffered = list(self._buffered)
        self.drop_open_frame()
        if item.mark == "commit":
            try:
                self.apply_atomically(buffered)
            except BaseException:  # A rejected commit is not written, so the frame is still open on disk.
                self.open_frame, self._buffered = item.operation, buffered
                raise

    def _apply(self, item: Payload, position: int, sequence: int) -> None:
        kind = type(item)
        if kind is Inserted:
            self._insert(item, position)  # type: ignore[arg-type]
        elif kind in _MUTATIONS:
            self._mutate(item)  # type: ignore[arg-type]
        elif isinstance(item, ResultRecorded):
            self._record_result(item, position)
        elif isinstance(item, ScheduleEvent):
            self._change_schedule(item, sequence)
        elif isinstance(item, Operation):
            self._apply_operation(item, position)
        elif isinstance(item, Row):
            self._promote(item, position)
        else:
            raise journal_error("unsupported_semantics", "record_profile", kind.__name__)

    def _change_schedule(self, event: ScheduleEvent, sequence: int) -> None:
        previous = self.schedules.get(event.schedule_id)
        self._put("schedules", event.schedule_id, advance(previous, event, sequence, self._is_active))
        self.has_nonstandard_schedules |= not is_standard(previous, event)

    def _is_active(self, hex_id: str) -> bool:
        entry = self.jobs.get(bytes.fromhex(hex_id))
        return isinstance(entry, Job) and entry.state not in TERMINAL

    def _insert(self, event: Inserted, position: int) -> None:
        if self.has_job(event.job_id):
            raise journal_error("consumer_rejected", "duplicate_insert", event.job_id.hex())
        order = event.availability_order
        if order is not None:
            self._check_order(order)
        self._put_job(insert(event), position)
        if order is not None:
            self.next_order += 1

    def _mutate(self, event: JobEvent) -> None:
        job_id = event.job_id
        entry = self.jobs.get(job_id)
        if entry is None:
            raise journal_error("consumer_rejected", "missing_job", job_id.hex())
        position = self._positions.get(job_id, 0)
        if type(entry) is bytes:
            position = finished.get_definition_position(entry)
            entry = self._unpack(job_id, entry)
        assert isinstance(entry, Job)
        check_revision(entry, event)
        order: int | None = getattr(event, "availability_order", None)
        if order is not None:
            self._check_order(order)
        self._put_job(transition(entry, event), position)
        if order is not None:
            self.next_order += 1

    def _check_order(self, order: int) -> None:
        if order != self.next_order:
            raise journal_error("consumer_rejected", "availability_order_conflict", self.next_order, order)

    def _put_job(self, job: Job, position: int) -> None:
        entry: Job | bytes = job
        if position and self._loader is not None:
            if job.state not in TERMINAL:
                self._positions[job.job_id] = position
            elif self._unwritten is None:
                entry = finished.pack(job, position)
                self._positions.pop(job.job_id, None)
            else:
                self._positions[job.job_id] = position
                self._unwritten.append(("jobs", job.job_id, position))
        for log in self._undo_logs:
            log.setdefault(("jobs", job.job_id), self.jobs.get(job.job_id, _MISSING))
        self.jobs[job.job_id] = entry

    def _record_result(self, item: ResultRecorded, position: int) -> None:
        entry = self.jobs.get(item.job_id)
        if entry is None:
            raise journal_error("consumer_rejected", "missing_job", item.job_id.hex())
        state = finished.get_state(entry) if isinstance(entry, bytes) else entry.state
        revision = finished.get_revision(entry) if isinstance(entry, bytes) else entry.revision
        if state != "completed":
            raise journal_error("consumer_rejected", "job_not_completed", item.job_id.hex())
        if item.expected_revision != revision:
            raise journal_error(
                "consumer_rejected", "revision_conflict", item.job_id.hex(), item.expected_revision, revision
            )
        if not position or self._loader is None:
            self._put("results", item.job_id, item)
        elif self._unwritten is None:
            self._put("results", item.job_id, position)
        else:
            self._put("results", item.job_id, item)
            self._unwritten.append(("results", item.job_id, position))

    def _promote(self, item: Row, position: int) -> None:
        job = rows.read_row(item)
        core = self.jobs.get(job.job_id)
        if core is None:
            raise journal_error("consumer_rejected", "missing_job", job.job_id.hex())
        revision = finished.get_revision(core) if isinstance(core, bytes) else core.revision
        if job.revision != revision:
            raise journal_error(
                "consumer_rejected", "revision_conflict", job.job_id.hex(), job.revision, revision
            )
        self._remove("results", job.job_id)  # First, because the packed job may hold the result's position.
        self._remove("jobs", job.job_id)
        self._remove("_positions", job.job_id)
        self._put_row(job, rows.extend_trail((), position, first=True))

    def _apply_operation(self, item: Operation, position: int) -> None:
        effects = list(rows.read_effects(item))
        before: dict[bytes, rows.ExtendedJob | None] = {}
        # Validate and load every job before changing any. A job appears at most once in an operation.
        for effect in effects:
            if isinstance(effect, rows.JobEffect):
                self._check_row(effect)
                if effect.changes is not None:
                    before[effect.job_id] = self.find_row(effect.job_id)
        for effect in effects:
            if isinstance(effect, rows.TableEffect):
                self._change_table(effect)
            elif effect.changes is None:
                self._remove("extended", effect.job_id)
            else:
                self._change_row(
                    effect.job_id, effect.revision, effect.changes, before[effect.job_id], position
                )

    def _check_row(self, effect: rows.JobEffect) -> None:
        if effect.job_id in self.jobs:
            raise journal_error("consumer_rejected", "invalid_transition", effect.job_id.hex(), "core job")
        before = self.extended.get(effect.job_id)
        current = 0 if before is None else before.revision
        if effect.changes is not None and effect.revision <= current:
            raise journal_error(
                "consumer_rejected", "revision_conflict", effect.job_id.hex(), effect.revision, current
            )

    def _change_row(
        self,
        job_id: bytes,
        revision: int,
        changes: dict[str, Any],
        before: rows.ExtendedJob | None,
        position: int,
    ) -> None:
        row = {**({} if before is None else before.row), **changes}
        job = rows.ExtendedJob(job_id=job_id, revision=revision, row=row)
        trail = () if before is None else before.trail
        self._put_row(job, rows.extend_trail(trail, position, first=before is None))

    def _put_row(self, job: rows.ExtendedJob, trail: tuple[int, ...]) -> None:
        """Store an extended job, packing it if it is finished and on disk.

        Unlike core jobs, extended jobs may share an availability order, so duplicates are not rejected.
        """
        if job.order is not None:
            self.next_order = max(self.next_order, job.order + 1)
        entry: rows.ExtendedJob | rows.FinishedRow = job
        if self._loader is not None:
            entry = job = replace(job, trail=trail)
            if rows.can_shrink(job):
                if self._unwritten is None:
                    entry = rows.shrink(job)
                else:
                    self._unwritten.append(("extended", job.job_id, trail[-1]))
        self._put("extended", job.job_id, entry)

    def _change_table(self, effect: rows.TableEffect) -> None:
        self.tables.setdefault(effect.table, {})
        name = f"tables.{effect.table}"
        if effect.row is None:
            self._remove(name, effect.key)
        else:
            self._put(name, effect.key, effect.row)

    def start_undo_log(self) -> UndoLog:
        """Start and return an undo log, which records the original value of every entry that changes."""
        log: UndoLog = {}
        self._undo_logs.append(log)
        return log

    def stop_undo_log(self, log: UndoLog) -> None:
        """Stop recording changes in an undo log."""
        self._undo_logs[:] = [item for item in self._undo_logs if item is not log]

    def keys_at(self, log: UndoLog, name: str) -> list[Any]:
        """Return sorted keys that include all those a table had when the undo log was started.

        The list may also contain newer keys and duplicates. This is safe while another thread applies
        records, because copying a dict's keys is atomic and removed keys are in the log.
        """
        table = self._table(name)
        keys = list(table)
        keys.extend(key for table_name, key in tuple(log) if table_name == name and key not in table)
        keys.sort()
        return keys

    def entry_at(self, log: UndoLog, name: str, key: Any) -> Any:
        """Return an entry's value from when the undo log was started, or ``None``. This is thread-safe."""
        # Read the table before the log, because writers update the log before the table.
        current = self._table(name).get(key, _MISSING)
        original = log.get((name, key), current)
        return None if original is _MISSING else original

    def drop_entry(self, name: str, key: Any) -> None:
        """Drop an entry that compaction did not keep."""
        self._remove(name, key)

    def move_job(self, job_id: bytes, position: int) -> None:
        """Update the position of a job's definition after compaction has rewritten it."""
        entry = self.jobs.get(job_id)
        if isinstance(entry, bytes):
            self.jobs[job_id] = finished.with_definition_position(entry, position)
        elif entry is not None and self._loader is not None:
            self._positions[job_id] = position

    def go_live(self) -> None:
        """Switch from recovery to normal operation, in which records are applied before they are written.

        From now on, data stays in memory until ``mark_written()`` confirms that it can be read from disk.
        """
        self._unwritten = []

    def mark_written(self, before: int) -> None:
        """Release the memory of finished jobs and results whose records are on disk before this position."""
        pending, self._unwritten = self._unwritten or [], []
        for item in pending:
            table, job_id, position = item
            if position >= before:
                self._unwritten.append(item)
            elif table == "results":
                if job_id in self.results:
                    self.results[job_id] = position
            elif table == "extended":
                row = self.extended.get(job_id)
                if isinstance(row, rows.ExtendedJob) and rows.can_shrink(row) and row.trail[-1] < before:
                    self.extended[job_id] = rows.shrink(row)
            else:
                self._pack(job_id)

    def _pack(self, job_id: bytes) -> None:
        job, position = self.jobs.get(job_id), self._positions.get(job_id, 0)
        if isinstance(job, Job) and job.state in TERMINAL and position:
            self.jobs[job_id] = finished.pack(job, position)
            self.results.pack(job_id)
            del self._positions[job_id]

    def renumber(self, orders: dict[bytes, int]) -> None:
        """Apply the new availability orders (1 to n) that an offline compaction assigned to queued jobs."""
        for job_id, order in orders.items():
            entry = self.jobs[job_id]
            assert isinstance(entry, Job)
            self.jobs[job_id] = replace(entry, availability_order=order)
        self.next_order = len(orders) + 1

    def move_row(self, job_id: bytes, trail: tuple[int, ...], *, since: int) -> None:
        """Update the positions of an extended job's records after compaction has rewritten them.

        Positions at or after ``since`` were written after the compaction, so they are kept.
        """
        entry = self.extended.get(job_id)
        if self._loader is None or entry is None or not entry.trail:
            return
        trail += tuple(position for position in entry.trail if position >= since)
        if isinstance(entry, rows.FinishedRow):
            self.extended[job_id] = entry.with_trail(trail)
        else:
            self.extended[job_id] = replace(entry, trail=trail)

    def move_result(self, job_id: bytes, position: int) -> None:
        """Update the position of a job's result after compaction has rewritten it."""
        if isinstance(self.results.get(job_id), int):
            self.results[job_id] = position

    def _put(self, name: str, key: Any, value: Any) -> None:
        table = self._table(name)
        for log in self._undo_logs:
            log.setdefault((name, key), table.get(key, _MISSING))
        table[key] = value

    def _remove(self, name: str, key: Any) -> None:
        table = self._table(name)
        for log in self._undo_logs:
            log.setdefault((name, key), table.get(key, _MISSING))
        table.pop(key, None)

    def _table(self, name: str) -> MutableMapping[Any, Any]:
        if name.startswith("tables."):
            return self.tables.setdefault(name[7:], {})
        table: MutableMapping[Any, Any] = getattr(self, name)
        return table

    def _undo(self, log: UndoLog) -> None:
        for (name, key), before in log.items():
            table = self._table(name)
            if before is _MISSING:
                table.pop(key, None)
            else:
                table[key] = before
