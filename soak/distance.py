"""A TCP proxy that moves a server further away and counts the round trips to it."""

from __future__ import annotations

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Self

_READ_BYTES = 2**18


class Distance:
    """A proxy on 127.0.0.1 that delivers everything from the server ``delay_s`` late.

    Unlike ``Proxy.slow()``, it does not delay one chunk after another, so a pipeline pays the delay once.

    Attributes:
        round_trips: How often a client sent data after it had received some, or on a new connection.
    """

    def __init__(self, connect: Callable[[], socket.socket], delay_s: float) -> None:
        self._connect, self._delay_s = connect, delay_s
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.round_trips = 0
        self._peers: dict[socket.socket, socket.socket] = {}
        self._is_waiting: dict[socket.socket, bool] = {}  # For each client, whether it was the last to send.
        self._responses: deque[tuple[float, socket.socket, bytes]] = deque()
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._is_stopping = True
        self._thread.join()
        for side in (self._listener, *self._peers, *self._peers.values(), *self._is_waiting):
            side.close()

    def _run(self) -> None:
        while not self._is_stopping:
            # poll() and epoll() would round the timeout up to whole milliseconds.
            timeout = max(0, self._responses[0][0] - time.monotonic()) if self._responses else 0.05
            for source in select.select([self._listener, *self._peers], [], [], timeout)[0]:
                if source is self._listener:
                    self._accept()
                else:
                    self._receive(source)
            while self._responses and self._responses[0][0] <= time.monotonic():
                self._deliver(*self._responses.popleft()[1:])

    def _accept(self) -> None:
        client, server = self._listener.accept()[0], self._connect()
        for side in (client, server):
            if side.family != socket.AF_UNIX:
                side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._peers |= {client: server, server: client}
        self._is_waiting[client] = False

    def _receive(self, source: socket.socket) -> None:
        target, data = self._peers[source], b""
        with suppress(OSError):
            data = source.recv(_READ_BYTES)
        if not data:
            del self._peers[source]
        if source not in self._is_waiting:
            self._responses.append((time.monotonic() + self._delay_s, target, data))
            if not data:
                source.close()
            return
        with suppress(OSError):
            if data:
                self.round_trips += not self._is_waiting[source]
                self._is_waiting[source] = True
                target.sendall(data)
            else:
                target.shutdown(socket.SHUT_WR)  # The server then closes its side, which closes both sockets.

    def _deliver(self, client: socket.socket, data: bytes) -> None:
        if data:
            self._is_waiting[client] = False
            with suppress(OSError):
                client.sendall(data)
        else:
            self._peers.pop(client, None)
            del self._is_waiting[client]
            client.close()
