"""Record the outcomes of attempts (§7)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Protocol, TypeAlias

from django_belay.contract.job import Lease, NewJob, RunStatus
from django_belay.contract.outcome import Continued, Failed, Outcome, Succeeded
from django_belay.contract.state import State


# Ack and Applied are read-only, but frozen=True would slow down every job.
@dataclass(slots=True)
class Ack:
    """An attempt's outcome to record. If it is applied, ``enqueue`` is inserted in the same transaction."""

    lease: Lease
    outcome: Outcome
    enqueue: tuple[NewJob, ...] = ()

    @property
    def is_simple(self) -> bool:
        """Whether the ack finishes a job that has no workflow, parent, follow-ups or cancel request to look up."""
        if self.enqueue or self.lease.workflow_id is not None or self.lease.parent_id is not None:
            return False
        return isinstance(self.outcome, (Succeeded, Failed))

    def get_follow_ups(self, read_status: Callable[[], RunStatus]) -> tuple[NewJob, ...]:
        """Return the jobs to insert once the outcome is written. A continuation gets the unspent budget."""
        if not isinstance(self.outcome, Continued):
            return self.enqueue
        status = read_status()
        if status.state != "succeeded":
            return ()
        usd, tokens = status.budget_usd_micros, status.budget_tokens
        # Descendants may have exceeded the budget. That leaves a negative amount, so that no step starts.
        usd = None if usd is None else usd - status.spent_usd_micros
        tokens = None if tokens is None else tokens - status.spent_tokens
        return tuple(replace(job, budget_usd_micros=usd, budget_tokens=tokens) for job in self.enqueue)


@dataclass(slots=True, unsafe_hash=True)
class Applied:
    """The result of a recorded ack. A pending cancellation can make the new ``state`` ``cancelled``."""

    job_id: int
    state: State


@dataclass(slots=True, frozen=True)
class Stale:
    """The result of an ack that was ignored because the job no longer runs under that lease (§7)."""

    job_id: int


AckResult: TypeAlias = Applied | Stale


class AckGroupError(Exception):
    """Some acks in a group could not be written. All the others were written.

    Attributes:
        results: The result of each ack in input order, or ``None`` if it failed.
        failures: The exception of each failed ack, by index.
    """

    def __init__(self, results: list[AckResult | None], failures: Mapping[int, Exception]) -> None:
        self.results = results
        self.failures = failures
        super().__init__(f"{len(failures)} of {len(results)} acks failed: {next(iter(failures.values()))}")


class AckStorage(Protocol):
    def ack(self, ack: Ack, *, now: datetime) -> AckResult:
        """Record an outcome, settle the workflow and notify the parent, if the lease is still held (§7)."""

    def ack_group(self, acks: Sequence[Ack], *, now: datetime) -> list[AckResult]:
        """Write acks in as few transactions as possible and return the results in input order.

        If a transaction fails, retry its acks individually.

        Raises:
            AckGroupError: Some acks could not be written. All the others were written.
        """

    def release(self, leases: Sequence[Lease], *, now: datetime) -> list[AckResult]:
        """Make claimed jobs ready again immediately, without consuming an attempt."""
