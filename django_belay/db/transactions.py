"""Detects the caller's open transactions on Django connections of any database vendor."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper

from django_belay._compat.django import is_test_block, list_connections, list_test_blocks
from django_belay.exceptions import ConfigurationError

# libpq's status of a failed transaction. A project without PostgreSQL may have no driver to import it from.
_IN_ERROR = 3


class CallersTransaction:
    """The transaction state of the calling thread's connection to a database. Instances are thread-safe."""

    def __init__(self, alias: str) -> None:
        self.alias = alias

    @property
    def connection(self) -> BaseDatabaseWrapper:
        return connections[self.alias]

    def is_joined(self) -> bool:
        """Return whether any transaction is open, even a test's. Failed statements cannot be retried then."""
        return self.connection.in_atomic_block or not self.connection.get_autocommit()

    def is_in_callers_transaction(self) -> bool:
        """Return whether application code has a transaction open.

        Like ``atomic(durable=True)``, this ignores the blocks that ``TestCase`` opens, which never commit.
        """
        connection = self.connection
        if connection.in_atomic_block:
            return not is_test_block(connection, -1)
        return not connection.get_autocommit()

    def is_in_tests_transaction(self) -> bool:
        """Return whether the only open transaction belongs to a ``TestCase``."""
        return self.count_test_blocks() > 0 and not self.is_in_callers_transaction()

    def count_test_blocks(self) -> int:
        """Return the number of open blocks that belong to a ``TestCase``."""
        return len(list_test_blocks(self.connection))

    def has_failed(self) -> bool:
        """Return whether a transaction is open that can only be rolled back."""
        connection = self.connection
        info = getattr(connection.connection, "info", None)
        is_doomed = connection.in_atomic_block and connection.get_rollback()
        return is_doomed or getattr(info, "transaction_status", None) == _IN_ERROR

    def reject_atomic_step(self) -> None:
        """Raise ``ConfigurationError`` if application code has a transaction open."""
        if self.is_in_callers_transaction():
            raise ConfigurationError(
                f"An atomic step cannot run inside an open transaction on database {self.alias!r}, because it "
                "must commit its own. Remove atomic=True: a step that writes inside an atomic() block is "
                "committed with it."
            )


def close_own_connections() -> None:
    """Close the connections of a thread that is about to end, except those that it shares, as in a test."""
    for connection in list_connections():
        if connection.connection is not None and not connection.allow_thread_sharing:
            connection.close()


def call_in_thread[T](function: Callable[[], T]) -> Future[T]:
    """Start a function in a new thread, which has its own database connections."""

    def run() -> T:
        try:
            return function()
        finally:
            connections.close_all()

    thread = ThreadPoolExecutor(1)
    future = thread.submit(copy_context().run, run)
    thread.shutdown(wait=False)
    return future
