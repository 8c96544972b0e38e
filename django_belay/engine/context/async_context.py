"""The ``ctx`` argument of an ``async def`` job."""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from datetime import timedelta
from typing import Any, NoReturn, Protocol, TypeVar

from asgiref.sync import sync_to_async

from django_belay.contract.job import JSON, Job
from django_belay.engine.context.blocking import call_for_future
from django_belay.engine.context.blocks import block
from django_belay.engine.context.calls import called_from_task
from django_belay.engine.context.steps import CostOption, StepSpec
from django_belay.engine.context.suspension import Suspension
from django_belay.engine.context.sync_context import JobContext
from django_belay.engine.rows import ChildJob
from django_belay.exceptions import LeaseLost, Park, Snooze

T = TypeVar("T")


class Caller(Protocol):
    """Runs a blocking function outside of the event loop."""

    async def __call__(self, function: Callable[[], T], /) -> T: ...


async def call_sync(function: Callable[[], T]) -> T:
    """Call a function in the thread that runs the job's ORM calls."""
    return await sync_to_async(call_for_future)(function)


class AsyncJobContext:
    """The ``ctx`` argument of an ``async def`` job.

    Every method must be awaited. Arguments, results and exceptions are the same as in ``JobContext``.

    Attributes:
        job: The job's row at the time it was claimed.
        id: The job's id.
        kind: The job's registered name.
        attempt: The attempt number, starting at 1. Snoozes and waits do not consume an attempt.
    """

    __slots__ = (
        "_call",
        "_context",
        "_has_ended",
        "_open_steps",
        "_suspensions",
        "attempt",
        "id",
        "job",
        "kind",
    )

    def __init__(self, context: JobContext, call: Caller) -> None:
        self.job: Job = context.job
        self.id = context.id
        self.kind = context.kind
        self.attempt = context.attempt
        self._context = context
        self._call = call
        # The task of each running step, keyed by a future that completes with the step.
        self._open_steps: dict[asyncio.Future[None], asyncio.Task[Any] | None] = {}
        self._has_ended = False
        self._suspensions: list[Suspension] = []

    @property
    def _suspension(self) -> Suspension:
        if not self._suspensions:  # If threads race to create it, they all use the first.
            context, call = self._context, self._call
            allow = context._waits.allow_early_wake
            self._suspensions.append(Suspension(context._calls, lambda name: call(lambda: allow(name))))
        return self._suspensions[0]

    @property
    def meta(self) -> JSON:
        """The free-form data the job was enqueued with."""
        return self.job.meta

    @property
    def log(self) -> logging.LoggerAdapter[logging.Logger]:
        """The logger of the job's module, adapted to add the job's id to each message."""
        return self._context.log

    async def step(
        self,
        name: str,
        function: Callable[..., Awaitable[T]] | Callable[..., T],
        /,
        *args: Any,
        cost: CostOption = None,
        atomic: bool = False,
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
        calls, steps = self._context._calls, self._context._steps
        frame = calls.named_frame(name)
        spec = StepSpec(name=frame.path, cost=cost, atomic=atomic)
        body = functools.partial(function, *args, **kwargs)
        with self._open_step(frame.path):
            look_up = functools.partial(calls.look_up, frame)
            if recorded := look_up() if steps.is_read_only else await self._call_durable(look_up):
                return recorded.value  # type: ignore[no-any-return]
            with self._context._in_step(frame):
                if atomic:
                    return await call_sync(lambda: frame.call(steps.perform, spec, body))
                value = body() if _is_async(function) else await call_sync(lambda: frame.call(body))
                with frame.entered():
                    while inspect.isawaitable(value):  # A synchronous function may also return an awaitable.
                        value = await value
                return await self._call(lambda: steps.record_result(spec, value))

    async def wait_signal(
        self,
        name: str,
        timeout: float | timedelta | None = None,
        scope: str | None = None,
        newer: bool = False,
    ) -> JSON:
        """Wait for a signal and return its payload. See ``JobContext.wait_signal()``."""
        return await self._call_in_order(
            lambda: self._context.wait_signal(name, timeout=timeout, scope=scope, newer=newer)
        )

    async def clear_signal(self, name: str, scope: str | None = None) -> bool:
        """Delete a signal and return whether one was deleted. See ``JobContext.clear_signal()``."""
        return await self._call_in_order(lambda: self._context.clear_signal(name, scope=scope))

    async def steering(self) -> JSON:
        """Return the latest payload sent with ``steer()``, or ``None``. See ``JobContext.steering()``."""
        return await self._call(self._context.steering)

    async def sleep(self, name: str, seconds: float | timedelta) -> None:
        """Suspend the job and, unlike ``asyncio.sleep()``, free its slot. See ``JobContext.sleep()``."""
        await self._call_in_order(lambda: self._context.sleep(name, seconds))

    async def spawn(self, name: str, job: ChildJob, input: Mapping[str, Any] | None = None) -> int:
        """Enqueue a child job and return its id. See ``JobContext.spawn()``."""
        return await self._call_enqueuing(lambda: self._context.spawn(name, job, input))

    async def spawn_many(self, name: str, job: ChildJob, inputs: Iterable[Mapping[str, Any]]) -> list[int]:
        """Enqueue a child job for each input and return their ids. See ``JobContext.spawn_many()``."""
        return await self._call_enqueuing(lambda: self._context.spawn_many(name, job, inputs))

    async def wait_children(self, name: str | None = None, *, return_exceptions: bool = False) -> list[JSON]:
        """Wait for child jobs to finish and return their results. See ``JobContext.wait_children()``."""
        return await self._call_in_order(
            lambda: self._context.wait_children(name, return_exceptions=return_exceptions)
        )

    async def map_children(
        self,
        name: str,
        job: ChildJob,
        inputs: Iterable[Mapping[str, Any]],
        *,
        return_exceptions: bool = False,
    ) -> list[JSON]:
        """Run a child job for each input and return their results. See ``JobContext.map_children()``."""
        return await self._call_enqueuing(
            lambda: self._context.map_children(name, job, inputs, return_exceptions=return_exceptions)
        )

    async def emit(self, payload: JSON) -> int:
        """Append an event to the job's stream and return its sequence number. See ``JobContext.emit()``."""
        return await self._call(lambda: self._context.emit(payload))

    async def debit(self, amount: int, *, resource: str | None = None) -> bool:
        """Count actual usage against a rate limit. See ``JobContext.debit()``."""
        return await self._call(lambda: self._context.debit(amount, resource=resource))

    async def cancel(self, reason: str) -> NoReturn:
        """Stop the job and mark it as cancelled, recording ``reason``."""
        self._context.cancel(reason)

    async def fail(self, reason: str) -> NoReturn:
        """Stop the job and mark it as failed without further retries, recording ``reason``."""
        self._context.fail(reason)

    async def snooze(self, delay: float | timedelta) -> NoReturn:
        """Stop the job and run it again after ``delay``, without consuming an attempt."""
        self._context.snooze(delay)

    async def _call_enqueuing(self, function: Callable[[], T]) -> T:
        """Call a function that enqueues jobs, in a thread where ``META`` functions see the job's state."""
        has_meta = self._context._services.options.meta_sources
        return await self._call_in_order(function, call_sync if has_meta else None)

    async def _call_in_order(self, function: Callable[[], T], call: Caller | None = None) -> T:
        """Make a call that may suspend the job. Concurrent calls are numbered in the order they started."""
        try:
            async with self._suspension.order:
                return await self._call_durable(function, call)
        except (Park, Snooze) as request:
            await self._suspension.suspend(request)

    async def _call_durable(self, function: Callable[[], T], call: Caller | None = None) -> T:
        self._context._calls.check_stop()
        self._context._calls.mark_caught()
        token = called_from_task.set(True)
        try:
            return await (call or self._call)(function)
        finally:
            called_from_task.reset(token)

    async def end_steps(self) -> None:
        """Cancel and await leftover steps, so that they cannot overlap with the next run. Internal."""
        self._has_ended = True
        for task in set(self._open_steps.values()):
            if task is not None:
                task.cancel()
        while self._open_steps:
            await asyncio.wait(list(self._open_steps))

    @block
    def _open_step(self, name: str) -> Generator[None, None, None]:
        if self._has_ended:
            raise LeaseLost
        finished = asyncio.get_running_loop().create_future()
        self._open_steps[finished] = asyncio.current_task()
        self._suspension.running.add(name)
        try:
            yield
        except asyncio.CancelledError:  # The job may retry the step, for example after asyncio.timeout().
            self._context._steps.untrack_name(name)
            raise
        finally:
            self._suspension.running.discard(name)
            del self._open_steps[finished]
            finished.set_result(None)

    def __repr__(self) -> str:
        return f"<AsyncJobContext of {self.kind} {self.id}, attempt {self.attempt}>"


def _is_async(function: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
