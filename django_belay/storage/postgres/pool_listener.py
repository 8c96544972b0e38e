"""Receive notifications on a pool's only connection, where the server cannot spare one for LISTEN (§9.2)."""

import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import psycopg

from django_belay._platform import channels
from django_belay.contract.notification import Notification
from django_belay.exceptions import Unavailable
from django_belay.storage.postgres.listen import decode_all, start_listening
from django_belay.storage.postgres.pool import PoolSession

# Another thread's statement may read a notification from the socket first. It is then found within this time.
CHECK_S: Final = 0.1


class PoolListener:
    """A listener that borrows the connection only to collect what has arrived, which needs no round trip."""

    def __init__(self, session: PoolSession) -> None:
        self._session = session
        self._closed = threading.Event()

    def wait(self, timeout_s: float) -> list[Notification] | None:
        deadline = time.monotonic() + timeout_s
        while not self._closed.is_set():
            try:
                with self._session.borrow() as connection:
                    if not connection.is_listening:  # The pool has replaced it, or has opened its spare.
                        start_listening(connection)
                        connection.is_listening = True
                        return None
                    arrived, fileno = decode_all(_collect(connection)), connection.fileno()
            except psycopg.Error, Unavailable:  # The pool's other users report the outage.
                self._closed.wait(max(0.0, deadline - time.monotonic()))
                break
            remaining_s = deadline - time.monotonic()
            if arrived or remaining_s <= 0:
                return arrived
            with suppress(OSError):  # The pool may have closed the socket.
                channels.wait_readable(fileno, min(remaining_s, CHECK_S))
        return []

    def close(self) -> None:
        self._closed.set()


def _collect(connection: psycopg.Connection[Any]) -> Iterator[psycopg.Notify]:
    yield from connection.notifies(timeout=0)
    # The pool's check of the socket has moved some to libpq's queue, which psycopg reads only after more input.
    encoding = connection.info.encoding
    while raw := connection.pgconn.notifies():
        yield psycopg.Notify(raw.relname.decode(encoding), raw.extra.decode(encoding), raw.be_pid)
