"""Apply the same operations to several storage backends and compare them after each operation.

Job IDs differ between backends, so jobs are identified by their number in insertion order. Timestamps are
compared to the millisecond. Backends may order jobs with equal priority and ``ready_at`` differently.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any

from django_belay.contract import names
from django_belay.contract.job import Job, Lease, Signal
from django_belay.exceptions import BelayError
from django_belay.records.debounce import is_next
from django_belay.storage.base import AckGroupError, JobFilter, Storage
from django_belay.testing.clock import SimClock

JOB_FIELDS = tuple(column.name for column in dataclasses.fields(Job))

#: An ID that no job has.
MISSING_ID = 5

_DIGITS = re.compile(r"\d{9,}")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NO_LIMIT = 1_000_000
SCHEDULES = ("nightly", "hourly")


class BackendMismatch(AssertionError):
    """Two backends returned different results or contain different rows."""


@dataclass(slots=True)
class Backend:
    """A storage backend and the mapping between job numbers and its job IDs.

    ``reader`` returns the store to use for reads. For the journal that is reopened before each operation,
    this is the instance that ran the latest operation.
    """

    name: str
    store: Storage
    reader: Callable[[], Storage]
    ids: list[int] = field(default_factory=list)
    numbers: dict[int, int] = field(default_factory=dict)

    def id(self, number: int) -> int:
        """Return the ID of the job with this number, or an unused ID if there is no such job."""
        return self.ids[number] if 0 <= number < len(self.ids) else MISSING_ID

    def number_jobs(self, jobs: Sequence[Job]) -> None:
        """Assign numbers to new jobs."""
        for job_id in sorted(job.id for job in jobs if job.id not in self.numbers):
            self.numbers[job_id] = len(self.ids)
            self.ids.append(job_id)

    def scope(self, scope: str) -> str:
        """Convert a scope such as ``job#3`` to use this backend's job ID."""
        return names.job_scope(self.id(int(scope[4:]))) if scope.startswith("job#") else scope

    def lease(self, lease: Lease) -> Lease:
        """Replace the job numbers in a lease with this backend's IDs."""
        parent = lease.parent_id
        return dataclasses.replace(
            lease, job_id=self.id(lease.job_id), parent_id=None if parent is None else self.id(parent)
        )

    def normalize(self, value: Any) -> Any:
        """Convert IDs to ``#n``, timestamps to milliseconds and dataclasses to dictionaries."""
        if isinstance(value, bool) or value is None or isinstance(value, float):
            return value
        if isinstance(value, int):
            return f"#{self.numbers[value]}" if value in self.numbers else value
        if isinstance(value, str):
            return _DIGITS.sub(self._replace_id, value)
        if isinstance(value, bytes):
            return _DIGITS.sub(self._replace_id, _normalize_envelope(value))
        if isinstance(value, datetime):
            return (value - _EPOCH) // timedelta(milliseconds=1)
        if isinstance(value, AckGroupError):
            failed = {index: type(error).__name__ for index, error in value.failures.items()}
            return {"results": self.normalize(value.results), "failures": failed}
        if isinstance(value, Exception):
            return f"raised {type(value).__name__}"
        if isinstance(value, Signal) and value.name == names.CHILDREN_SIGNAL:
            # The timestamp depends on whether a group of acks signals the parent once or once per child.
            value = dataclasses.replace(value, inserted_at=None)
        if dataclasses.is_dataclass(value):
            fields = {
                column.name: self.normalize(getattr(value, column.name))
                for column in dataclasses.fields(value)
            }
            return {"": type(value).__name__, **fields}
        if isinstance(value, Mapping):
            return {self.normalize(key): self.normalize(entry) for key, entry in value.items()}
        if isinstance(value, set | frozenset):
            return sorted(map(self.normalize, value), key=str)
        return [self.normalize(entry) for entry in value]

    def _replace_id(self, match: re.Match[str]) -> str:
        number = self.numbers.get(int(match[0]))
        return match[0] if number is None else f"#{number}"


class Comparison:
    """The backends under comparison, with their shared clock and state.

    Attributes:
        jobs: The normalized jobs by number, excluding deleted jobs.
        has_diverged: Whether a difference was found, which makes further comparisons meaningless.
        leases: Every lease issued so far, with job numbers in place of IDs.
    """

    def __init__(self, backends: Sequence[Backend], clock: SimClock) -> None:
        self.backends = backends
        self.clock = clock
        self.jobs: dict[int, dict[str, Any]] = {}
        self.leases: list[Lease] = []
        self.scopes: dict[str, None] = {}
        self.log: list[str] = []
        self.has_diverged = False

    def now(self) -> datetime:
        return self.clock.now()

    def apply(
        self, label: str, call: Callable[[Backend], Any], *, sort: Callable[[Any], Any] | None = None
    ) -> Any:
        """Run an operation on each backend, compare results and jobs, and return the normalized result.

        Args:
            sort: Sorts a result whose order is unspecified.
        """
        self.log.append(f"{self.clock.now():%H:%M:%S.%f} {label}")
        raw = [_call_or_error(call, backend) for backend in self.backends]
        rows = [backend.reader().list_jobs(JobFilter(), limit=_NO_LIMIT) for backend in self.backends]
        for backend, jobs in zip(self.backends, rows, strict=True):
            backend.number_jobs(jobs)
        results = [backend.normalize(result) for backend, result in zip(self.backends, raw, strict=True)]
        if sort is not None:
            results = [sort(result) for result in results]
        self._assert_equal(f"the result of {label}", results)
        observed = [
            {backend.numbers[job.id]: _normalize_job(backend, job, self.now()) for job in jobs}
            for backend, jobs in zip(self.backends, rows, strict=True)
        ]
        self._assert_equal(f"the jobs after {label}", observed)
        self.jobs = observed[0]
        return results[0]

    def compare(self, label: str, call: Callable[[Backend], Any]) -> Any:
        """Run ``call`` on each backend and compare only its results."""
        results = [backend.normalize(_call_or_error(call, backend)) for backend in self.backends]
        self._assert_equal(label, results)
        return results[0]

    def compare_all(self) -> None:
        """Compare all state that the ``Storage`` protocol exposes."""
        for number in self.jobs:
            self.compare_job(number)
        self.compare_signals()
        for workflow_id in sorted({job["workflow_id"] for job in self.jobs.values() if job["workflow_id"]}):
            self.compare(
                f"the workflow {workflow_id}", lambda b, w=workflow_id: b.reader().workflow_states(w)
            )
            self.compare(
                f"an unfinished member of {workflow_id}",
                lambda b, w=workflow_id: b.reader().has_open_member(w),
            )
        now = self.now()
        self.compare("the queue stats", lambda b: b.reader().queue_stats(now=now))
        self.compare_queues()
        self.compare("the schedules", lambda b: b.reader().list_crons())
        self.compare("the last slots", lambda b: b.reader().last_cron_slots(SCHEDULES))

    def compare_job(self, number: int) -> None:
        """Compare a job's steps, events, status and children."""
        self.compare(f"the steps of #{number}", lambda b: b.reader().get_steps(b.id(number)))
        self.compare(f"the events of #{number}", lambda b: b.reader().list_events(b.id(number)))
        self.compare(f"the status of #{number}", lambda b: b.reader().get_run_status(b.id(number)))
        self.compare(
            f"the children of #{number}", lambda b: [job.id for job in b.reader().children(b.id(number))]
        )
        self.compare(
            f"an unfinished child of #{number}", lambda b: b.reader().has_incomplete_child(b.id(number))
        )

    def compare_queues(self) -> None:
        """Compare queues, ignoring ``updated_at`` because resuming a queue leaves no row on PostgreSQL."""
        self.compare(
            "the queues",
            lambda b: [dataclasses.replace(queue, updated_at=None) for queue in b.reader().list_queues()],
        )

    def compare_signals(self) -> None:
        """Compare the signals of every parent job and of every scope used so far."""
        parents = {job["parent_id"] for job in self.jobs.values()}
        for parent in sorted(label[1:] for label in parents if isinstance(label, str)):
            self.scopes[f"job#{parent}"] = None
        for scope in self.scopes:
            self.compare(f"the signals of {scope}", lambda b, c=scope: b.reader().list_signals(b.scope(c)))

    def due(self, queue: str) -> list[dict[str, Any]]:
        """Return the queue's claimable jobs in claim order."""
        now = (self.now() - _EPOCH) // timedelta(milliseconds=1)
        due = [
            job
            for job in self.jobs.values()
            if job["queue"] == queue
            and (
                (job["state"] == "ready" and (job["ready_at"] is None or job["ready_at"] <= now))
                or (job["state"] == "awaiting" and job["ready_at"] is not None and job["ready_at"] <= now)
            )
        ]
        return sorted(due, key=claim_order)

    def extend_over_ties(self, queue: str, take: int) -> int:
        """Increase ``take`` until a claim would not split jobs that are tied in claim order."""
        keys = [claim_order(job) for job in self.due(queue)]
        while 0 < take < len(keys) and keys[take - 1] == keys[take]:
            take += 1
        return take

    def has_ties(self, queue: str) -> bool:
        """Return whether any of the queue's claimable jobs are tied in claim order."""
        keys = [claim_order(job) for job in self.due(queue)]
        return len(keys) != len(set(keys))

    def numbers(self, *states: str) -> list[int]:
        """Return the numbers of the jobs in ``states``, or of all jobs by default."""
        return [number for number, job in self.jobs.items() if not states or job["state"] in states]

    def running(self) -> list[Lease]:
        """Return the leases of the running jobs."""
        held = {
            (number, job["attempt"], job["leased_by"])
            for number, job in self.jobs.items()
            if job["state"] == "running"
        }
        return [lease for lease in self.leases if (lease.job_id, lease.attempt, lease.leased_by) in held]

    def remember_claimed(self, jobs: Sequence[dict[str, Any]]) -> None:
        """Record the leases of claimed jobs."""
        for job in jobs:
            self.leases.append(
                Lease(
                    job_id=int(job["id"][1:]),
                    attempt=job["attempt"],
                    leased_by=job["leased_by"],
                    workflow_id=job["workflow_id"],
                    parent_id=_parse_number(job["parent_id"]),
                )
            )

    def _assert_equal(self, label: str, values: Sequence[Any]) -> None:
        for backend, value in zip(self.backends[1:], values[1:], strict=True):
            if value != values[0]:
                self.has_diverged = True
                history = "\n  ".join(self.log)
                differing = "\n  ".join(_diff(values[0], value))
                raise BackendMismatch(
                    f"{label}: {self.backends[0].name} and {backend.name} differ:\n  {differing}\nafter\n  {history}"
                )


def claim_order(job: Mapping[str, Any]) -> tuple[int, int, int]:
    """Return the part of the claim order that all backends share (§6)."""
    ready_at = job["ready_at"]
    return (job["priority"], ready_at is not None, ready_at or 0)


def _parse_number(name: Any) -> int | None:
    if name is None:
        return None
    return int(name[1:]) if isinstance(name, str) else MISSING_NUMBER


#: The number that represents a nonexistent parent job.
MISSING_NUMBER = -1


def _normalize_envelope(envelope: bytes) -> str:
    """Return canonical JSON, because the journal does not preserve the formatting of a core job's result."""
    try:
        return json.dumps(json.loads(envelope), sort_keys=True)
    except ValueError:
        return envelope.decode("latin-1")


def _call_or_error(call: Callable[[Backend], Any], backend: Backend) -> Any:
    try:
        return call(backend)
    except (BelayError, AckGroupError) as error:
        return error


def _normalize_job(backend: Backend, job: Job, now: datetime) -> dict[str, Any]:
    if job.state == "held" and is_next(job.unique_key):
        # Backends keep different past times for a debounced job's next run. Its release discards them.
        job = dataclasses.replace(job, ready_at=max(job.ready_at or now, now))
    return {name: backend.normalize(getattr(job, name)) for name in JOB_FIELDS}


def _diff(left: Any, right: Any, path: str = "") -> list[str]:
    if isinstance(left, dict) and isinstance(right, dict):
        differences = []
        for key in sorted({*left, *right}, key=str):
            differences += _diff(left.get(key, "(missing)"), right.get(key, "(missing)"), f"{path}.{key}")
        return differences
    if isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
        return [
            text
            for n, pair in enumerate(zip(left, right, strict=True))
            for text in _diff(*pair, f"{path}[{n}]")
        ]
    return [] if left == right else [f"{path}: {left!r} and {right!r}"]
