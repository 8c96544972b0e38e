"""Messages, which are stored as signals in reserved scopes, and the continuations that keep receiving them.

A job's *address* is its unique key, if finishing releases the key. Any other job's address is derived from its
ID, and becomes the unique key of its continuations. An unread message is a row in ``INBOX_SCOPE`` that is named
``<prefix><number>:<message ID>``, so the messages of an address are adjacent and in order. A receipt is named
``<prefix><message ID>``. Keep this module in sync with ``_last_job.sql``, ``_may_receive.sql`` and ``_has_continued.sql``.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from django_belay.contract.job import JSON, Job, NewJob, Signal
from django_belay.contract.names import job_scope
from django_belay.exceptions import Interrupt
from django_belay.records.debounce import current_key, is_next
from django_belay.records.lines import is_successor
from django_belay.records.reserved import (
    CONTINUED_MARKER,
    FIRST_KEY,
    INBOX_SCOPE,
    JOB_ADDRESS,
    PREVIOUS_KEY,
    STATE_SIGNAL,
    SUCCESSION_KEY,
)

#: The result of a job that called ``continue_as_new()``.
CONTINUED: Final = b'{"%b":true}' % CONTINUED_MARKER.encode()

_START_COLUMNS: Final = (
    "kind", "queue", "input", "meta", "priority", "max_attempts", "partition_key", "unique_key", "unique_mode",
    "state", "budget_usd_micros", "budget_tokens",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Inbox:
    """The recipient of messages: a job and its continuations, or without ``first_id`` any job at the address."""

    address: str
    first_id: int | None = None

    @classmethod
    def of(cls, job: Job) -> Inbox:
        if is_next(job.unique_key):  # The job will have the other key when it reads its messages.
            return cls(current_key(job.unique_key), job.id)
        if is_successor(job.unique_key) and isinstance(job.meta, dict) and SUCCESSION_KEY in job.meta:
            return cls(job.meta[SUCCESSION_KEY]["key"], job.id)
        if job.unique_key is None or job.unique_mode != "incomplete":
            return cls.of_id(job.id)
        first_id = job.meta.get(FIRST_KEY) if isinstance(job.meta, dict) else None
        return cls(job.unique_key, first_id if type(first_id) is int else job.id)

    @classmethod
    def of_id(cls, job_id: int) -> Inbox:
        """Return the inbox of a job that has no unique key."""
        return cls(f"{JOB_ADDRESS}{job_id}", job_id)

    @property
    def job_id(self) -> int | None:
        """The ID that the address is derived from, if any."""
        return self.first_id if self.address.startswith(JOB_ADDRESS) else None

    @property
    def prefix(self) -> str:
        """The start of the names of the address's messages and receipts."""
        return f"{digest(self.address)}:"

    @property
    def scope(self) -> str:
        """The scope of the address's wake-up signal."""
        return f"{INBOX_SCOPE}:{digest(self.address)}"

    def may_receive(self, record: JSON) -> bool:
        """Return whether a stored message at this address is for these jobs."""
        return record["to"] in (None, self.first_id)


class Continuation(dict[str, bool]):
    """What a job's function returns, to middleware and the engine, after ``continue_as_new()``."""

    def __init__(self, job: NewJob) -> None:
        super().__init__({CONTINUED_MARKER: True})
        self.job = job


class Continue(Interrupt):
    """Ends a job's function. ``get_result`` is called once the function has exited."""

    def __init__(self, get_result: Callable[[], Continuation]) -> None:
        self.get_result = get_result


def find_continuation(error: BaseException) -> Continuation | None:
    """Return the result of a function that raised ``error``, if that holds nothing but ``Continue``."""
    if isinstance(error, BaseExceptionGroup) and all(map(find_continuation, error.exceptions)):
        return find_continuation(error.exceptions[0])
    return error.get_result() if isinstance(error, Continue) else None


def get_inbox_prefix(scope: str, name: str) -> str | None:
    """Return the ``Inbox.prefix`` of the address that a signal is a message or a wake-up for, if it is either."""
    if scope == INBOX_SCOPE:
        return f"{name.partition(':')[0]}:"
    return f"{scope.partition(':')[2]}:" if scope.startswith(f"{INBOX_SCOPE}:") else None


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def message_record(inbox: Inbox, message_id: str, payload: JSON, start: NewJob | None) -> dict[str, JSON]:
    """Return the stored form of a message. It keeps ``start`` until it has started a job."""
    record = {"id": message_id, "address": inbox.address, "to": inbox.first_id, "payload": payload}
    if start is not None:
        record["start"] = {name: getattr(start, name) for name in _START_COLUMNS}
    return record


def has_continued(job: Job) -> bool:
    return job.state == "succeeded" and job.result == CONTINUED


def get_first_id(job: Job) -> int:
    return Inbox.of(job).first_id or job.id


def read_link(job: Job) -> tuple[int, int | None]:
    """Return the number of jobs before this one in its series, and the ID of the job that it continues."""
    match job.meta.get(PREVIOUS_KEY) if isinstance(job.meta, dict) else None:
        case {"number": int(number), "job": int(previous_id)}:
            return number, previous_id
    return 0, None


def link_to(previous: Job, row: NewJob) -> NewJob:
    """Return the row of a continuation with its link to the job that it continues."""
    link = {"job": previous.id, "number": read_link(previous)[0] + 1}
    return replace(row, meta={**row.meta, PREVIOUS_KEY: link})


def read_inherited_value(job: Job) -> Signal | None:
    """Return the published value that a continuation has until it publishes its own."""
    if not isinstance(job.meta, dict) or STATE_SIGNAL not in job.meta:
        return None
    payload = job.meta[STATE_SIGNAL]
    return Signal(scope=job_scope(job.id), name=STATE_SIGNAL, payload=payload, inserted_at=job.inserted_at)
