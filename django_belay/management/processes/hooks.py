"""Engine hooks that manage Django's database connections and send Django signals around each job."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, cast

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.db import connections

from django_belay._api.run_signals import signal_hooks
from django_belay.contrib import sentry
from django_belay.db.job_connections import JobConnections
from django_belay.engine.telemetry import Hooks


def supervisor_hooks() -> Hooks:
    """Return the hooks of a process that sends signals but runs no jobs."""
    return sentry.add_hooks(replace(signal_hooks(), thread_ended=connections.close_all))


def worker_hooks(job_connections: JobConnections) -> Hooks:
    """Return the hooks of a process that runs jobs."""
    return replace(
        supervisor_hooks(),
        before_job=job_connections.before_job,
        after_job=job_connections.after_job,
        around_async=partial(OwnSyncThread, job_connections),
        around_process=job_connections.reserve_for_process,
    )


class OwnSyncThread(ThreadSensitiveContext):
    """Runs the ``sync_to_async`` calls of an async job in a thread of its own, started on demand.

    In asgiref's shared thread, the ORM calls of all jobs would wait for each other. Leaving the block waits
    for a call that is still running, so that the job is not acked before its code has stopped.
    """

    def __init__(self, job_connections: JobConnections) -> None:
        super().__init__()
        self._connections = job_connections
        self._thread: ThreadPoolExecutor | None = None

    async def __aenter__(self) -> None:
        self._token = SyncToAsync.thread_sensitive_context.set(self)
        SyncToAsync.context_to_thread_executor[self] = cast(ThreadPoolExecutor, self)

    async def __aexit__(self, *exc_info: object) -> None:
        del SyncToAsync.context_to_thread_executor[self]
        SyncToAsync.thread_sensitive_context.reset(self._token)
        if self._thread:
            released = self._thread.submit(self._release)
            self._thread.shutdown(wait=False)
            await asyncio.wrap_future(released)

    def submit(self, function: Callable[..., Any], /, *args: Any) -> Future[Any]:
        self._thread = self._thread or ThreadPoolExecutor(1, initializer=self._connections.before_job)
        return self._thread.submit(function, *args)

    def _release(self) -> None:
        self._connections.after_job()
        connections.close_all()
