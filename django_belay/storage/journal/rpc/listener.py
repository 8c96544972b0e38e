"""Receive notifications from the journal owner on a dedicated connection."""

import os
import threading
import time
from typing import Final, cast

from django_belay.contract.backoff import ExponentialBackoff
from django_belay.contract.notification import Notification
from django_belay.exceptions import StorageError
from django_belay.utils.log import get_logger

from .codec import DecodeError
from .connection import Connection, ConnectionLost, SessionPool
from .operations import NOTIFICATIONS_CODEC

logger = get_logger("django_belay.notify")

_CONNECT_TIMEOUT_S: Final = 2.0
# How often wait() checks whether another thread has called close().
_CLOSE_CHECK_S: Final = 0.5


class RemoteListener:
    """A notification listener that reconnects indefinitely with capped backoff.

    Only one thread may wait, but any thread may close the listener.
    """

    def __init__(self, pool: SessionPool) -> None:
        self._pool = pool
        self._connection: Connection | None = None
        self._closed = threading.Event()
        self._wait_lock = threading.Lock()
        self._backoff = ExponentialBackoff(0.1, 5.0)
        self._is_lost = False
        self._retry_at = 0.0

    def wait(self, timeout_s: float) -> list[Notification] | None:
        """Return the notifications received within ``timeout_s``, or ``None`` just after (re)connecting.

        A connection failure results in an empty list, not an exception.
        """
        with self._wait_lock:
            return self._wait(time.monotonic() + timeout_s)

    def _wait(self, give_up_at: float) -> list[Notification] | None:
        if self._connection is None:
            return None if self._connect(give_up_at) else []
        while not self._closed.is_set():
            remaining_s = give_up_at - time.monotonic()
            try:
                frame = self._connection.receive(timeout_s=min(max(remaining_s, 0.0), _CLOSE_CHECK_S))
                return cast(list[Notification], NOTIFICATIONS_CODEC.from_json(frame))
            except TimeoutError:
                if remaining_s <= _CLOSE_CHECK_S:
                    return []
            except (ConnectionLost, DecodeError) as error:
                self._record_failure(error)
                self._disconnect()
                return []
        return []

    def close(self) -> None:
        """Stop listening. A ``wait()`` call in another thread returns within half a second."""
        self._closed.set()
        with self._wait_lock:
            self._disconnect()

    def _connect(self, give_up_at: float) -> bool:
        pause_s = min(self._retry_at, give_up_at) - time.monotonic()
        if pause_s > 0 and self._closed.wait(pause_s):
            return False
        if self._closed.is_set() or time.monotonic() < self._retry_at:
            return False
        try:
            deadline = time.monotonic() + _CONNECT_TIMEOUT_S
            self._connection = self._pool.connect(os.urandom(16).hex(), "hints", deadline)
        except (StorageError, ConnectionLost) as error:
            self._record_failure(error)
            return False
        self._backoff.reset()
        self._is_lost = False
        return True

    def _record_failure(self, error: Exception) -> None:
        self._retry_at = time.monotonic() + self._backoff.next_s()
        if not self._is_lost:
            self._is_lost = True
            logger.warning(
                "Cannot receive notifications from %s; relying on polling until reconnected: %s",
                self._pool.journal, error,
            )  # fmt: skip

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
