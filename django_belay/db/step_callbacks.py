"""Hand a step's ``on_commit()`` callbacks to the engine. The step is recorded by then, so no retry repeats them."""

from typing import Any

from django_belay._compat.django import (
    count_commit_callbacks,
    is_test_block,
    list_connections,
    wrap_callbacks,
)
from django_belay.deferred import EngineCallback, always_runs, has_priority
from django_belay.storage.base.job_transaction import CallbackRunner, WatchedCallbacks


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

    def run_with(self, runner: CallbackRunner) -> None:
        connection = self._connection
        added = count_commit_callbacks(connection, has_priority) - self._earlier
        if added > 0 and (robust := wrap_callbacks(connection, -added, _can_be_lost, runner.call)):
            runner.begin(is_robust=all(robust))
            EngineCallback(connection, runner.end, runner.skip)


def _can_be_lost(callback: object) -> bool:
    return not (isinstance(callback, EngineCallback) or always_runs(callback))
