"""Approximate a worker's autocommit mode for jobs that run inside a test's transaction.

In a worker, a failed query does not affect later queries, and ``on_commit()`` callbacks run. In a test's
transaction, a failed query aborts the whole transaction, and nothing ever commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import TransactionManagementError

from django_belay._compat.django import (
    has_open_block,
    is_test_block,
    list_commit_callbacks,
    pop_commit_callbacks,
)
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.testing")


@contextmanager
def emulate_autocommit() -> Iterator[None]:
    """Wrap a job in a savepoint in each open transaction, then run its ``on_commit()`` callbacks."""
    opened = filter(has_open_block, connections.all(initialized_only=True))
    savepoints = [_JobSavepoint(connection) for connection in opened]
    try:
        yield
    except BaseException:
        for savepoint in savepoints:
            savepoint.close()
        raise
    broken = [savepoint.alias for savepoint in savepoints if savepoint.close()]
    if broken:
        raise TransactionManagementError(
            f"The job continued after a failed query on the database {broken[0]!r}. That works in a worker, "
            "but inside a test's transaction the job's changes are lost. Wrap the query in "
            "transaction.atomic(), or use a TransactionTestCase."
        )


class _JobSavepoint:
    """A savepoint around a job that also tracks the job's ``on_commit()`` callbacks."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection
        self.alias = connection.alias
        self._savepoint: str = connection.savepoint() or ""  # None only outside of atomic blocks
        self._first_callback = len(list_commit_callbacks(connection))

    def close(self) -> bool:
        """Release or roll back the savepoint, and return whether it was rolled back."""
        connection = self._connection
        if not connection.in_atomic_block:
            return False  # The job closed the connection, which ended the transaction.
        # The test's own callbacks are left for captureOnCommitCallbacks().
        callbacks = pop_commit_callbacks(connection, self._first_callback)
        if _is_aborted(connection):
            connection.set_rollback(False)
            connection.savepoint_rollback(self._savepoint)
            list(callbacks)  # Discards them.
            return True
        connection.savepoint_commit(self._savepoint)
        if is_test_block(connection, -1):
            for callback, is_robust in callbacks:
                _call(callback, is_robust)
        return False


def _is_aborted(connection: BaseDatabaseWrapper) -> bool:
    if connection.get_rollback():
        return True
    if connection.vendor != "postgresql" or connection.connection is None:
        return False
    return bool(connection.connection.info.transaction_status.name == "INERROR")


def _call(callback: Callable[[], Any], is_robust: bool) -> None:
    try:
        callback()
    except Exception:
        if not is_robust:
            raise
        logger.exception("Error in robust on_commit() callback %r.", callback)
