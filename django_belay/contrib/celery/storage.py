"""Access the storage from a task, from application code or from an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import TypeVar

from django.db import connections

from django_belay.contrib.celery.current import current_task_run
from django_belay.db import storage_for_client
from django_belay.engine.context.outage import retry_during_outage
from django_belay.storage.base import Storage

T = TypeVar("T")


def with_storage(operation: Callable[[Storage], T]) -> T:
    """Call a storage operation. In a task, it does not join the task's own database transaction."""
    run = current_task_run.get()
    if run is None:
        return call_outside_event_loop(lambda: operation(storage_for_client().storage))
    engine_run, services = run.context._run, run.context._services
    with engine_run.uninterrupted():
        return retry_during_outage(
            engine_run, lambda: operation(services.storage), timeout_s=services.options.ack_retry_s
        )


def call_outside_event_loop(function: Callable[[], T]) -> T:
    """Call a function outside any event loop. Celery allows calls from one, but the ORM rejects them."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:
        with ThreadPoolExecutor(1) as thread:
            context = copy_context()
            try:
                return thread.submit(context.run, function).result()
            finally:
                thread.submit(context.run, connections.close_all)
    return function()
