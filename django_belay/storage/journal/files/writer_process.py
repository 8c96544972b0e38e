"""The writer process, which writes a store's segments on behalf of the journal owner.

This file runs as a script (``python -I -S writer_process.py``), so it may only import the standard
library and the platform's ``files`` module.

The process inherits the store's lock and receives each batch in full before writing it. Killing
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

import contextlib
import errno
import os
import signal
import socket
import struct
import sys

if __package__:
    from django_belay._platform import files
else:  # Load only this module, because importing the package is slow.
    sys.dont_write_bytecode = True
    sys.path.append(os.path.normpath(f"{__file__}/../../../../_platform/posix"))
    import files  # type: ignore[import-not-found, no-redef]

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
    files.lock(fd, shared=True)  # Keeps a backup from reading the file's size in the middle of a batch.
    try:
        for size in cuts:
            written = files.pwrite(fd, data[position : position + size], offset + position)
            if written != size:
                raise OSError(errno.ENOSPC, f"short write: {written} of {size} bytes")
            position += size
    finally:
        files.unlock(fd)
    end = offset + len(data)
    if position != len(data) or os.fstat(fd).st_size != end or files.pread(fd, len(data), offset) != data:
        raise WriteMismatch
    if sync:
        files.fsync(fd)
    return end


def create(directory_fd: int, name: str) -> int:
    """Create a file with mode 0600. Fail if the name exists, even as a symbolic link."""
    fd = files.create(directory_fd, name)
    inherit_user(directory_fd, name)
    return fd


def inherit_user(directory_fd: int, name: str) -> None:
    """If this process is root, give an entry that it has just created to the user whose data is around it.

    Root can still use the entry, and so can a site that runs as that user. Root keeps the entry if it cannot
    give it away, or could not use it afterward, as in a container with few capabilities.
    """
    if not files.is_root():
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
        files.fsync(fd)
    elif operation == ord("N"):
        return _assign_slot(slots, create(fd, os.fsdecode(body[SLOT.size :])))
    elif operation == ord("R"):
        old, new = body[SLOT.size :].split(b"\x00")
        files.rename_noreplace(fd, os.fsdecode(old), fd, os.fsdecode(new))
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
