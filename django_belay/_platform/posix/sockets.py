"""Sockets between a journal's owner and its clients, which find it through a file in a private directory."""

import contextlib
import os
import resource
import socket
import stat
import struct
import sys
import tempfile
from collections.abc import Callable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import Final

from django_belay._platform.posix import files
from django_belay.exceptions import Unavailable

SUFFIX: Final = ".sock"
#: How many connections a selector can watch.
MAX_CONNECTIONS: Final = sys.maxsize
# sun_path holds 108 bytes on Linux and 104 elsewhere, including the terminating NUL.
_MAX_ADDRESS_BYTES: Final = 107 if sys.platform.startswith("linux") else 103
_BACKLOG: Final = 512
_DESCRIPTORS: Final = "/proc/self/fd"


def listen(path: Path, on_create: Callable[[Path], None]) -> socket.socket:
    """Return a socket that only this user can reach through ``path``. Any earlier listener must have stopped.

    Args:
        on_create: Called with the new file before clients can use it.
    """
    for leftover in path.parent.glob(f"{path.stem}.*{SUFFIX}"):
        leftover.unlink(missing_ok=True)
    private = _private_path(path)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with _address(private.parent, private.name) as address:
            listener.bind(address)
        private.chmod(0o600)
        on_create(private)
        listener.listen(_BACKLOG)
        restore(path)
    except BaseException:
        listener.close()
        private.unlink(missing_ok=True)
        raise
    return listener


def restore(path: Path) -> None:
    """Make ``path`` lead to this process's listener again, or raise ``OSError``."""
    temp_path = _private_path(path).with_suffix(f".link{SUFFIX}")
    os.link(_private_path(path), temp_path)
    temp_path.replace(path)


def is_reachable(path: Path) -> bool:
    """Return whether ``path`` still leads to this process's listener."""
    try:
        return path.lstat().st_ino == _private_path(path).lstat().st_ino
    except FileNotFoundError:
        return False


def remove(path: Path) -> None:
    """Remove the files of this process's closed listener, leaving another listener's in place."""
    if is_reachable(path):
        path.unlink(missing_ok=True)
    _private_path(path).unlink(missing_ok=True)


def _private_path(path: Path) -> Path:
    return path.with_suffix(f".{os.getpid()}{SUFFIX}")


def connect(path: Path, timeout_s: float) -> socket.socket:
    """Begin a connection without waiting for the listener to respond. Raise ``OSError`` if there is none."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.settimeout(timeout_s)
        with _address(path.parent, path.name) as address:
            connection.connect(address)
    except BaseException:
        connection.close()
        raise
    return connection


def finish_connect(connection: socket.socket, timeout_s: float) -> None:
    """Make the result of :func:`connect` ready for data, or raise ``OSError``."""


def finish_accept(connection: socket.socket) -> bool:
    """Return whether an accepted, non-blocking connection is ready for data. Call this when it is readable.

    Raises:
        OSError: The client disconnected or failed to authenticate.
    """
    return True


def get_descriptor_limit() -> int | None:
    """Return the limit on descriptors that sockets share with files, if there is one."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if limit == resource.RLIM_INFINITY else limit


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


@contextlib.contextmanager
def _address(directory: Path, name: str) -> Iterator[str]:
    """Yield a path to ``directory / name`` that is short enough for a Unix socket address."""
    if os.path.isdir(_DESCRIPTORS):
        fd = files.open_directory(str(directory))
        try:
            yield f"{_DESCRIPTORS}/{fd}/{name}"
        finally:
            os.close(fd)
    elif _is_short_enough(directory / name):
        yield str(directory / name)
    else:
        yield str(_short_link(directory, name) / name)


def _is_short_enough(path: Path) -> bool:
    return len(os.fsencode(path)) <= _MAX_ADDRESS_BYTES


def _short_link(directory: Path, name: str) -> Path:
    """Return a short symbolic link to ``directory``. Different processes may use different links."""
    user_folder, link = f"belay-{os.geteuid()}", sha256(os.fsencode(directory)).hexdigest()[:16]
    candidates = [
        Path(root) / user_folder for root in (os.environ.get("XDG_RUNTIME_DIR"), *_temp_directories()) if root
    ]
    for folder in candidates:
        if _is_short_enough(folder / link / name) and folder.parent.is_dir():
            return _link(directory, folder, link)
    raise Unavailable(
        f"The socket path {directory / name} is too long, even through a link in {candidates[-1].parent}. "
        "Use a shorter journal path, or set XDG_RUNTIME_DIR to a directory with a short path."
    )


def _temp_directories() -> tuple[str, str]:
    return tempfile.gettempdir(), "/tmp"  # noqa: S108 - the folder's owner and mode are checked


def _link(directory: Path, folder: Path, name: str) -> Path:
    folder.mkdir(mode=0o700, exist_ok=True)
    info = folder.lstat()
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.geteuid() or stat.S_IMODE(info.st_mode) & 0o077:
        raise Unavailable(
            f"{folder} must be a directory owned by the current user with mode 0700. Remove it."
        )
    link = folder / name
    with contextlib.suppress(FileExistsError):
        link.symlink_to(directory)
    return link
