"""The ``ctx`` argument of an ``async def`` job."""

import inspect
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from datetime import datetime
from functools import partial
from typing import Any, NoReturn, overload

import django_belay
from django_belay.contract.job import JSON, Job
from django_belay.engine.caller.boundary import durable
from django_belay.engine.caller.step_definition import CostOption
from django_belay.engine.contexts.awaited import must_await
from django_belay.engine.contexts.compensation import Compensation
from django_belay.engine.contexts.message import Message
from django_belay.engine.contexts.sync_context import get_context
from django_belay.engine.enqueueing.rows import ChildJob
from django_belay.exceptions import Snooze
from django_belay.parsing.durations import Duration


class AsyncJobContext:
    """The ``ctx`` argument of an ``async def`` job.

    Every method must be awaited. Arguments, results and exceptions are the same as in ``JobContext``.

    Attributes:
        job: The job's row at the time it was claimed.
        id: The job's id.
        kind: The job's registered name.
        attempt: The attempt number, starting at 1. Snoozes and waits do not consume an attempt.
    """

    __slots__ = ("_context", "_job_run", "attempt", "id", "job", "kind")

    def __init__(self, job_run: durable.DurableRun) -> None:
        self.job: Job = job_run.run.job
        self.id = self.job.id
        self.kind = self.job.kind
        self.attempt = self.job.attempt
        self._job_run = job_run
        self._context = get_context(job_run)

    @property
    def meta(self) -> JSON:
        """The free-form data the job was enqueued with."""
        return self._context.meta

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """The logger of the job's module, adapted to add the job's id to each message."""
        return self._context.log

    @must_await
    async def step[T](
        self,
        name: str,
        function: Callable[..., Awaitable[T]] | Callable[..., T],
        /,
        *args: Any,
        cost: CostOption = None,
        atomic: bool = False,
        ignore_args: Collection[str] = (),
        **kwargs: Any,
    ) -> T:
        """Call ``function`` and record its result, or return the result that is already recorded.

        The function may be async. A synchronous function runs in the thread of the job's ORM calls, so it
        does not block the event loop. See ``JobContext.step()`` for the arguments and other exceptions.

        Raises:
            TypeError: ``atomic`` is true and the function is async.
        """
        if atomic and inspect.iscoroutinefunction(function):
            raise TypeError(
                f"Step {name!r} needs a synchronous function for atomic=True, "
                "because Django does not support async transactions."
            )
        call = durable.named_steps.NamedCall(
            self._job_run, name, function, args, kwargs, cost=cost, atomic=atomic, ignore_args=ignore_args
        )
        return await call.run_async()  # type: ignore[no-any-return]

    @must_await
    async def on_abort[**P](
        self, step: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> Compensation:
        """Store a call that runs if the job is cancelled or fails for good. See ``JobContext.on_abort()``."""
        job_run = self._job_run
        call = partial(durable.compensations.declare, job_run, step, args, kwargs)
        return await job_run.call_durable(call, in_job_thread=job_run.may_be_in_transaction)

    @must_await
    async def withdraw_undo[**P](self, step: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Make the work of a step final. See ``JobContext.withdraw_undo()``."""
        job_run = self._job_run
        call = partial(durable.undo.withdraw, job_run, step, args, kwargs)
        await job_run.call_durable(call, in_job_thread=job_run.may_be_in_transaction)

    async def now(self) -> datetime:
        """Return the time at which the job first reached this call. See ``JobContext.now()``."""
        return await self._job_run.call_durable(
            partial(durable.recorded_time.now, self._job_run, durable.recorded_time.locate_call())
        )

    @must_await
    async def wait_signal(
        self,
        name: str,
        timeout: Duration | None = None,
        scope: str | None = None,
        newer: bool | None = None,
    ) -> JSON:
        """Wait for a signal and return its payload. See ``JobContext.wait_signal()``."""
        return await durable.wait_for_async(
            self._job_run,
            partial(durable.signal_waits.SignalWait, self._job_run, name, timeout, scope, newer),
        )

    async def receive(self, timeout: Duration | None = None) -> Message:
        """Wait for the job's next message and return it. See ``JobContext.receive()``."""
        return await durable.messages.receive(self._job_run, timeout)

    async def reply(self, message: Message, value: JSON = None) -> None:
        """Reply to the sender of a message. See ``JobContext.reply()``."""
        await self._job_run.coordinator.call(lambda: self._context.reply(message, value))

    @must_await
    async def clear_signal(self, name: str, scope: str | None = None) -> bool:
        """Delete a signal and return whether one was deleted. See ``JobContext.clear_signal()``."""
        return await self._job_run.call_durable(lambda: self._context.clear_signal(name, scope=scope))

    async def steering(self) -> JSON:
        """Return the latest payload sent with ``steer()``, or ``None``. See ``JobContext.steering()``."""
        return await self._job_run.coordinator.call(self._context.steering)

    @must_await
    async def sleep(self, name: str, seconds: Duration | datetime) -> None:
        """Suspend the job and, unlike ``asyncio.sleep()``, free its slot. See ``JobContext.sleep()``."""
        await durable.wait_for_async(
            self._job_run, partial(durable.timers.Sleep, self._job_run, name, seconds)
        )

    async def first(self, /, **branches: Awaitable[Any]) -> tuple[str, Any]:
        """Run awaitables, such as ``paid=ctx.wait_signal("paid")``, until one finishes, and cancel the others.

        See ``JobContext.first()``.
        """
        return await durable.races.race_tasks(branches)

    @overload
    async def call[**P, T](
        self, job: django_belay.JobFunction[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def call[**P, T](
        self, job: django_belay.JobFunction[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @must_await
    async def call(self, job: django_belay.JobFunction[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a job as a child job and return its typed result. See ``JobContext.call()``."""
        call = durable.child_calls.ChildCall(self._job_run, job, args, kwargs)
        await self._call_enqueuing(call.spawn)
        return await call.wait_async()

    @must_await
    async def spawn(self, name: str, job: ChildJob, input: Mapping[str, Any] | None = None) -> int:
        """Enqueue a child job and return its id. See ``JobContext.spawn()``."""
        return await self._call_enqueuing(lambda: self._context.spawn(name, job, input))

    @must_await
    async def spawn_many(self, name: str, job: ChildJob, inputs: Iterable[Mapping[str, Any]]) -> list[int]:
        """Enqueue a child job for each input and return their ids. See ``JobContext.spawn_many()``."""
        return await self._call_enqueuing(lambda: self._context.spawn_many(name, job, inputs))

    @must_await
    async def wait_children(self, name: str | None = None, *, return_exceptions: bool = False) -> list[JSON]:
        """Wait for child jobs to finish and return their results. See ``JobContext.wait_children()``."""
        create = partial(
            durable.child_waits.ChildrenWait, self._job_run, name, return_exceptions=return_exceptions
        )
        return await durable.wait_for_async(self._job_run, create)

    @must_await
    async def map_children(
        self,
        name: str,
        job: ChildJob,
        inputs: Iterable[Mapping[str, Any]],
        *,
        return_exceptions: bool = False,
    ) -> list[JSON]:
        """Run a child job for each input and return their results. See ``JobContext.map_children()``."""
        await self._call_enqueuing(
            lambda: durable.child_jobs.ChildJobs(self._job_run, is_awaited=True).spawn(name, job, inputs)
        )
        return await self.wait_children(name, return_exceptions=return_exceptions)

    async def emit(self, payload: JSON) -> int:
        """Append an event to the job's stream and return its sequence number. See ``JobContext.emit()``."""
        return await self._job_run.coordinator.call(lambda: self._context.emit(payload))

    async def publish(self, value: JSON) -> None:
        """Replace the job's current value, such as its progress. See ``JobContext.publish()``."""
        async with self._job_run.coordinator.in_order():  # The latest call must also be the last write.
            await self._job_run.coordinator.call(lambda: self._context.publish(value))

    async def debit(self, amount: int, *, resource: str | None = None) -> bool:
        """Count actual usage against a rate limit. See ``JobContext.debit()``."""
        return await self._job_run.coordinator.call(lambda: self._context.debit(amount, resource=resource))

    @must_await
    async def continue_as_new(self, /, **arguments: Any) -> NoReturn:
        """Finish the job and enqueue it with an empty history. See ``JobContext.continue_as_new()``."""
        await self._job_run.call_durable(lambda: self._context.continue_as_new(**arguments))
        raise AssertionError("unreachable")

    @must_await
    async def cancel(self, reason: str) -> NoReturn:
        """Stop the job and mark it as cancelled, recording ``reason``."""
        self._context.cancel(reason)

    @must_await
    async def fail(self, reason: str) -> NoReturn:
        """Stop the job and mark it as failed without further retries, recording ``reason``."""
        self._context.fail(reason)

    @must_await
    async def snooze(self, delay: Duration) -> NoReturn:
        """Stop the job and run it again after ``delay``, without consuming an attempt."""
        try:
            self._context.snooze(delay)
        except Snooze as snooze:
            await self._job_run.coordinator.suspend(snooze)

    async def _call_enqueuing[T](self, function: Callable[[], T]) -> T:
        """Call a function that enqueues jobs, in a thread that has the job's transactions and its state for ``META``."""
        job_run = self._job_run
        in_job_thread = bool(job_run.services.options.meta_sources) or job_run.may_be_in_transaction
        return await job_run.call_durable(function, in_job_thread=in_job_thread)

    def __repr__(self) -> str:
        return f"<AsyncJobContext of {self.kind} {self.id}, attempt {self.attempt}>"


def get_async_context(job_run: durable.DurableRun) -> AsyncJobContext:
    """Return the ``ctx`` for async code, which a synchronous job can run with ``async_to_sync()``."""
    if AsyncJobContext not in job_run.contexts:
        job_run.contexts.setdefault(AsyncJobContext, AsyncJobContext(job_run))
    return job_run.contexts[AsyncJobContext]  # type: ignore[no-any-return]
