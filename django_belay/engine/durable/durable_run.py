"""The state of one run of a job's code, which both kinds of ``ctx`` and all ``@step`` calls share."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Generator, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from datetime import datetime
from functools import partial
from time import monotonic
from typing import Any

from django_belay._compat import frames
from django_belay._compat.cpython import find_running_loop
from django_belay.contract.error_entry import note_step
from django_belay.contract.job import Job
from django_belay.engine.caller.blocks import block
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.caller.sequences import CallSequence, current_sequence, get_caller, list_handled
from django_belay.engine.caller.threads import Threads
from django_belay.engine.durable import run_end
from django_belay.engine.durable.calls.handlers import HandlerMissed
from django_belay.engine.durable.calls.keys import call_off_loop
from django_belay.engine.durable.calls.limit_usage import Throttles
from django_belay.engine.durable.calls.matching import Calls, called_from_task
from django_belay.engine.durable.calls.refusals import Refusals
from django_belay.engine.durable.calls.side_effects import SideEffects
from django_belay.engine.durable.concurrency.blocking import Caller, call_sync
from django_belay.engine.durable.concurrency.coordinator import Coordinator
from django_belay.engine.durable.concurrency.in_place import InPlace
from django_belay.engine.durable.failures import Failure
from django_belay.engine.durable.history.steps import Steps, StepSpec
from django_belay.engine.durable.suspension import Wait, build_suspension
from django_belay.engine.durable.tasks import track_tasks
from django_belay.engine.endings.decision import Ending
from django_belay.engine.endings.outcomes import is_final
from django_belay.engine.limits.debits import Debits
from django_belay.engine.logs.failed_arguments import Invocation, log_failure
from django_belay.engine.run import Run
from django_belay.engine.services import Services
from django_belay.exceptions import BudgetStop, Cancel, ConfigurationError, Fail, Interrupt, Park, Snooze
from django_belay.records.messages import find_continuation
from django_belay.records.run_rules import SITE_URLS, get_url_rule
from django_belay.records.step_history import without_try
from django_belay.storage.base import ChildOutcome
from django_belay.storage.base.job_transaction import WatchedTransaction

_NO_ERROR = Ending()


class DurableRun:
    """One run of a job. Most jobs make no durable calls, so its parts are created on first use.

    Attributes:
        root: The sequence of the job's function.
        started: The monotonic time at which the job's function was called.
        has_returned: Whether the function has returned or raised. Tasks that it started may still be running.
        url_rule: The run rule about the prefix of its URLs.
        has_sorted_keys: Whether the code sees its keys sorted, and not in PostgreSQL's order.
        sees_schedule: Whether a continuation's ``ctx.job`` has the schedule of its first link.
        sees_budgets: Whether ``ctx.meta`` has the keys of shared budgets, because a release up to 1.5 started the job.
        contexts: The job's ``ctx`` objects by class, while it runs.
        caller: Runs the storage calls of async code.
        variables: The context variables of an async job's function, if ``caller`` depends on them.
        debits: The run's rate limit debits, once it has made any.
        throttles: The state of its steps' rate limits, once it has called such a step.
        failed_s: The time taken by the failed attempts of its steps.
        parked_on: The waits for which the run was suspended.
        has_stopped_threads: Whether it had other threads when it was suspended. They stop at their next call.
        threads: The plain threads that it has started, once there are any.
        last_save: ``calls.begun`` when the job last saved a model outside its steps, and the data that it saved.
        awaited_ids: The child jobs of its current waits, if the job or an ancestor is serial.
        spawned_at: When a first run last began a spawn whose insert then added every child job.
        succeeded: The outcomes of successful child jobs that the run has read but not used, once it has read any.
    """

    __slots__ = (
        "_calls", "_continuation", "_coordinators", "_ending", "_failures", "_pinned_services", "_process_services",
        "_tokens", "awaited_ids", "caller", "contexts", "debits", "failed_s", "has_returned", "has_sorted_keys",
        "has_stopped_threads", "last_save", "parked_on", "root", "run", "sees_budgets", "sees_schedule",
        "spawned_at", "started", "succeeded", "threads", "throttles", "url_rule", "variables",
    )  # fmt: skip

    def __init__(
        self, run: Run, services: Services, *, caller: Caller = call_sync, steps: Steps | None = None
    ) -> None:
        self.run = run
        self.caller = caller
        self.variables: Context | None = None
        self.root = CallSequence(numbers_tasks=not run.definition.uses_worker_loop)
        self.started: float | None = None
        self.url_rule = SITE_URLS
        self.has_returned = self.has_sorted_keys = self.sees_schedule = self.has_stopped_threads = False
        self.sees_budgets = False
        self.contexts: dict[type, Any] = {}
        self.debits: Debits | None = None
        self.throttles: Throttles | None = None
        self.threads: Threads | None = None
        self.failed_s = 0.0
        self.parked_on: Sequence[Wait[object]] = ()
        self.awaited_ids: Collection[int] = ()
        self.last_save: tuple[int, object] | None = None
        self.spawned_at: datetime | None = None
        self.succeeded: dict[int, ChildOutcome] | None = None
        self._process_services = services
        self._pinned_services: Services | None = None
        self._calls = [] if steps is None else [Calls(run, services, steps, self.root)]
        self._coordinators: dict[asyncio.AbstractEventLoop, Coordinator] = {}
        self._failures: list[BaseException] = []
        self._ending = _NO_ERROR

    @property
    def services(self) -> Services:
        """The process's services, with a storage that cannot reach another job with this job's ID."""
        if self._pinned_services is None:
            services = self._process_services
            self._pinned_services = services.with_storage(services.storage.pinned_to([self.run.job]))
        return self._pinned_services

    @property
    def has_calls(self) -> bool:
        """Whether ``calls`` has been needed. Reading it would otherwise create it."""
        return bool(self._calls)

    @property
    def calls(self) -> Calls:
        if not self._calls:  # If threads race to create it, they all use the first.
            steps = Steps(self.run, self.services, self.started)
            self._calls.append(Calls(self.run, self.services, steps, self.root))
        return self._calls[0]

    @property
    def accepts_calls(self) -> bool:
        """Whether calls still belong to the job. After an interrupt, its threads can outlive its function."""
        return not self.has_returned or (self.run.is_interrupted and not self.run.has_ended)

    @property
    def job(self) -> Job:
        """The job whose code is running, and which owns its child jobs. A cleanup job runs another job's."""
        return self.calls.cleanup.job

    @property
    def steps(self) -> Steps:
        return self.calls.steps

    def get_ending(self, error: BaseException) -> Ending:
        """Return the ending for an exception that has left the job's middleware. This reads nothing."""
        records = self.steps.history.steps if self._calls and self.steps.has_history else None
        return self._ending.with_error(error)._replace(
            records={} if records is None and self.run.is_first else records
        )

    @property
    def effects(self) -> SideEffects:
        calls = self.calls
        with calls.creation_lock:
            calls.effects = calls.effects or SideEffects(self.run, calls)
            return calls.effects

    @property
    def refusals(self) -> Refusals:
        return Refusals(self.run, self.calls)

    @property
    def in_place(self) -> InPlace:
        return InPlace(self.run, self.services, self.calls)

    @property
    def coordinator(self) -> Coordinator:
        """The coordinator of the running event loop. A synchronous job can run several loops."""
        return self._get_coordinator(asyncio.get_running_loop())

    def _get_coordinator(self, loop: asyncio.AbstractEventLoop) -> Coordinator:
        if loop not in self._coordinators:
            for closed in [other for other in list(self._coordinators) if other.is_closed()]:
                self._coordinators.pop(closed, None)
            self._coordinators.setdefault(loop, Coordinator(self, loop))
        return self._coordinators[loop]

    def find_thread_coordinator(self) -> Coordinator | None:
        """Return the coordinator for synchronous code that one of several tasks has called in a thread."""
        task = self.root.owner
        if self.root.live_tasks and isinstance(task, asyncio.Task) and not find_running_loop():
            return None if called_from_task.get() else self._get_coordinator(task.get_loop())
        return None

    def call(self, function: Callable[[], Any]) -> Any:
        """Call the job's function."""
        try:
            with self:
                value = function()
        except (Exception, Cancel, Fail, Park, Snooze) as error:
            if self._calls:
                self._end_with(error)
            raise
        if self._calls:
            self._end_returned()
        return self._continuation or value

    def _end_returned(self) -> None:
        run_end.record(_NO_ERROR, self.calls, self.run, self.services)

    def _end_with(self, error: BaseException) -> None:
        self._ending = self._ending.with_error(error)
        self._ending = run_end.record(
            self._ending, self.calls, self.run, self.services, self.parked_on, self.has_stopped_threads
        )
        if self.throttles:
            self.throttles.join_lines(error, self.parked_on, self.run, self.services, self.write)

    async def call_async(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Await the job's function."""
        track_tasks(asyncio.get_running_loop())
        try:
            with self:
                self.variables = copy_context() if self.caller is call_sync else None
                value = await function()
                if self.threads and self.threads.may_call:
                    await asyncio.to_thread(self.threads.close, None, waits=True)
                if value is not None and not self._calls:  # The worker awaits a coroutine that is returned.
                    self.root.unawaited.hand_over(value)
        except (Exception, BudgetStop, Cancel, Fail, Park, Snooze) as error:
            self.root.owner = None
            # Record the work in progress, so that a retry skips it.
            if self._coordinators and not isinstance(error, Cancel | Fail):
                await self.coordinator.wait_for_steps()
            if self._calls:
                await self.coordinator.call(partial(self._end_with, error))
            raise
        finally:
            self.root.owner = None
        for callback in list(self.calls.on_return) if self._calls else ():
            await self.coordinator.call(callback)
        if self._calls and run_end.is_needed(self.calls, self.run):
            await self.coordinator.call(self._end_returned)
        return self._continuation or value

    def __enter__(self) -> None:
        self.started, self.has_returned, self.root.owner = monotonic(), False, get_caller()
        self.root.is_legacy = self.has_calls and not self.calls.stop and self.steps.history.version == 1
        self._tokens = current_job_run.set(self), current_sequence.set(self.root)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        current_sequence.reset(self._tokens[1])
        current_job_run.reset(self._tokens[0])
        del self._tokens
        try:
            if self.threads:
                # An event loop must not block, and a step's thread may need it.
                waits = not (self.run.is_interrupted or find_running_loop())
                self.threads.close(error, waits=waits)
        finally:
            self.has_returned = True
        if self._failures:
            self._release_failures(keep=frames.find_related([error]).values())
        self._continuation = None if error is None else find_continuation(error)
        if self.threads and self.threads.unrecorded and not self._continuation:
            self._check_daemons(self.threads, error)
        if self._calls:
            error = None if self._continuation else error
            self._finish(error)
        elif error is None and self.root.unawaited:
            self.root.unawaited.check()
        return self._continuation is not None

    def _check_daemons(self, threads: Threads, error: BaseException | None) -> None:
        """Freeze a job that is going to run again, if it would then repeat a step that has no record."""
        run, calls, step = self.run, self.calls, threads.find_repeated()
        ending = calls.stop or error
        if step is None or run.is_interrupted or run.definition.extension or calls.cleanup.is_requested:
            return
        is_retried = isinstance(ending, Exception) and not is_final(ending, run.job, run.definition.options)
        if (is_retried or isinstance(ending, Park | Snooze)) and not self.steps.is_read_only:
            problem = (
                f"started a daemon thread that called step {step!r}, which is not recorded and may run again when "
                "the job continues. Use a ThreadPoolExecutor, or a thread that is not a daemon."
            )
            refusal = ConfigurationError(f"Job {run.job.id} {problem}")
            calls.replace_stop(calls.mismatch(refusal, f"It {problem}"))

    def note_daemon_call(self, step: str, sequence: CallSequence) -> None:
        """Record that a handler's daemon thread calls a step. This blocks, but never interrupts the thread."""
        calls = self.calls

        def record() -> None:
            calls.handlers.note_call(step, sequence, calls.handlers.find(sequence))
            calls.deferred.record_caught()

        with suppress(Interrupt):
            call_off_loop(record, self.services.hooks)

    def _finish(self, error: BaseException | None) -> None:
        """Note how the job's function has ended, or raise the error that ends the run instead."""
        try:
            self.calls.finish(error)
            if missed := run_end.check_handlers(self.calls, error):
                raise self.calls.replace_stop(missed)
        except HandlerMissed as stop:
            self._ending = Failure(stop, self.calls, self.run).begin()
            raise
        if error is not None:
            self._ending = Failure(error, self.calls, self.run).begin()

    def check_budget(self) -> None:
        """Raise ``BudgetStop`` again if the job's code caught it. This does no I/O."""
        if self._calls:
            self.steps.check_budget()

    async def end_tasks(self) -> None:
        """Cancel leftover waits and steps, so that they cannot overlap with the next run."""
        self.has_returned = True
        if self._calls:
            await self.coordinator.end()

    def close(self) -> None:
        """Forget the contexts, exceptions and tasks of a finished run, which refer back to it."""
        self.root.release_tasks()
        self._failures, self._ending = [], _NO_ERROR
        self.contexts, self.parked_on, self._coordinators, self.variables = {}, (), {}, None
        if self._calls:
            self.calls.close()

    def write[T](self, operation: Callable[..., T], *args: Any) -> T:
        """Call a storage method with the current time, and retry it during an outage. This blocks."""

        def call() -> T:
            with self.services.gate:
                return operation(*args, now=self.services.clock.now())

        return self.steps.retry(call)

    def run_step[T](self, name: str, body: Callable[[], T]) -> T:
        """Call ``body``, which runs or replays a step, and return once the job may observe its outcome."""
        coordinator = self.find_thread_coordinator()
        try:
            return body() if coordinator is None else coordinator.run_step_in_thread(name, body)
        except Exception as error:
            self.run.note_engine_error(error)
            raise

    @property
    def may_be_in_transaction(self) -> bool:
        """Whether the thread of the async code's ORM calls may have a transaction open."""
        resources = list(self.run.resources.values())
        return self.caller is call_sync or any(resource.is_in_transaction() for resource in resources)

    async def perform_async(self, spec: StepSpec, body: Callable[[], Awaitable[Any]]) -> Any:
        """Like ``Steps.perform()``. Any transaction, such as a middleware's, is in the thread of the ORM calls."""
        call, steps = self.coordinator.call, self.steps
        transactions: Sequence[WatchedTransaction] = ()
        watch = self.services.hooks.watch_transactions
        if watch and self.may_be_in_transaction:
            transactions = await call(watch, in_job_thread=True)
        record = partial(steps.record_result, spec, await body(), transactions)
        return await call(record, in_job_thread=bool(transactions))

    def was_kept_busy(self) -> bool:
        """Return whether a task's work outside steps keeps the job from suspending. Any thread may ask."""
        return any(coordinator.activity.was_kept_busy() for coordinator in list(self._coordinators.values()))

    def get_waited_s(self, step: str) -> float:
        """Return how long a running step has been blocked in durable calls while other tasks continued."""
        return sum(
            coordinator.activity.get_waited_s(step) for coordinator in list(self._coordinators.values())
        )

    @block
    def in_step(self, sequence: CallSequence, invocation: Invocation) -> Generator[None]:
        """Enter the sequence of a step's function."""
        calls = self.calls
        if self._failures:
            self._release_failures(keep=list_handled())
        try:
            self.run.running_steps[sequence.path] = None
            token = sequence.enter()
            try:
                if calls.shared.pending:
                    calls.shared.check_before_work(calls)
                yield
            finally:
                current_sequence.reset(token)
        except BaseException as error:
            note_step(error, sequence.parents)
            if isinstance(error, Exception):
                self.release_later(error)
            is_sensitive = partial(self.services.hooks.is_sensitive, self.run.job.kind)
            log_failure(self.run, sequence.path, error, invocation, is_sensitive)
            self.steps.untrack_name(without_try(sequence.path))
            raise
        finally:
            self.run.running_steps.pop(sequence.path, None)
            calls.deferred.drop(sequence.path)
        calls.simulate_crash()

    def release_later(self, error: BaseException) -> None:
        """Note a step's exception that may be in a reference cycle, so that it is freed before the next step."""
        if self.run.definition.is_async or frames.has_bridge_frames(error):
            self._failures.append(error)

    def _release_failures(self, keep: Collection[BaseException]) -> None:
        """Break the cycles of the noted exceptions, except for those that are still being handled or raised."""
        failures, self._failures = self._failures, []
        for error in failures:
            if any(error is other for other in keep):
                self._failures.append(error)
            else:
                frames.clear_bridge_frames(error)

    def follow_url_rule(self, rules: Collection[str]) -> None:
        """Give the calling context and the job's threads the URLs that these run rules state."""
        if follow := self.services.hooks.follow_url_rule:
            self.url_rule = get_url_rule(rules)
            follow(self.url_rule)

    async def call_durable[T](self, function: Callable[[], T], *, in_job_thread: bool = False) -> T:
        """Make a short durable call from async code, optionally in the thread of the job's ORM calls."""
        try:
            return await self.call_in_order(function, in_job_thread)
        except (Park, Snooze) as request:
            await self.coordinator.suspend(request)

    async def call_in_order[T](self, function: Callable[[], T], in_job_thread: bool = False) -> T:
        self.calls.begin_call()
        async with self.coordinator.in_order():
            self.calls.check_stop()
            return await self.coordinator.call(function, in_job_thread=in_job_thread)

    def park_on(self, waits: Sequence[Wait[object]]) -> BaseException:
        """Record the waits, and return the exception that suspends the job until one of them ends."""
        self.parked_on = waits
        if self.calls.pool_calls or (self.threads and self.threads.may_call):
            self.has_stopped_threads = True
        return build_suspension(waits)
