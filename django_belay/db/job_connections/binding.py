"""Ties a Django connection to the attempt that uses it, so that stopping the attempt stops its SQL."""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from django.db.transaction import TransactionManagementError

from django_belay._compat.django import (
    abandon_block,
    break_open_block,
    clear_query_log,
    find_interrupted_block,
    has_open_block,
    intercept_cursors,
    prioritize_last_callback,
)
from django_belay.deferred import Probe
from django_belay.engine.caller.sequences import list_handled
from django_belay.engine.endings.leftovers import SharedResource
from django_belay.engine.run import Run, active_run
from django_belay.exceptions import Interrupt
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.connections")

_ABORTED = (
    "An interrupt, such as a step's timeout, aborted this transaction. "
    "Catch the interrupt outside the atomic() block."
)


class Binding:
    """Wraps methods of one ``DatabaseWrapper`` instance. Its class is unchanged, for signal senders."""

    def __init__(self, connection: Any, is_job_thread: Callable[[], bool]) -> None:
        self.connection = connection
        self._is_job_thread = is_job_thread
        self.run: Run | None = None
        self.cursors = 0
        # Keeps the job's thread from reusing or closing the connection while another thread cancels or revokes it.
        self.lock = threading.RLock()
        self.was_interrupted = self._is_commit_guarded = False
        self._recovered: list[BaseException] = []
        self._ensure_connection = intercept_cursors(connection, self._bind_and_connect)

    def _bind_and_connect(self) -> None:
        self.cursors += 1
        run = active_run()
        previous = self.run
        if run is not None:
            if run.is_abandoned:
                run.check()
            if run is not self.run:
                self.run = run
                run.resources[self] = _ConnectionResource(self, run)
            for step in run.list_timed_steps() if run.timed_steps else ():
                step.resources[self] = run.resources[self]
            if self.was_interrupted:
                with run.uninterrupted():
                    self.recover()
                self._guard_query()
        if (self.run is not previous or self.connection.errors_occurred) and not self._is_job_thread():
            self._close_if_lost(previous)
        self._ensure_connection()

    def _close_if_lost(self, previous: Run | None) -> None:
        """Close a broken connection in a thread that outlives its jobs, unless it is in a transaction.

        Under ``asyncio.run()``, for example, the queries of all jobs run in one thread of asgiref. A working
        connection stays open, because another job may be reading from one of its cursors.
        """
        connection = self.connection
        is_idle = connection.autocommit and not connection.in_atomic_block
        if connection.connection is not None and is_idle and self._is_lost(previous):
            connection.close()

    def _is_lost(self, previous: Run | None) -> bool:
        """Return whether the connection, which ``previous`` used last, must be replaced."""
        has_failed, self.connection.errors_occurred = self.connection.errors_occurred, False
        return has_failed and not self.connection.is_usable()

    def recover(self) -> None:
        """Undo what an interrupt left half done, so that the job's later queries work and are committed."""
        if self.connection.connection is None:
            return
        with self.lock:  # A cancellation that is on its way would hit the next query.
            self._discard_unread_result()
        for error in list_handled():
            is_new = isinstance(error, Interrupt) and error not in self._recovered
            if is_new and (block := find_interrupted_block(self.connection, error)):
                self._recovered.append(error)  # First, because abandon_block() calls this method again.
                abandon_block(self.connection, block)

    def guard_commit(self) -> None:
        """If a cancelled query aborted the open block, make its commit fail. It would appear to succeed."""
        if has_open_block(self.connection) and self._is_transaction_aborted():
            self._is_commit_guarded = True
            self.connection.on_commit(Probe(self._check_commit))
            prioritize_last_callback(self.connection, lambda _: False)

    def _check_commit(self) -> None:
        if self._is_commit_guarded:
            raise TransactionManagementError(_ABORTED)

    def _guard_query(self) -> None:
        """Reject a query in an aborted SQLite block. Otherwise, remove the commit's guard.

        On a database server, a query in an aborted block either fails or rolls back to a savepoint.
        """
        if has_open_block(self.connection):
            if self.connection.vendor == "sqlite" and self._is_transaction_aborted():  # It would autocommit.
                raise TransactionManagementError(_ABORTED)
            self._is_commit_guarded = False

    def _is_transaction_aborted(self) -> bool:
        return self.connection.vendor == "sqlite" and not self.connection.connection.in_transaction

    def _discard_unread_result(self) -> None:
        """Do nothing, because most drivers send a query and read its result in one native call."""

    def _has_transaction(self) -> bool:
        if not self.connection.autocommit:  # First, because a closed SQLite connection raises an error.
            return True
        return bool(self.connection.vendor == "sqlite" and self.connection.connection.in_transaction)

    def report_open_transaction(self) -> None:
        """Warn if the attempt ended in a transaction that ``recover()`` had no chance to close."""
        if self.was_interrupted and self.run and self.connection.connection and self._has_transaction():
            logger.warning(
                "Job %s was interrupted and left a transaction open on database %r, so any writes in it are "
                "rolled back. If the job catches Timeout or BaseException, it must re-raise the exception.",
                self.run.job.id,
                self.connection.alias,
            )

    def is_scarce(self) -> bool:
        """Return whether another job is waiting for a connection that releasing this one would free."""
        return False

    def release(self) -> None:
        """Prepare the connection for the next job. A job that goes on to make a query gets one again."""
        if self.was_interrupted:  # It may be in a transaction that Django does not know of.
            self.connection.close()
        self.run, self.was_interrupted, self._recovered = None, False, []
        self.connection.close_if_unusable_or_obsolete()

    def cancel_query(self, driver_connection: Any) -> None:
        """Cancel the running statement, from another thread."""
        if self.connection.vendor == "sqlite":
            driver_connection.interrupt()

    def revoke(self, driver_connection: Any) -> None:
        """Release the locks of an abandoned attempt, from another thread."""
        if self.connection.vendor == "sqlite":
            break_open_block(self.connection)
            driver_connection.rollback()


@dataclass
class _ConnectionResource(SharedResource):
    """An attempt's use of a connection. It has no effect once another attempt uses the connection."""

    binding: Binding
    run: Run
    cursors_before_stop: int = 0

    def is_in_transaction(self) -> bool:
        connection = self.binding.connection
        is_manual = connection.connection is not None and not connection.autocommit
        return self.binding.run is self.run and (connection.in_atomic_block or is_manual)

    def is_scarce(self) -> bool:
        return self.binding.run is self.run and self.binding.is_scarce()

    def prepare_to_stop(self) -> None:
        self.cursors_before_stop = self.binding.cursors
        if self.binding.run is self.run:
            self.binding.was_interrupted = True

    def stop(self) -> None:
        with self.binding.lock:
            if self.binding.cursors == self.cursors_before_stop:  # A later query is the job's cleanup.
                self._apply(self.binding.cancel_query)

    def recover(self) -> None:
        self.binding.recover()
        self.binding.guard_commit()

    def revoke(self) -> None:
        self._apply(self.binding.revoke)

    def release(self) -> None:
        """Clear the query log, which nothing else does in a thread that runs no jobs, such as asgiref's."""
        clear_query_log(self.binding.connection)

    def _apply(self, action: Any) -> None:
        connection = self.binding.connection
        driver_connection = connection.connection
        if driver_connection is not None and self.binding.run is self.run:
            with suppress(connection.Database.Error, OSError):  # The job may have just closed it.
                action(driver_connection)
