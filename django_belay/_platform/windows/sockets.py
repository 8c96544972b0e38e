"""Sockets between a journal's owner and its clients. Python has no Unix sockets on Windows, so they use loopback TCP.

A file in a private directory has the port and two secrets. The client sends one, and the listener responds with the
other. Each listener has new secrets, so a program that takes over the port of a dead one learns nothing of use.

The file is valid only while the listener holds a lock. A stale or copied file therefore causes no connection attempt,
which would take two seconds to be refused.
"""

import errno
import os
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from hmac import compare_digest
from pathlib import Path
from typing import Any, Final

from django_belay._platform.windows import files

assert sys.platform == "win32"

SUFFIX: Final = ".port"
MAX_CONNECTIONS: Final = 500  # select() takes 512 sockets.

_HOST: Final = "127.0.0.1"
_SECRET_BYTES: Final = 32
#: The port, the listener's process ID, the client's secret and the listener's secret.
_RECORD: Final = struct.Struct(f"<HI{_SECRET_BYTES}s{_SECRET_BYTES}s")


class _Connection(socket.socket):
    """Either end of a connection."""

    own_secret: bytes
    peer_secret: bytes
    peer_port: int | None = None
    peer_pid: int | None = None
    received = b""
    is_authenticated = False

    def send_secret(self) -> None:
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sendall(self.own_secret)

    def receive_secret(self) -> None:
        """Read and check the peer's secret. After ``BlockingIOError``, another call continues."""
        while (missing := _SECRET_BYTES - len(self.received)) and (data := self.recv(missing)):
            self.received += data
        if not compare_digest(self.received, self.peer_secret):
            raise ConnectionAbortedError("the other process did not authenticate itself")
        self.is_authenticated = True


class _Listener(socket.socket):
    def __init__(self) -> None:
        super().__init__()
        self.own_secret, self.peer_secret = os.urandom(_SECRET_BYTES), os.urandom(_SECRET_BYTES)
        self.open_files = ExitStack()

    def accept(self) -> tuple[socket.socket, Any]:
        accepted, address = super().accept()
        connection = _Connection(self.family, self.type, self.proto, accepted.detach())
        connection.own_secret, connection.peer_secret = self.own_secret, self.peer_secret
        return connection, address

    def close(self) -> None:
        self.open_files.close()
        super().close()


def listen(path: Path, on_create: Callable[[Path], None]) -> socket.socket:
    listener = _Listener()
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
        listener.bind((_HOST, 0))
        listener.listen(socket.SOMAXCONN)
        path.unlink(missing_ok=True)  # Only a new file is sure to have the directory's permissions.
        file = listener.open_files.enter_context(path.open("xb"))
        file.write(
            _RECORD.pack(listener.getsockname()[1], os.getpid(), listener.peer_secret, listener.own_secret)
        )
        file.flush()
        on_create(path)
        lock = listener.open_files.enter_context(open(f"{path}.lock", "ab"))  # noqa: SIM115
        files.lock(lock.fileno())
    except BaseException:
        listener.close()
        raise
    return listener


def restore(path: Path) -> None:
    pass


def is_reachable(path: Path) -> bool:
    return True  # The listener keeps its files open, so they cannot be deleted.


def remove(path: Path) -> None:
    with suppress(FileNotFoundError, PermissionError):  # Another listener or a client has it open.
        path.unlink()


def connect(path: Path, timeout_s: float) -> socket.socket:
    if not _is_listening(path) or len(record := path.read_bytes()) != _RECORD.size:
        raise ConnectionRefusedError(errno.ECONNREFUSED, "No process is listening")
    # Connect later, because callers that only look for a listener would each tie up a port for minutes.
    client = _Connection()
    client.peer_port, client.peer_pid, client.own_secret, client.peer_secret = _RECORD.unpack(record)
    return client


def _is_listening(path: Path) -> bool:
    with open(f"{path}.lock", "rb") as lock:
        try:
            files.lock(lock.fileno(), shared=True, wait=False)
        except BlockingIOError:
            return True
    return False


def finish_connect(connection: socket.socket, timeout_s: float) -> None:
    assert isinstance(connection, _Connection)
    connection.settimeout(timeout_s)
    connection.connect((_HOST, connection.peer_port))
    connection.send_secret()
    connection.receive_secret()


def finish_accept(connection: socket.socket) -> bool:
    assert isinstance(connection, _Connection)
    if not connection.is_authenticated:
        with suppress(BlockingIOError):
            connection.receive_secret()
            connection.send_secret()
    return connection.is_authenticated


def get_descriptor_limit() -> int | None:
    return None


def get_peer_uid(connection: socket.socket) -> int | None:
    return None


def get_peer_pid(connection: socket.socket) -> int | None:
    assert isinstance(connection, _Connection)
    return connection.peer_pid
