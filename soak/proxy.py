"""A TCP proxy that simulates network faults between clients and PostgreSQL."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

_READ_BYTES = 65_536
_RESET = struct.pack("ii", 1, 0)  # This SO_LINGER value makes close() send a TCP reset.


def dial(address: Mapping[str, Any]) -> socket.socket:
    """Open a socket to PostgreSQL from libpq parameters. The host may be a Unix socket directory."""
    host, port = str(address.get("host") or "localhost"), int(address.get("port") or 5432)
    if not host.startswith("/"):
        return socket.create_connection((host, port), timeout=10)
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(f"{host}/.s.PGSQL.{port}")
    return connection


class _Pair:
    """A client socket and the corresponding server socket."""

    def __init__(self, client: socket.socket, server: socket.socket) -> None:
        self.client = client
        self.server = server
        self.is_half_open = False

    def close(self) -> None:
        for side in (self.client, self.server):
            with contextlib.suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)
            side.close()


class Proxy:
    """A proxy on 127.0.0.1 that forwards all traffic until a fault is injected.

    Args:
        connect: A function that opens a socket to the server.
    """

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        self._connect = connect
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self._pairs: set[_Pair] = set()
        self._half_open: list[_Pair] = []
        self._lock = threading.Lock()
        self._open = threading.Event()
        self._open.set()
        self._delay_s = 0.0
        threading.Thread(target=self._accept, daemon=True).start()

    def stall(self, seconds: float) -> None:
        """Suspend forwarding for ``seconds`` without closing any connection."""
        self._open.clear()
        self._call_later(seconds, self._open.set)

    def slow(self, seconds: float, *, delay_s: float = 0.05) -> None:
        """Delay each chunk of data by ``delay_s`` for the next ``seconds``."""
        self._delay_s = delay_s

        def recover() -> None:
            self._delay_s = 0.0

        self._call_later(seconds, recover)

    def reset(self) -> None:
        """Close all connections with a TCP reset."""
        for pair in self._take_pairs():
            with contextlib.suppress(OSError):
                pair.client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                pair.client.shutdown(socket.SHUT_RD)  # A blocked reader would keep the socket open.
            pair.client.close()
            pair.close()

    def leave_half_open(self, seconds: float) -> None:
        """Close the server side of every connection, but leave the client side open for ``seconds``."""
        pairs = self._take_pairs()
        self._half_open += pairs
        for pair in pairs:
            pair.is_half_open = True
            with contextlib.suppress(OSError):
                pair.server.shutdown(socket.SHUT_RDWR)
        self._call_later(seconds, lambda: [pair.close() for pair in pairs])

    def close(self) -> None:
        """Stop listening and close all connections."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # A blocked accept() could otherwise still succeed.
        self._listener.close()
        for pair in [*self._take_pairs(), *self._half_open]:
            pair.close()

    def _take_pairs(self) -> list[_Pair]:
        with self._lock:
            pairs, self._pairs = list(self._pairs), set()
        return pairs

    @staticmethod
    def _call_later(seconds: float, callback: Callable[[], object]) -> None:
        timer = threading.Timer(seconds, callback)
        timer.daemon = True
        timer.start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            try:
                server = self._connect()
            except OSError:  # The server is restarting.
                client.close()
                continue
            pair = _Pair(client, server)
            with self._lock:
                self._pairs.add(pair)
            for source, target in ((client, server), (server, client)):
                threading.Thread(target=self._forward, args=(pair, source, target), daemon=True).start()

    def _forward(self, pair: _Pair, source: socket.socket, target: socket.socket) -> None:
        try:
            while data := source.recv(_READ_BYTES):
                self._open.wait()
                if self._delay_s:
                    time.sleep(self._delay_s)
                target.sendall(data)
        except OSError:
            pass
        if not pair.is_half_open:
            with self._lock:
                self._pairs.discard(pair)
            pair.close()
