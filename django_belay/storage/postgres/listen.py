"""Hints over LISTEN, on a connection of their own (§9.2, rule 11)."""

from __future__ import annotations

import threading
import time
from typing import Any, Final

import psycopg

from django_belay.contract.backoff import Patience
from django_belay.contract.names import channel
from django_belay.contract.notification import Hint, decode_hint
from django_belay.logs import get_logger
from django_belay.storage.postgres.connect import ConnectionSource, connect
from django_belay.storage.postgres.pooler import is_pooled

logger = get_logger("django_belay.notify")

POOLED: Final = (
    "a pooler answers in PostgreSQL's place, and no notification may come through it. Name the server itself in "
    'the storage\'s option "listen_dsn" to be woken'
)
# How long close() may wait for another thread's wait() to notice.
SLICE_S: Final = 0.5


class PostgresListener:
    """Waits for hints; reconnects for ever with capped backoff.

    One thread waits; any thread may close.
    """

    def __init__(self, source: ConnectionSource, *, is_vouched: bool = False) -> None:
        """A connection through a pooler is rejected unless ``is_vouched`` is set."""
        self._is_vouched = is_vouched
        self._source = source
        self._connection: psycopg.Connection[Any] | None = None
        self._closed = threading.Event()
        self._patience = Patience(0.1, 15.0)
        self._is_lost = False
        self._retry_at = 0.0

    def wait(self, timeout_s: float) -> list[Hint] | None:
        """Hints that came within ``timeout_s``; ``None`` once after every (re)connection.

        Never raises for a lost connection: without one it waits the time out.
        """
        give_up_at = time.monotonic() + timeout_s
        if self._connection is None:
            return None if self._connect(give_up_at) else []
        while not self._closed.is_set():
            left = give_up_at - time.monotonic()
            hints = self._receive(self._connection, max(0.0, min(left, SLICE_S)))
            if hints is None:
                return []
            self._patience.reset()
            self._is_lost = False
            if hints or left <= SLICE_S:
                return hints
        self._disconnect()
        return []

    def close(self) -> None:
        """Stop listening; a ``wait`` in another thread returns within half a second."""
        self._closed.set()

    def _connect(self, give_up_at: float) -> bool:
        pause = min(self._retry_at, give_up_at) - time.monotonic()
        if pause > 0 and self._closed.wait(pause):
            return False
        if self._closed.is_set() or time.monotonic() < self._retry_at:
            return False
        try:
            self._connection = self._listen()
        except psycopg.Error as error:
            self._note_failure(error)
            return False
        return True

    def _listen(self) -> psycopg.Connection[Any]:
        connection = connect(self._source, application_name="belay listen")
        try:
            if not self._is_vouched and is_pooled(connection):
                raise psycopg.NotSupportedError(POOLED)
            row = connection.execute(b"SELECT current_database()::text").fetchone()
            assert row is not None
            connection.execute(b"SET idle_session_timeout = 0")  # it is here to wait
            # The channel's name holds A-Z a-z 0-9 _ only; quoted, since it keeps its case.
            connection.execute(f'LISTEN "{channel(row[0])}"'.encode())
        except BaseException:
            connection.close()
            raise
        return connection

    def _receive(self, connection: psycopg.Connection[Any], timeout_s: float) -> list[Hint] | None:
        """Hints of one look, ``None`` when the connection is gone."""
        try:
            arrived = list(connection.notifies(timeout=timeout_s, stop_after=1))
            if arrived:
                # What came in the same moment comes along.
                arrived += connection.notifies(timeout=0)
        except psycopg.Error as error:
            self._note_failure(error)
            self._disconnect()
            return None
        hints = (decode_hint(notification.payload) for notification in arrived)
        return [hint for hint in dict.fromkeys(hints) if hint is not None]

    def _note_failure(self, error: psycopg.Error) -> None:
        self._retry_at = time.monotonic() + self._patience.next_s()
        if not self._is_lost:
            self._is_lost = True
            logger.warning("LISTEN connection lost or refused, polling goes on: %s", error)

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
