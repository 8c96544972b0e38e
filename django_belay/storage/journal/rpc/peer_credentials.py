"""Identify the process at the other end of a Unix socket."""

from __future__ import annotations

import os
import socket
import struct
from typing import Final

ROOT: Final = 0


def get_peer_uid(connection: socket.socket) -> int | None:
    """Return the peer's user ID, or ``None`` if the platform doesn't report it."""
    return _get_credentials(connection)[1]


def get_peer_pid(connection: socket.socket) -> int | None:
    """Return the peer's process ID, or ``None`` if the platform doesn't report it."""
    return _get_credentials(connection)[0]


def _get_credentials(connection: socket.socket) -> tuple[int | None, int | None]:
    if not hasattr(socket, "SO_PEERCRED"):
        return None, None
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    pid, uid, _gid = struct.unpack("3i", packed)
    return pid, uid


def is_trusted(uid: int | None) -> bool:
    """Return whether ``uid`` is the current user, root or unknown.

    On platforms that don't report the user, only the socket's file mode restricts access.
    """
    return uid in (os.geteuid(), ROOT, None)
