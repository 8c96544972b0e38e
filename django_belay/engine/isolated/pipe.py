"""Messages between a worker process and the process of an isolated job, which has the same privileges."""

import copyreg
import pickle
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import fields
from datetime import UTC, timezone
from io import BytesIO
from operator import attrgetter
from typing import Any

from django_belay._platform import channels
from django_belay.contract.job import Job, Lease
from django_belay.contract.outcome import Succeeded
from django_belay.engine.processes.ipc import READ_BYTES, frame, split_frames
from django_belay.storage.base import Ack


def _by_position(cls: type[Any]) -> Callable[[Any], Any]:
    get_values = attrgetter(*(field.name for field in fields(cls)))
    return lambda record: (cls, get_values(record))


def _get_utc() -> timezone:
    return UTC


class _Pickler(pickle.Pickler):
    """Has short forms for what every job sends. By default, pickle inspects these classes for each message."""

    dispatch_table = {
        **copyreg.dispatch_table,
        Job: _by_position(Job),
        Lease: _by_position(Lease),
        Ack: _by_position(Ack),
        Succeeded: lambda outcome: (Succeeded, (outcome.result,)),
        timezone: lambda zone: (_get_utc, ()) if zone is UTC else zone.__reduce__(),
    }


class Pipe:
    """One end of a socket pair. Only one thread at a time may send, and one may receive.

    A message takes one system call to receive, whereas a ``multiprocessing`` connection with a timeout takes
    three. Each of them can cost a busy worker process a thread switch.
    """

    def __init__(self, sock: socket.socket, *, wait_s: float = 0.0) -> None:
        sock.setblocking(True)
        sock.set_inheritable(False)
        channels.set_timeout(sock, socket.SO_RCVTIMEO, wait_s)
        self._socket = sock
        self._buffer = bytearray()
        self._messages: deque[bytearray] = deque()

    def send(self, message: object) -> None:
        data = BytesIO()
        _Pickler(data).dump(message)  # A signal handler may send too, so a pickler cannot be reused.
        self._socket.sendall(frame(data.getvalue()))

    def wait(self) -> bool:
        """Return whether a message has arrived within ``wait_s``, if that is set. Raise ``EOFError`` at the end."""
        while not self._messages:
            try:
                data = self._socket.recv(READ_BYTES)
            except BlockingIOError:
                return False
            if not data:
                raise EOFError
            self._buffer += data
            self._messages += split_frames(self._buffer)
        return True

    def receive(self) -> Any:
        while not self.wait():
            pass
        return pickle.loads(self._messages.popleft())  # noqa: S301 - only these two processes have the socket

    def close(self) -> None:
        self._socket.close()
