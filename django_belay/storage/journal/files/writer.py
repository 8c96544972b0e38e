"""Segment writers, which write either in this process or through a separate writer process.

Only writes in this process trigger failpoints. The writer process completes a batch even if the journal
owner is killed (see ``writer_process``).
"""

import os
import socket
import struct
import subprocess
import threading

from django_belay.utils.interpreter import find_python

from . import disk, forked, writer_process
from .disk import Directory, File
from .ownership import Ownership

_WRITER_SCRIPT = writer_process.__file__


class SegmentWriter:
    """Writes segment files in the current process. Failed calls raise OSError and are never retried."""

    def register(self, file: File) -> None:
        """Register an open segment file for appending."""

    def append(
        self, file: File, offset: int, data: bytes, cuts: list[int], *, sync: bool, point: str = "append"
    ) -> None:
        """Append data, read it back and optionally sync it. ``offset`` must equal the file's size."""
        disk.write(file, offset, data, f"{point}.write", cuts=cuts)
        if sync:
            disk.fsync(file, f"{point}.fsync")

    def fsync(self, file: File, point: str) -> None:
        """Sync a segment file to disk."""
        disk.fsync(file, point)

    def create(self, directory: Directory, name: str, data: bytes, point: str) -> None:
        """Create, write, sync and close a small file."""
        disk.write_new(directory, name, data, point)

    def rename_new(self, directory: Directory, old: str, new: str, point: str) -> None:
        """Rename a file and sync its directory. The new name must not already exist."""
        disk.rename_new(directory, old, new, f"{point}.rename")
        disk.fsync_dir(directory, f"{point}.fsync_dir")

    def release(self, file: File) -> None:
        """Unregister a segment file."""

    def close(self) -> None:
        """Finish pending writes and shut down the writer."""


class SubprocessWriter(SegmentWriter):
    """A segment writer that sends each write to a subprocess, which shares the store's lock."""

    def __init__(self, ownership: Ownership) -> None:
        parent_socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        with child_socket:
            try:
                self._process = subprocess.Popen(  # noqa: S603  # Runs this package's own script.
                    [find_python(), "-I", "-S", _WRITER_SCRIPT, str(child_socket.fileno())],
                    pass_fds=(child_socket.fileno(), ownership.lock.fd),
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    start_new_session=True,
                    close_fds=True,
                )
            except BaseException:
                parent_socket.close()
                raise
        self._socket = parent_socket
        forked.register_fd(parent_socket.fileno())
        self._slots: dict[int, int] = {}
        self._lock = threading.Lock()

    @property
    def pid(self) -> int:
        return self._process.pid

    def register(self, file: File) -> None:
        with self._lock:
            head = writer_process.REQUEST.pack(0, ord("A"))
            socket.send_fds(self._socket, [head], [file.fd])
            self._slots[file.fd] = self._read_response()

    def append(
        self, file: File, offset: int, data: bytes, cuts: list[int], *, sync: bool, point: str = "append"
    ) -> None:
        head = writer_process.WRITE.pack(self._slots[file.fd], offset, sync, len(cuts))
        self._call("W", head + struct.pack(f">{len(cuts)}I", *cuts) + data)

    def fsync(self, file: File, point: str) -> None:
        self._call("S", writer_process.SLOT.pack(self._slots[file.fd]))

    def create(self, directory: Directory, name: str, data: bytes, point: str) -> None:
        self.register(directory)
        folder = self._slots[directory.fd]
        slot = self._call("N", writer_process.SLOT.pack(folder) + os.fsencode(name))
        self._call("W", writer_process.WRITE.pack(slot, 0, True, 1) + struct.pack(">I", len(data)) + data)
        self._call("C", writer_process.SLOT.pack(slot))

    def rename_new(self, directory: Directory, old: str, new: str, point: str) -> None:
        folder = writer_process.SLOT.pack(self._slots[directory.fd])
        self._call("R", folder + os.fsencode(old) + b"\x00" + os.fsencode(new))
        self._call("S", folder)
        self.release(directory)

    def release(self, file: File) -> None:
        self._call("C", writer_process.SLOT.pack(self._slots.pop(file.fd)))

    def close(self) -> None:
        forked.unregister_fd(self._socket.fileno())
        self._socket.close()
        self._process.wait()

    def _call(self, operation: str, body: bytes) -> int:
        with self._lock:
            self._socket.sendall(writer_process.REQUEST.pack(len(body), ord(operation)) + body)
            return self._read_response()

    def _read_response(self) -> int:
        data = writer_process.receive_exactly(self._socket, writer_process.RESPONSE.size)
        if len(data) < writer_process.RESPONSE.size:
            raise BrokenPipeError("The journal's writer process has exited.")
        error_number, value = writer_process.RESPONSE.unpack(data)
        if error_number:
            raise OSError(error_number, "write failed in the journal's writer process")
        return int(value)
