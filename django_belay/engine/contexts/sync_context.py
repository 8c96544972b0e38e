"""The ``ctx`` argument of a synchronous job."""

import logging
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, MutableMapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, NoReturn, TypeAlias, overload

import django_belay
from django_belay.contract.job import JSON, Job
from django_belay.contract.names import STEER_SIGNAL
from django_belay.engine.caller.boundary import durable
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.contexts.compensation import Compensation
from django_belay.engine.contexts.message import Message
from django_belay.engine.enqueueing.rows import ChildJob
from django_belay.engine.telemetry import job_log_fields
from django_belay.exceptions import Cancel, Fail, Snooze
from django_belay.parsing.durations import Duration, to_wait
from django_belay.records.own_meta import get_own_meta

CallNext: TypeAlias = Callable[["JobContext"], Any]
Middleware: TypeAlias = Callable[["JobContext", CallNext], Any]


class JobContext:
    """The ``ctx`` argument of a job, which provides steps, signals, child jobs and events.

    Attributes:
        job: The job's row at the time it was claimed.
        id: The job's id.
        kind: The job's registered name.
        attempt: The attempt number, starting at 1. Snoozes and waits do not consume an attempt.
    """

    __slots__ = ("_job_run", "_log", "_meta", "attempt", "id", "job", "kind")

    def __init__(self, job_run: durable.DurableRun) -> None:
        self.job: Job = job_run.run.job
        self.id = self.job.id
        self.kind = self.job.kind
        self.attempt = self.job.attempt
        self._job_run = job_run
        self._log: logging.LoggerAdapter[logging.Logger] | None = None
        self._meta: tuple[JSON, bool, JSON] | None = None

    @property
    def meta(self) -> JSON:
        """The free-form data the job was enqueued with."""
        # Reuse the copy, because middleware may add to it. Its sources can change after job_started is sent.
        stored, with_budgets = self.job.meta, self._job_run.sees_budgets
        if self._meta is None or self._meta[0] is not stored or self._meta[1] != with_budgets:
            self._meta = stored, with_budgets, get_own_meta(stored, with_budgets=with_budgets)
        return self._meta[2]

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """The logger of the job's module, adapted to add the job's id to each message."""
        if self._log is None:
            logger = logging.getLogger(self._job_run.run.definition.function.__module__)
            self._log = JobLog(logger, [self.id], job_log_fields(self.job))
        return self._log

    def step[T](
        self,
        name: str,
        function: Callable[..., T],
        /,
        *args: Any,
        cost: CostOption = None,
        atomic: bool = False,
        ignore_args: Collection[str] = (),
        **kwargs: Any,
    ) -> T:
        """Call ``function`` and record its result, or return the result that is already recorded.

        If the job handles the function's exception and makes another durable call, later runs get that exception too.
        The job may then call the same name again, as in a polling loop.

        Args:
            name: A name that is unique within the job, up to 255 characters and not starting with ``$``.
            function: The function to call.
            *args: Positional arguments for the function.
            cost: A ``Cost`` to charge to the job's budget, or a callable that computes it from the result.
            atomic: Commit the function's ORM writes and the step's record in one transaction, so that the
                writes happen exactly once.
            ignore_args: The function's parameters that are not compared between runs.
            **kwargs: Keyword arguments for the function.

        Returns:
            The result after conversion to JSON and back, even on the first run. A tuple becomes a list.
            To keep Python types, use ``@step``.

        Raises:
            ValueError: The name is invalid, or ``ignore_args`` has an unknown parameter.
            StepMismatch: An earlier run passed other arguments under this name.
            ReplayDiverged: The name was already used in this run. The job is frozen.
            StepTooLarge: The encoded result exceeds ``MAX_STEP_BYTES``.
            ValueError: The result is not JSON-serializable. The job fails without a retry.
            ConfigurationError: ``atomic`` is unsupported, or was used inside an ``atomic()`` block.
            Interrupt: The job was cancelled, exceeded its budget or lost its lease. Do not catch this.
        """
        call = durable.named_steps.NamedCall(
            self._job_run, name, function, args, kwargs, cost=cost, atomic=atomic, ignore_args=ignore_args
        )
        return call.run()  # type: ignore[no-any-return]

    def on_abort[**P](self, step: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> Compensation:
        """Store a call that runs if the job is cancelled or fails for good. The newest call runs first.

        To undo a step, use ``@step(undo=...)`` instead, which no crash can separate from the step.

        Args:
            step: A ``@step`` function that is defined at the top level of a module.
            *args: Positional arguments for the function, of the types that jobs accept. A saved model instance,
                or a list of them, is loaded again when the call runs.
            **kwargs: Keyword arguments for the function.

        Returns:
            An object whose ``withdraw()`` method removes the call.

        Raises:
            ConfigurationError: Another worker could not find ``step``.
            InvalidInput: An argument is invalid.
        """
        return durable.compensations.declare(durable.pools.joined(self._job_run), step, args, kwargs)

    def withdraw_undo[**P](self, step: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Make the work of a step final, by removing the undo of each earlier call with these arguments.

        Raises:
            ConfigurationError: The step has no undo, or the job has not called it with these arguments.
        """
        durable.undo.withdraw(durable.pools.joined(self._job_run), step, args, kwargs)

    def now(self) -> datetime:
        """Return the time, in UTC, at which the job first reached this call. Use it to compute a deadline."""
        return durable.recorded_time.now(
            durable.pools.joined(self._job_run), durable.recorded_time.locate_call()
        )

    def wait_signal(
        self,
        name: str,
        timeout: Duration | None = None,
        scope: str | None = None,
        newer: bool | None = None,
    ) -> JSON:
        """Wait for a signal and return its payload.

        If the signal has not been sent yet, the job parks: it stops and frees its thread, slot and
        connection. When the signal arrives, the job runs again from the start and this call returns. The
        deadline and the outcome are recorded, so later runs get the same result. A job with the
        ``wait_in_place`` option first stays in memory for up to that long.

        A signal remains until it is cleared or replaced. A wait that would return the same delivery again freezes
        the job, unless it passes ``newer``. A second wait after a timeout has its own deadline.

        Args:
            name: The signal's name, which must not start with ``$``.
            timeout: A duration, measured from when the job first reaches this call. ``0`` checks
                without waiting, and ``None`` waits indefinitely.
            scope: An additional scope to read. It is checked first, then the job's, then the workflow's.
            newer: ``True`` ignores the signal that an earlier wait for this name returned, and ``False`` accepts it.

        Raises:
            SignalTimeout: The timeout expired, and there was still no signal when the job resumed.
            ValueError: The name, scope or timeout is invalid.
        """
        return durable.wait_for(
            self._job_run,
            partial(durable.signal_waits.SignalWait, self._job_run, name, timeout, scope, newer),
        )

    def receive(self, timeout: Duration | None = None) -> Message:
        """Return the job's next message, and park the job until there is one. Later runs get the same message.

        Raises:
            SignalTimeout: No message arrived within ``timeout``.
        """
        return durable.wait_for(self._job_run, partial(durable.messages.MessageWait, self._job_run, timeout))  # type: ignore[no-any-return]

    def reply(self, message: Message, value: JSON = None) -> None:
        """Make ``value`` the result of ``reply()`` on the sender's receipt.

        Raises:
            InvalidInput: The value cannot be stored as JSON.
            PayloadTooLarge: The value exceeds ``MAX_SIGNAL_BYTES``.
        """
        durable.messages.reply(self._job_run, message, value)

    def clear_signal(self, name: str, scope: str | None = None) -> bool:
        """Delete a signal and return whether one was deleted.

        The first call after a wait deletes only the signal that the wait returned, never a newer one. The
        call is recorded, so later runs do not repeat it. To skip a workflow's signal without deleting it for
        the other members, use ``wait_signal(newer=True)``.

        Args:
            name: The signal's name.
            scope: The scope to delete the signal from. Defaults to the job's own scope.

        Raises:
            ValueError: The name or scope is invalid.
        """
        return durable.signal_waits.clear_signal(self._job_run, name, scope)

    def steering(self) -> JSON:
        """Return the latest payload sent to the job with ``steer()``, or ``None`` if there is none.

        Reading neither consumes nor records the payload. If later runs must get the same value, use a step:
        ``ctx.step("guidance-3", ctx.steering)``.
        """
        return durable.signal_waits.read_signal(self._job_run, STEER_SIGNAL)

    def sleep(self, name: str, seconds: Duration | datetime) -> None:
        """Suspend the job without holding a thread or consuming an attempt.

        The job records its wake-up time and stops. It then runs again from the start and this call returns.
        It may stay in memory instead if the sleep is no longer than its ``wait_in_place`` option.

        Args:
            name: A name for the step history. Calls with the same name are numbered, so each one sleeps.
            seconds: A duration, such as ``90`` or ``"5m"``, or a datetime at which to wake up.

        Raises:
            ValueError: The name is not a valid step name, or the duration is invalid.
        """
        durable.wait_for(self._job_run, partial(durable.timers.Sleep, self._job_run, name, seconds))

    def first(self, /, **branches: Callable[[], Any]) -> tuple[str, Any]:
        """Wait for the first of several things, and return the name and the result of its branch.

        Each branch is a function that waits, such as ``paid=lambda: ctx.wait_signal("paid")``. The event that
        happened first wins, even if the job resumes after several have, and later runs get the same winner.
        If the winning branch raises an exception, so does this call. Child jobs that lose keep running.
        A sleep or a timeout that is a branch's first durable call counts from this call.

        A branch may be called more than once, so put its side effects in steps.

        Raises:
            TypeError: There is no branch, or one is not callable.
        """
        return durable.races.Race(durable.pools.joined(self._job_run), branches).run()

    @overload
    def call[**P, T](
        self, job: django_belay.JobFunction[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    def call[**P, T](
        self, job: django_belay.JobFunction[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    def call(self, job: django_belay.JobFunction[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a job as a child job, and return its result as the function's annotated return type.

        The job parks while it waits, as in ``wait_signal()``. Later runs get the same child job.

        Args:
            job: A ``@job`` function, optionally with ``.using()``.
            *args: Positional arguments for the function.
            **kwargs: Keyword arguments for the function.

        Raises:
            JobError: The child job did not succeed. Unless caught, this fails the job without a retry.
            InvalidInput: An argument is invalid, or the result does not match the annotation.
            StepMismatch: An earlier run passed different arguments.
            ConfigurationError: ``job`` is a chunk job or has the ``unique`` option.
        """
        return durable.child_calls.ChildCall(durable.pools.joined(self._job_run), job, args, kwargs).run()

    def spawn(self, name: str, job: ChildJob, input: Mapping[str, Any] | None = None) -> int:
        """Enqueue a child job and return its id.

        ``input`` is a dictionary of the child's arguments. See ``spawn_many()`` for the other arguments and
        the exceptions.
        """
        [job_id] = self.spawn_many(name, job, [{} if input is None else input])
        return job_id

    def spawn_many(self, name: str, job: ChildJob, inputs: Iterable[Mapping[str, Any]]) -> list[int]:
        """Enqueue a child job for each input, and return their ids in the same order.

        Child jobs can start immediately. They use their own options, such as queue, priority and budget,
        rather than the parent's, but count toward the budgets of their ancestors. Later runs return
        the recorded ids and report different ``inputs`` as a divergence, so compute them in a step.

        Args:
            name: A name that is unique among the job's spawns.
            job: A ``@job`` function, optionally with ``.using()``, or a kind, which may be another SDK's.
                To set the options of another SDK's job, pass ``workflows.call_kind(kind, queue=...)``.
            inputs: A dictionary of arguments for each of up to 50,000 child jobs. May be empty.

        Raises:
            ValueError: The name is not a valid step name.
            InvalidInput: An input is invalid. No child job is enqueued.
            PayloadTooLarge: An input exceeds ``MAX_INPUT_BYTES``. No child job is enqueued.
            ConfigurationError: ``job`` has the ``unique`` option.
            StepReused: The run has used the name for a different spawn.
            SpawnChanged: An interrupted attempt started this spawn with more inputs.
        """
        return durable.child_jobs.ChildJobs(self._job_run).spawn(name, job, inputs)

    def wait_children(self, name: str | None = None, *, return_exceptions: bool = False) -> list[JSON]:
        """Wait for child jobs to finish, and return their results in the order they were spawned.

        The job parks while it waits, as in ``wait_signal()``.

        Args:
            name: The spawn to wait for. Defaults to all spawns so far of the job or, inside a ``@step``
                function, of that call.
            return_exceptions: Instead of raising, return a ``JobFailed``, ``JobCancelled`` or
                ``BudgetExceeded`` instance for each child job that did not succeed.

        Raises:
            ChildrenFailed: A child job did not succeed. The exception holds the failures and all results.
            ChildrenGone: A child job was deleted.
            ValueError: There is no spawn with this name.
        """
        return durable.wait_for(
            self._job_run,
            partial(
                durable.child_waits.ChildrenWait, self._job_run, name, return_exceptions=return_exceptions
            ),
        )

    def map_children(
        self,
        name: str,
        job: ChildJob,
        inputs: Iterable[Mapping[str, Any]],
        *,
        return_exceptions: bool = False,
    ) -> list[JSON]:
        """Run a child job for each input, and return their results in the same order.

        This calls ``spawn_many()`` and then ``wait_children()``, and shares their arguments and exceptions.
        """
        durable.child_jobs.ChildJobs(self._job_run, is_awaited=True).spawn(name, job, inputs)
        return self.wait_children(name, return_exceptions=return_exceptions)

    def emit(self, payload: JSON) -> int:
        """Append an event to the job's stream and return its sequence number.

        A call that an earlier run made with the same payload appends nothing and returns 0, unless the job has
        snoozed. An event after the job's last durable call appears again if the job is retried, as may one
        that was written during an outage.

        Raises:
            InvalidInput: The payload cannot be stored as JSON.
            PayloadTooLarge: The payload exceeds ``MAX_SIGNAL_BYTES``.
        """
        return durable.events.emit(self._job_run, payload)

    def publish(self, value: JSON) -> None:
        """Replace the job's current value, such as its progress, which ``handle.published()`` returns.

        A call that a resumed job replays leaves the value unchanged, unless the job has snoozed.

        Raises:
            InvalidInput: The value cannot be stored as JSON.
            PayloadTooLarge: The value exceeds ``MAX_SIGNAL_BYTES``.
        """
        durable.events.publish(self._job_run, value)

    def debit(self, amount: int, *, resource: str | None = None) -> bool:
        """Count actual usage, such as tokens or API calls, against a rate limit.

        Claiming a job debits the ``estimate`` of its queue's rate limit. The run's first debit against that
        limit replaces the estimate, and later debits add to it. A strict limit keeps the unused part of the
        estimate until the run ends.

        Args:
            amount: The units used since the last debit. ``0`` only refunds the estimate.
            resource: The resource whose rate limit to debit. Defaults to the queue's own rate limit.

        Returns:
            Whether a matching rate limit exists.

        Raises:
            ValueError: ``amount`` is not a non-negative integer, or ``resource`` is empty.
        """
        job_run = self._job_run
        job_run.debits = job_run.debits or durable.debits.Debits(job_run.run, job_run.services)
        return job_run.debits.debit(amount, resource=resource)

    def continue_as_new(self, /, **arguments: Any) -> NoReturn:
        """Finish the job and enqueue it again with these arguments and an empty step history.

        The new job has the same options, unique key and messages, and what is left of the budget.

        Raises:
            InvalidInput: The arguments do not match the job's signature.
            ConfigurationError: The job has a workflow or a parent on another SDK, keeps its unique key after
                finishing, or is inside ``atomic()``.
        """
        durable.continuation.continue_as_new(self._job_run, arguments)

    def cancel(self, reason: str) -> NoReturn:
        """Stop the job and mark it as cancelled, recording ``reason``."""
        raise Cancel(reason)

    def fail(self, reason: str) -> NoReturn:
        """Stop the job and mark it as failed without further retries, recording ``reason``."""
        raise Fail(reason)

    def snooze(self, delay: Duration) -> NoReturn:
        """Stop the job and rerun it after ``delay``, consuming no attempt."""
        snooze = Snooze(self._job_run.services.clock.now() + to_wait(delay))
        calls = self._job_run.calls
        if calls.cleanup.is_cleanup_job and not calls.cleanup.is_delivered:
            calls.cleanup.deliver()
        if calls.stop is None:
            calls.request_stop(snooze)
            calls.is_polling = True
            durable.path_checks.check_transaction(calls)
        raise snooze

    def __repr__(self) -> str:
        return f"<JobContext of {self.kind} {self.id}, attempt {self.attempt}>"


def get_job_run(context: JobContext) -> durable.DurableRun:
    """Return the engine's state behind a job's ``ctx``."""
    return context._job_run


def get_context(job_run: durable.DurableRun) -> JobContext:
    """Return the ``ctx`` of a run, which is the same object until the run is closed."""
    contexts = job_run.contexts
    return contexts.get(JobContext) or contexts.setdefault(JobContext, JobContext(job_run))  # type: ignore[no-any-return]


class JobLog(logging.LoggerAdapter[logging.Logger]):
    """A logger adapter that prefixes messages with job ids and adds ``fields`` to the caller's ``extra``."""

    MAX_IDS_SHOWN = 5

    def __init__(self, logger: logging.Logger, job_ids: list[int], fields: dict[str, Any]) -> None:
        super().__init__(logger, fields)
        ids = ", ".join(map(str, job_ids[: self.MAX_IDS_SHOWN]))
        self._prefix = f"job {ids}" if len(job_ids) == 1 else f"jobs {ids}"
        if len(job_ids) > self.MAX_IDS_SHOWN:
            self._prefix += f" and {len(job_ids) - self.MAX_IDS_SHOWN} more"

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        return self._choose_logger(level).isEnabledFor(level)

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        logger = self._choose_logger(level)
        if logger.isEnabledFor(level):
            msg, options = self.process(msg, kwargs)
            options["stacklevel"] = options.get("stacklevel", 1) + 1  # Skip this frame.
            try:
                logger.log(level, msg, *args, **options)
            except Exception as error:
                if logger is self.logger:
                    raise
                # Without JOB_LOGS, this call would have done nothing, so a mistake in it must not fail the job.
                with suppress(Exception):
                    logger.log(level, "%s (could not be logged: %s)", msg, type(error).__name__)

    def _choose_logger(self, level: int) -> logging.Logger:
        """With ``JOB_LOGS``, a message of ``INFO`` or above is stored whatever the logger's level is."""
        if (
            level >= logging.INFO
            and not self.logger.isEnabledFor(level)
            and durable.log_capture.is_capturing()
        ):
            return durable.log_capture.bypass_handlers(self.logger)
        return self.logger

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        kwargs["extra"] = {**(self.extra or {}), **(kwargs.get("extra") or {})}
        return f"{self._prefix}: {msg}", kwargs
