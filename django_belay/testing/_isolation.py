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

from django_belay.db import CallersTransaction
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.testing")


@contextmanager
def emulate_autocommit() -> Iterator[None]:
    """Wrap a job in a savepoint in each open transaction, then run its ``on_commit()`` callbacks."""
    savepoints = [
        _JobSavepoint(connection)
        for connection in connections.all(initialized_only=True)
        if _in_transaction(connection)
    ]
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
        self._first_callback = len(connection.run_on_commit)

    def close(self) -> bool:
        """Release or roll back the savepoint, and return whether it was rolled back."""
        connection = self._connection
        if not connection.in_atomic_block:
            return False  # The job closed the connection, which ended the transaction.
        if _is_aborted(connection):
            connection.needs_rollback = False
            connection.savepoint_rollback(self._savepoint)
            del connection.run_on_commit[self._first_callback :]
            return True
        connection.savepoint_commit(self._savepoint)
        if not CallersTransaction(self.alias).is_in_callers_transaction():
            self._run_callbacks()
        return False

    def _run_callbacks(self) -> None:
        """Run the job's callbacks, leaving the test's own for ``captureOnCommitCallbacks()``."""
        callbacks: list[Any] = self._connection.run_on_commit
        while len(callbacks) > self._first_callback:
            _, callback, is_robust = callbacks.pop(self._first_callback)
            _call(callback, is_robust)


def _in_transaction(connection: BaseDatabaseWrapper) -> bool:
    return connection.in_atomic_block and not connection.closed_in_transaction


def _is_aborted(connection: BaseDatabaseWrapper) -> bool:
    if connection.needs_rollback:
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
