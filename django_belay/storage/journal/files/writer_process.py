"""The writer process, which writes a store's segments on behalf of the journal owner.

This file runs as a script (``python -I -S writer_process.py``), so it may only import the standard
library. The process inherits the store's lock and receives each batch in full before writing it. Killing
the journal owner therefore never leaves a partial record. The process exits when its socket is closed.

A request is ``u32 length, u8 operation, body`` and a response is ``u32 errno, u64 result``. Requests
refer to open files by slot number.

========= =========================================== ======================
operation body                                        result
========= =========================================== ======================
A         (empty, with a file descriptor attached)    the descriptor's slot
W         u32 slot, u64 offset, u8 sync, u32 count,   the file's new size
          that many u32 lengths, the bytes
S         u32 slot                                    0, once synced
N         u32 slot of a directory, a name             the slot of the new file
R         u32 slot of a directory, old ``\\0`` new      0
C         u32 slot                                    0
========= =========================================== ======================
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import signal
import socket
import struct
import sys

RENAME_NOREPLACE = 1
RENAME_EXCL = 4  # macOS
RENAME_EXCHANGE = 2  # RENAME_SWAP on macOS has the same value.
# The number of the renameat2 system call on Linux, by machine and pointer size.
SYS_RENAMEAT2 = {("x86_64", 8): 316, ("aarch64", 8): 276, ("riscv64", 8): 276}
REQUEST = struct.Struct(">IB")
RESPONSE = struct.Struct(">IQ")
SLOT = struct.Struct(">I")
WRITE = struct.Struct(">IQBI")
PAGE_BYTES = 4096
# A pseudo-errno for a file whose size or contents differ from the data written.
MISMATCH = 0xFFFF_0001


class WriteMismatch(OSError):
    """Raised when a file's size or contents do not match the data written to it."""

    def __init__(self) -> None:
        super().__init__(MISMATCH, "The file's contents do not match the data written.")


def append(fd: int, offset: int, data: bytes, cuts: list[int], *, sync: bool) -> int:
    """Append ``data``, read it back, optionally sync it, and return the file's new size.

    ``offset`` must equal the current size. ``cuts`` gives the length of each write, ending at a record
    boundary. Writes are not retried, and a short write is always reported as ENOSPC.
    """
    if os.fstat(fd).st_size != offset:
        raise WriteMismatch
    position = 0
    fcntl.flock(fd, fcntl.LOCK_SH)  # Keeps a backup from reading the file's size in the middle of a batch.
    try:
        for size in cuts:
            written = os.pwrite(fd, data[position : position + size], offset + position)
            if written != size:
                raise OSError(errno.ENOSPC, f"short write: {written} of {size} bytes")
            position += size
    finally:
        fcntl.flock(fd, fcntl.LOCK_UN)
    end = offset + len(data)
    if position != len(data) or os.fstat(fd).st_size != end or os.pread(fd, len(data), offset) != data:
        raise WriteMismatch
    if sync:
        fsync(fd)
    return end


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


def rename_noreplace(directory_fd: int, old: str, new_directory_fd: int, new: str) -> None:
    """Rename a file atomically, failing with EEXIST if the new name exists."""
    flag = RENAME_EXCL if sys.platform == "darwin" else RENAME_NOREPLACE
    rename(directory_fd, old, new_directory_fd, new, flag)


def rename(directory_fd: int, old: str, new_directory_fd: int, new: str, flag: int) -> None:
    """Rename a file with a flag of ``renameat2``, or of ``renameatx_np`` on macOS."""
    libc = ctypes.CDLL(None, use_errno=True)
    paths = (directory_fd, os.fsencode(old), new_directory_fd, os.fsencode(new))
    if sys.platform == "darwin":
        result = libc.renameatx_np(*paths, flag)
    elif hasattr(libc, "renameat2"):
        result = libc.renameat2(*paths, flag)
    else:  # Older versions of musl have no wrapper for the system call.
        machine = os.uname().machine
        call = SYS_RENAMEAT2.get((machine, struct.calcsize("P")))
        if call is None or sys.platform != "linux":
            raise OSError(errno.ENOSYS, f"the C library has no renameat2 ({sys.platform}, {machine})", new)
        result = libc.syscall(ctypes.c_long(call), *paths, flag)
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), new)


def create(directory_fd: int, name: str) -> int:
    """Create a file with mode 0600. Fail if the name exists, even as a symbolic link."""
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    fd = os.open(name, flags, 0o600, dir_fd=directory_fd)
    os.fchmod(fd, 0o600)
    inherit_user(directory_fd, name)
    return fd


def inherit_user(directory_fd: int, name: str) -> None:
    """If this process is root, give an entry that it has just created to the user whose data is around it.

    Root can still use the entry, and so can a site that runs as that user. Root keeps the entry if it cannot
    give it away, or could not use it afterward, as in a container with few capabilities.
    """
    if os.geteuid() != 0:
        return
    with contextlib.suppress(OSError):
        user = _find_user(directory_fd, name)
        if user.st_uid == 0:
            return
        created = os.lstat(name, dir_fd=directory_fd)
        os.chown(name, user.st_uid, user.st_gid, dir_fd=directory_fd, follow_symlinks=False)
        with contextlib.suppress(PermissionError):
            # Like chmod() and link(), this needs the capability to act as the entry's user.
            times = created.st_atime_ns, created.st_mtime_ns
            os.utime(name, ns=times, dir_fd=directory_fd, follow_symlinks=False)
            if os.access(name, os.W_OK, dir_fd=directory_fd, effective_ids=True):
                return
        os.chown(name, created.st_uid, created.st_gid, dir_fd=directory_fd, follow_symlinks=False)


def _find_user(directory_fd: int, name: str) -> os.stat_result:
    """Stat the database of a default journal, or the journal's files next to the entry, or else its directory."""
    if name.endswith(".belay"):
        with contextlib.suppress(FileNotFoundError):
            if (database := os.lstat(name.removesuffix(".belay"), dir_fd=directory_fd)).st_uid != 0:
                return database
    for marker in ("store/STORE-V2", "run/owner.lock"):
        sibling = os.path.dirname(marker)
        if sibling != name and os.access(marker, os.F_OK, dir_fd=directory_fd):
            return os.lstat(sibling, dir_fd=directory_fd)
    return os.fstat(directory_fd)


def serve(connection: socket.socket) -> None:
    """Handle requests until the journal owner closes the connection."""
    slots: dict[int, int] = {}
    while True:
        received = _receive(connection)
        if received is None:
            return
        operation, body, fds = received
        try:
            response = (0, _execute(operation, body, fds, slots))
        except OSError as error:
            response = (error.errno or errno.EIO, 0)
        try:
            connection.sendall(RESPONSE.pack(*response))
        except OSError:
            return


def _execute(operation: int, body: bytes, fds: list[int], slots: dict[int, int]) -> int:
    if operation == ord("A"):
        return _assign_slot(slots, fds[0])
    (slot,) = SLOT.unpack_from(body)
    fd = slots[slot]
    if operation == ord("W"):
        _, offset, sync, count = WRITE.unpack_from(body)
        start = WRITE.size + 4 * count
        cuts = list(struct.unpack_from(f">{count}I", body, WRITE.size))
        return append(fd, offset, body[start:], cuts, sync=bool(sync))
    if operation == ord("S"):
        fsync(fd)
    elif operation == ord("N"):
        return _assign_slot(slots, create(fd, os.fsdecode(body[SLOT.size :])))
    elif operation == ord("R"):
        old, new = body[SLOT.size :].split(b"\x00")
        rename_noreplace(fd, os.fsdecode(old), fd, os.fsdecode(new))
    elif operation == ord("C"):
        os.close(slots.pop(slot))
    return 0


def _assign_slot(slots: dict[int, int], fd: int) -> int:
    slot = max(slots, default=0) + 1
    slots[slot] = fd
    return slot


def _receive(connection: socket.socket) -> tuple[int, bytes, list[int]] | None:
    head, fds, _, _ = socket.recv_fds(connection, REQUEST.size, 1)
    head += receive_exactly(connection, REQUEST.size - len(head)) if head else b""
    if len(head) < REQUEST.size:
        return None
    length, operation = REQUEST.unpack(head)
    body = receive_exactly(connection, length)
    return None if len(body) < length else (operation, body, list(fds))


def receive_exactly(connection: socket.socket, size: int) -> bytes:
    parts = bytearray()
    while len(parts) < size:
        part = connection.recv(min(size - len(parts), 1 << 20))
        if not part:
            break
        parts += part
    return bytes(parts)


def main() -> None:
    """Serve the socket whose descriptor is ``argv[1]``, keeping the inherited lock open until exit."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        connection.setblocking(True)  # gevent creates non-blocking sockets.
        serve(connection)


if __name__ == "__main__":
    main()
