"""Make a job's query fail within about 25 seconds if the network silently drops its connection.

The options are set on the socket of an open connection. Connection parameters would not reach the connections that
Django's pool already has, and would override those in a service file, a ``conninfo`` or a ``connection_class``.

Keepalives pause while sent data is unacknowledged, as when a query follows the drop. ``tcp_user_timeout`` would cover
that, but would also end a large write whose session is waiting for a lock. On Linux, a loop therefore ends the
connections whose server has not answered for as long as the keepalives allow. A busy server still answers, even if its
buffer is full.
"""

import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psycopg

from django_belay._compat import pools
from django_belay.engine.loop import Loop
from django_belay.engine.telemetry import worker_log
from django_belay.storage.postgres.connect import TCP_KEEPALIVE

#: The socket option for each of libpq's parameters, if the platform has one. macOS has another name for the first.
_SOCKET_OPTIONS = {
    "keepalives_idle": getattr(socket, "TCP_KEEPIDLE", None) or getattr(socket, "TCP_KEEPALIVE", None),
    "keepalives_interval": getattr(socket, "TCP_KEEPINTVL", None),
    "keepalives_count": getattr(socket, "TCP_KEEPCNT", None),
}
#: The ``retransmits``, ``probes`` and ``last_ack_recv`` (in milliseconds) of Linux's ``struct tcp_info``.
_TCP_INFO = struct.Struct("=2xBB52xI")
#: A single packet may be on its way or lost, even after a long silence.
_MIN_UNANSWERED = 3

#: The descriptor and inode of each watched socket. The inode shows whether the descriptor has been reused.
_watched: set[tuple[int, int]] = set()
#: The loop of each process, because a fork inherits no threads.
_loops: dict[int, Loop] = {}


def keep_alive(connection: psycopg.Connection[Any]) -> None:
    """Give a connection each of the storage's timings that the project has not set.

    libpq turns keepalives on, unless the project has turned them off. The timings then have no effect.
    """
    if _was_seen(connection):
        return
    # A Unix socket rejects the options, and a pool may have just closed the connection.
    with suppress(OSError, psycopg.Error):
        stated = {option.keyword.decode() for option in connection.pgconn.info if option.val}
        with _borrow(connection.fileno()) as sock:
            for name, option in _SOCKET_OPTIONS.items():
                if option and name not in stated:
                    sock.setsockopt(socket.IPPROTO_TCP, option, TCP_KEEPALIVE[name])
            if sys.platform == "linux" and _needs_watching(sock):
                _watch(sock.fileno())


def keep_pool_alive(django_pool: Any) -> None:
    """Cover the connections of Django's pool while they wait for their first job. The network may drop idle ones."""
    if not _was_seen(django_pool):
        pools.watch_connections(django_pool, keep_alive)


@contextmanager
def _borrow(descriptor: int) -> Iterator[socket.socket]:
    sock = socket.socket(fileno=descriptor)
    try:
        yield sock
    finally:
        sock.detach()


def _needs_watching(sock: socket.socket) -> bool:
    """Return whether the socket has keepalives, and no timeout of the project's own."""
    has_timeout = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
    return not has_timeout and bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))


def _watch(descriptor: int) -> None:
    if os.getpid() not in _loops:
        loop = Loop("keepalive", _end_dropped, interval_s=1.0)
        if _loops.setdefault(os.getpid(), loop) is loop:
            loop.start()
    _watched.add((descriptor, os.fstat(descriptor).st_ino))


def _end_dropped() -> None:
    for descriptor, inode in _watched.copy():
        with suppress(OSError):  # The connection has been closed.
            if os.fstat(descriptor).st_ino == inode and not _end_if_dropped(descriptor, inode):
                continue
        _watched.discard((descriptor, inode))


def _end_if_dropped(descriptor: int, inode: int) -> bool:
    with _borrow(descriptor) as sock:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmits, probes, silent_ms = _TCP_INFO.unpack(info)
        if max(retransmits, probes) < _MIN_UNANSWERED:
            return False
        timings = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        idle_s, interval_s, count = (sock.getsockopt(socket.IPPROTO_TCP, option) for option in timings)
        if silent_ms < 1000 * (idle_s + interval_s * count):
            return False
        with socket.socket(fileno=os.dup(descriptor)) as duplicate:  # This one can't be reused meanwhile.
            if os.fstat(duplicate.fileno()).st_ino == inode:
                worker_log.warning(
                    "Closing a job's database connection after %d seconds without an answer.",
                    silent_ms // 1000,
                )
                # Discard the query, which must not reach the server after it has failed.
                duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                duplicate.shutdown(socket.SHUT_RDWR)
    return True


def _was_seen(target: Any) -> bool:
    """Mark a connection or a pool, and return whether it was already marked."""
    if hasattr(target, "_belay_keeps_alive"):
        return True
    target._belay_keeps_alive = True
    return False
