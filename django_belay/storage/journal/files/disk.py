"""Low-level file operations. Each operation that modifies a store has a named failpoint for tests.

Files are addressed by name relative to an open directory, so no path component is resolved twice and
symbolic links are never followed. Windows gives neither guarantee.
"""

import errno
import hashlib
import os
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from crc32c import crc32c

from django_belay._platform import files
from django_belay.exceptions import JournalError
from django_belay.storage.journal.format.errors import journal_error, with_location
from django_belay.storage.journal.format.scan import CHUNK_BYTES, SegmentScan

from . import failpoints, writer_process


@dataclass(frozen=True, slots=True, kw_only=True)
class File:
    """An open file descriptor and its path."""

    fd: int
    path: str

    def close(self) -> None:
        os.close(self.fd)


@dataclass(frozen=True, slots=True, kw_only=True)
class Directory(File):
    """An open directory descriptor and its path."""

    def child(self, name: str) -> str:
        """Return the full path of an entry in this directory."""
        return f"{self.path}{os.sep}{name}"


def io_error(error: OSError, path: str) -> JournalError:
    """Convert an OSError to a JournalError whose code is the errno name, such as ``enoent``."""
    if error.errno == writer_process.MISMATCH:
        return journal_error("io", "write_mismatch", path=path)
    return journal_error("io", get_errno_name(error), error.strerror or "", path=path)


def get_errno_name(error: OSError) -> str:
    return errno.errorcode.get(error.errno or 0, "EIO").lower()


@contextmanager
def wrap_os_errors(path: str) -> Iterator[None]:
    """Convert an OSError to a JournalError at ``path``, and add ``path`` to a JournalError without one."""
    try:
        yield
    except OSError as error:
        raise io_error(error, path) from error
    except JournalError as error:
        if error.path is not None or not error.refusal:
            raise
        raise with_location(error, path=path) from error.__cause__


def open_directory(name: str, *, within: Directory | None = None) -> Directory:
    fd = files.open_directory(name, within.fd if within else None)
    return Directory(fd=fd, path=within.child(name) if within else name)


def open_path(path: str) -> Directory:
    """Open a directory by absolute path, without following a symbolic link in any component."""
    return Directory(fd=files.open_path(path), path=os.path.normpath(path).replace("//", "/"))


def open_file(directory: Directory, name: str, flags: int = files.READ_FLAGS) -> File:
    return File(fd=files.open_file(directory.fd, name, flags), path=directory.child(name))


def read_exactly(fd: int, offset: int, size: int) -> bytes:
    """Read ``size`` bytes at ``offset``. Return fewer bytes only at the end of the file."""
    data = files.pread(fd, size, offset)
    while 0 < len(data) < size and (chunk := files.pread(fd, size - len(data), offset + len(data))):
        data += chunk
    return data


def scan(file: File, size: int, segment_id: int, store_id: bytes, *, is_last: bool) -> SegmentScan:
    """Return an iterator over the records in the first ``size`` bytes of a segment file."""
    read = partial(read_exactly, file.fd)
    return SegmentScan(read, size, expected_id=segment_id, expected_store=store_id, is_last=is_last)


def read_chunks(file: File, end: int, position: int = 0) -> Iterator[bytes]:
    """Yield a file's bytes from ``position`` up to ``end`` or the end of the file."""
    while position < end and (chunk := files.pread(file.fd, min(CHUNK_BYTES, end - position), position)):
        yield chunk
        position += len(chunk)


def compute_sha256(file: File, size: int = sys.maxsize) -> bytes:
    digest = hashlib.sha256()
    for chunk in read_chunks(file, size):
        digest.update(chunk)
    return digest.digest()


def compute_crc(file: File, size: int, *, begin: int = 0, crc: int = 0) -> int:
    """Return the CRC32C of a file's first ``size`` bytes, resuming from ``crc`` at offset ``begin``."""
    for chunk in read_chunks(file, size, begin):
        crc = crc32c(chunk, crc)
    return crc


def create(directory: Directory, name: str, point: str) -> File:
    """Create a file with mode 0600. The file must not already exist."""
    with failpoints.step("create", point, directory.child(name)):
        return File(fd=writer_process.create(directory.fd, name), path=directory.child(name))


def write(file: File, offset: int, data: bytes, point: str, *, cuts: list[int] | None = None) -> None:
    """Append data and read it back, without retrying. ``offset`` must equal the file's size."""
    with failpoints.step("write", point, file.path, offset=offset, data=data):
        writer_process.append(file.fd, offset, data, cuts or [len(data)], sync=False)


def fsync(file: File, point: str) -> None:
    with failpoints.step("fsync", point, file.path):
        files.fsync(file.fd)


def fsync_dir(directory: Directory, point: str) -> None:
    with failpoints.step("fsync_dir", point, directory.path):
        files.fsync(directory.fd)


def fsync_ancestors(path: str, point: str) -> None:
    """Sync all parent directories of ``path``, skipping those that the current user cannot open."""
    while path != os.path.dirname(path):
        path = os.path.dirname(path)
        try:
            directory = open_path(path)
        except PermissionError:
            continue
        with closing(directory):
            fsync_dir(directory, point)


def mkdir(directory: Directory, name: str, point: str, *, inherit_user: bool = True) -> Directory:
    """Create a directory with mode 0700 and open it."""
    with failpoints.step("mkdir", point, directory.child(name)):
        files.mkdir(directory.fd, name)
    if inherit_user:
        writer_process.inherit_user(directory.fd, name)
    return open_directory(name, within=directory)


def inherit_user(path: Path) -> None:
    """Call ``writer_process.inherit_user()`` for a path that has just been created."""
    if files.is_root():
        with suppress(OSError), closing(open_directory(os.path.realpath(path.parent))) as directory:
            writer_process.inherit_user(directory.fd, path.name)


def open_or_create(path: Path, flags: int) -> int:
    """Open a file outside the store, creating it with mode 0600 if it is missing."""
    flags |= files.OPEN_FLAGS
    if not files.is_root():
        return os.open(path, flags | os.O_CREAT, 0o600)
    while True:  # The directory may belong to another user, so root follows no link.
        with suppress(FileNotFoundError):
            return os.open(path, flags | files.NOFOLLOW_FLAGS)
        with suppress(FileExistsError):
            fd = os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o600)
            inherit_user(path)
            return fd


def write_file(path: Path, text: str = "") -> None:
    """Replace the contents of a file outside the store, creating it if it is missing."""
    with open(open_or_create(path, os.O_WRONLY | os.O_TRUNC), "w", encoding="utf-8", newline="") as file:
        file.write(text)


def make_directories(path: Path, mode: int = 0o700) -> None:
    """Create a directory if it is missing. Missing parents get the default mode."""
    if not path.is_dir():
        make_directories(path.parent, 0o777)
        try:
            path.mkdir(mode)
        except FileExistsError:
            if not path.is_dir():
                raise
        else:
            inherit_user(path)


def rename_new(directory: Directory, old: str, new: str, point: str, *, opened: Sequence[File] = ()) -> None:
    """Rename an entry within a directory. The new name must not already exist.

    Args:
        opened: If the entry is a directory, all that is open at or below it. These stay open for reading.
    """
    with (
        failpoints.step("rename", point, directory.child(old), target=directory.child(new)),
        files.reopen_after_rename([file.fd for file in opened], directory.fd, old, new),
    ):
        files.rename_noreplace(directory.fd, old, directory.fd, new)


def replace(directory: Directory, old: str, new: str, point: str) -> None:
    """Rename an entry within a directory, atomically replacing any existing entry."""
    with failpoints.step("replace", point, directory.child(old), target=directory.child(new)):
        files.replace(old, new, directory.fd)


def exchange(directory: Directory, one: str, other: str, point: str) -> None:
    """Swap two entries of a directory atomically, so that neither name is ever missing."""
    with failpoints.step("exchange", point, directory.child(one), target=directory.child(other)):
        files.exchange(directory.fd, one, other)


def unlink(directory: Directory, name: str, point: str) -> None:
    with failpoints.step("unlink", point, directory.child(name)):
        files.unlink(directory.fd, name)


def rmdir(directory: Directory, name: str, point: str) -> None:
    with failpoints.step("rmdir", point, directory.child(name)):
        files.rmdir(directory.fd, name)


def write_new(directory: Directory, name: str, data: bytes, prefix: str) -> None:
    """Create, write, verify and sync a small file. Failpoint names start with ``prefix``."""
    with closing(create(directory, name, f"{prefix}.create")) as file:
        write(file, 0, data, f"{prefix}.write")
        fsync(file, f"{prefix}.fsync")


def entry_stat(directory: Directory, name: str) -> os.stat_result | None:
    """Stat a directory entry without following symbolic links. Return None if it does not exist."""
    try:
        return files.lstat(directory.fd, name)
    except FileNotFoundError:
        return None


def is_single_file(info: os.stat_result | None) -> bool:
    """Return whether the stat result describes a regular file with exactly one hard link."""
    return info is not None and stat.S_ISREG(info.st_mode) and info.st_nlink == 1


def is_same_entry(directory: Directory, name: str, fd: int) -> bool:
    """Return whether ``name`` still refers to the file or directory that is open as ``fd``."""
    info = entry_stat(directory, name)
    return info is not None and files.samestat(info, os.fstat(fd))
