"""Whose process is at the other end of a socket."""

from __future__ import annotations

import os
import socket
import struct
from typing import Final

ROOT: Final = 0


def peer_user(connection: socket.socket) -> int | None:
    """The user of the process that connected, or that listens; ``None`` where the system names none."""
    return _peer(connection)[1]


def peer_process(connection: socket.socket) -> int | None:
    """That process."""
    return _peer(connection)[0]


def _peer(connection: socket.socket) -> tuple[int | None, int | None]:
    if not hasattr(socket, "SO_PEERCRED"):
        return None, None
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid, uid, _gid = struct.unpack("3i", packed)
    return pid, uid


def is_trusted(uid: int | None) -> bool:
    """Whether a user may have what this process has; where none is named, the socket's mode alone guards."""
    return uid in (os.geteuid(), ROOT, None)
