"""Files, directories and locks.

A directory's descriptor wraps a handle, and names are resolved against that handle's path. Links are followed, and
new entries inherit their directory's access rights.
"""

import ctypes
import errno
import msvcrt
import os
import shutil
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from ctypes import wintypes

assert sys.platform == "win32"  # Makes mypy skip this module on other platforms.

CAN_REPLACE_OPEN_FILES = False
IN_USE_ERRORS = (PermissionError,)
CLOSED_PIPE = errno.EINVAL
CAN_SHARE_LOCKS = False
CAN_UNLINK_OPEN_DATABASE = False

OPEN_FLAGS = NOFOLLOW_FLAGS = os.O_BINARY | os.O_NOINHERIT
READ_FLAGS = os.O_RDONLY | OPEN_FLAGS

_GENERIC_READ, _GENERIC_WRITE = 0x8000_0000, 0x4000_0000
_FILE_SHARE_ALL = 7
_CREATE_NEW, _OPEN_EXISTING = 1, 3
_FILE_FLAG_BACKUP_SEMANTICS = 0x0200_0000  # Allows opening a directory.
_LOCKFILE_FAIL_IMMEDIATELY, _LOCKFILE_EXCLUSIVE_LOCK = 1, 2
_MOVEFILE_REPLACE_EXISTING, _MOVEFILE_WRITE_THROUGH = 1, 8
_ERROR_ACCESS_DENIED, _ERROR_SHARING_VIOLATION, _ERROR_LOCK_VIOLATION, _ERROR_HANDLE_EOF = 5, 32, 33, 38
_MAX_PATH_CHARACTERS = 32_768
# Nobody else can read or write a locked range, so locks are on a byte that no file reaches.
_LOCK_OFFSET = 2**62
_POLL_S = 0.002
# How long a rename waits for a reader, such as a virus scanner, to close the file.
_RENAME_TIMEOUT_S = 5.0

_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.CreateFileW.restype = wintypes.HANDLE


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_void_p * 2), ("offset", ctypes.c_uint64), ("event", wintypes.HANDLE))


def user_id() -> int:
    return 0


def is_root() -> bool:
    return False


def lock(fd: int, *, shared: bool = False, wait: bool = True) -> None:
    # Poll, because Ctrl-C would not interrupt a wait in LockFileEx().
    flags = _LOCKFILE_FAIL_IMMEDIATELY | (0 if shared else _LOCKFILE_EXCLUSIVE_LOCK)
    while not _kernel32.LockFileEx(_handle(fd), flags, 0, 1, 0, _at(_LOCK_OFFSET)):
        if ctypes.get_last_error() != _ERROR_LOCK_VIOLATION:
            raise _last_error()
        if not wait:
            raise BlockingIOError(errno.EWOULDBLOCK, "The file is locked")
        time.sleep(_POLL_S)


def unlock(fd: int) -> None:
    if not _kernel32.UnlockFileEx(_handle(fd), 0, 1, 0, _at(_LOCK_OFFSET)):
        raise _last_error()


def open_directory_lock(path: str, name: str) -> int:
    return os.open(os.path.join(path, name), os.O_RDWR | os.O_CREAT | OPEN_FLAGS)


def pread(fd: int, size: int, offset: int) -> bytes:
    buffer, count = bytearray(size + 1), wintypes.DWORD()
    start = ctypes.byref(ctypes.c_char.from_buffer(buffer))
    succeeded = _kernel32.ReadFile(_handle(fd), start, size, ctypes.byref(count), _at(offset))
    if not succeeded and ctypes.get_last_error() != _ERROR_HANDLE_EOF:
        raise _last_error()
    return bytes(memoryview(buffer)[: count.value])


def pwrite(fd: int, data: bytes, offset: int) -> int:
    count = wintypes.DWORD()
    if not _kernel32.WriteFile(_handle(fd), data, len(data), ctypes.byref(count), _at(offset)):
        raise _last_error()
    return count.value


def fsync(fd: int) -> None:
    if _kernel32.FlushFileBuffers(_handle(fd)):
        return
    if ctypes.get_last_error() != _ERROR_ACCESS_DENIED and not _is_directory(fd):
        raise _last_error()
    # Flushing needs write access, which the user may lack. Not every file system can flush a directory.
    with suppress(OSError), _closing(_open(_path(fd), _GENERIC_WRITE)) as writable:
        os.fsync(writable)


def free_bytes(directory: int | os.PathLike[str]) -> int:
    return shutil.disk_usage(_join(directory, "") if isinstance(directory, int) else directory).free


def open_directory(name: str, directory_fd: int | None = None) -> int:
    fd = _open(name if directory_fd is None else _join(directory_fd, name), _GENERIC_READ)
    if not _is_directory(fd):
        os.close(fd)
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
    return fd


def open_path(path: str) -> int:
    return open_directory(path)


def open_file(directory_fd: int, name: str, flags: int) -> int:
    return _open(_join(directory_fd, name), _GENERIC_READ | (_GENERIC_WRITE if flags & os.O_RDWR else 0))


def create(directory_fd: int, name: str) -> int:
    return _open(_join(directory_fd, name), _GENERIC_READ | _GENERIC_WRITE, _CREATE_NEW)


def read_mode(path: str) -> int | None:
    return None


def set_mode(fd: int, mode: int) -> None:
    pass


def mkdir(directory_fd: int, name: str) -> None:
    os.mkdir(_join(directory_fd, name))


def unlink(directory_fd: int, name: str) -> None:
    os.unlink(_join(directory_fd, name))


def rmdir(directory_fd: int, name: str) -> None:
    os.rmdir(_join(directory_fd, name))


def lstat(directory_fd: int, name: str) -> os.stat_result:
    path = _join(directory_fd, name)
    if os.path.islink(path):
        return os.lstat(path)
    with _closing(_open(path, 0)) as fd:  # os.lstat() gets the file's ID from another API than os.fstat().
        return os.fstat(fd)


def samestat(one: os.stat_result, other: os.stat_result) -> bool:
    return one.st_ino == other.st_ino  # Wine loses st_dev when an open file is renamed.


def scandir(directory_fd: int) -> AbstractContextManager[Iterator[os.DirEntry[str]]]:
    return os.scandir(_path(directory_fd))


def replace(
    old: str | os.PathLike[str], new: str | os.PathLike[str], directory_fd: int | None = None
) -> None:
    folder = "" if directory_fd is None else _path(directory_fd)
    _move(os.path.join(folder, old), os.path.join(folder, new), _MOVEFILE_REPLACE_EXISTING)


def rename_noreplace(directory_fd: int, old: str, new_directory_fd: int, new: str) -> None:
    target = _join(new_directory_fd, new)
    if os.path.lexists(target):  # MoveFileExW() checks this too, unless the two names are the same.
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), new)
    _move(_join(directory_fd, old), target, 0)


def exchange(directory_fd: int, one: str, other: str) -> None:
    raise OSError(errno.ENOSYS, "Windows cannot swap two names atomically", other)


@contextmanager
def reopen_after_rename(fds: Sequence[int], directory_fd: int, old: str, new: str) -> Iterator[None]:
    # A directory cannot be renamed while anything in it is open. The null device reserves the descriptors.
    before, after = _join(directory_fd, old), _join(directory_fd, new)
    paths = {fd: after + _path(fd).removeprefix(before) for fd in fds}
    for fd in fds:
        with _closing(os.open(os.devnull, READ_FLAGS)) as null:
            os.dup2(null, fd, inheritable=False)
    yield
    for fd, path in paths.items():
        with _closing(_open(path, _GENERIC_READ)) as reopened:
            os.dup2(reopened, fd, inheritable=False)


def _open(path: str, access: int, disposition: int = _OPEN_EXISTING) -> int:
    """Open a file or directory. Unlike ``os.open()``, this allows renaming and deleting it."""
    handle = _kernel32.CreateFileW(
        path, wintypes.DWORD(access), _FILE_SHARE_ALL, None, disposition, _FILE_FLAG_BACKUP_SEMANTICS, None
    )
    if handle == wintypes.HANDLE(-1).value:
        raise _last_error(path)
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


def _move(old: str, new: str, flags: int) -> None:
    deadline = time.monotonic() + _RENAME_TIMEOUT_S
    while not _kernel32.MoveFileExW(old, new, flags | _MOVEFILE_WRITE_THROUGH):
        may_be_open = ctypes.get_last_error() in (_ERROR_ACCESS_DENIED, _ERROR_SHARING_VIOLATION)
        if not may_be_open or time.monotonic() >= deadline:
            raise _last_error(new)
        time.sleep(_POLL_S)


def _path(fd: int) -> str:
    """Return the path of an open file, in the form that is not limited to 260 characters."""
    buffer = ctypes.create_unicode_buffer(_MAX_PATH_CHARACTERS)
    if not _kernel32.GetFinalPathNameByHandleW(_handle(fd), buffer, len(buffer), 0):
        raise _last_error()
    return buffer.value


def _join(directory_fd: int, name: str) -> str:
    return os.path.join(_path(directory_fd), name)


def _is_directory(fd: int) -> bool:
    return stat.S_ISDIR(os.fstat(fd).st_mode)


def _handle(fd: int) -> wintypes.HANDLE:
    return wintypes.HANDLE(msvcrt.get_osfhandle(fd))


def _at(offset: int) -> object:
    return ctypes.byref(_Overlapped(offset=offset))


def _last_error(path: str | None = None) -> OSError:
    code = ctypes.get_last_error()
    return OSError(None, ctypes.FormatError(code).strip(), path, code)


@contextmanager
def _closing(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)
