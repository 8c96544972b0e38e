"""Dispatch claimed jobs to threads, the event loop or isolated processes."""

import threading
from collections.abc import Sequence
from functools import partial

from django_belay.contract.job import LeaseKey
from django_belay.engine.chunk_run import ChunkRun
from django_belay.engine.endings import shutdown
from django_belay.engine.endings.acks import build_engine_failure, conclude
from django_belay.engine.execution.runner import DecidedRun, Runner
from django_belay.engine.interruptible import Interruption
from django_belay.engine.isolated.executor import IsolatedExecutor
from django_belay.engine.isolation import IsolatedRun
from django_belay.engine.run import AsyncRun, Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import call_hook, worker_log
from django_belay.engine.worker.acks import AckWriter
from django_belay.engine.worker.async_executor import AsyncExecutor
from django_belay.engine.worker.leases import LeaseTracker
from django_belay.engine.worker.slots import Slots
from django_belay.engine.worker.successors import Successors
from django_belay.engine.worker.threads import Threads
from django_belay.engine.worker.timeouts import RESEND_S, Watchdog
from django_belay.exceptions import Timeout
from django_belay.storage.base import Ack

# An event loop that is unresponsive for this long is considered blocked.
BLOCKED_S = 1.0


class Executor:
    """Runs jobs in lazily started threads and passes their outcomes to the ack writer."""

    def __init__(
        self,
        services: Services,
        runner: Runner,
        *,
        acks: AckWriter,
        leases: LeaseTracker,
        slots: Slots,
        watchdog: Watchdog,
    ) -> None:
        self._services = services
        self._runner = runner
        self._acks = acks
        self._leases = leases
        self._slots = slots
        self._watchdog = watchdog
        self.threads = Threads(
            self._execute,
            is_writing=services.gate.is_in_use,
            on_exit=partial(call_hook, services.hooks.thread_ended),
        )
        self._threads_lock = threading.Lock()
        self._lacks_threads = False
        self._active: dict[LeaseKey, Run] = {}
        self.isolation: IsolatedExecutor | None = None  # If None, isolated jobs run in threads.
        self.successors = Successors(services, slots, acks)
        self._async_runs: dict[LeaseKey, AsyncRun] = {}
        self.event_loop = AsyncExecutor(
            services, runner, on_finished=self._on_finished, on_error=self._on_error
        )
        self._abandoned: set[Run] = set()  # Each still occupies a thread.
        watchdog.on_abandoned = self._finish_abandoned

    def add(self, run: Run) -> None:
        """Queue a run that has a slot. Call ``start_queued()`` after adding a batch of runs."""
        key = run.lease.key
        self._active[key] = run
        run.observer = self._watchdog
        if isinstance(run, AsyncRun):
            self._async_runs[key] = run
            self._start_timeout(run)
            self.event_loop.add(run)
        else:
            self.threads.add(run)

    def start_queued(self) -> None:
        """Start the queued runs and the threads that they need. If that fails, the next call tries again."""
        with self._threads_lock:
            try:
                try:  # First, so that a shortage of threads does not hold up async jobs.
                    self.event_loop.start_queued()
                finally:
                    self.threads.start(self._threads_needed())
            except (RuntimeError, OSError) as error:  # A system limit was reached.
                if not self._lacks_threads:
                    self._lacks_threads = True
                    worker_log.error("Could not start a thread; jobs will wait for a free one: %s", error)
                return
            self._lacks_threads = False

    def _threads_needed(self) -> int:
        running = len(self._active) - len(self._async_runs)
        return min(running, self._services.options.concurrency) + len(self._abandoned)

    def _finish_abandoned(self, run: Run) -> None:
        """Finish an attempt in another thread, which takes over its slot."""
        if self._async_runs.pop(run.lease.key, None) is None:
            self._abandoned.add(run)
        reason, timeout_s = run.pending or Timeout, run.definition.options.timeout or 0.0
        error = reason()
        if reason is Timeout and any(step.is_abandoned for step in list(run.timed_steps.values())):
            error = Timeout("A step exceeded its timeout and did not stop when interrupted.")
        elif reason is Timeout:
            error = Timeout(
                f"The job exceeded its timeout of {timeout_s:g} s and did not stop when interrupted."
            )
        self.add(DecidedRun(run, error, duration_s=timeout_s + self._services.options.timeout_grace_s))
        self.start_queued()

    def is_stalled(self) -> bool:
        """Return whether all remaining runs wait for an event loop that an abandoned job blocks."""
        return (
            0 < len(self._async_runs) == len(self._active)
            and self.event_loop.blocked_s() > BLOCKED_S
            and any(isinstance(run, AsyncRun) for run in self._watchdog.stuck_runs())
        )

    def active(self) -> list[Run]:
        """Return the unfinished runs."""
        return list(self._active.values())

    def isolated(self) -> list[IsolatedRun]:
        """Return the unfinished runs of isolated jobs."""
        return [run for run in self.active() if isinstance(run, IsolatedRun)]

    def interrupt(self, lease: LeaseKey, reason: Interruption) -> None:
        """Interrupt the job with this lease if it is still running."""
        run = self._active.get(lease)
        if run is not None and not isinstance(run, ChunkRun):
            run.interrupt(reason)
            self._watchdog.add(run, RESEND_S)
            return
        for chunk in self.active():
            if isinstance(chunk, ChunkRun) and not chunk.is_interrupted:
                chunk.interrupt_member(lease, reason)
                if chunk.is_interrupted:
                    self._watchdog.add(chunk, RESEND_S)

    def end_unreleasable(self) -> list[Ack]:
        """Return the acks of the jobs whose code has not stopped for a shutdown, and that must not start again."""
        acks = []
        for run in self.active():
            for member in run.members if isinstance(run, ChunkRun | DecidedRun) else [run]:
                ending = shutdown.find_ending(member, self._services)
                if ending and (ack := conclude(member, ending, self._services)):
                    message = "Job %s (%s) was interrupted by the shutdown, and has no other attempt."
                    worker_log.error(message, member.job.id, member.job.kind)
                    acks.append(ack)
        return acks

    def stop_threads(self) -> None:
        """Make each thread exit as soon as it is idle."""
        self.threads.stop()
        self.event_loop.stop()

    def join(self, timeout_s: float) -> bool:
        """Wait for the threads and return whether they have all exited."""
        return self.threads.join(timeout_s) and self.event_loop.join()

    def _start_timeout(self, run: Run) -> None:
        if (timeout_s := run.definition.options.timeout) is not None:
            self._watchdog.add(run, timeout_s)

    def _execute(self, run: Run) -> None:
        try:
            if isinstance(run, IsolatedRun) and self.isolation is not None:
                acks = self.isolation.execute(run)
            else:
                self._start_timeout(run)
                acks = self._runner.execute_all(run)
        except BaseException as error:
            acks = self._on_error(run, error)
        self._on_finished(run, acks)

    def _on_error(self, run: Run, error: BaseException) -> list[Ack]:
        """Submit and return the acks of a run in which the engine has failed. This may block."""
        worker_log.critical("Internal error while running job %s.", run.job.id, exc_info=error)
        run.end()
        if run.is_abandoned:  # Another thread finishes it.
            return []
        acks = []
        for member in run.members if isinstance(run, ChunkRun | DecidedRun) else [run]:
            try:
                acks.append(build_engine_failure(member, error, self._services))
            except Exception:
                worker_log.exception("Could not end job %s; leaving its lease to expire.", member.job.id)
            else:
                self._services.rollups.count_failure(member.job, type(acks[-1].outcome))
        run.close_log()
        self._acks.submit(acks, wait=False)
        return acks

    def _on_finished(self, run: Run, acks: Sequence[Ack]) -> None:
        if run.is_abandoned:
            self._abandoned.discard(run)
            return
        # The calling thread goes on to run the successor, so no other has to wake up.
        has_successor = isinstance(run, IsolatedRun) and self.successors.start_next(run.job.queue, self.add)
        chunk = run.original if isinstance(run, DecidedRun) else run
        if isinstance(chunk, ChunkRun) and chunk.later and not self._services.gate.is_closed:
            self.add(ChunkRun(chunk.later))
            has_successor = True
        key = run.lease.key
        self._active.pop(key, None)
        self._async_runs.pop(key, None)
        if len(acks) < len(run.leases):
            acked = {ack.lease.job_id for ack in acks}
            lost = [lease for lease in run.leases if lease.job_id not in acked]
            self._acks.logs.drop(lost)
            self._leases.release(lost)
        if has_successor:
            self._slots.pass_on()
        else:
            self._slots.release(run.job.queue)
