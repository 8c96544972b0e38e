"""Counts a job's PostgreSQL connection against the budget and reuses its session.

To Django, every job opens a new connection and closes it, so the backend's setup and ``connection_created``
receivers run for each job. Only the driver's ``connect()`` and ``close()`` are replaced.
"""

import os
import socket
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import psycopg
from psycopg.pq import PipelineStatus, TransactionStatus
from psycopg_pool import PoolTimeout

from django_belay._compat.django import InterceptedConnection, configure_session, count_server_side_cursors
from django_belay.db.job_connections.binding import Binding
from django_belay.db.job_connections.budget import RETRY_S
from django_belay.db.job_connections.keepalives import keep_alive, keep_pool_alive
from django_belay.db.job_connections.pool import Pool, ServerFull, Session, read_result, start_reset
from django_belay.db.job_connections.transactions import JobTransactions
from django_belay.engine.run import Run, active_run

CANCEL_TIMEOUT_S = 2.0
# libpq reports no SQLSTATE for a failed connection.
_SERVER_FULL = (
    "too many clients",
    "too many connections",
    "remaining connection slots",
    "no more connections",  # PgBouncer
    "max clients reached",  # Supavisor, in session mode
    "max client connections reached",  # Supavisor
)


class PostgresBinding(Binding):
    """A binding whose connection waits for the budget and returns to a pool after the job."""

    def __init__(
        self, connection: Any, pool: Pool, is_job_thread: Callable[[], bool], *, holds_jobs: bool
    ) -> None:
        super().__init__(connection, is_job_thread)
        self._pool = pool
        self._transactions = JobTransactions(connection, lambda: holds_jobs and pool.is_direct is False)
        self._session: Session | None = None
        self._is_counted = False
        self._is_connecting = False
        self._is_releasing = False
        self._named_cursors = 0
        self._django = InterceptedConnection(
            connection,
            connect=self._connect,
            open=self._open,
            close=self._close,
            connect_driver=self._connect_driver,
        )

    def _bind_and_connect(self) -> None:
        Binding._bind_and_connect(self)  # This runs for every query, and super() is slow.
        # Django also gets here at the end of an atomic() block, before it runs the on_commit() callbacks.
        if not self._pool.is_direct:
            self._transactions.update(expects_query=self.connection.in_atomic_block)

    def _is_lost(self, previous: Run | None) -> bool:
        raw = self.connection.connection
        if self.run is previous or raw.pgconn.transaction_status != TransactionStatus.IDLE:
            return bool(raw.closed)
        if not read_result(raw):  # This needs no round trip.
            return True
        return previous is not None and previous.has_ended and self._pool.is_stale(raw)

    def is_scarce(self) -> bool:
        return self._is_counted and (self._pool.budget.has_requests() or _is_exhausted(self.connection.pool))

    def release(self) -> None:
        if self._is_counted:
            self._is_releasing = True
            try:
                self.connection.close()
            finally:
                self._is_releasing = False
        super().release()
        kept = self.connection.connection  # Outside job threads, CONN_MAX_AGE can keep it open.
        if kept and not kept.closed and self._pool.is_stale(kept):
            self.connection.close()

    def cancel_query(self, driver_connection: Any) -> None:
        with self.lock:
            if driver_connection.pgconn.transaction_status == TransactionStatus.ACTIVE:
                driver_connection.cancel_safe(timeout=CANCEL_TIMEOUT_S)

    def _discard_unread_result(self) -> None:
        """Cancel a query that psycopg sent but no longer waits for. If that fails, close the connection."""
        raw = self.connection.connection
        if _has_unread_result(raw):
            with suppress(psycopg.Error):
                self.cancel_query(raw)
            read_result(raw)
            if _has_unread_result(raw):
                self.connection.close()

    def _has_transaction(self) -> bool:
        return bool(self.connection.connection.pgconn.transaction_status == TransactionStatus.INTRANS)

    def _is_transaction_aborted(self) -> bool:
        return bool(self.connection.connection.pgconn.transaction_status == TransactionStatus.INERROR)

    def revoke(self, driver_connection: Any) -> None:
        with self.lock:
            if self._is_counted and (django_pool := self.connection.pool):  # It won't get this one back.
                django_pool.resize(django_pool.min_size, django_pool.max_size + 1)
            self._release_budget()
            # Closing the connection would free memory that the blocked thread may be using.
            with socket.socket(fileno=socket.dup(driver_connection.fileno())) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)

    def _connect(self) -> None:
        if self._is_forked() or not self._is_job_thread():
            self._django.connect()
            return
        run = active_run()
        with run.uninterrupted() if run else nullcontext():
            while not self._try_connect(run):
                self._pool.budget.note_full()
                with run.timeout_paused() if run else nullcontext():
                    time.sleep(RETRY_S)
                if run:
                    run.check()

    def _try_connect(self, run: Run | None) -> bool:
        """Connect within the budget. Return false if the server has no room."""
        self._release_budget()  # Job code may call connect() on an open connection.
        # A job that holds a connection does not wait for a second one: two such jobs could deadlock.
        self._pool.budget.acquire(run, wait=not (run and _holds_connection(run, besides=self)))
        self._is_counted = self._is_connecting = True
        self._named_cursors = count_server_side_cursors(self.connection)
        try:
            with run.timeout_paused() if run and self.connection.pool else nullcontext():
                self._django.connect()
            if self._pool.is_direct is None:  # Django's pool or a custom backend opened it.
                self._pool.inspect(self.connection.connection)
        except BaseException as error:
            self.connection.close()
            self._release_budget()
            if not self._is_shortage(error):
                raise
            return False
        finally:
            self._is_connecting = False
        self._pool.holders.add(self)
        return True

    def _is_shortage(self, error: BaseException) -> bool:
        if isinstance(error, PoolTimeout):
            # The pool also times out if the server is unreachable, or if other threads never return its connections.
            return bool(self._pool.holders) or 0 < self._pool.count_own() < self.connection.pool.max_size
        return is_server_full(error)

    def _open(self, params: dict[str, Any]) -> Any:
        if django_pool := self.connection.pool:
            keep_pool_alive(django_pool)
            take = partial(self._take_working, django_pool, params)
            opened = self._pool.take_from(django_pool, take, is_exempt=self._may_be_awaited())
        else:
            opened = self._django.open(params)
        keep_alive(opened)
        return opened

    def _may_be_awaited(self) -> bool:
        """Return whether a job that has a connection may be waiting for this one, which must then not wait for room."""
        run = active_run()
        if not self._is_connecting or (run and _holds_connection(run, besides=self)):
            return True
        return any(holder.run and holder.run.expects_result for holder in self._pool.holders.copy())

    def _take_working(self, django_pool: Any, params: dict[str, Any]) -> Any:
        """Skip connections in Django's pool that the server has closed, as after a restart, or are stale."""
        skipped = 0
        while True:
            opened = self._django.open(params)
            # Once all of them are replaced, a read-only session means that the database is read-only.
            if read_result(opened) and (skipped >= django_pool.max_size or not self._pool.is_stale(opened)):
                return opened
            skipped += 1
            opened.close()
            django_pool.putconn(opened)

    def _connect_driver(self, *args: Any, **params: Any) -> Any:
        if args or not self._is_connecting:  # A job that calls get_new_connection() owns the result.
            return psycopg.connect(*args, **params)
        self._session = self._pool.get(params)
        return self._session.connection

    def _close(self) -> None:
        if self._is_forked():
            # Closing would end the session of the job that forked this process.
            self._is_counted = False
            return
        run = active_run()
        with run.uninterrupted() if run else nullcontext(), self.lock:
            session, self._session = self._session, None
            try:
                if self.connection.connection.pgconn.transaction_status == TransactionStatus.ACTIVE:
                    with suppress(psycopg.Error):  # An interruption has left a query running.
                        self.cancel_query(self.connection.connection)
                if self._is_counted and not session and self.connection.pool:
                    self._reset_for_django_pool(self.connection.connection)
                if not (session and self._keep(session)):
                    self._django.close()
            finally:
                self._release_budget()
        self._transactions.end()

    def _keep(self, session: Session) -> bool:
        """Return the session to the pool if the job is over and left it reusable."""
        # Behind a pooler, sessions cannot be reset, so they are reused only if the project asks for it.
        is_wanted = self._pool.is_direct or self.connection.settings_dict["CONN_MAX_AGE"] != 0
        return (
            self._is_releasing
            and is_wanted
            and self._is_reusable()
            and self._pool.put(session, self.connection.timezone_name)
        )

    def _is_reusable(self) -> bool:
        return (
            not (self.run and self.run.is_interrupted)
            and self.connection.connection.pgconn.transaction_status == TransactionStatus.IDLE
            # An unfinished QuerySet.iterator() sends CLOSE whenever it is garbage collected.
            and count_server_side_cursors(self.connection) == self._named_cursors
        )

    def _reset_for_django_pool(self, driver_connection: Any) -> None:
        """Reset the session, or close it so that Django's pool replaces it."""
        if self._is_reusable():
            if not self._pool.is_direct:
                return
            if start_reset(driver_connection, self.connection.timezone_name) and read_result(
                driver_connection
            ):
                with suppress(psycopg.Error):
                    driver_connection.autocommit = True
                    configure_session(self.connection, driver_connection)
                    return
        driver_connection.close()

    def _release_budget(self) -> None:
        if self._is_counted:
            self._is_counted = False
            self._pool.holders.discard(self)
            self._pool.budget.release()

    def _is_forked(self) -> bool:
        return os.getpid() != self._pool.process_id


def _holds_connection(run: Run, *, besides: Binding) -> bool:
    bindings = (item for item in list(run.resources) if isinstance(item, PostgresBinding))
    return any(binding._is_counted and binding is not besides for binding in bindings)


def is_server_full(error: BaseException) -> bool:
    return isinstance(error, ServerFull) or any(text in str(error).lower() for text in _SERVER_FULL)


def _is_exhausted(django_pool: Any) -> bool:
    """Return whether Django's pool is exhausted. Threads outside the budget can leave a job waiting there."""
    stats = django_pool.get_stats() if django_pool else None
    return bool(stats and stats["requests_waiting"] and stats["pool_size"] >= stats["pool_max"])


def _has_unread_result(connection: psycopg.Connection[Any]) -> bool:
    return (
        connection.pgconn.transaction_status == TransactionStatus.ACTIVE
        and connection.pgconn.pipeline_status == PipelineStatus.OFF
        and not connection.lock.locked()  # psycopg holds it while it waits for a result.
    )
