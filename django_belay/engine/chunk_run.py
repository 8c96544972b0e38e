"""Group claimed jobs into chunks, each of which is handled by one call of the job function."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import JSON, Job, Lease, LeaseKey
from django_belay.engine.interruptible import Interruption
from django_belay.engine.run import Run
from django_belay.exceptions import LeaseLost
from django_belay.records.reserved import LOCALE_KEY
from django_belay.records.tenancy import get_schema


def get_environment(job: Job) -> tuple[str | None, JSON] | None:
    """Return the schema and the locale in which a job runs, or ``None`` if it has neither."""
    schema, locale = get_schema(job.meta), job.meta.get(LOCALE_KEY) if isinstance(job.meta, dict) else None
    return None if schema is None and locale is None else (schema, locale)


class ChunkRun(Run):
    """One call of a job function for several claimed jobs, each with its own lease.

    Attributes:
        members: The jobs that have the same environment as the first one.
        later: The other jobs. They run in the same slot, after this call.
        left_out: The outcomes of the members that are kept out of the call, and that it therefore cannot affect.
    """

    __slots__ = ("later", "left_out", "members")

    def __init__(self, runs: list[Run]) -> None:
        # A job in the default environment never waits for another call, so its lease needs no allowance for that.
        first = next((run for run in runs if get_environment(run.job) is None), runs[0])
        environment = get_environment(first.job)
        members = [run for run in runs if get_environment(run.job) == environment]
        if not first.definition.options.encrypted and any(is_encrypted(one.job.input) for one in members):
            # The error or the log of any member may quote that input.
            secret = replace(first.definition, options=replace(first.definition.options, encrypted=True))
            for member in members:
                member.definition = secret
        super().__init__(first.job, first.definition, claimed_at=first.claimed_at)
        self.members = members
        self.left_out: dict[Run, BaseException] = {}
        self.later = [run for run in runs if get_environment(run.job) != environment]
        # If two members share an ID, the earlier one has lost its lease.
        latest = {member.job.id: member for member in members}
        for member in members:
            if latest[member.job.id] is not member:
                member.interrupt(LeaseLost)

    @property
    def leases(self) -> list[Lease]:
        return [member.lease for member in self.members]

    @property
    def leases_at_work(self) -> list[Lease]:
        return [member.lease for member in self._list_in_call()]

    def begin(self) -> None:
        super().begin()
        for member in self._list_in_call():
            member.has_begun = True

    def _list_in_call(self) -> list[Run]:
        """Return the members whose outcome depends on the call."""
        return [member for member in self.members if not (member in self.left_out or member.is_interrupted)]

    def interrupt_member(self, lease: LeaseKey, reason: Interruption) -> None:
        """Interrupt one job, and stop the call once all of its jobs have been interrupted."""
        for member in (*self.members, *self.later):
            if member.lease.key == lease:
                member.interrupt(reason)
        if not self._list_in_call():
            self.interrupt(reason)


@dataclass(slots=True)
class _OpenChunk:
    """A chunk that still accepts jobs."""

    size: int
    due_at: float
    members: list[Run] = field(default_factory=list)


class ChunkCollector:
    """Collects claimed jobs into chunks, which start when they are full or their gather time has passed.

    Waiting jobs hold leases, so ``max_wait_s`` caps the gather time. Only ``interrupt()`` may be called
    from outside the claim loop.
    """

    def __init__(self, *, max_wait_s: float, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._max_wait_s = max_wait_s
        self._monotonic = monotonic
        self._open: dict[tuple[str, str], _OpenChunk] = {}
        self._full: list[ChunkRun] = []

    def add(self, run: Run, *, max_wait_s: float = math.inf) -> bool:
        """Add a job to its kind's chunk. Return whether this opened a new chunk, which needs a slot."""
        key = (run.job.queue, run.definition.kind)
        is_new = key not in self._open
        if is_new:
            chunk: Any = run.definition.options.chunk
            due_at = self._monotonic() + min(chunk.gather_s, self._max_wait_s, max_wait_s)
            self._open[key] = _OpenChunk(size=chunk.size, due_at=due_at)
        open_chunk = self._open[key]
        open_chunk.members.append(run)
        if len(open_chunk.members) >= open_chunk.size:
            self._full.append(ChunkRun(self._open.pop(key).members))
        return is_new

    def pop_due(self, *, all_: bool = False) -> list[ChunkRun]:
        """Remove and return the chunks that are ready to start, or all chunks if ``all_`` is true."""
        now = self._monotonic()
        due_keys = [key for key, open_chunk in self._open.items() if all_ or open_chunk.due_at <= now]
        runs = [*self._full, *(ChunkRun(self._open.pop(key).members) for key in due_keys)]
        self._full = []
        return runs

    @property
    def is_open(self) -> bool:
        """Whether any chunk accepts more jobs."""
        return bool(self._open)

    def capacity(self, queue: str) -> int:
        """Return how many more jobs the queue's open chunks accept."""
        return sum(
            chunk.size - len(chunk.members) for (name, _), chunk in self._open.items() if name == queue
        )

    def seconds_until_due(self) -> float | None:
        """Return the seconds until the next chunk is due, or ``None`` if there are no chunks."""
        if self._full:
            return 0.0
        if not self._open:
            return None
        return max(min(chunk.due_at for chunk in self._open.values()) - self._monotonic(), 0.0)

    def interrupt(self, lease: LeaseKey, reason: Interruption) -> None:
        """Interrupt a waiting job, which excludes it from its chunk. This is thread-safe."""
        for open_chunk in list(self._open.values()):
            for member in list(open_chunk.members):
                if member.lease.key == lease:
                    member.interrupt(reason)
