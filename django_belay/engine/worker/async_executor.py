"""Run ``async def`` jobs as tasks in the worker process's event loop."""

import asyncio
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast

from django_belay._compat.cpython import allow_another_thread
from django_belay.engine.durable.concurrency.blocking import BlockingCalls, call_sync
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.endings.finishing import AttemptResult
from django_belay.engine.endings.leftovers import release_resources, release_thread
from django_belay.engine.execution.runner import Runner
from django_belay.engine.hooks import Hooks
from django_belay.engine.interruptible import Resource
from django_belay.engine.run import AsyncRun, Run, active_run, current_run
from django_belay.engine.services import Services
from django_belay.storage.base import Ack

MAX_BLOCKING_THREADS = 8
STOP_S = 1.0


class AsyncExecutor:
    """Runs async jobs in one event loop, whose thread starts with the first job."""

    def __init__(
        self,
        services: Services,
        runner: Runner,
        *,
        on_finished: Callable[[AsyncRun, Sequence[Ack]], None],
        on_error: Callable[[AsyncRun, BaseException], Sequence[Ack]],
    ) -> None:
        self._services = services
        self._runner = runner
        self._on_finished = on_finished
        self._on_error = on_error
        self._blocking = BlockingCalls(
            min(services.options.concurrency, MAX_BLOCKING_THREADS), services.hooks
        )
        self._default_executor = _DefaultExecutor(services.hooks)
        self._queued: deque[AsyncRun] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._tasks: dict[AsyncRun, asyncio.Task[None]] = {}
        self._pinged_at: float | None = None
        self._is_stopped = False

    def add(self, run: AsyncRun) -> None:
        """Queue a run, which starts at the next call of ``start_queued()``."""
        self._queued.append(run)

    def start_queued(self) -> None:
        """Start the queued runs and the threads that they need.

        Raise ``RuntimeError`` or ``OSError`` if no thread or file descriptor is available.
        """
        if self._queued and self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._loop.set_default_executor(self._default_executor)
        if self._loop is not None and self._thread is None:
            thread = threading.Thread(target=self._serve, name="belay-event-loop", daemon=True)
            thread.start()
            self._thread = thread
        if self._queued and self._loop is not None:
            self._loop.call_soon_threadsafe(self._create_tasks)
        self._blocking.ensure_threads()

    def stop(self) -> None:
        """Stop the event loop and abandon the remaining tasks, whose jobs have already been released."""
        self._blocking.stop()
        self._is_stopped = True
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)

    def join(self) -> bool:
        """Wait briefly for the event loop's thread, and return whether it has exited."""
        if self._thread is None:
            return True
        self._thread.join(STOP_S)
        return not self._thread.is_alive()

    def blocked_s(self) -> float:
        """Return the seconds for which the event loop has ignored a ping. Send a ping if none is pending."""
        if self._loop is None or not self._tasks:
            self._pinged_at = None
            return 0.0
        if self._pinged_at is None:
            self._pinged_at = time.monotonic()
            self._loop.call_soon_threadsafe(self._clear_ping)
            return 0.0
        return time.monotonic() - self._pinged_at

    def format_stack(self) -> str:
        """Return the innermost stack frames of the event loop's thread."""
        frame = sys._current_frames().get(self._thread.ident or 0) if self._thread else None
        return "".join(traceback.format_stack(frame)[-4:]) if frame else ""

    def _clear_ping(self) -> None:
        self._pinged_at = None

    def _serve(self) -> None:
        assert self._loop is not None
        asyncio.set_event_loop(self._loop)
        while not self._is_stopped:  # Restart the loop if a job stops it.
            # SystemExit in a job's subtask escapes here. The job also receives it when it awaits the task.
            with suppress(SystemExit, KeyboardInterrupt):
                self._loop.run_forever()

    def _create_tasks(self) -> None:
        assert self._loop is not None
        while self._queued:
            run = self._queued.popleft()
            # Bypass the task factory, which is for the tasks that jobs create.
            self._tasks[run] = task = asyncio.Task(self._run(run), loop=self._loop, context=Context())
            run.attach(task)

    async def _run(self, run: AsyncRun) -> None:
        acks: Sequence[Ack]
        current_run.set(run)
        left_tasks: list[asyncio.Task[Any]] = []
        try:
            with self._services.hooks.around_attempt(run.job):
                acks = await self._execute(run, left_tasks)
        except BaseException as error:
            acks = []  # If no thread can finish the run either, its lease expires.
            with suppress(Exception):
                acks = await self._blocking.call(partial(self._on_error, run, error))
        if run.resources:
            release_resources(run, [*left_tasks, *self._default_executor.list_calls(run)])
        del self._tasks[run]
        self._on_finished(run, acks)

    async def _execute(self, run: AsyncRun, left_tasks: list[asyncio.Task[Any]]) -> list[Ack]:
        """Run a job and return its acks. Add the tasks that outlive its code to ``left_tasks``."""
        # The names of a synchronous job's calls depend on the thread that makes them.
        caller = self._blocking.call if run.definition.is_async else call_sync
        self._runner.open_log(run)
        job_run = DurableRun(run, self._services, caller=caller)
        if not run.is_first or self._services.hooks.wants_start():
            park_acks = await self._blocking.call(lambda: self._runner.start_or_park(job_run))
            if park_acks:
                return park_acks
        started = time.perf_counter()
        result = AttemptResult(run)
        try:
            async with (self._services.hooks.around_async or nullcontext)():
                result.value = await self._in_user_code(run, job_run)
            job_run.check_budget()
        except BaseException as error:
            result = AttemptResult(run, error=error, ending=job_run.get_ending(error))
        run.end()
        left_tasks += job_run.root.live_tasks
        job_run.close()
        finisher = self._runner.finisher
        return finisher.try_finish_without_blocking(result, started=started) or await self._blocking.call(
            lambda: finisher.finish(run, [result], started=started)
        )

    async def _in_user_code(self, run: AsyncRun, job_run: DurableRun) -> Any:
        run.begin()
        try:
            return await self._runner.call_async(job_run)
        finally:
            run.leave()
            await job_run.end_tasks()
            if run.is_interrupted or run.cancel_stage:
                await self._default_executor.wait_for(run)


class _DefaultExecutor(ThreadPoolExecutor):
    """Runs ``asyncio.to_thread()`` calls, tracks them per attempt, and releases their connections."""

    def __init__(self, hooks: Hooks) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._hooks = hooks

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def call() -> Any:
            try:
                return function(*args, **kwargs)
            finally:
                release_thread(self._hooks)

        future = super().submit(call)
        if run := active_run():
            futures = self._get_futures(run)
            futures.add(future)
            future.add_done_callback(futures.discard)
        return future

    async def wait_for(self, run: Run) -> None:
        """Wait for the calls of an attempt. Cancelling its task does not stop them."""
        await asyncio.gather(*map(asyncio.wrap_future, self.list_calls(run)), return_exceptions=True)

    def list_calls(self, run: Run) -> list[Future[Any]]:
        """Return the unfinished calls of an attempt."""
        return list(self._get_futures(run)) if self in run.resources else []

    def add_thread(self) -> None:
        allow_another_thread(self)
        super().submit(lambda: None)  # Starts the thread.

    def _get_futures(self, run: Run) -> set[Future[Any]]:
        return cast(_Calls, run.resources.setdefault(self, _Calls(self))).futures


@dataclass
class _Calls(Resource):
    executor: _DefaultExecutor
    futures: set[Future[Any]] = field(default_factory=set)

    def revoke(self) -> None:
        """Start replacements for threads that are stuck in an abandoned attempt."""
        for _ in range(len(self.futures)):
            self.executor.add_thread()
