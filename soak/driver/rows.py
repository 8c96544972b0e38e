"""The data that the checks examine: rows of the contract's tables and the soak test's own records."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

TERMINAL: Final = frozenset({"succeeded", "failed", "cancelled"})
#: The name of the effect that a job records just before it kills its own process.
CRASH: Final = "saw crash"


@dataclass(frozen=True, slots=True, kw_only=True)
class NewJob:
    """A job to insert (§5.1).

    Attributes:
        expected: The expected result, which is stored in the ledger.
    """

    kind: str
    queue: str
    max_attempts: int
    input: dict[str, Any] = field(default_factory=dict)
    expected: Any
    workflow_id: str | None = None
    wf_name: str | None = None
    wf_deps: tuple[str, ...] = ()
    unique_key: str | None = None
    budget_usd_micros: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The columns of ``belay_jobs`` that the checks use."""

    id: int
    kind: str
    state: str
    attempt: int
    max_attempts: int
    result: bytes | None
    errors: Any
    workflow_id: str | None
    wf_name: str | None
    wf_deps: list[str]
    parent_id: int | None
    unique_key: str | None
    cron_slot: str | None
    spent_usd_micros: int
    budget_usd_micros: int | None
    queue: str = "default"

    @property
    def original_id(self) -> int:
        """The ID in the job's effects. For a cleanup job, this is the job that it undoes."""
        return int(str(self.unique_key).split(":")[1]) if self.kind.startswith("$cleanup:") else self.id


@dataclass(frozen=True, slots=True)
class Step:
    """The columns of ``belay_steps`` that the checks use."""

    job_id: int
    name: str
    usd_micros: int


@dataclass(frozen=True, slots=True)
class Effect:
    """A record that a step or job started executing. Times are Unix times, without the worker's clock error.

    Attributes:
        worker: The worker's ``SOAK_WORKER_ID``, if it recorded that.
        claimed_at: When the worker claimed the job for this run.
        claimed_id: The job that the worker claimed, if it recorded that. It differs from ``job_id`` for a
            cleanup job, which runs its original's code.
    """

    job_id: int
    step: str
    attempt: int
    worker: str | None = None
    claimed_at: float = 0.0
    started_at: float = 0.0
    claimed_id: int | None = None

    @property
    def body(self) -> str | None:
        """The name of the step or job that executed, or ``None`` for a note that every run of a job makes."""
        return None if self.step.startswith("saw ") else self.step.partition(":")[0]


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that can interrupt a job, with the Unix times at which it started and ended.

    Attributes:
        workers: The IDs of the workers that it hit, or ``None`` for all.
        job_id: The only job that it hit, in the run that was claimed at ``start``, or ``None`` for all jobs of
            those workers.
        loses_writes: Whether it discarded what the workers stored while it lasted.
    """

    label: str
    start: float
    end: float
    workers: frozenset[str] | None = None
    job_id: int | None = None
    loses_writes: bool = False


def read_effects(path: Path) -> list[Effect]:
    """Read the executions that the workers recorded in their ``SOAK_EFFECTS`` file."""
    lines = path.read_text().splitlines() if path.exists() else []
    return [Effect(*json.loads(line)) for line in lines]


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    """A job that the driver inserted, with its expected result."""

    job_id: int
    kind: str
    expected: Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The stored data at the end of a run.

    Attributes:
        effects: The executions, in the order in which they were recorded.
        leases: A message for each running job whose lease holder changed.
        releases: A message for each workflow member that became ready before a dependency succeeded.
        faults: The faults that the run injected.
    """

    jobs: dict[int, Job]
    steps: list[Step]
    effects: list[Effect]
    ledger: list[LedgerEntry]
    leases: list[str]
    releases: list[str]
    faults: list[Fault] = field(default_factory=list)


def save_evidence(snapshot: Snapshot, directory: Path) -> None:
    """Save the jobs, effects and faults as JSON Lines, to investigate a violation after the database is gone."""
    for name, rows in [
        ("jobs", snapshot.jobs.values()),
        ("effects", snapshot.effects),
        ("faults", snapshot.faults),
    ]:
        with (directory / f"checked-{name}.jsonl").open("w") as file:
            file.writelines(json.dumps(asdict(row), default=repr) + "\n" for row in rows)
