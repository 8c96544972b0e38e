"""The lock on ``.tay-owner.lock``, which ensures that only one process owns a store at a time."""

import errno
import os
import stat
from contextlib import closing

from django_belay._platform import files
from django_belay.storage.journal.format.errors import journal_error

from . import disk, forked, layout
from .disk import Directory, File


class Ownership:
    """An exclusive lock on a store, together with the store's open root directory.

    Only the writer process inherits the lock. The store stays locked until both the journal owner and
    its writer process have released it or exited.
    """

    def __init__(self, root: Directory, lock: File) -> None:
        self.root = root
        self.lock = lock
        forked.register_fd(lock.fd)

    def recheck(self) -> None:
        """Raise JournalError if the root directory or lock file has been replaced since locking."""
        unchanged = disk.is_same_entry(self.root, layout.LOCK, self.lock.fd)
        try:
            with closing(disk.open_path(self.root.path)) as reopened:
                unchanged = unchanged and os.path.sameopenfile(self.root.fd, reopened.fd)
        except OSError:
            unchanged = False
        if not unchanged:
            raise journal_error("changed_view", "path_or_extent_changed", path=self.root.path)

    def check_noreplace(self) -> None:
        """Reject a file system that cannot rename atomically without overwriting the target."""
        try:
            files.rename_noreplace(self.root.fd, layout.LOCK, self.root.fd, layout.LOCK)
        except OSError as error:
            if error.errno == errno.EEXIST:
                return
            raise disk.io_error(error, self.root.path) from error
        raise journal_error("io", "rename_noreplace_unsupported", path=self.root.path)

    def release(self) -> None:
        """Release this process's lock. A running writer process keeps the store locked until it exits."""
        forked.unregister_fd(self.lock.fd)
        self.lock.close()
        self.root.close()

    def __enter__(self) -> Ownership:
        return self

    def __exit__(self, *exc: object) -> None:
        self.release()


def acquire(path: str) -> Ownership:
    """Lock an existing store without waiting.

    Raises:
        JournalLocked: The store is already locked.
        JournalError: The directory or lock file is missing, inaccessible or a link.
    """
    path = os.path.abspath(path)
    try:
        root = disk.open_path(path)
    except FileNotFoundError as error:
        raise journal_error("ownership_unavailable", "existing_root_or_lock_missing", path=path) from error
    except OSError as error:
        raise _translate_error(error, path) from error
    try:
        return Ownership(root, _lock_existing(root))
    except BaseException:
        root.close()
        raise


def create_lock(root: Directory, point: str) -> Ownership:
    """Lock the directory of a new store, creating the lock file if necessary. Close ``root`` on failure."""
    try:
        if disk.entry_stat(root, layout.LOCK) is not None:
            return Ownership(root, _lock_existing(root))
        return Ownership(root, _flock(root, disk.create(root, layout.LOCK, f"{point}.create")))
    except BaseException:
        root.close()
        raise


def _lock_existing(root: Directory) -> File:
    info, path = disk.entry_stat(root, layout.LOCK), root.child(layout.LOCK)
    if info is None:
        raise journal_error("ownership_unavailable", "existing_root_or_lock_missing", path=path)
    if stat.S_ISLNK(info.st_mode):
        raise journal_error("ownership_unavailable", "eloop", path=path)
    if stat.S_ISDIR(info.st_mode):
        raise journal_error("ownership_unavailable", "eisdir", path=path)
    if not stat.S_ISREG(info.st_mode):
        raise journal_error("ownership_unavailable", "unsupported_entry_type", path=path)
    if info.st_nlink != 1:
        raise journal_error("ownership_unavailable", "hard_link", path=path)
    try:
        lock = disk.open_file(root, layout.LOCK)
    except OSError as error:
        raise _translate_error(error, path) from error
    return _flock(root, lock)


def _flock(root: Directory, lock: File) -> File:
    try:
        files.lock(lock.fd, wait=False)
    except OSError as error:
        lock.close()
        if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
            raise journal_error("ownership_busy", "store_busy", path=root.path) from None
        raise disk.io_error(error, root.path) from error
    if not disk.is_same_entry(root, layout.LOCK, lock.fd):
        lock.close()
        raise journal_error("changed_view", "path_or_extent_changed", path=root.path)
    return lock


def _translate_error(error: OSError, path: str) -> Exception:
    name = disk.get_errno_name(error)
    # Opening a symbolic link as a directory gives ENOTDIR or ELOOP, depending on the platform.
    if name == "enotdir" and os.path.islink(path.rstrip("/")):
        name = "eloop"
    real = os.path.realpath(path)
    hint = () if real == path else (f"the real path is {real}",)
    return journal_error("ownership_unavailable", name, *hint, path=path)
