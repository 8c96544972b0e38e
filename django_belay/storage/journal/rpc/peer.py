"""The journal owner's side of a client connection."""

import socket
import time
from collections import deque
from typing import Any, Final

from django_belay._platform import sockets

from .frames import REQUEST_BYTES, FrameReader
from .handshake import Hello

#: How long a client may take to send its handshake, and to finish sending a frame or read pending data.
HANDSHAKE_TIMEOUT_S: Final = 5.0
STALL_TIMEOUT_S: Final = 30.0
#: A listener with more unread bytes than this is disconnected. It polls after reconnecting.
MAX_NOTIFICATION_BYTES: Final = 2**20

_READ_BYTES: Final = 256 * 1024


class Peer:
    """A buffered, non-blocking connection to a client.

    Attributes:
        hello: The client's handshake, or ``None`` until it's received.
        has_pending_request: Whether the client is waiting for a response.
        is_closing: Whether to close the connection once the send buffer is empty.
    """

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection = connection
        self.hello: Hello | None = None
        self.has_pending_request = False
        self.is_closing = False
        self.is_closed = False
        self.reader = FrameReader(REQUEST_BYTES)
        self._send_buffer: deque[memoryview] = deque()
        self._receive_deadline: float | None = time.monotonic() + HANDSHAKE_TIMEOUT_S
        self._send_deadline: float | None = None

    def receive(self) -> bool:
        """Read the available data into the buffer. Return ``False`` if the client has disconnected.

        Raises:
            OSError: The connection failed.
        """
        try:
            if self.hello is None and not sockets.finish_accept(self.connection):
                return True
            data = self.connection.recv(_READ_BYTES)
        except BlockingIOError, InterruptedError:
            return True
        if not data:
            return False
        was_empty = self.reader.is_empty
        self.reader.feed(data)
        if was_empty and self.hello is not None:
            self._receive_deadline = time.monotonic() + STALL_TIMEOUT_S
        return True

    def next_frame(self) -> Any:
        """Return the next complete frame's content, or ``None``. Raise ``BadFrame`` if it's invalid."""
        content = self.reader.next()
        if self.hello is not None and self.reader.is_empty:
            self._receive_deadline = None
        return content

    def complete_handshake(self, hello: Hello) -> None:
        self.hello = hello
        self._receive_deadline = None if self.reader.is_empty else time.monotonic() + STALL_TIMEOUT_S

    def send(self, data: bytes) -> bool:
        """Add ``data`` to the send buffer, flush it, and return whether everything was sent."""
        self._send_buffer.append(memoryview(data))
        return self.flush()

    def flush(self) -> bool:
        """Send buffered data without blocking, and return whether all was sent. May raise ``OSError``."""
        while self._send_buffer:
            try:
                sent = self.connection.send(self._send_buffer[0])
            except BlockingIOError, InterruptedError:
                if self._send_deadline is None:
                    self._send_deadline = time.monotonic() + STALL_TIMEOUT_S
                return False
            self._send_deadline = None
            if sent < len(self._send_buffer[0]):
                self._send_buffer[0] = self._send_buffer[0][sent:]
            else:
                self._send_buffer.popleft()
        return True

    @property
    def unsent_bytes(self) -> int:
        return sum(len(part) for part in self._send_buffer)

    def is_stalled(self, now: float) -> bool:
        """Return whether the client has missed its deadline for sending or reading data."""
        return any(
            deadline is not None and now >= deadline
            for deadline in (self._receive_deadline, self._send_deadline)
        )

    def close(self) -> None:
        self.is_closed = True
        self.connection.close()
