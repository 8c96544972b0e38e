"""Run an agent's async code in a long-lived event loop, and its synchronous code in the job's thread."""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from functools import cache
from typing import Any

from asgiref.sync import SyncToAsync, async_to_sync

from django_belay.engine.caller.sequences import get_caller
from django_belay.engine.durable.concurrency.blocking import call_sync
from django_belay.engine.interruptible import Resource
from django_belay.steps import require_job_run

_loop_lock = threading.Lock()


class JobThreadExecutor(Executor):
    """Runs functions in the thread of the job's ORM calls, whose connections the worker manages."""

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        sequence, task = require_job_run().calls.sequence, get_caller()

        def call() -> T:
            if sequence.owner is not task:
                return fn(*args, **kwargs)
            # The task is waiting, so the function continues its sequence of steps.
            sequence.owner = get_caller()
            try:
                return fn(*args, **kwargs)
            finally:
                sequence.owner = task

        return asyncio.run_coroutine_threadsafe(call_sync(call), asyncio.get_running_loop())


class _AgentRun(Resource):
    """Cancels the agent when the job is interrupted, because a waiting thread does not notice."""

    task: asyncio.Task[Any] | None = None

    def stop(self) -> None:
        task, self.task = self.task, None
        if task is not None:
            task.get_loop().call_soon_threadsafe(task.cancel)


def run_blocking[T](function: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Await a function from a job's synchronous code."""
    run, agent_run = require_job_run().run, _AgentRun()

    async def call() -> T:
        agent_run.task = asyncio.current_task()
        return await function()

    # By default, async_to_sync() creates a loop per call, but a model's pooled HTTP connections only work in
    # the loop that opened them. In an async job, it already uses the job's loop.
    state = vars(SyncToAsync.threadlocal)
    previous = {key: state.get(key) for key in ("main_event_loop", "main_event_loop_pid")}
    try:
        if not run.definition.is_async:
            with _loop_lock:
                state.update(main_event_loop=_start_loop(os.getpid()), main_event_loop_pid=os.getpid())
        run.resources[agent_run] = agent_run
        return async_to_sync(call)()
    finally:
        state.update(previous)
        agent_run.stop()
        run.resources.pop(agent_run, None)


@cache
def _start_loop(process_id: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="belay-agents", daemon=True).start()
    return loop
