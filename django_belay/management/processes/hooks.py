"""Engine hooks that manage Django's database connections and send Django signals around each job."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from queue import SimpleQueue
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.db import connections

from django_belay import conf, db
from django_belay._api import running  # noqa: F401 - a job must not be interrupted while it imports the engine
from django_belay._api.run_signals import project_hooks
from django_belay._compat.contexts import keep_thread_connections
from django_belay.contrib import sentry
from django_belay.db.job_connections import JobConnections
from django_belay.engine.caller.threads import start_own_thread
from django_belay.engine.endings.leftovers import detach_left_loop
from django_belay.engine.hooks import Hooks
from django_belay.engine.metrics.rollups import StoringRecorder
from django_belay.engine.options import WorkerOptions
from django_belay.engine.processes.parent_program import program
from django_belay.engine.services import Services
from django_belay.engine.telemetry import worker_log
from django_belay.registry import registry
from django_belay.storage.base import Storage


def supervisor_hooks() -> Hooks:
    """Return the hooks of a process that sends signals but runs no jobs."""
    return sentry.add_hooks(replace(project_hooks(), thread_ended=connections.close_all))


def worker_hooks(job_connections: JobConnections) -> Hooks:
    """Return the hooks of a process that runs jobs."""
    hooks = supervisor_hooks()
    if program.reloads:
        from django_belay.management.processes import edited_files

        hooks = edited_files.add_hooks(hooks)
    return replace(
        hooks,
        before_job=job_connections.before_job,
        after_job=job_connections.after_job,
        loop_resumed=keep_thread_connections,  # The job may be in a transaction.
        around_async=partial(OwnSyncThread, job_connections),
        around_process=job_connections.reserve_for_process,
        get_process_limit=job_connections.get_process_limit,
        set_position=job_connections.set_position,
        before_process=job_connections.reports.share,
    )


def build_services(storage: Storage, options: WorkerOptions, hooks: Hooks, **extra: Any) -> Services:
    """Return the services of a process that records roll-ups."""
    clock = conf.clock()
    rollups = StoringRecorder(db.rollup_store(storage), clock)
    return Services(
        storage=storage,
        clock=clock,
        registry=registry,
        options=options,
        hooks=hooks,
        rollups=rollups,
        **extra,
    )


class OwnSyncThread(ThreadSensitiveContext):
    """Runs the ``sync_to_async`` calls of an async job in a thread of its own, started on demand.

    In asgiref's shared thread, the ORM calls of all jobs would wait for each other. The thread is never reused,
    because a job may leave a user or a tenant in a ``threading.local``.

    Leaving the block waits for a call that is still running, so that the job is not acked before its code has
    stopped.
    """

    def __init__(self, job_connections: JobConnections) -> None:
        super().__init__()
        self._connections = job_connections
        self._calls: SimpleQueue[tuple[asyncio.Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._has_thread = False

    async def __aenter__(self) -> None:
        self._token = SyncToAsync.thread_sensitive_context.set(self)
        SyncToAsync.context_to_thread_executor[self] = self  # type: ignore[assignment]

    async def __aexit__(self, *exc_info: object) -> None:
        del SyncToAsync.context_to_thread_executor[self]
        SyncToAsync.thread_sensitive_context.reset(self._token)
        if self._has_thread:
            self._released = asyncio.get_running_loop().create_future()
            self._calls.put(None)
            await self._released

    def submit(self, function: Callable[..., Any], /, *args: Any) -> asyncio.Future[Any]:
        """Queue a call. ``run_in_executor()`` accepts the loop's own future, which saves chaining two."""
        future = asyncio.get_running_loop().create_future()
        self._calls.put((future, partial(function, *args)))
        if not self._has_thread:
            self._has_thread = True
            try:
                start_own_thread(threading.Thread(target=self._serve, name="belay-sync", daemon=True))
            except RuntimeError:
                self._has_thread = False
                future.cancel()
                raise
        return future

    def _serve(self) -> None:
        """Make the job's calls, and then release its connections."""
        try:
            self._connections.before_job()
        except Exception:  # The job is waiting, so its calls must be made in any case.
            worker_log.exception("Could not prepare a thread for the synchronous calls of an async job.")
        while call := self._calls.get():
            future, function = call
            if not future.cancelled():
                _call_for(future, function)
            del call, future, function  # Do not keep the arguments and the result alive while waiting.
        _call_for(self._released, self._release_connections)

    def _release_connections(self) -> None:
        detach_left_loop()
        self._connections.after_job()
        connections.close_all()  # The thread is about to exit, so CONN_MAX_AGE must not keep any open.


def _call_for(future: asyncio.Future[Any], function: Callable[[], Any]) -> None:
    """Call a function, and resolve a future of another thread's event loop with its outcome."""
    try:
        resolve = partial(future.set_result, function())
    except BaseException as error:
        resolve = partial(future.set_exception, error)
    with suppress(RuntimeError):  # The job has closed an event loop of its own.
        future.get_loop().call_soon_threadsafe(_resolve, future, resolve)
    del future, function, resolve  # A traceback refers to this frame, and each of these to its exception.


def _resolve(future: asyncio.Future[Any], resolve: Callable[[], None]) -> None:
    if not future.cancelled():
        resolve()
