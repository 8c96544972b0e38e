"""Files, directories and locks.

The journal's writer process loads this module on its own, so it may only import the standard library.
"""

import ctypes
import errno
import fcntl
import os
import struct
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext

#: Whether a file or directory can be replaced or deleted while it is open.
CAN_REPLACE_OPEN_FILES = True
#: The errors of renaming or deleting a file that is open.
IN_USE_ERRORS: tuple[type[OSError], ...] = ()
#: The error number of a write to a pipe that has no reader.
CLOSED_PIPE = errno.EPIPE
#: Whether a child process can inherit a lock.
CAN_SHARE_LOCKS = True
#: Whether SQLite keeps working with a file that has been unlinked. Apple's SQLite rejects such files.
CAN_UNLINK_OPEN_DATABASE = sys.platform != "darwin"

#: The flags that every ``os.open()`` needs: the file is binary and is not inherited.
OPEN_FLAGS = os.O_CLOEXEC
NOFOLLOW_FLAGS = os.O_NOFOLLOW | OPEN_FLAGS
READ_FLAGS = os.O_RDONLY | os.O_NONBLOCK | NOFOLLOW_FLAGS

_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | NOFOLLOW_FLAGS
# Parent directories often allow traversal but not listing.
_TRAVERSAL_FLAGS = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | NOFOLLOW_FLAGS
_RENAME_NOREPLACE = 1
_RENAME_EXCL = 4  # macOS
_RENAME_EXCHANGE = 2  # RENAME_SWAP on macOS has the same value.
# The number of the renameat2 system call on Linux, by machine and pointer size.
_SYS_RENAMEAT2 = {("x86_64", 8): 316, ("aarch64", 8): 276, ("riscv64", 8): 276}


def user_id() -> int:
    """Return the ``st_uid`` of the files that this process creates. On Windows, that is 0 for every user."""
    return os.geteuid()


def is_root() -> bool:
    return os.geteuid() == 0


def lock(fd: int, *, shared: bool = False, wait: bool = True) -> None:
    """Take an advisory lock until the descriptor, which must not hold one yet, is unlocked or closed.

    Raises:
        BlockingIOError: Another descriptor holds a conflicting lock, and ``wait`` is false.
    """
    fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))


def unlock(fd: int) -> None:
    fcntl.flock(fd, fcntl.LOCK_UN)


def open_directory_lock(path: str, name: str) -> int:
    """Return a descriptor for locking a directory. Windows can only lock files, so it creates ``name`` in it."""
    return open_directory(path)


pread = os.pread


def pwrite(fd: int, data: bytes, offset: int) -> int:
    """Write at an offset. On Windows, this and ``pread()`` also move the descriptor's position."""
    return os.pwrite(fd, data, offset)


def fsync(fd: int) -> None:
    """Flush a file or directory to permanent storage. On macOS, plain fsync stops at the drive's cache."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Fall back only if the file system lacks the operation. A retry could hide an I/O error.
            if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL):
                raise
    os.fsync(fd)


def free_bytes(directory: int | os.PathLike[str]) -> int:
    """Return the disk space that is available in a directory, given its descriptor or path."""
    info = os.fstatvfs(directory) if isinstance(directory, int) else os.statvfs(directory)
    return info.f_bavail * info.f_frsize


def open_directory(name: str, directory_fd: int | None = None) -> int:
    return os.open(name, _DIRECTORY_FLAGS, dir_fd=directory_fd)


def open_path(path: str) -> int:
    """Open a directory by absolute path, one component at a time so that no symbolic link is followed."""
    names = ["/", *filter(None, path.split("/"))]
    fd: int | None = None
    for number, name in enumerate(names, start=1):
        flags = _DIRECTORY_FLAGS if number == len(names) else _TRAVERSAL_FLAGS
        try:
            child_fd = os.open(name, flags, dir_fd=fd)
        finally:
            if fd is not None:
                os.close(fd)
        fd = child_fd
    assert fd is not None
    return fd


def open_file(directory_fd: int, name: str, flags: int) -> int:
    """Open an existing file with ``O_RDONLY`` or ``O_RDWR``."""
    return os.open(name, flags, dir_fd=directory_fd)


def create(directory_fd: int, name: str) -> int:
    """Create a file with mode 0600. Fail if the name exists, even as a symbolic link."""
    fd = os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL | NOFOLLOW_FLAGS, 0o600, dir_fd=directory_fd)
    os.fchmod(fd, 0o600)
    return fd


def read_mode(path: str) -> int | None:
    """Return a file's permission bits, or ``None`` if the system has none."""
    return os.stat(path).st_mode & 0o777


def set_mode(fd: int, mode: int) -> None:
    os.fchmod(fd, mode)


def mkdir(directory_fd: int, name: str) -> None:
    os.mkdir(name, 0o700, dir_fd=directory_fd)


def unlink(directory_fd: int, name: str) -> None:
    os.unlink(name, dir_fd=directory_fd)


def rmdir(directory_fd: int, name: str) -> None:
    os.rmdir(name, dir_fd=directory_fd)


def lstat(directory_fd: int, name: str) -> os.stat_result:
    return os.stat(name, dir_fd=directory_fd, follow_symlinks=False)


samestat = os.path.samestat


@contextmanager
def scandir(directory_fd: int) -> Iterator[Iterator[os.DirEntry[str]]]:
    # Reopen the directory, because threads that list the same descriptor would share its position.
    fd = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=directory_fd)
    try:
        with os.scandir(fd) as entries:
            yield entries
    finally:
        os.close(fd)


def replace(
    old: str | os.PathLike[str], new: str | os.PathLike[str], directory_fd: int | None = None
) -> None:
    """Rename a file atomically, replacing ``new``. Windows waits a few seconds for readers to close it."""
    os.rename(old, new, src_dir_fd=directory_fd, dst_dir_fd=directory_fd)


def rename_noreplace(directory_fd: int, old: str, new_directory_fd: int, new: str) -> None:
    """Rename a file atomically, failing with EEXIST if the new name exists."""
    flag = _RENAME_EXCL if sys.platform == "darwin" else _RENAME_NOREPLACE
    _rename(directory_fd, old, new_directory_fd, new, flag)


def exchange(directory_fd: int, one: str, other: str) -> None:
    """Swap two entries of a directory atomically. Requires ``CAN_REPLACE_OPEN_FILES``."""
    _rename(directory_fd, one, directory_fd, other, _RENAME_EXCHANGE)


def reopen_after_rename(
    fds: Sequence[int], directory_fd: int, old: str, new: str
) -> AbstractContextManager[None]:
    """Return a context for renaming the directory ``old`` to ``new`` while ``fds`` are open in it.

    Windows reopens them for reading, without their locks. After an error, they can only be closed.
    """
    return nullcontext()


def _rename(directory_fd: int, old: str, new_directory_fd: int, new: str, flag: int) -> None:
    """Rename a file with a flag of ``renameat2``, or of ``renameatx_np`` on macOS."""
    libc = ctypes.CDLL(None, use_errno=True)
    paths = (directory_fd, os.fsencode(old), new_directory_fd, os.fsencode(new))
    if sys.platform == "darwin":
        result = libc.renameatx_np(*paths, flag)
    elif hasattr(libc, "renameat2"):
        result = libc.renameat2(*paths, flag)
    else:  # Older versions of musl have no wrapper for the system call.
        machine = os.uname().machine
        call = _SYS_RENAMEAT2.get((machine, struct.calcsize("P")))
        if call is None or sys.platform != "linux":
            raise OSError(errno.ENOSYS, f"the C library has no renameat2 ({sys.platform}, {machine})", new)
        result = libc.syscall(ctypes.c_long(call), *paths, flag)
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), new)
