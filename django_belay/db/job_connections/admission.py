"""Keeps the transactions of jobs from taking every server connection of a transaction pooler.

A transaction keeps its server connection until it ends, and its job needs a second one to emit an event or
record a step. Lease renewals need one too. The pool's size is unknown and other machines share it, so no fixed
limit is safe. Instead, each transaction proves that it leaves room: it begins, and continues only if a *probe*, a
statement on another connection, still gets through. Otherwise it gives way before the job has used it, and tries
again later. The last transaction to be admitted therefore always leaves one server connection free.

For example, a pooler has two server connections, and jobs A and B each enter ``atomic()``.

1. A's transaction takes the first connection. Its probe gets the second, so A continues.
2. B's transaction takes the second connection, and its probe has to wait. B finds that another job has a
   transaction, so it rolls back its own, which is still empty, and waits.
3. A records a step on the second connection, and commits. B wakes up, and its next probe gets through.

With only one server connection, A's probe would wait although no other job has a transaction. Giving way would
not help, so A continues, and ``transactions`` runs its storage calls inside its own transaction.
"""

import math
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError, wait
from contextlib import ExitStack, suppress
from contextvars import Context
from typing import Any

import psycopg

from django_belay.db.postgres import get_storage_session
from django_belay.engine.run import Run
from django_belay.exceptions import StorageError
from django_belay.storage.postgres.session import Session, Transaction
from django_belay.storage.postgres.statements import statement
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.connections")

#: How long to wait for the probe before checking who is using the pool.
CHECK_S = 0.05
#: The time that a busy pooler gets to free a server connection, or to open one.
PROBE_TIMEOUT_S = 1.0
#: The longest pause of a job that has given way.
MAX_PAUSE_S = 1.0
#: After a shortage, the jobs of a process begin their transactions one at a time for this long.
SHORTAGE_S = 10.0
#: How long to wait for other clients to leave room in a pool that has had some before.
CROWDED_S = 30.0


class Admission:
    """Admits the transactions of one process's jobs.

    Attributes:
        ended: Set when one of the transactions ends, so that the next one need not finish its pause.
    """

    def __init__(self) -> None:
        self.ended = threading.Event()
        self._one_at_a_time = threading.Lock()
        # Infinite until the first probe has got through, and again whenever one is slow.
        self._one_at_a_time_until = math.inf
        # Whether the probe of the last admitted transaction got through. If so, the pool has at least two
        # server connections, and waiting for room can succeed.
        self._had_room = False
        # Whether the last transaction was admitted without room. If so, the next need not wait for its probe's
        # timeout to learn the same.
        self._began_without_room = False
        self._has_logged = False

    def begin(self, connection: psycopg.Connection[Any], run: Run) -> threading.Event:
        """Begin a transaction, and return an event that is set once a second server connection was available.

        If there is none although no other job has a transaction, the pool may have only one. The transaction
        then begins with the event unset.
        """
        crowded_until = time.monotonic() + CROWDED_S
        if time.monotonic() > self._one_at_a_time_until:
            has_room = self._try_begin(connection, crowded_until)
            if has_room is not None:
                return has_room

        # One job per process waits at the pooler, so that renewals do not queue behind all the others.
        while not self._one_at_a_time.acquire(timeout=MAX_PAUSE_S):
            run.check()
        try:
            while True:
                has_room = self._try_begin(connection, crowded_until)
                if has_room is not None:
                    return has_room
                # The pause is random, so that jobs of different processes do not keep giving way to each other.
                self.ended.wait(random.uniform(0, MAX_PAUSE_S))  # noqa: S311 - jitter, not a secret
                self.ended.clear()
                run.check()
        finally:
            self._one_at_a_time.release()

    def borrow(self, can_give_up: Callable[[], bool]) -> tuple[ExitStack, Transaction] | None:
        """Open a transaction on a second server connection, and return it with the stack that ends it.

        Return ``None`` if that takes long and the caller can do without. Other clients may have filled the
        pool while waiting for the caller's locks. Only a read can be abandoned safely, so one goes first.
        """
        future: Future[tuple[ExitStack, Transaction]] = Future()
        _start_thread(_open_transaction, future)
        is_late = bool(wait([future], PROBE_TIMEOUT_S).not_done)
        # cancel() fails if the transaction has just been opened, and the caller then has to end it.
        if is_late and can_give_up() and future.cancel():
            return None
        return future.result()

    def _try_begin(self, connection: psycopg.Connection[Any], crowded_until: float) -> threading.Event | None:
        """Begin a transaction and return its probe's event, or give way and return ``None``."""
        has_room = threading.Event()
        _mark_as_job_transaction(connection)  # As the first statement, this also takes a server connection.
        _start_thread(_probe, get_storage_session(), has_room)
        probe_deadline = time.monotonic() + PROBE_TIMEOUT_S

        is_full = False
        while not is_full and not has_room.wait(CHECK_S):
            self._one_at_a_time_until = math.inf
            has_other_jobs, is_busy = _find_pool_users(connection)
            # While other clients are completing statements, the probe is only queued behind them. If none is,
            # the pooler may still be opening a connection, unless something else explains the delay.
            is_stuck = not is_busy and (has_other_jobs or self._began_without_room)
            is_full = is_stuck or time.monotonic() > probe_deadline
            if is_full:
                self._log_shortage()
                expects_room = self._had_room and time.monotonic() < crowded_until
                if has_other_jobs or expects_room:
                    self._began_without_room = False
                    connection.rollback()
                    return None
            # The query took a snapshot, after which the job could not set the transaction's isolation level.
            connection.execute(statement("restart_transaction"))
            _mark_as_job_transaction(connection)

        self._record_admission(had_room=has_room.is_set())
        return has_room

    def _record_admission(self, *, had_room: bool) -> None:
        self._had_room = had_room
        self._began_without_room = not had_room
        if had_room:  # One success must not send all jobs to the pooler's queue again.
            shortage_ends_at = time.monotonic() + SHORTAGE_S
            self._one_at_a_time_until = min(self._one_at_a_time_until, shortage_ends_at)

    def _log_shortage(self) -> None:
        if not self._has_logged:
            self._has_logged = True
            logger.warning(
                "The connection pooler has too few server connections, so jobs wait to begin transactions."
            )


def _find_pool_users(connection: psycopg.Connection[Any]) -> tuple[bool, bool]:
    """Return whether other jobs have transactions, and whether other clients are completing statements.

    If the role may not read the views, only the probe tells whether there is room. The caller ends the failed
    transaction either way.
    """
    try:
        [(has_other_jobs, is_busy)] = connection.execute(statement("find_pool_users")).fetchall()
    except psycopg.errors.InsufficientPrivilege:
        return False, False
    return has_other_jobs, is_busy


def _start_thread(function: Callable[..., None], *args: Any) -> None:
    """Call a function in a new thread and an empty context, where the storage does not see the job's transaction."""
    threading.Thread(target=Context().run, args=(function, *args), daemon=True).start()


def _probe(session: Session, has_room: threading.Event) -> None:
    with suppress(StorageError):
        session.run("read_clock")
        has_room.set()


def _open_transaction(future: Future[tuple[ExitStack, Transaction]]) -> None:
    """Pass an open transaction to ``future``, or end it at once if the future has been cancelled."""
    # If the caller has given up, set_exception() raises InvalidStateError, and no error needs reporting.
    with suppress(InvalidStateError, StorageError), ExitStack() as stack:
        try:
            transaction = stack.enter_context(get_storage_session().transaction())
            transaction.run("read_clock")  # BEGIN is sent with the first statement.
        except Exception as error:
            future.set_exception(error)
            return
        if future.set_running_or_notify_cancel():
            future.set_result((stack.pop_all(), transaction))


def _mark_as_job_transaction(connection: psycopg.Connection[Any]) -> None:
    """Take the lock by which ``find_pool_users`` recognizes the transactions of jobs."""
    connection.execute(statement("mark_transaction"), prepare=False)
