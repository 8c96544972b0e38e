"""Notice the failure of a step's ``on_commit()`` callbacks. The step is recorded by then, so nothing repeats them."""

from __future__ import annotations

import sys
from typing import Any

from django_belay._compat.django import (
    count_commit_callbacks,
    is_test_block,
    list_commit_callbacks,
    list_connections,
    observe_robust_callbacks,
)
from django_belay.deferred import EngineCallback, always_runs, has_priority
from django_belay.storage.base.job_transaction import ReportCallbackError, WatchedCallbacks


def watch_callbacks() -> list[WatchedCallbacks]:
    """Start to watch the callbacks that this thread adds to its open blocks. This makes no query."""
    return [
        StepCallbacks(connection)
        for connection in list_connections()
        if connection.in_atomic_block and not is_test_block(connection, -1)
    ]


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
