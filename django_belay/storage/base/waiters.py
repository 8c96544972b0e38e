"""What a search of a rate limit's line reads from a storage backend, and what it asks it to write."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple, Protocol

from django_belay.contract.job import JSON
from django_belay.records import step_lines
from django_belay.records.step_limits import StepLimit
from django_belay.records.step_lines import WaiterName


class JobState(NamedTuple):
    """The columns that tell whether a job still waits. A job that does not exist has the defaults."""

    state: str | None = None
    ready_at: datetime | None = None
    leased_by: str | None = None
    queue: str = ""
    priority: int = 0

    def is_parked_until(self, ms: int) -> bool:
        return self.state in ("ready", "awaiting", "paused") and step_lines.is_same_time(self.ready_at, ms)

    def can_run_in(self, limit: StepLimit, group: str) -> bool:
        """Return whether the job is not frozen, and still has the queue and priority of a group."""
        prefix = step_lines.get_priority_prefix(limit.key_hash, self.queue, self.priority)
        return self.state != "paused" and group.startswith(prefix)


class Waiter(NamedTuple):
    """A waiter and its job. See ``step_lines.build_waiter()``."""

    name: WaiterName
    until_ms: int
    run: str | None
    units: int
    place_ms: int
    job: JobState
    amount: int = 0

    @classmethod
    def read(cls, name: WaiterName, payload: Mapping[str, Any], job: JobState) -> Waiter:
        place_ms = payload.get("place", name.since_ms) - 1  # It goes before the jobs with the same time.
        return cls(
            name, payload["until"], payload["run"], payload["units"], place_ms, job, payload.get("amount", 0)
        )

    @property
    def is_parking(self) -> bool:
        """Whether the run that joined the line has yet to end."""
        return self.job.state == "running" and self.job.leased_by == self.run

    @property
    def is_parked(self) -> bool:
        return self.job.is_parked_until(self.until_ms)

    def wants_unit(self, limit: StepLimit) -> bool:
        return self.is_parking or (self.is_parked and self.job.can_run_in(limit, self.name.group))


class Wake(NamedTuple):
    """A job to make due.

    Attributes:
        ticket: The ticket to store, if a unit is kept for the job.
        notice: The new payload of its signal ``IN_LINE``. One that is frozen or has been moved gets none, and so
            asks the limit like a new caller.
    """

    waiter: Waiter
    ready_at: datetime
    ticket: int | None = None
    lifetime_s: int = 0
    notice: JSON = None


class LineReader(Protocol):
    def read_waiters(self, after: str, last: str, *, groups: int, depth: int) -> list[Waiter]:
        """Return the first ``depth`` waiters of the first ``groups`` groups in a range of names, in order."""

    def read_jobs(self, job_ids: Sequence[int]) -> list[JobState]: ...

    def find_first_due(self, queue: str, priority: int, *, after_ms: int, now: datetime) -> int | None:
        """Return the earliest ``ready_at`` after ``after_ms`` among the due jobs of a priority, or a lower bound."""
