"""Notice the failure of a step's ``on_commit()`` callbacks. The step is recorded by then, so nothing repeats them."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from django.db import connections

from django_belay._compat.django import (
    count_commit_callbacks,
    is_test_block,
    list_commit_callbacks,
    observe_robust_callbacks,
)
from django_belay.deferred import always_runs, has_priority, set_fallback
from django_belay.storage.base.job_transaction import ReportCallbackError, WatchedCallbacks


def watch_callbacks() -> list[WatchedCallbacks]:
    """Start to watch the callbacks that this thread adds to its open blocks. This makes no query."""
    return [
        StepCallbacks(connection)
        for connection in connections.all(initialized_only=True)
        if connection.in_atomic_block and not is_test_block(connection, -1)
    ]


class EngineCallback:
    """A callback of the engine, which has a fallback in case an earlier one raises."""

    def __init__(self, connection: Any, callback: Callable[[], None], fallback: Callable[[], None]) -> None:
        self._callback = callback
        connection.on_commit(self)
        set_fallback(connection, fallback)

    def __call__(self) -> None:
        self._callback()


class StepCallbacks:
    """The callbacks that are added to a transaction from now on."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._earlier = count_commit_callbacks(connection, has_priority)

    def on_error(self, report: ReportCallbackError) -> None:
        connection = self._connection
        added = count_commit_callbacks(connection, has_priority) - self._earlier
        if added > 0 and any(map(_can_be_lost, list_commit_callbacks(connection, start=-added))):
            observe_robust_callbacks(connection, -added, lambda error: report(error, is_robust=True))
            EngineCallback(connection, lambda: None, lambda: report(sys.exception(), is_robust=False))


def _can_be_lost(callback: object) -> bool:
    return not (isinstance(callback, EngineCallback) or always_runs(callback))
