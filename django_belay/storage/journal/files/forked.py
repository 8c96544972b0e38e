"""Drop the journal owner's descriptors after a fork, so that a child cannot keep the store locked."""

import os
from typing import Final

from django_belay._platform import files, processes

_registered_fds: Final[set[int]] = set()
_process_id = os.getpid()


def process_id() -> int:
    """Return the current process ID without a system call."""
    return _process_id


def register_fd(fd: int) -> None:
    """Register a file descriptor that forked child processes must not keep open."""
    _registered_fds.add(fd)


def unregister_fd(fd: int) -> None:
    """Unregister a file descriptor. Call this before closing it, because its number can be reused."""
    _registered_fds.discard(fd)


def _replace_in_child() -> None:
    global _process_id
    _process_id = os.getpid()
    # Redirect to /dev/null instead of closing, so that a later close() cannot affect an unrelated file.
    if not _registered_fds:
        return
    null_fd = os.open(os.devnull, os.O_RDWR | files.OPEN_FLAGS)
    for fd in _registered_fds:
        os.dup2(null_fd, fd, inheritable=False)
    os.close(null_fd)
    _registered_fds.clear()


processes.register_at_fork(after_in_child=_replace_in_child)
