"""Python records for the rows of the contract's tables (§3)."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, TypeAlias

from django_belay.contract.state import State

JSON: TypeAlias = Any  # Any JSON-serializable value.

UniqueMode = Literal["incomplete", "window", "always"]

MICROS_PER_DOLLAR = 1_000_000


# Not frozen, which would double the time to build the rows of a bulk insert.
@dataclass(slots=True)  # Not keyword-only, which would slow down every enqueue.
class NewJob:
    """A job to insert (§5.1). The storage backend assigns its ID and timestamps.

    ``input`` and ``meta`` must already be validated. If ``ready_at`` is ``None``, the job is due immediately.
    ``state`` is ``held`` for a workflow member with dependencies, a call of a debounced job and a serial job.
    """

    kind: str
    queue: str = "default"
    input: dict[str, JSON] = field(default_factory=dict)
    meta: dict[str, JSON] = field(default_factory=dict)
    state: Literal["ready", "held"] = "ready"
    priority: int = 0
    max_attempts: int = 20
    partition_key: str | None = None
    ready_at: datetime | None = None
    workflow_id: str | None = None
    wf_name: str | None = None
    wf_deps: tuple[str, ...] = ()
    wf_ignore: tuple[str, ...] = ()
    cron_name: str | None = None
    cron_slot: datetime | None = None
    unique_key: str | None = None
    unique_mode: UniqueMode | None = None
    parent_id: int | None = None
    budget_usd_micros: int | None = None
    budget_tokens: int | None = None
    #: Unless this is empty, only a job of one of these kinds can make this one a duplicate. It is not stored.
    own_kinds: tuple[str, ...] = ()
    #: Whether a caller sees the insert's errors. See ``records/key_conflicts.py``.
    has_caller: bool = True
    #: Why a new call must not have one of these keys or this ``meta``, as ``"<option>: <reason>"``. It is not stored.
    key_error: str | None = None
    #: The running job that makes the call, if its key has the ``incomplete`` mode. It is not stored.
    caller_id: int | None = None
    #: The jobs that the caller's transaction cancels once it has committed. They are not stored.
    cancelled_ids: tuple[int, ...] = ()


# Not frozen or keyword-only: every claim builds these from tuples, and either option makes that slower.
@dataclass(slots=True)
class Job:
    """A snapshot of a job's row in ``belay_jobs``. Treat it as read-only.

    Timestamps are aware datetimes in UTC, and money is in micro-dollars (millionths of a dollar). ``result``
    is the return value as encoded bytes. ``input``, ``meta`` and ``errors`` are decoded JSON, or an
    ``Opaque`` if the stored value cannot be decoded.
    """

    id: int
    kind: str
    queue: str
    state: State
    input: JSON
    meta: JSON
    priority: int
    attempt: int
    max_attempts: int
    partition_key: str | None
    ready_at: datetime | None
    lease_until: datetime | None
    leased_by: str | None
    await_scope: str | None
    await_name: str | None
    workflow_id: str | None
    wf_name: str | None
    wf_deps: Sequence[str]
    wf_ignore: Sequence[str]
    cron_name: str | None
    cron_slot: datetime | None
    unique_key: str | None
    unique_mode: str | None
    parent_id: int | None
    budget_usd_micros: int | None
    budget_tokens: int | None
    spent_usd_micros: int
    spent_tokens: int
    result: bytes | None
    errors: JSON
    cancel_requested: bool
    inserted_at: datetime
    started_at: datetime | None
    finished_at: datetime | None


#: A job ID and a ``leased_by`` token. The token is unique to each claim, so the pair identifies a lease.
LeaseKey: TypeAlias = tuple[int, str]


@dataclass(slots=True, unsafe_hash=True)  # Read-only, but frozen=True would slow down every claim.
class Lease:
    """A worker's claim on a job. An ack is accepted only while the job still has this lease (§7).

    ``workflow_id`` and ``parent_id`` never change. They are included so that an ack can take the workflow's
    and parent's locks before it locks the job's row.
    """

    job_id: int
    attempt: int
    leased_by: str
    workflow_id: str | None = None
    parent_id: int | None = None

    @property
    def key(self) -> LeaseKey:
        """The unique identifier of this lease."""
        return self.job_id, self.leased_by

    @classmethod
    def from_job(cls, job: Job) -> Lease:
        """Return the lease of a claimed job."""
        if job.leased_by is None:
            raise ValueError(f"Job {job.id} is not claimed: it is {job.state!r} and has no lease holder.")
        return cls(job.id, job.attempt, job.leased_by, job.workflow_id, job.parent_id)


@dataclass(slots=True, unsafe_hash=True)  # Read-only, but frozen=True would slow down every step.
class RunStatus:
    """The job's state, lease holder, cancel flag and budget, re-read before a step runs (§8.2)."""

    state: State
    leased_by: str | None
    cancel_requested: bool
    budget_usd_micros: int | None
    budget_tokens: int | None
    spent_usd_micros: int
    spent_tokens: int

    @property
    def over_budget(self) -> bool:
        """Whether the recorded spending exceeds the dollar or token budget."""
        usd, tokens = self.budget_usd_micros, self.budget_tokens
        return (usd is not None and self.spent_usd_micros > usd) or (
            tokens is not None and self.spent_tokens > tokens
        )

    def is_held_by(self, lease: Lease) -> bool:
        """Return whether the job is still running under ``lease``.

        A new journal owner may not know the holder yet. The lease then counts as held, because the journal
        normally stores the holder of every claim after a job's first.
        """
        return self.state == "running" and self.leased_by in (lease.leased_by, None)


@dataclass(slots=True, unsafe_hash=True)  # Read-only, like RunStatus.
class Step:
    """A recorded step of a job (§8.2). ``value`` is the step's encoded return value."""

    job_id: int
    seq: int
    name: str
    value: bytes | None
    usd_micros: int
    tokens: int
    inserted_at: datetime | None


@dataclass(slots=True, kw_only=True, frozen=True)
class Event:
    """An entry in a job's append-only event stream.

    Attributes:
        job_id: The ID of the job that emitted the event.
        seq: The event's sequence number within the job's stream.
        payload: The JSON value that the job emitted.
        inserted_at: The time the event was stored.
    """

    job_id: int
    seq: int
    payload: JSON
    inserted_at: datetime | None


@dataclass(slots=True, kw_only=True, frozen=True)
class Signal:
    """A signal sent to jobs. Only the latest payload is kept for each scope and name.

    Attributes:
        scope: The recipient: ``job:<id>``, ``wf:<id>`` for a workflow, or a custom scope.
        name: The name that jobs use to wait for the signal.
        payload: The JSON value sent with the signal.
        inserted_at: The time the signal was last sent.
    """

    scope: str
    name: str
    payload: JSON
    inserted_at: datetime | None


def flatten_text_array(items: list[Any]) -> list[str]:
    """Flatten a ``text[]`` value. PostgreSQL allows any number of dimensions in an array column."""
    while any(isinstance(item, list) for item in items):
        items = [part for item in items for part in (item if isinstance(item, list) else [item])]
    return items
