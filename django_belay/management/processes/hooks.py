"""Engine hooks that manage Django's database connections and send Django signals around each job."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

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
        around_async=partial(own_sync_thread, job_connections),
        around_process=job_connections.reserve_for_process,
    )


@asynccontextmanager
async def own_sync_thread(job_connections: JobConnections) -> AsyncIterator[None]:
    """Run the ``sync_to_async`` calls of an async job in a thread of its own, started on demand.

    In asgiref's shared thread, the ORM calls of all jobs would wait for each other. Leaving the block waits
    for a call that is still running, so that the job is not acked before its code has stopped.
    """

    def release() -> None:
        job_connections.after_job()
        connections.close_all()

    executor = ThreadPoolExecutor(max_workers=1, initializer=job_connections.before_job)
    async with ThreadSensitiveContext() as context:
        SyncToAsync.context_to_thread_executor[context] = executor
        try:
            yield
        finally:
            del SyncToAsync.context_to_thread_executor[context]
            if executor._threads:
                await asyncio.wrap_future(executor.submit(release))
            executor.shutdown(wait=False)
