"""Let requests read jobs from the inspection index and the outbox while the journal owner is unavailable."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import fields
from datetime import datetime
from functools import partial
from typing import Any

from django_belay.contract.job import Event, Job, NewJob, RunStatus, Signal, Step
from django_belay.contract.state import is_terminal
from django_belay.db.outbox import table
from django_belay.db.outbox.client import Outbox
from django_belay.db.store_client import Call, Policy
from django_belay.exceptions import JobNotFound, Unavailable
from django_belay.records.messages import Inbox
from django_belay.records.reserved import ANSWER
from django_belay.storage.base import Listener, MemberState
from django_belay.storage.base.writes import REVIVING_NAMES, Answer, Enqueue, Write
from django_belay.storage.journal.index.reader import NotIndexed, read_records
from django_belay.storage.journal.rpc.directory import JournalDirectory
from django_belay.storage.journal.store.indexes import WINDOWED
from django_belay.storage.journal.store.store import JournalOperations
from django_belay.storage.journal.store.timestamps import floor_ms, to_datetime


class ReadIndex:
    """A web process's policy. A call goes to ``fallback``, which may wait, only if ``_Reads`` cannot answer it."""

    def __init__(self, fallback: Policy, outbox: Outbox) -> None:
        self._fallback, self._outbox = fallback, outbox

    def run[T](self, call: Call[T]) -> T:
        if call.method.__name__ not in vars(_Reads):
            return self._fallback.run(call)
        outbox = self._outbox
        try:
            with suppress(JobNotFound):  # The job may be in a row that the fallback will deliver.
                return call.run_on(outbox.running_owner)
        except Unavailable as error:
            # The index of a slow owner may be far behind.
            if isinstance(error.__cause__, TimeoutError):
                raise
            if chain := outbox.find_chain():
                outbox.deliver_later()
                with suppress(NotIndexed):
                    return call.run_on(_Reads(outbox.journal, chain))
        return self._fallback.run(call)

    def listener(self) -> Listener | None:
        return self._fallback.listener()

    def close(self) -> None:
        self._fallback.close()


class _Reads(JournalOperations):
    """The operations that read a job or a workflow. Only those that this class overrides may be called."""

    def __init__(self, journal: JournalDirectory, chain: table.Chain) -> None:
        self._journal, self._chain = journal, chain

    def get_job(self, job_id: int) -> Job:
        return self._find_jobs("id", job_id)[0]

    def get_run_status(self, job_id: int) -> RunStatus:
        job = self.get_job(job_id)
        return RunStatus(**{field.name: getattr(job, field.name) for field in fields(RunStatus)})

    def find_by_unique_key(self, key: str) -> Job:
        for job in self._find_jobs("unique_key", key):
            if job.unique_mode in WINDOWED or not is_terminal(job.state):
                return job
        raise NotIndexed

    def find_last_job(self, inbox: Inbox) -> Job:
        for job in self._find_jobs("unique_key", inbox.address):
            if job.unique_mode == "incomplete" and inbox.first_id in (None, Inbox.of(job).first_id):
                return job
        raise NotIndexed

    def workflow_jobs(self, workflow_id: str) -> list[Job]:
        return self._find_jobs("workflow_id", workflow_id)

    def workflow_states(self, workflow_id: str) -> list[MemberState]:
        jobs = self.workflow_jobs(workflow_id)
        return [MemberState(job_id=job.id, name=job.wf_name, state=job.state) for job in jobs]

    def get_steps(self, job_id: int) -> list[Step]:
        """Include stored answers, so that an approval request cannot be answered twice."""
        steps, cursor = read_records(self._journal.index, self._chain.store, Step, "read_steps", job_id)
        for write, at in self._list_writes(cursor, mentioning=[job_id]):
            if isinstance(write, Answer) and write.job_id == job_id:
                record = partial(Step, job_id=job_id, usd_micros=0, tokens=0, inserted_at=at)
                steps.append(record(seq=len(steps) + 1, name=ANSWER + write.call, value=write.value))
        return steps

    def list_events(self, job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]:
        return self._select(Event, "read_events", job_id, after, limit)

    def list_signals(self, scope: str) -> list[Signal]:
        return self._select(Signal, "read_signals", scope)

    def find_signal(
        self, scopes: Sequence[str], name: str, *, newer_than: datetime | None = None
    ) -> Signal | None:
        signals = (signal for scope in scopes for signal in self._select(Signal, "read_signal", scope, name))
        return next(
            (one for one in signals if not newer_than or (one.inserted_at or newer_than) > newer_than), None
        )

    def _select[T](self, record: type[T], statement: str, *params: Any) -> list[T]:
        return read_records(self._journal.index, self._chain.store, record, statement, *params)[0]

    def _list_writes(
        self, cursor: int, *, mentioning: Iterable[int | str]
    ) -> Iterator[tuple[Write, datetime]]:
        """Yield the writes that the index lacks, each with the time that the journal will record."""
        if table.exists(self._chain.alias):
            for entry, at in self._chain.list_entries(cursor, mentioning=mentioning):
                yield entry.write, to_datetime(floor_ms(at))

    def _find_jobs(self, column: str, value: int | str) -> list[Job]:
        """Return the jobs with a value in a column, including those that are still in the outbox.

        Raise ``NotIndexed`` if there are none, or if all have finished and a stored write may start one.
        """
        jobs, cursor = read_records(self._journal.index, self._chain.store, Job, f"jobs_by_{column}", value)
        if any(not is_terminal(job.state) for job in jobs):
            return jobs
        for write, at in self._list_writes(cursor, mentioning=[value, *REVIVING_NAMES]):
            if isinstance(write, Enqueue) and not jobs:
                new_jobs = map(partial(_build_job, at), write.ids, write.jobs, strict=False)
                if found := [job for job in new_jobs if getattr(job, column) == value]:
                    return found
            elif jobs and write.may_start(value):
                raise NotIndexed
        if not jobs:
            raise NotIndexed
        return jobs


def _build_job(at: datetime, job_id: int, new: NewJob) -> Job:
    """Return the row that a job in the outbox will have."""
    columns: dict[str, Any] = {field.name: getattr(new, field.name, None) for field in fields(Job)}
    columns.update(id=job_id, inserted_at=at, ready_at=new.ready_at or at, errors=[], cancel_requested=False)
    columns.update(attempt=0, spent_usd_micros=0, spent_tokens=0)
    columns.update(wf_deps=list(new.wf_deps), wf_ignore=list(new.wf_ignore))
    return Job(**columns)
