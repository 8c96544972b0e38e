"""Inserting jobs (§5)."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from django_belay.contract.job import Job, NewJob
from django_belay.contract.state import State
from django_belay.contract.workflow_graph import duplicate_member_error, duplicate_workflow_error
from django_belay.exceptions import Conflict, StorageError
from django_belay.records import replacement, succession
from django_belay.records.arguments import without_details
from django_belay.records.debounce import is_next
from django_belay.records.kept_keys import get_erased_key
from django_belay.records.key_conflicts import check_holder
from django_belay.records.lines import get_serial_key, is_successor, successor_key
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import RETENTION_KEY
from django_belay.storage.base import Inserted, NewStep
from django_belay.storage.base.declarations import read, write
from django_belay.storage.journal.format.messages import REJECTED

from . import strict
from .capacity import JOB_BYTES
from .control import apply_action
from .ids import check_job_id, find_marked
from .indexes import WINDOWED
from .kept_keys import find_kept_key
from .lines import merge_call
from .operations import atomic
from .read import ReadOperations
from .row import BLANK, Row, check_numbers, check_payloads, row_to_job
from .steps import add_steps
from .succession import find_holder, follows_abort
from .timestamps import floor_ms
from .transaction import Transaction

#: The most job IDs that one RPC request may reserve. Allocating them blocks all other clients.
MAX_RESERVED_IDS: Final = 100_000
_TEXT_COLUMNS: Final = ("kind", "queue", "partition_key", "workflow_id", "wf_name", "cron_name", "unique_key")


class InsertOperations(ReadOperations):
    @atomic("insert")
    def insert_jobs(self, txn: Transaction, jobs: Sequence[NewJob], *, now: datetime) -> list[Inserted]:
        inserted = Inserter(txn).insert(jobs)
        self.capacity.check_inserts(txn)
        return inserted

    @write()
    def insert_marked(self, jobs: Sequence[NewJob], marks: Sequence[int], *, now: datetime) -> list[Inserted]:
        """Insert jobs with keys that end in the caller's random 64-bit markers.

        No response is stored. If the request is resent, the markers identify the jobs that were inserted.
        """
        if len(marks) != len(jobs):
            raise ValueError(f"Expected one marker per job ({len(jobs)}), got {len(marks)}.")

        def run(txn: Transaction) -> list[Inserted]:
            existing_ids: list[int | None] = [None] * len(marks)
            if self._is_resent:
                existing_ids = find_marked(self.memory.state.list_job_ids, marks, since_ms=txn.now_ms)
            inserted = list(map(Inserter(txn).add, jobs, existing_ids, marks, strict=False))
            self.capacity.check_inserts(txn)
            return inserted

        inserted = self._transact("insert", now, run)
        self._wait()
        return inserted

    @write(repeatable=True)
    def reserve_ids(self, count: int, *, now: datetime) -> list[int]:
        """Reserve IDs for jobs that will be inserted after the caller's database transaction commits.

        The resource budgets are checked now, while the caller can still roll back, and not at insertion.
        """
        if self._is_served and count > MAX_RESERVED_IDS:
            raise StorageError(
                f"Cannot reserve {count:,} job IDs in one request. The limit is {MAX_RESERVED_IDS:,}."
            )
        with self.journal.lock:
            self.check_room(count)
            return [self.memory.ids.allocate(floor_ms(now)) for _ in range(count)]

    @read()
    def check_room(self, count: int) -> None:
        """Raise ``JournalFull`` if this many new jobs would exceed a resource budget or fill the disk."""
        with self.journal.lock:
            self.capacity.check(count * JOB_BYTES)

    @write(repeatable=True)
    @atomic("insert")
    def insert_reserved(
        self, txn: Transaction, jobs: Sequence[NewJob], ids: Sequence[int], *, now: datetime
    ) -> list[Inserted]:
        """Insert jobs with reserved IDs."""
        return Inserter(txn).insert(jobs, ids=ids)

    @write(repeatable=True)
    @atomic("insert")
    def insert_members(
        self, txn: Transaction, jobs: Sequence[NewJob], ids: Sequence[int], *, workflow_id: str, now: datetime
    ) -> list[Inserted]:
        """Insert a new workflow's jobs with reserved IDs (§5.1, §8.3).

        Raises:
            InvalidWorkflow: The workflow ID or a member's unique key is in use. Nothing was inserted.
        """
        inserter = Inserter(txn)
        is_resent = all(inserter.get_state(job_id) is not None for job_id in ids)
        if not is_resent and self.workflow_states(workflow_id):
            raise duplicate_workflow_error(workflow_id)
        inserted = inserter.insert(jobs, ids=ids)
        for job, result in zip(jobs, inserted, strict=True):
            if result.duplicate:
                raise duplicate_member_error(job, result.job_id, result.state)
        return inserted

    @write(repeatable=True)
    @atomic("insert")
    def insert_fork(
        self,
        txn: Transaction,
        job: NewJob,
        job_id: int,
        steps: Sequence[NewStep],
        *,
        replaces: int | None = None,
        now: datetime,
    ) -> Inserted:
        """Insert a job with a reserved ID and a step history. Cancel and mark the job that it ``replaces``."""
        inserted = Inserter(txn).add(job, job_id)
        if job_id not in txn.rows:  # The request was resent.
            return inserted
        txn.force_extended = True
        txn.rows[job_id]["started_at"] = txn.now_ms
        add_steps(txn, job_id, steps)
        link = replacement.find_link(job.meta, {step.name: step.value for step in steps}, replaces)
        if link is None or not (link.needs_original or txn.has(link.original_id)):
            return inserted
        names = txn.memory.get_step_keys(link.original_id)
        if link.needs_original:
            link.check(txn.get(link.original_id)["state"], names)
        if link.replaces:
            apply_action(replacement.CANCEL, [link.original_id], txn)
        marks = [NewStep(name=name, value=value) for name, value in link.get_marks(job_id).items()]
        add_steps(txn, link.original_id, [mark for mark in marks if mark.name not in names])
        return inserted


class Inserter:
    """Inserts jobs in one transaction, detecting duplicates both in the store and within the batch."""

    def __init__(self, txn: Transaction) -> None:
        self._txn = txn
        self._retained_keys: dict[str, int] = {}
        self._slots: dict[tuple[str, int], int] = {}
        self._has_serial_jobs = False

    def insert(self, jobs: Sequence[NewJob], *, ids: Sequence[int] | None = None) -> list[Inserted]:
        """Insert jobs atomically and return one result per job, in order (§5).

        Args:
            ids: Reserved job IDs. If an ID already exists, the request is being resent and the existing job
                is returned.
        """
        if ids is not None and len(ids) != len(jobs):
            raise ValueError(f"Expected one reserved ID per job ({len(jobs)}), got {len(ids)}.")
        return [self.add(job, None if ids is None else ids[n]) for n, job in enumerate(jobs)]

    def add(self, job: NewJob, reserved: int | None, mark: int | None = None) -> Inserted:
        txn = self._txn
        if reserved is not None:
            check_job_id(reserved)
            existing_state = self.get_state(reserved)
            if existing_state is not None:
                self._remember(job, reserved)
                return Inserted(job_id=reserved, state=existing_state)
        _check_texts(job)
        holder = self._find_key_holder(job)
        error = None
        if holder is not None:
            duplicate, kind = holder
            error = check_holder(job, duplicate.job_id, kind, now=txn.now)
            if error is not None:
                job = replace(job, unique_key=None, unique_mode=None)
            elif self._is_duplicate(job, duplicate.job_id):
                return duplicate
        if error is None and (holder is not None or succession.is_replacing(job) or follows_abort(txn, job)):
            job = succession.make_successor(job)
        if job.cron_name is not None and job.cron_slot is not None:
            slot = (job.cron_name, floor_ms(job.cron_slot))
            if (holder_id := self._slots.get(slot) or txn.indexes.find_slot(*slot)) is not None:
                return self._describe_holder(holder_id)
        id_map = txn.memory.ids
        if reserved is None and not self._has_serial_jobs and get_serial_key(job.meta):
            self._has_serial_jobs = True
            id_map.end_block()  # The IDs order the line, and clients may have taken higher ones.
        job_id = id_map.allocate(txn.now_ms) if reserved is None else reserved
        row = _build_row(job, job_id, txn)
        if error is not None:
            row.update({"state": "failed", "errors": [error], "finished_at": txn.now_ms})
            txn.force_extended = True  # A core job can't start out as failed.
        check_numbers(row)
        check_payloads(row["input"], row["meta"])
        if not is_next(job.unique_key) or (row := merge_call(txn, row))["id"] == job_id:
            txn.add(row, id_map.new_key(job_id, mark))
            self._remember(job, job_id)
        if is_successor(job.unique_key):
            txn.successors.setdefault(job.unique_key, []).append(job_id)
        if row["state"] == "ready" and (row["ready_at"] or 0) <= txn.now_ms:
            txn.queues_due.add(row["queue"])
        return Inserted(job_id=row["id"], state=row["state"], duplicate=row["id"] != job_id)

    def _is_duplicate(self, job: NewJob, holder_id: int) -> bool:
        """Return whether a call is dropped, rather than succeeding the job that has or awaits its key."""
        if not succession.may_succeed(job):
            return True
        holder = find_holder(self._txn, str(job.unique_key))
        first_id = get_first_id(row_to_job(holder)) if holder else None
        is_cancelled = holder is not None and first_id == holder_id and holder["cancel_requested"]
        is_stopping = succession.is_stopping(job, holder_id, cancel_requested=is_cancelled)
        if not (is_stopping or succession.is_replacing(job)):
            return True
        return succession.is_own_call(job, first_id, self._find_job)

    def _find_job(self, job_id: int) -> Job | None:
        row = self._txn.find(job_id)
        return row_to_job(row) if row else None

    def _describe_holder(self, holder: int) -> Inserted:
        txn, state = self._txn, self.get_state(holder)
        assert state is not None
        # The first link of a job that has continued is kept for as long as the job is.
        first_id = get_first_id(row_to_job(held)) if (held := txn.indexes.open.get(holder)) else holder
        return Inserted(job_id=first_id if txn.has(first_id) else holder, state=state, duplicate=True)

    def _find_key_holder(self, job: NewJob) -> tuple[Inserted, str] | None:
        """Return the job that already has this job's unique key (§5.2), and its kind if that matters."""
        key, indexes = job.unique_key, self._txn.indexes
        holder_id: int | None = None
        if key is not None and job.unique_mode == "incomplete":
            if (indexes.successors or self._txn.successors) and succession.may_succeed(job):
                holder_id = self._txn.find_key_holder(successor_key(key))
            holder_id = holder_id or self._txn.find_key_holder(key)
        elif key is not None and job.unique_mode in WINDOWED:
            holder_id = self._retained_keys.get(key) or indexes.find_retained_key(key)
            if holder_id is None and (erased_key := get_erased_key(key, job.unique_mode)):
                holder_id = indexes.find_retained_key(erased_key)
        if holder_id is None:
            kept = find_kept_key(self._txn, key, job.unique_mode)
            return (Inserted(kept["id"], kept["state"], duplicate=True), kept["kind"]) if kept else None
        if self.get_state(holder_id) is None:
            raise Conflict(
                f"The unique key {key!r} belongs to job {holder_id}, which cannot be read. No jobs were inserted. "
                f"Restart the owner of the journal at {self._txn.memory.journal.path} to rebuild its indexes."
            )
        return self._describe_holder(holder_id), self._txn.get(holder_id)["kind"] if job.own_kinds else ""

    def get_state(self, job_id: int) -> State | None:
        """Return a job's state. Include pruned jobs, so that a resent request doesn't insert them again."""
        return self._txn.get_state(job_id) or self._txn.memory.get_state(job_id, include_pruned=True)

    def _remember(self, job: NewJob, job_id: int) -> None:
        """Record a job's unique key and schedule slot, to detect duplicates later in the batch.

        The indexes aren't enough for a resent request, because the job may have finished in the meantime.
        """
        key = job.unique_key
        if key is not None and job.unique_mode == "incomplete":
            self._txn.open_keys[key] = job_id
        elif key is not None and job.unique_mode in WINDOWED:
            self._retained_keys[key] = job_id
        if job.cron_name is not None and job.cron_slot is not None:
            self._slots[job.cron_name, floor_ms(job.cron_slot)] = job_id


def _check_texts(job: NewJob) -> None:
    """Raise ``StorageError`` if a text column contains a NUL character, as PostgreSQL would."""
    for name in _TEXT_COLUMNS:
        value = getattr(job, name)
        if value is not None and "\0" in value:
            raise StorageError(
                f"{name} must not contain NUL characters, got {value!r:.60} (job {job.kind!r:.60}). {REJECTED}"
            )


def _build_row(job: NewJob, job_id: int, txn: Transaction) -> Row:
    if job.meta and txn.memory.profile == "strict" and RETENTION_KEY in job.meta:
        strict.reject("the retention option")
    at = txn.now_ms
    return {
        **BLANK,
        "id": job_id,
        "kind": job.kind,
        "queue": job.queue,
        "state": job.state,
        "input": job.input,
        "meta": without_details(job.meta) if job.meta and txn.memory.profile == "strict" else job.meta,
        "priority": job.priority,
        "max_attempts": job.max_attempts,
        "partition_key": job.partition_key,
        "ready_at": at if job.ready_at is None else txn.to_due_ms(job.ready_at),
        "workflow_id": job.workflow_id,
        "wf_name": job.wf_name,
        "wf_deps": list(job.wf_deps),
        "wf_ignore": list(job.wf_ignore),
        "cron_name": job.cron_name,
        "cron_slot": None if job.cron_slot is None else floor_ms(job.cron_slot),
        "unique_key": job.unique_key,
        "unique_mode": job.unique_mode,
        "parent_id": job.parent_id,
        "budget_usd_micros": job.budget_usd_micros,
        "budget_tokens": job.budget_tokens,
        "errors": [],
        "inserted_at": at,
    }
