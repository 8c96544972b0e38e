"""Iterate over a job's events as they are emitted.

The iterators poll, more often while events are arriving, until the job has finished and all its events
have been read.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import aclosing, closing, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from math import inf

from asgiref.sync import sync_to_async

from django_belay import conf
from django_belay._api import control, reach
from django_belay._api.listener import ResultWaiter
from django_belay._api.results import arun_due_jobs, check_seconds, this_thread
from django_belay.contract.encryption import Key, remember_keys
from django_belay.contract.job import Event, Job, Signal
from django_belay.contract.names import job_scope
from django_belay.contract.state import State, is_terminal
from django_belay.db import storage_for_client
from django_belay.db.pooling import has_transaction, list_open, releasing_connections
from django_belay.db.readers import borrow_thread, read_shared
from django_belay.engine.run import active_run
from django_belay.exceptions import InvalidInput, JobNotFound, ResultTimeout
from django_belay.handles import JobHandle
from django_belay.parsing.durations import Duration
from django_belay.records.encrypted_data import decrypt_value
from django_belay.records.messages import has_continued, read_inherited_value, read_link
from django_belay.records.reserved import STATE_SIGNAL
from django_belay.storage.base import Storage
from django_belay.storage.base.continuations import follow

__all__ = ["Page", "apages", "astream_events", "pages", "stream_events"]

FIRST_POLL_S = 0.02
LAST_POLL_S = 0.5
#: A stream opens a connection for notifications only after this many seconds.
LISTEN_AFTER_S = 1.0

#: Events per read. Kept small because each can be MAX_SIGNAL_BYTES long and a process may have many streams.
PAGE = 100
#: Each continuation adds this to the ``seq`` of its events, so that a stream's numbers keep increasing.
CONTINUATION_SEQ = 10**9


@dataclass(frozen=True, slots=True)
class Page:
    """The new events from one poll, the job's state just before it, and whether the stream is complete.

    If it was requested, ``published`` holds the job's published value, unless an earlier page had it.
    """

    events: list[Event]
    state: State
    is_last: bool
    published: Signal | None = None


def stream_events(
    job: JobHandle | int | str,
    *,
    after: int = 0,
    timeout: Duration | None = None,
    poll: Duration = LAST_POLL_S,
) -> Iterator[Event]:
    """Yield a job's events as they are emitted, until the job and its continuations have finished.

    If the job is retried later, its sequence numbers continue, so you can resume from the last one. Inside
    ``atomic()``, new events are visible only at READ COMMITTED, PostgreSQL's default isolation level.

    Args:
        job: The job's handle or ID.
        after: The ``seq`` of the last event that you have already received.
        timeout: The time limit for the whole stream, or ``None`` for no limit.
        poll: The maximum interval between polls.

    Raises:
        ResultTimeout: The job did not finish in time.
        JobNotFound: The job does not exist.
        InvalidInput: An argument is invalid.
    """
    return _events(pages(job, after=after, timeout=timeout, poll=poll))


async def astream_events(
    job: JobHandle | int | str,
    *,
    after: int = 0,
    timeout: Duration | None = None,
    poll: Duration = LAST_POLL_S,
) -> AsyncIterator[Event]:
    """Async variant of ``stream_events()``. A process's async streams share a few threads and connections."""
    async with aclosing(apages(job, after=after, timeout=timeout, poll=poll)) as stream:
        async for page in stream:
            for event in page.events:
                yield event


def pages(
    job: JobHandle | int | str,
    *,
    after: int = 0,
    timeout: Duration | None = None,
    poll: Duration = LAST_POLL_S,
    published: bool = False,
) -> Generator[Page]:
    """Stream like ``stream_events()``, but yield a ``Page`` per poll. Empty pages allow for keep-alives."""
    return _pages(_Reader(job, after, published), _PollInterval(timeout, poll))


def apages(
    job: JobHandle | int | str,
    *,
    after: int = 0,
    timeout: Duration | None = None,
    poll: Duration = LAST_POLL_S,
    published: bool = False,
) -> AsyncGenerator[Page]:
    """Async variant of ``pages()``."""
    return _apages(_Reader(job, after, published), _PollInterval(timeout, poll))


def read_available(handle: JobHandle, *, after: int, published: bool) -> Iterator[Page]:
    """Yield the pages that can be read without waiting. The caller has just read the handle's row."""
    with reach.every_schema():
        reader = _Reader(handle, after, published)
    yield (page := reader.read(handle.job if handle.job.id == handle.id else None))
    while not page.is_last and (len(page.events) == PAGE or is_terminal(page.state)):
        yield (page := reader.read())


def _events(stream: Generator[Page]) -> Iterator[Event]:
    with closing(stream):
        for page in stream:
            yield from page.events


def _pages(reader: _Reader, interval: _PollInterval) -> Generator[Page]:
    with ResultWaiter(reader.job_id, after_s=LISTEN_AFTER_S) as waiter:
        while True:
            page = reader.read()
            yield page
            if page.is_last:
                return
            if len(page.events) < PAGE:
                waiter.wait(interval.next_delay(page, reader.job_id))
                this_thread.run_due_jobs()


async def _apages(reader: _Reader, interval: _PollInterval) -> AsyncGenerator[Page]:
    is_joined, schema = await sync_to_async(_inspect_caller)(reader)
    # Only the caller's own thread sees its transaction, and a job's connections have their own limit.
    with nullcontext() if is_joined or active_run() else borrow_thread() as thread:
        read = sync_to_async(reader.read)
        if thread:
            read = sync_to_async(
                partial(read_shared, reader.read, schema), thread_sensitive=False, executor=thread
            )
        while True:
            page = await read()
            yield page
            if page.is_last:
                return
            if len(page.events) < PAGE:
                await asyncio.sleep(interval.next_delay(page, reader.job_id))
                await arun_due_jobs()


def _inspect_caller(reader: _Reader) -> tuple[bool, str | None]:
    """Return whether this thread has a transaction, and the tenant to which a stream is limited. This doesn't connect."""
    return any(map(has_transaction, list_open())), None if reader.is_unlimited else reach.get_tenant()


class _Reader:
    """A cursor over the events of a job and its continuations."""

    def __init__(self, job: JobHandle | int | str, after: int, published: bool) -> None:
        self.job_id = control.check_id(job.id if isinstance(job, JobHandle) else job)
        if type(after) is not int or not 0 <= after < 2**63:
            raise InvalidInput(f"must be an event's sequence number or 0, got {after!r:.60}.", path="after")
        self._after = after
        self.is_unlimited = reach.is_unlimited.get()  # A view's stream is read after the view has returned.
        self._job: Job | None = None
        # The first job's number in its series, and what is added to the sequence numbers of the current job.
        self._first_number = self._offset = 0
        self._backlog: list[int] = []  # The continuations that are known but unread, latest first.
        self._reads_published = published
        self._published_at: datetime | None = None
        self._inherited: Signal | None = None

    @releasing_connections()
    def read(self, row: Job | None = None) -> Page:
        """Return the next page. The first call can take the job's current row, to avoid reading it again."""
        storage, keys = storage_for_client().storage, remember_keys(conf.get().encryption_keys)
        if self._job is None:
            get_row = storage.get_job if self.is_unlimited else control.get_row
            self._job = row = row or get_row(self.job_id)
            self._first_number, _ = read_link(self._job)
            self._inherited = read_inherited_value(self._job)
        while True:
            # Read the state first, so that no event is lost if the job finishes between the two queries.
            state = row.state if row is self._job else storage.get_run_status(self._job.id).state
            pinned = storage.pinned_to([self._job])  # After a failover, another user's job may have this ID.
            if state != self._job.state:
                self._job = pinned.get_job(self._job.id)
            events = pinned.list_events(self._job.id, after=max(self._after - self._offset, 0), limit=PAGE)
            events = [
                replace(one, seq=one.seq + self._offset, payload=decrypt_value(one.payload, keys))
                for one in events
            ]
            if events:
                self._after = events[-1].seq
            if not (is_terminal(state) and has_continued(self._job)):
                is_last = is_terminal(state) and len(events) < PAGE
                return Page(events, state, is_last, self._read_published(pinned, self._job, keys))
            if events:
                return Page(events, state, is_last=False)
            self._job = self._find_next(self._job)
            self._offset = (read_link(self._job)[0] - self._first_number) * CONTINUATION_SEQ
            self._published_at, self._inherited = None, read_inherited_value(self._job)

    def _find_next(self, job: Job) -> Job:
        """Return the first continuation of a job that the cursor has not passed."""
        storage = storage_for_client().storage
        if self._backlog:
            return storage.get_job(self._backlog.pop())
        wanted = max(read_link(job)[0] + 1, self._first_number + self._after // CONTINUATION_SEQ)
        job = follow(storage, job)
        with suppress(JobNotFound):  # A pruned job has no events.
            while (link := read_link(job))[0] > wanted and link[1] is not None:
                previous = storage.get_job(link[1])
                if not has_continued(previous):  # An earlier version erased it.
                    break
                self._backlog.append(job.id)
                job = previous
        return job

    def _read_published(self, storage: Storage, job: Job, keys: list[Key]) -> Signal | None:
        if not self._reads_published:
            return None
        inherited, self._inherited = self._inherited, None
        if published := storage.find_signal([job_scope(job.id)], STATE_SIGNAL, newer_than=self._published_at):
            self._published_at = published.inserted_at
        signal = published or inherited
        return signal and replace(signal, payload=decrypt_value(signal.payload, keys))


class _PollInterval:
    """The delay between polls. It resets after each event and otherwise doubles, up to ``poll``."""

    def __init__(self, timeout: Duration | None, poll: Duration) -> None:
        limit = check_seconds("timeout", timeout)
        self._timeout = limit
        self._deadline = inf if limit is None else time.monotonic() + limit
        self._max_delay = check_seconds("poll", poll, minimum=0.001) or LAST_POLL_S
        self._delay = self._min_delay = min(FIRST_POLL_S, self._max_delay)

    def next_delay(self, page: Page, job_id: int) -> float:
        """Return the next delay in seconds, or raise ``ResultTimeout`` if the deadline has passed."""
        self._delay = self._min_delay if page.events else min(self._delay * 2, self._max_delay)
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            raise ResultTimeout(
                f"Job {job_id} did not finish within {self._timeout:g} s. "
                "Start a new stream after the last event to keep following it.",
                job_id=job_id,
            )
        return min(self._delay, remaining)
