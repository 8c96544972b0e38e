"""Run due jobs in the calling thread, as a worker would."""

import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import patch

from django_belay import conf, queues
from django_belay._api import running  # noqa: F401 - a job must not be interrupted while it imports the engine
from django_belay._api.async_wrappers import make_async
from django_belay._api.results import this_thread
from django_belay._api.run_signals import project_hooks
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import ACCIDENT, Failed, Frozen, Outcome, Retried, Snoozed
from django_belay.contract.state import State
from django_belay.db import after_insert_hooks, can_write, storage_for_drain
from django_belay.engine.clock import Clock
from django_belay.engine.endings.acks import build_fallback_ack, build_start_failure
from django_belay.engine.execution.runner import Runner
from django_belay.engine.hooks import StoredOutcome
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.engine.supervisor import waker
from django_belay.engine.supervisor.sweeper import Sweeper
from django_belay.engine.telemetry import outcome_name
from django_belay.engine.worker.process import new_incarnation
from django_belay.exceptions import (
    ConfigurationError,
    Interrupt,
    JobFailed,
    Snooze,
    StepMismatch,
    Unavailable,
)
from django_belay.queues import QueueInfo
from django_belay.records.encrypted_errors import decrypt_errors
from django_belay.records.reports import decode_reports
from django_belay.records.reserved import IN_LINE, MISSED_UNDOS_SCOPE
from django_belay.records.step_history import find_foreign_step
from django_belay.records.turns import Turns
from django_belay.registry import registry
from django_belay.storage.base import (
    Ack,
    AckResult,
    Applied,
    ClaimRound,
    Demand,
    JobFilter,
    LimitedDemand,
    Storage,
)
from django_belay.testing._interruptions import Interruptions, show_warning
from django_belay.testing._isolation import emulate_autocommit
from django_belay.testing.clock import SimClock

#: Prevents an endless loop when jobs keep enqueueing more jobs.
MAX_RUNS = 10_000
_MAX_LISTED = 10_000
_FAILURES = ("failed", "frozen", "retry")
_READY: tuple[State, ...] = ("ready",)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainedRun:
    """One attempt that ``drain()`` ran.

    Attributes:
        outcome: ``succeeded``, ``retry``, ``failed``, ``frozen``, ``cancelled``, ``snooze`` or ``await``. It is
            ``lost`` if the attempt lost its lease and stored nothing.
        state: The job's state after the attempt, or ``None`` if the lease was lost.
        error: The exception that caused the failure or retry, if any.
    """

    job_id: int
    kind: str
    queue: str
    attempt: int
    outcome: str
    state: State | None
    error: BaseException | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainReport:
    """The result of ``drain()``.

    Attributes:
        runs: The attempts, in the order in which they ran.
        missed_undos: The new warnings about work that a job's compensations leave behind, such as
            that of its child jobs. Each is also issued as a ``RuntimeWarning``.
    """

    runs: tuple[DrainedRun, ...] = ()
    missed_undos: tuple[str, ...] = ()

    def __len__(self) -> int:
        return len(self.runs)

    @property
    def counts(self) -> Counter[str]:
        """The number of attempts with each outcome. Missing outcomes count as 0."""
        return Counter(run.outcome for run in self.runs)

    @property
    def job_ids(self) -> list[int]:
        """The distinct IDs of the jobs that ran, in the order in which they first ran."""
        return list(dict.fromkeys(run.job_id for run in self.runs))

    @property
    def failures(self) -> list[DrainedRun]:
        """The attempts that failed, whether the job then failed, was frozen or will be retried."""
        return [run for run in self.runs if run.outcome in _FAILURES]

    def __repr__(self) -> str:
        counted = ", ".join(f"{count} {outcome}" for outcome, count in sorted(self.counts.items()))
        failed = "; ".join(f"job {run.job_id} ({run.kind}): {run.error!r:.200}" for run in self.failures[:5])
        parts = (counted or "nothing to run", failed, *(text[:200] for text in self.missed_undos[:5]))
        return f"<DrainReport: {'; '.join(filter(None, parts))}>"


def drain(
    queue: str | None = None,
    *,
    limit: int | None = None,
    with_scheduled: bool = False,
    raise_failures: bool = False,
    interrupt: bool = False,
) -> DrainReport:
    """Run due jobs one at a time in the calling thread until none remain, and return a report.

    The jobs see the test's uncommitted data, but their own transactions behave as in a worker. Jobs that they
    enqueue also run if they are due. As in a worker, expired leases are reclaimed, missed wake-ups are
    reconciled, and priorities, limits and pauses apply. Queues take turns, in proportion to their weights.
    Only the timeouts of steps are enforced. A backoff that a step spends in place takes no time.

    Args:
        queue: Run only the jobs in this queue.
        limit: The maximum number of attempts to run.
        with_scheduled: Also run future jobs and retries, by skipping ahead to when they are due. A simulated
            clock is advanced, while the real clock is offset only during this call. Time never skips to
            the deadline of a wait.
        raise_failures: Raise the exception of the first failed attempt, after storing its outcome. That
            includes an attempt whose error freezes the job.
        interrupt: Resume each job from its step history after every durable call and before every step, as
            after a crash. This consumes no attempts, and the report omits it.

    Raises:
        ConfigurationError: ``drain()`` was called from a job that it is running.
        StepMismatch: ``interrupt`` is true, and a job would not survive a crash or a wait unchanged. Whatever
            the arguments, a mismatch that froze a job is raised too, after storing that outcome.
        RuntimeError: 10,000 attempts have run and there is no ``limit``.
    """
    if _thread.is_draining:
        raise ConfigurationError("drain() cannot be called from a job. Call it from the test instead.")
    _thread.is_draining = True
    try:
        with storage_for_drain() as storage:  # A job can call steps in a thread pool.
            draining = _Drain(storage, queue, limit=limit, raise_failures=raise_failures, interrupt=interrupt)
            return draining.run(with_scheduled=with_scheduled)
    finally:
        _thread.is_draining = False


adrain = make_async(drain)


@contextmanager
def run_inline(*, raise_failures: bool = True) -> Iterator[None]:
    """Return a context manager in which every enqueue calls ``drain()`` before it returns.

    Jobs are serialized, stored, claimed and acked as in production, but run in the caller's transaction. On
    the journal backend, a rollback undoes a job's database changes but not the job itself. Jobs enqueued by
    a job run after it. Future jobs and retries stay in the queue.

    Args:
        raise_failures: Whether ``enqueue()`` raises the exception of a failed attempt.
    """

    def run_due_jobs() -> None:
        if not _thread.is_draining:
            drain(raise_failures=raise_failures)

    after_insert_hooks.append(run_due_jobs)
    try:
        yield
    finally:
        after_insert_hooks.remove(run_due_jobs)


class _ThreadState(threading.local):
    is_draining = False


_thread = _ThreadState()


class _Drain:
    """The state of a single ``drain()`` call."""

    def __init__(
        self, storage: Storage, queue: str | None, *, limit: int | None, raise_failures: bool, interrupt: bool
    ) -> None:
        self._queue = queue
        self._limit = limit
        self._raise_failures = raise_failures
        self._clock = _OffsetClock(conf.clock())
        self._storage = storage
        self._runs: list[DrainedRun] = []
        self._is_nested = False
        self._last_accident: DrainedRun | None = None
        self._rounds = 0
        self._interrupt, self._interruptions = interrupt, Interruptions()
        self._error: BaseException | None = None
        options = conf.worker_options()
        self._incarnation = new_incarnation(options.node_name)
        self._services = Services(
            storage=self._storage,
            clock=self._clock,
            registry=registry,
            options=replace(options, new_argument_wait=timedelta(0)),
            hooks=replace(
                project_hooks(), attempt_failed=self._record_error, can_write=lambda: can_write(storage)
            ),
            skips_backoffs=True,
            crash_test=self._interruptions if interrupt else None,
        )
        self._services.queues.apply(self._storage.list_queues())
        self._written: tuple[Ack, AckResult] | None = None
        self._runner = Runner(self._services, self._submit)
        self._runner.finisher.keeps_tracebacks = True  # The test receives the exceptions.
        self._sweeper = Sweeper(self._services)

    def run(self, *, with_scheduled: bool) -> DrainReport:
        known = set(self._list_missed_undos())
        while self._is_below_limit():
            if self._sweeper.reconcile():  # A job that this has replaced may need a cleanup job.
                self._sweeper.reconcile()
            checked_at = self._clock.now()
            room_at = self._wake_throttled()
            if not self._run_due() and not (
                with_scheduled and self._advance_to_next_job(checked_at, room_at)
            ):
                break
        missed = tuple(text for text in self._list_missed_undos() if text not in known)
        for text in missed:
            show_warning(text)
        return DrainReport(runs=tuple(self._runs), missed_undos=missed)

    def _list_missed_undos(self) -> list[str]:
        return [
            f"Job {signal.name} needs attention. {report.text}"
            for signal in self._storage.list_signals(MISSED_UNDOS_SCOPE)
            for report in decode_reports(signal.payload)
        ]

    def _wake_throttled(self) -> datetime | None:
        """Wake the jobs that the rate limits of steps have room for, and return when there will be more."""
        if not self._services.options.rates:
            return None
        skipped = set(self._storage.list_used_queues()) - {queue.name for queue in self._active_queues()}
        return waker.wake_all(self._services, skipped)

    def _is_below_limit(self) -> bool:
        if self._limit is not None:
            return len(self._runs) < self._limit
        if len(self._runs) >= MAX_RUNS:
            raise RuntimeError(
                f"drain() stopped after {MAX_RUNS:,} attempts. Jobs may be enqueueing each other in a loop. "
                "Pass limit= to set a different maximum."
            )
        return True

    def _run_due(self) -> bool:
        """Run jobs until none is due, and return whether any ran."""
        runs_before = len(self._runs)
        while self._is_below_limit():
            before = len(self._runs)
            self._run_round()
            if len(self._runs) == before:
                break
        return len(self._runs) > runs_before

    def _run_round(self) -> None:
        """Give each queue as many turns as its weight."""
        active = {queue.name: queue for queue in self._active_queues()}
        turns = Turns(self._services.queues.weights)
        left = {name: turns.weights.get(name, 1) for name in active}
        for name in turns.order(left):
            now = self._clock.now()
            job = self._claim(active[name], now) if self._is_below_limit() else None
            if job is not None:
                turns.serve(name)
                self._run(job, now)
            left[name] -= 1
            if job is None or not left[name]:
                del left[name]

    def _active_queues(self) -> list[QueueInfo]:
        """Return the queues to claim from, excluding paused queues."""
        names = self._storage.list_used_queues() if self._queue is None else [self._queue]
        configured = {info.name: info for info in queues.list()}
        candidates = [configured.get(name) or QueueInfo(name=name) for name in names]
        return [info for info in candidates if not _is_paused_here(info)]

    def _claim(self, queue: QueueInfo, now: datetime) -> Job | None:
        self._rounds += 1
        round_ = ClaimRound(
            leased_by=f"{self._incarnation}:{self._rounds}",
            lease_until=now + self._services.options.lease_ttl,
        )
        demand = Demand(queue=queue.name, take=1)
        demands, limited_demand = [demand], None
        if queue.effective.limits.is_limited:
            _, concurrency = queue.effective.limit or conf.DEFAULT_LIMIT
            demands = []
            limited_demand = LimitedDemand(
                demand=demand, limits=queue.effective.limits, local_limit=concurrency
            )
        _, claimed = self._storage.ack_and_claim(
            [], round_, demands=demands, limited_demand=limited_demand, from_start=True, now=now
        )
        return claimed.jobs[0] if claimed.jobs else None

    def _run(self, job: Job, claimed_at: datetime) -> None:
        self._error = self._written = None
        first = len(self._runs)
        if self._interrupt:
            # As after a new claim, a run must not see what the last one did to its arguments or its meta.
            self._interruptions.run(job.id, lambda: self._execute(deepcopy(job), claimed_at))
        else:
            self._execute(job, claimed_at)
        ack, result = self._written or (None, None)
        outcome = None if ack is None else ack.outcome
        if self._error is None and isinstance(outcome, Failed | Frozen | Retried):
            self._error = _error_from_entry(job, outcome.error)
        self._runs.append(
            DrainedRun(
                job_id=job.id,
                kind=job.kind,
                queue=job.queue,
                attempt=job.attempt,
                outcome=outcome_name(outcome),
                state=result.state if isinstance(result, Applied) else None,
                error=self._error,
            )
        )
        # A job that waits for the result of a frozen one would wait forever, so then the test gets the error.
        if isinstance(outcome, Frozen) and ACCIDENT in outcome.error and not self._is_nested:
            self._last_accident = self._runs[-1]
        for run in self._runs[first:]:
            self._raise_if_needed(run)

    def _has_been_in_line(self, job: Job) -> bool:
        """With a frozen clock, a job that a limit wakes at once has the row of a first run."""
        return bool(self._services.options.rates and self._storage.find_signal([job_scope(job.id)], IN_LINE))

    def _execute(self, job: Job, now: datetime) -> bool:
        """Run a job, and return whether its outcome was stored."""
        try:
            prepared = self._runner.prepare(job, claimed_at=now)
        except Exception as error:
            self._error = error
            prepared = build_start_failure(self._services, job, error, now=now)
        if isinstance(prepared, Run):
            prepared.is_first &= not (self._interruptions.counts or self._has_been_in_line(job))
            with (
                emulate_autocommit() as self._end_transactions,
                patch.object(this_thread, "run_due_jobs", self._run_while_blocked),
            ):
                self._runner.execute(prepared)
        else:
            self._written = self._write(prepared)
        return self._written is not None

    def _run_while_blocked(self) -> None:
        """Run the due jobs of all queues, as other workers would while a job waits for a result."""
        others = _Drain(self._storage, None, limit=None, raise_failures=False, interrupt=False)
        others._is_nested = True
        try:
            others._run_due()
        except Exception:
            if not others._runs or others._runs[-1].outcome != "frozen":
                raise
            raise Snooze(self._clock.now()) from None  # It could wait forever. The test gets the error.
        finally:
            self._runs += others._runs

    def _submit(self, acks: Sequence[Ack], _wait: bool) -> list[StoredOutcome | None]:
        if not acks:
            return []
        [ack] = acks
        self._end_transactions()
        if self._interruptions.point and isinstance(ack.outcome, Snoozed):
            return [None]  # The job resumes under the same claim, which counts toward no limit.
        self._written = self._write(ack)
        return [StoredOutcome.from_ack(*self._written)]

    def _write(self, ack: Ack) -> tuple[Ack, AckResult]:
        """Store an ack. If the storage backend rejects it, fail the job, as a worker does."""
        try:
            return ack, self._storage.ack(ack, now=self._clock.now())
        except Unavailable:
            raise
        except Exception as error:
            self._error = error
            failure = build_fallback_ack(self._services, ack, error)
            return failure, self._storage.ack(failure, now=self._clock.now())

    def _record_error(self, _job: Job, _outcome: Outcome, error: BaseException) -> None:
        if not isinstance(error, Interrupt):
            self._error = error

    def _raise_if_needed(self, run: DrainedRun) -> None:
        if run.error is not None and not isinstance(run.error, Exception):
            raise run.error  # KeyboardInterrupt, or a test outcome such as pytest.fail().
        if run.outcome == "frozen" and run.error is not None and run is not self._last_accident:
            raise run.error  # In production, an alert would report it.
        must_raise = self._raise_failures or (self._interrupt and isinstance(run.error, StepMismatch))
        if must_raise and run.outcome in _FAILURES and run.error is not None:
            raise run.error

    def _advance_to_next_job(self, after: datetime, room_at: datetime | None) -> bool:
        """Return whether a job is due ``after`` a time. If so, advance the clock to it or an earlier ``room_at``."""
        scheduled = JobFilter(states=_READY, queue=self._queue)
        ready = self._storage.list_jobs(scheduled, limit=_MAX_LISTED)
        paused = {info.name for info in queues.list() if _is_paused_here(info)}
        due_times = [
            (job.ready_at, job.id)
            for job in ready
            # Skip unregistered kinds, which would be snoozed forever.
            if job.ready_at is not None
            and job.ready_at > after
            and job.kind in registry
            and job.queue not in paused
        ]
        for ready_at, job_id in sorted(due_times):
            # A job that only another SDK can resume would also be snoozed forever.
            if find_foreign_step(self._storage.get_steps(job_id)) is None:
                self._clock.advance_to(max(min(ready_at, room_at or ready_at), self._clock.now()))
                return True
        return False


class _OffsetClock:
    """A wrapper that lets ``drain()`` advance either a simulated clock or the real one."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offset = timedelta(0)

    def now(self) -> datetime:
        return self._clock.now() + self._offset

    def advance_to(self, timestamp: datetime) -> None:
        if isinstance(self._clock, SimClock):
            self._clock.set(timestamp)
        else:
            self._offset = timestamp - self._clock.now()


def _error_from_entry(job: Job, entry: dict[str, Any]) -> JobFailed:
    """Return an exception for an attempt that failed without raising one, as with ``ctx.fail()``."""
    [entry] = decrypt_errors([entry], conf.get().encryption_keys)
    return JobFailed(f"Job {job.id} ({job.kind}) failed: {entry.get('error')}", job_id=job.id, errors=[entry])


def _is_paused_here(info: QueueInfo) -> bool:
    """Return whether the queue is paused on this node or on all nodes."""
    return info.is_paused or conf.get().node_name in info.paused_nodes
