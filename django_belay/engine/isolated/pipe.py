"""Messages between a worker process and the process of an isolated job, which has the same privileges."""

from __future__ import annotations

import pickle
import socket
from collections import deque
from typing import Any

from django_belay._platform import channels
from django_belay.engine.ipc import READ_BYTES, frame, split_frames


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
        self._socket.sendall(frame(pickle.dumps(message)))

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
