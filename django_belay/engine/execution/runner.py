"""Execute a claimed job in the calling thread, for both worker processes and the testing tools.

``Runner._run_job()`` has the stages of a run. ``worker/async_executor.py`` takes an async job through the same ones.
"""

import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from typing import Any

from asgiref.sync import async_to_sync

from django_belay.contract.backoff import unknown_kind_delay
from django_belay.contract.job import Job, Lease
from django_belay.contract.outcome import CANCEL_REQUESTED, Awaiting, Cancelled, Snoozed
from django_belay.engine import deadlines
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.contexts.async_context import get_async_context
from django_belay.engine.contexts.sync_context import JobContext, get_context, get_job_run
from django_belay.engine.durable import job_call
from django_belay.engine.durable.children.awaited_undos import follows_unchecked, wait_for_predecessors
from django_belay.engine.durable.children.child_waits import park_again
from django_belay.engine.durable.children.failed_children import note_unfreeze
from django_belay.engine.durable.compensations import compensation_job, waiting_forks
from django_belay.engine.durable.concurrency.blocking import call_sync
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.pools import track_pools
from django_belay.engine.endings.acks import Claim, build_ack
from django_belay.engine.endings.finishing import AttemptResult, Finisher, Submit
from django_belay.engine.endings.leftovers import release_resources
from django_belay.engine.enqueueing.shared_partitions import warn_about_shared_partition
from django_belay.engine.execution.chunks import ChunkRunner
from django_belay.engine.execution.expiry import has_expired
from django_belay.engine.execution.middleware import call_async_job, with_middleware
from django_belay.engine.execution.run_rules import apply_rules
from django_belay.engine.execution.starts import (
    check_deadline,
    confirm_late_start,
    decode_arguments,
)
from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.limits.debits import confirm_start, is_late, refund_unstarted
from django_belay.engine.logs import log_capture
from django_belay.engine.logs.log_writer import LogWriter
from django_belay.engine.run import AsyncRun, Decline, Run, RunLog, current_run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook, job_log_fields, worker_log
from django_belay.exceptions import (
    BelayError,
    Cancel,
    Interrupt,
    Snooze,
    StorageError,
)
from django_belay.records.cleanup import is_compensating
from django_belay.records.schedule import inherits_schedule
from django_belay.registry import JobDefinition, JobOptions
from django_belay.storage.base import Ack

EXPIRED = "expired"
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class DecidedRun(Run):
    """A substitute run that records an exception as the outcome, without running job code.

    The other run was cancelled before it started, lost its process, or was abandoned.
    """

    __slots__ = ("error", "members", "original", "started")

    def __init__(self, original: Run, error: BaseException, *, duration_s: float = 0.0) -> None:
        # Default options: this run needs only a thread, and has no timeout.
        definition = replace(original.definition, options=JobOptions())
        super().__init__(original.job, definition, claimed_at=original.claimed_at)
        self.original = original
        self.members = original.members if isinstance(original, ChunkRun) else [original]
        self.error = error
        self.started = time.perf_counter() - duration_s

    @property
    def leases(self) -> Sequence[Lease]:
        return self.original.leases

    def close_log(self) -> None:
        self.original.close_log()

    def get_error(self, member: Run) -> BaseException:
        """Return a member's outcome. A job that was left out of its chunk's call keeps its own."""
        left_out = self.original.left_out if isinstance(self.original, ChunkRun) else {}
        return left_out.get(member, self.error)


class Runner:
    """Runs jobs inside their middleware, then submits and returns their acks."""

    def __init__(
        self,
        services: Services,
        submit: Submit = lambda acks, wait: (),
        log: RunLog | None = None,
    ) -> None:
        self._services = services
        if services.options.patch_stdlib:
            track_pools(services.hooks)
        self._log = None
        if services.options.job_logs:
            self._log = log or LogWriter(services.storage, services.clock, services.options.encryption_keys)
        self.finisher = Finisher(services, submit)
        self._chunks = ChunkRunner(services, self.finisher)
        needs_order = not services.storage.capabilities.jsonb_order
        self._has_rules = needs_order or services.hooks.follow_url_rule is not None
        self._call = self._call_function
        if middleware := services.options.middleware:  # Without any, only a job that asks for a ctx gets one.
            call = with_middleware(lambda context: self._call_function(get_job_run(context)), middleware)
            self._call = lambda job_run: call(get_context(job_run))

    def prepare(self, job: Job, *, claimed_at: datetime) -> Run | Ack:
        """Return a run for a claimed job, or an ack if no user code needs to run.

        A job of an unknown kind is snoozed. A job with a cancel request, or that expired before its first
        run, is cancelled. A job waits for the undos of the jobs that it follows.
        """
        definition = self._services.registry.find(job.kind)
        if definition is None:
            return self._snooze_unknown_kind(job, now=claimed_at)
        partition = self._services.queues.get_limits(job.queue).partition
        if partition:
            warn_about_shared_partition(job, definition, partition)
        definition = get_definition(definition, job)
        extension = definition.extension
        if extension and not job.cancel_requested:
            try:
                options = extension.on_claim(definition, job, claimed_at)
            except Snooze as snooze:
                claim = Claim(job, definition, Lease.from_job(job))
                return build_ack(claim, Snoozed(until=snooze.until), self._services)
            if options is not definition.options:
                definition = replace(definition, options=options)
        stored_at = _truncate(claimed_at, self._services.storage.capabilities.resolution)
        run = _run_type(definition)(job, definition, claimed_at=stored_at)
        if job.cancel_requested:
            return self._cancel(run, CANCEL_REQUESTED)
        if definition.options.expires is not None and has_expired(
            run, definition.options.expires, self._services
        ):
            return self._cancel(run, EXPIRED)
        if (job.wf_ignore or (job.unique_mode and follows_unchecked(job))) and (
            wait := self._wait_for_undos(job)
        ):
            return build_ack(run, wait, self._services)
        return run

    def _wait_for_undos(self, job: Job) -> Awaiting | Snoozed | None:
        try:
            return wait_for_predecessors(self._services, job)
        except StorageError:
            return Snoozed(
                until=self._services.clock.now() + timedelta(seconds=self._services.options.sweep_interval_s)
            )

    def _cancel(self, run: Run, reason: str) -> Run | Ack:
        if self._services.hooks.wants_outcome(run.job.kind) or run.definition.extension:
            return DecidedRun(run, Cancel(reason))  # Signal receivers need a thread.
        return build_ack(run, Cancelled(reason=reason), self._services)

    def execute_all(self, run: Run) -> list[Ack]:
        """Run a job or a chunk, and return the acks of the jobs that still hold their leases."""
        if run.definition.options.chunk is not None and not isinstance(run, ChunkRun):
            run = ChunkRun([run])
        try:
            return Context().run(self._execute, run)
        finally:
            if run.resources:
                release_resources(run)

    def execute(self, run: Run) -> Ack | None:
        """Run a job and return its ack, or ``None`` if it lost its lease."""
        return next(iter(self.execute_all(run)), None)

    def _execute(self, run: Run) -> list[Ack]:
        hooks = self._services.hooks
        current_run.set(run)
        call_hook(hooks.before_job)
        with hooks.around_attempt(run.job):
            if isinstance(run, DecidedRun):
                run.original.stop_resources()
                results = [AttemptResult(member, error=run.get_error(member)) for member in run.members]
                return self.finisher.finish(run, results, started=run.started)
            self.open_log(run)
            if isinstance(run, ChunkRun):
                return self._chunks.run(run)
            return self._run_job(DurableRun(run, self._services))

    def _run_job(self, job_run: DurableRun) -> list[Ack]:
        """Take a job through its stages: start or park, call its code, check its budget, and finish."""
        if acks := self.start_or_park(job_run):
            return acks
        run, started = job_run.run, time.perf_counter()
        try:
            value = self._run_user_code(job_run)
            job_run.check_budget()
        except BaseException as error:
            return self.finisher.finish(
                run, [AttemptResult(run, error=error, ending=job_run.get_ending(error))], started=started
            )
        finally:
            job_run.close()
        return self.finisher.finish(run, [AttemptResult(run, value)], started=started)

    def open_log(self, run: Run, *, runs_here: bool = True) -> None:
        """Start to keep the messages that a run logs, if ``JOB_LOGS`` is on."""
        if self._log:
            if runs_here:  # Otherwise the job's own process captures its messages.
                log_capture.install()
            run.log = self._log

    def perform(self, job_run: DurableRun) -> Any:
        """Call the job's code with empty context variables and return its result, without acking."""
        return Context().run(self._run_user_code, job_run)

    def start_or_park(self, job_run: DurableRun) -> list[Ack]:
        """Announce the job's start, or submit and return an ack if it cannot resume here yet."""
        run = job_run.run
        if run.deadline and not run.is_first and (error := check_deadline(run, self._services)):
            refund_unstarted([run.job], self._services, charged_at=run.charged_at)
            return self.finisher.finish(run, [AttemptResult(run, error=error)], started=time.perf_counter())
        if run.is_first or (outcome := self._get_wait_outcome(job_run)) is None:
            if self._services.hooks.wants_start():
                call_hook(self._services.hooks.job_started, get_context(job_run))
            return []
        job_run.run.end()
        refund_unstarted([job_run.run.job], self._services, charged_at=job_run.run.charged_at)
        acks = [build_ack(job_run.run, outcome, self._services)]
        self.finisher.submit(acks, False)
        return acks

    def _get_wait_outcome(self, job_run: DurableRun) -> Awaiting | Snoozed | None:
        """Return an outcome if the job's children or its original are unfinished, or another SDK must resume it.

        Ignore errors, which the job's first step will raise.
        """
        try:
            wait = _load(job_run) or park_again(job_run)
            if wait is None and job_run.run.deadline:
                forget = partial(deadlines.forget_wait, self._services.storage, job_run.run.job)
                job_run.steps.retry(forget)
            return wait
        except Snooze as snooze:  # The step history has a foreign reserved step.
            return Snoozed(until=snooze.until, is_declined=isinstance(snooze, Decline))
        except BelayError, Interrupt:
            return None

    def _run_user_code(self, job_run: DurableRun) -> Any:
        run = job_run.run
        try:
            run.begin()
            if run.definition.is_async:
                # Outside the worker's event loop, as in a project's tests. ORM calls return to this thread.
                return async_to_sync(self.call_async)(job_run)
            self._apply_rules(job_run)
            return self._call(job_run)
        finally:
            run.end()
            run.exit_if_forked()
            if job_run.debits:
                job_run.debits.refund()

    def _apply_rules(self, job_run: DurableRun) -> None:
        if self._has_rules or not job_run.run.is_first or inherits_schedule(job_run.run.job):
            apply_rules(job_run, self._services)

    def _call_function(self, job_run: DurableRun) -> Any:
        definition = job_run.run.definition
        arguments = (get_context(job_run),) if definition.takes_context else ()
        function = partial(definition.function, *arguments, **decode_arguments(job_run, self._services))
        if self._is_late(job_run):
            confirm_late_start(job_run.run, [job_run.run], self._services)
        return job_run.call(partial(job_call.call, job_run, function))

    def _is_late(self, job_run: DurableRun) -> bool:
        return is_late(job_run.run, self._services) and not job_run.steps.is_read_only

    async def call_async(self, job_run: DurableRun) -> Any:
        """Call a job inside its middleware, from an event loop."""
        run = job_run.run

        def call(_context: JobContext) -> Any:
            run.check()  # The attempt may have been stopped while middleware ran in a thread.
            arguments = (get_async_context(job_run),) if run.definition.takes_context else ()
            function = partial(
                run.definition.function, *arguments, **decode_arguments(job_run, self._services)
            )
            start = partial(job_run.call_async, partial(job_call.call_async, job_run, function))
            return start_late(start) if self._is_late(job_run) else start()

        async def start_late(start: Callable[[], Awaitable[Any]]) -> Any:
            for write in confirm_start([run], self._services):  # Waiting for the loop can make it late again.
                await job_run.caller(write)
            return await start()

        try:
            self._apply_rules(job_run)
            if run.definition.uses_worker_loop:
                return await call_sync(partial(self._call, job_run))
            return await call_async_job(call, self._services.options.middleware, get_context(job_run))
        finally:
            if job_run.debits and job_run.debits.has_refund:
                await job_run.caller(job_run.debits.refund)

    def _snooze_unknown_kind(self, job: Job, *, now: datetime) -> Ack:
        delay = unknown_kind_delay(now - job.inserted_at)
        worker_log.warning(
            "Job %s has kind %r, which is not registered in this worker; snoozing it for %.0f s.",
            job.id,
            job.kind,
            delay.total_seconds(),
            extra=job_log_fields(job),
        )
        claim = Claim(job, None, Lease.from_job(job))
        return build_ack(claim, Snoozed(until=now + delay, is_declined=True), self._services)


def get_definition(registered: JobDefinition, job: Job) -> JobDefinition:
    """Return what to run for a job whose kind has this definition."""
    if registered.for_job is not None:
        registered = registered.for_job(job)
    return compensation_job.get_definition(registered) if is_compensating(job) else registered


def _load(job_run: DurableRun) -> Awaiting | None:
    """Load a resumed job's history, and return a fork's wait. Any error is raised in place of the job's function."""
    try:
        job_run.calls.cleanup.load()
        note_unfreeze(job_run)
        return waiting_forks.find_wait(job_run)
    except (BelayError, Interrupt) as error:
        job_run.calls.replace_stop(error)
        raise


@lru_cache(maxsize=1)  # The jobs of a claim share their timestamp.
def _truncate(timestamp: datetime, resolution: timedelta) -> datetime:
    """Round a timestamp down to the storage's resolution, so that it compares equal to a stored one."""
    return timestamp - (timestamp - _EPOCH) % resolution


def _run_type(definition: JobDefinition) -> type[Run]:
    if definition.options.is_isolated:
        return IsolatedRun
    return AsyncRun if definition.is_async or definition.uses_worker_loop else Run
