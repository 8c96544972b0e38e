"""Keeps the transactions of jobs from taking every server connection of a transaction pooler.

A transaction keeps its server connection until it ends, and its job needs a second one to emit an event or
record a step. Lease renewals need one too. The pool's size is unknown and other machines share it, so each
transaction proves that it leaves room: it begins, and continues only if a statement on another connection
still gets through. Otherwise it gives way before the job has used it, and tries again later.
"""

from __future__ import annotations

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
MAX_PAUSE_S = 1.0
#: After a shortage, the jobs of a process take turns for this long.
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
        self._turn = threading.Lock()
        self._take_turns_until = math.inf
        self._was_alone = False
        self._had_room = False
        self._has_logged = False

    def begin(self, connection: psycopg.Connection[Any], run: Run) -> threading.Event:
        """Begin a transaction, and return an event that is set once a second server connection was available.

        If there is none although no other job has a transaction, the pool may have only one. The transaction
        then begins with the event unset.
        """
        wait_until = time.monotonic() + CROWDED_S
        if time.monotonic() > self._take_turns_until and (
            has_room := self._try_begin(connection, wait_until)
        ):
            return has_room
        # One job per process waits at the pooler, so that renewals do not queue behind all the others.
        while not self._turn.acquire(timeout=MAX_PAUSE_S):
            run.check()
        try:
            while not (has_room := self._try_begin(connection, wait_until)):
                self.ended.wait(random.uniform(0, MAX_PAUSE_S))  # noqa: S311 - jitter, not a secret
                self.ended.clear()
                run.check()
        finally:
            self._turn.release()
        return has_room

    def borrow(self, can_give_up: Callable[[], bool]) -> tuple[ExitStack, Transaction] | None:
        """Open a transaction on a second server connection, and return it with the stack that ends it.

        Return ``None`` if that takes long and the caller can do without. Other clients may have filled the
        pool while waiting for the caller's locks. Only a read can be abandoned safely, so one goes first.
        """
        future: Future[tuple[ExitStack, Transaction]] = Future()

        def begin() -> None:
            with suppress(InvalidStateError, StorageError), ExitStack() as stack:
                try:
                    opened = stack.enter_context(get_storage_session().transaction())
                    opened.run("read_clock")  # BEGIN is sent with the first statement.
                except Exception as error:
                    future.set_exception(error)
                    return
                if future.set_running_or_notify_cancel():
                    future.set_result((stack.pop_all(), opened))

        threading.Thread(target=Context().run, args=(begin,), daemon=True).start()
        is_late = wait([future], PROBE_TIMEOUT_S).not_done
        return None if is_late and can_give_up() and future.cancel() else future.result()

    def _try_begin(self, connection: psycopg.Connection[Any], wait_until: float) -> threading.Event | None:
        has_room = threading.Event()
        _mark(connection)
        threading.Thread(
            target=Context().run, args=(self._probe, get_storage_session(), has_room), daemon=True
        ).start()
        deadline = time.monotonic() + PROBE_TIMEOUT_S
        while not has_room.wait(CHECK_S):
            self._take_turns_until = math.inf
            [(has_other_jobs, is_busy)] = connection.execute(statement("find_pool_users")).fetchall()
            is_full = time.monotonic() > deadline or (not is_busy and (has_other_jobs or self._was_alone))
            if is_full and not self._has_logged:
                self._has_logged = True
                logger.warning(
                    "The connection pooler has too few server connections, so jobs wait to begin transactions."
                )
            if is_full and (has_other_jobs or (self._had_room and time.monotonic() < wait_until)):
                self._was_alone = False
                connection.rollback()
                return None
            connection.execute(statement("restart_transaction"))
            _mark(connection)
            if is_full:
                break
        self._had_room = has_room.is_set()
        self._was_alone = not self._had_room
        if self._had_room:
            self._take_turns_until = min(self._take_turns_until, time.monotonic() + SHORTAGE_S)
        return has_room

    @staticmethod
    def _probe(session: Session, has_room: threading.Event) -> None:
        with suppress(StorageError):
            session.run("read_clock")
            has_room.set()


def _mark(connection: psycopg.Connection[Any]) -> None:
    connection.execute(statement("mark_transaction"), prepare=False)
