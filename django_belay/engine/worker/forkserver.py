"""The fork server, which creates a process for each isolated job.

The server is a new interpreter that only loads the project. It has one thread and no connections or locks for
a fork to inherit, and it runs no jobs itself.

A request holds a command and a token that identifies a process. ``RUN`` also passes the job's socket, and
``KILL`` kills the process. When a process exits, the server responds with its token and wait status.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import os
import select
import signal
import socket
import struct
import weakref
from collections.abc import Iterable
from typing import Any, Final

from django_belay._compat.cpython import list_exit_finalizers

REQUEST: Final = struct.Struct("!cQ")
RESPONSE: Final = struct.Struct("!Qi")
RUN: Final = b"r"
KILL: Final = b"k"
_BUFFERED_FILES: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def serve(control: socket.socket) -> socket.socket | None:
    """Fork for every request until the worker process is gone, then kill the remaining processes.

    Returns:
        In each forked process, the socket of its job, so that the process can exit like any interpreter.
        In the server, ``None``.
    """
    # Finalizers created so far, such as those of temporary directories, belong to the server.
    inherited = list_exit_finalizers()
    files = weakref.WeakSet(obj for obj in gc.get_objects() if type(obj) in _BUFFERED_FILES)
    _flush(files)  # Otherwise every forked process would write the buffered data again.
    # Collecting the project's objects at each exit is slow. Frozen files need an explicit flush instead.
    gc.freeze()
    atexit.register(_flush, files)
    job_socket = ForkServer(control).serve()
    for finalizer in inherited:
        finalizer.atexit = job_socket is None
    return job_socket


def _flush(files: Iterable[Any]) -> None:
    for file in files:
        with contextlib.suppress(OSError, ValueError):  # It may be closed.
            file.flush()


class ForkServer:
    """A single-threaded loop that handles fork and kill requests and reports process exits."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._job_socket: socket.socket | None = None
        self._tokens: dict[int, int] = {}  # The tokens of unreaped processes, by pid.
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        for sock in (self._wakeup_reader, self._wakeup_writer):
            sock.setblocking(False)

    def serve(self) -> socket.socket | None:
        signal.signal(signal.SIGCHLD, lambda *_: None)  # The wakeup descriptor requires a handler.
        signal.set_wakeup_fd(self._wakeup_writer.fileno())
        try:
            self._loop()
            return self._job_socket
        finally:
            for pid in self._tokens:
                os.kill(pid, signal.SIGKILL)
                _kill_group(pid)

    def _loop(self) -> None:
        while self._job_socket is None:
            ready, _, _ = select.select([self._control, self._wakeup_reader], [], [])
            if self._wakeup_reader in ready:
                self._reap()
            if self._control in ready and not self._handle():
                return

    def _handle(self) -> bool:
        """Handle one request. Return false if the worker process has closed the connection."""
        data, sockets, _, _ = socket.recv_fds(self._control, REQUEST.size, 1)
        if len(data) < REQUEST.size:
            return False
        command, token = REQUEST.unpack(data)
        if command == RUN:
            self._fork(token, socket.socket(fileno=sockets[0]))
        else:
            for pid, process_token in self._tokens.items():
                if process_token == token:
                    os.kill(pid, signal.SIGKILL)  # It is unreaped, so its pid cannot have been reused.
        return True

    def _fork(self, token: int, job_socket: socket.socket) -> None:
        with job_socket:
            try:
                pid = os.fork()
            except OSError:
                self._report_exit(token, -1)
                return
            if pid:
                self._tokens[pid] = token
                return
            self._become_job(job_socket)

    def _become_job(self, job_socket: socket.socket) -> None:
        self._tokens = {}
        os.setpgid(0, 0)  # A new process group lets the job's subprocesses be killed with it.
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for sock in (self._control, self._wakeup_reader, self._wakeup_writer):
            sock.close()
        self._job_socket = job_socket.dup()

    def _reap(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self._wakeup_reader.recv(4096):
                pass
        while self._tokens:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            if pid not in self._tokens:  # The project started it while it was loading.
                continue
            if status:
                _kill_group(pid)
            self._report_exit(self._tokens.pop(pid), status)

    def _report_exit(self, token: int, status: int) -> None:
        with contextlib.suppress(OSError):  # If the worker process is gone, the loop exits at its next read.
            self._control.sendall(RESPONSE.pack(token, status))


def _kill_group(pid: int) -> None:
    """Kill the subprocesses of a crashed or stopped job, so that they cannot overlap with a retry."""
    with contextlib.suppress(OSError):  # The group may be empty.
        os.killpg(pid, signal.SIGKILL)
