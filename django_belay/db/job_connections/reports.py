"""Tells a worker process which of the server's connections belong to the processes of its isolated jobs.

The reports have a pipe of their own, because any thread may connect, even between jobs.
"""

import os
import socket
import struct
from contextlib import suppress
from typing import Any

from django.db import DEFAULT_DB_ALIAS

from django_belay._platform import processes

# The ID of a job's process, and that of the server process that it has connected to.
_REPORT = struct.Struct("!qq")


class Reports:
    """The worker process's end of the pipe."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        if processes.CAN_FORK:  # Otherwise the pipe is unused, and may not support this.
            os.set_blocking(self._reader, False)
            os.set_blocking(self._writer, False)

    def share(self, sock: socket.socket) -> None:
        """Send the pipe to the ``Reporter`` of a new process."""
        socket.send_fds(sock, [b"."], [self._writer])

    def read(self) -> dict[int, int]:
        """Return the job process of each server process that was reported since the last call."""
        data = b""
        with suppress(BlockingIOError):
            while chunk := os.read(self._reader, 65536):
                data += chunk
        return {backend: process for process, backend in _REPORT.iter_unpack(data)}


class Reporter:
    """A job process's end of the pipe."""

    def __init__(self, sock: socket.socket) -> None:
        _, [self._writer], _, _ = socket.recv_fds(sock, 1, 1)
        os.set_inheritable(self._writer, False)
        self._process = os.getpid()
        self._last_backend = 0

    def report(self, connection: Any, **_: Any) -> None:
        """Receive ``connection_created``."""
        is_counted = connection.alias == DEFAULT_DB_ALIAS and connection.vendor == "postgresql"
        if not is_counted or os.getpid() != self._process:
            return
        backend = connection.connection.info.backend_pid
        if backend != self._last_backend:  # The signal is also sent for a reused session.
            with suppress(OSError):  # The pipe fills up if the worker process has no need to count.
                os.write(self._writer, _REPORT.pack(self._process, backend))
                self._last_backend = backend
