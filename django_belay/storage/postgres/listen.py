"""Receive notifications with LISTEN on a dedicated connection (§9.2)."""

import threading
import time
from collections.abc import Iterable
from typing import Any, Final

import psycopg

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.contract.names import channel
from django_belay.contract.notification import Notification, decode_notification
from django_belay.storage.postgres.connect import ConnectionSource, connect, is_pooled
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.notify")

POOLER_MESSAGE: Final = (
    "The connection goes through a pooler, which may not deliver notifications. Set the storage option "
    '"listen_dsn" to connect directly to PostgreSQL.'
)
# How often wait() checks whether another thread has called close().
CLOSE_CHECK_S: Final = 0.5


class PostgresListener:
    """A listener that reconnects indefinitely. Only one thread may wait, but any thread may close it."""

    def __init__(self, source: ConnectionSource, *, allow_pooler: bool = False) -> None:
        """Create a listener that rejects connections through a pooler unless ``allow_pooler`` is set."""
        self._allow_pooler = allow_pooler
        self._source = source
        self._connection: psycopg.Connection[Any] | None = None
        self._closed = threading.Event()
        self._backoff = ExponentialBackoff(0.1, 15.0)
        self._is_lost = False
        self._retry_at = 0.0

    def wait(self, timeout_s: float) -> list[Notification] | None:
        deadline = time.monotonic() + timeout_s
        if self._connection is None:
            return None if self._connect(deadline) else []
        while not self._closed.is_set():
            remaining = deadline - time.monotonic()
            notifications = self._receive(self._connection, max(0.0, min(remaining, CLOSE_CHECK_S)))
            if notifications is None:
                return []
            self._backoff.reset()
            self._is_lost = False
            if notifications or remaining <= CLOSE_CHECK_S:
                return notifications
        self._disconnect()
        return []

    def close(self) -> None:
        self._closed.set()

    def _connect(self, deadline: float) -> bool:
        pause = min(self._retry_at, deadline) - time.monotonic()
        if pause > 0 and self._closed.wait(pause):
            return False
        if self._closed.is_set() or time.monotonic() < self._retry_at:
            return False
        try:
            self._connection = self._listen()
        except psycopg.Error as error:
            self._record_failure(error)
            return False
        return True

    def _listen(self) -> psycopg.Connection[Any]:
        connection = connect(self._source, application_name="belay listen")
        try:
            if not self._allow_pooler and is_pooled(connection):
                raise psycopg.NotSupportedError(POOLER_MESSAGE)
            connection.execute("SET idle_session_timeout = 0")  # This connection is idle by design.
            start_listening(connection)
        except BaseException:
            connection.close()
            raise
        return connection

    def _receive(self, connection: psycopg.Connection[Any], timeout_s: float) -> list[Notification] | None:
        """Wait for notifications and return them without duplicates, or ``None`` if disconnected."""
        try:
            arrived = list(connection.notifies(timeout=timeout_s, stop_after=1))
            if arrived:
                # Also collect any other notifications that have already arrived.
                arrived += connection.notifies(timeout=0)
        except psycopg.Error as error:
            self._record_failure(error)
            self._disconnect()
            return None
        return decode_all(arrived)

    def _record_failure(self, error: psycopg.Error) -> None:
        self._retry_at = time.monotonic() + self._backoff.next_s()
        if not self._is_lost:
            self._is_lost = True
            logger.warning("The LISTEN connection is unavailable, falling back to polling: %s", error)

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def start_listening(connection: psycopg.Connection[Any]) -> None:
    [(database,)] = connection.execute("SELECT current_database()::text").fetchall()
    # The name contains only ASCII letters, digits and underscores. Quoting preserves its case.
    connection.execute(f'LISTEN "{channel(database)}"')


def decode_all(messages: Iterable[psycopg.Notify]) -> list[Notification]:
    """Return the valid notifications, without duplicates."""
    decoded = (decode_notification(message.payload) for message in messages)
    return [notification for notification in dict.fromkeys(decoded) if notification is not None]
