"""Read and write a job's step history and event stream (§8.2)."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal, NamedTuple, Protocol

from django_belay.contract.job import JSON, Event, Lease, RunStatus, Step
from django_belay.records.quotas import LimitKey
from django_belay.storage.base.declarations import read, write

#: A step history is short if neither its number of steps nor the size of any step exceeds these limits.
SHORT_HISTORY_STEPS: Final = 16
SHORT_STEP_BYTES: Final = 4096

StartResult = Literal["marked", "signalled", "lease_lost"]


# NewStep and StepWritten are read-only, but frozen=True or keyword arguments would slow down every step.
@dataclass(slots=True, unsafe_hash=True)
class NewStep:
    """A step to record. ``value`` is an encoded envelope, and ``usd_micros`` is in millionths of a dollar."""

    name: str
    value: bytes
    usd_micros: int = 0
    tokens: int = 0

    @property
    def has_cost(self) -> bool:
        return bool(self.usd_micros or self.tokens)


@dataclass(slots=True, unsafe_hash=True)
class StepWritten:
    """The result of recording a step.

    If ``inserted`` is false, another attempt recorded the step first and ``value`` is that attempt's value.
    The run status includes the step's cost.
    """

    value: bytes | None
    inserted: bool
    status: RunStatus


class PendingStep(NamedTuple):
    """The result of recording a step in the journal's outbox. Call ``wait()`` once the transaction has ended."""

    inserted: bool
    wait: Callable[[], StepWritten]


class StepStorage(Protocol):
    @read()
    def get_run_status(self, job_id: int) -> RunStatus:
        """Return the job status that is checked before each step, or raise ``JobNotFound``."""

    @read()
    def get_run_statuses(self, job_ids: Sequence[int]) -> Mapping[int, RunStatus]:
        """Return the statuses of several jobs by ID, omitting jobs that do not exist."""

    @read()
    def get_steps(self, job_id: int) -> list[Step]:
        """Return a job's recorded steps, ordered by ``seq``."""

    @read()
    def get_short_histories(self, job_ids: Sequence[int]) -> Mapping[int, list[Step]]:
        """Return the recorded steps of several jobs, ordered by ``seq``.

        To bound memory use, omit jobs with more than ``SHORT_HISTORY_STEPS`` steps or with a step larger
        than ``SHORT_STEP_BYTES``.
        """

    @read()
    def get_outlines(self, job_ids: Sequence[int]) -> Mapping[int, list[Step]]:
        """Return the recorded steps of each job, ordered by ``seq``. Only the reserved steps have their values."""

    @read()
    def find_step(self, job_id: int, name: str) -> Step | None: ...

    def put_step(
        self,
        job_id: int,
        step: NewStep,
        *,
        ancestor_ids: Sequence[int] = (),
        charges: Sequence[tuple[LimitKey, str]] = (),
        now: datetime,
    ) -> StepWritten:
        """Record a step and charge its cost to the job and to those of the ancestors that still exist.

        ``charges`` has the key and the period of each cap to charge too. If the step already exists, keep its value.

        Raises:
            JobNotFound: The job does not exist. Nothing was written.
        """

    @write(repeatable=True)
    def put_steps(self, job_ids: Sequence[int], steps: Sequence[NewStep], *, now: datetime) -> None:
        """Record one step without a cost for each of several jobs. Skip the steps that exist and the jobs that don't."""

    def append_event(self, job_id: int, payload: JSON, *, now: datetime) -> int:
        """Append an event to a job's stream and return its ``seq``, or raise ``JobNotFound``."""

    def mark_start(self, lease: Lease, payload: JSON, *, scope: str, name: str, now: datetime) -> StartResult:
        """Append the event that an attempt starts, unless it has lost its lease or a signal exists.

        Raises:
            Contended: Another transaction is changing the job. Nothing was written.
        """

    @read()
    def list_events(self, job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]: ...
