"""The fork server, which creates a process for each isolated job.

The server only holds the loaded project. It has one thread and no connections or locks for a fork to inherit,
and it runs no jobs itself. The supervisor's template process is such a server too.

A request holds a command and a token that identifies a process. ``RUN`` also passes the job's socket, and
``KILL`` kills the process. When a process exits, the server responds with its token and wait status. It
responds to ``PING`` at once.
"""

import contextlib
import os
import select
import signal
import socket
import struct
from typing import Final

from django_belay.engine.processes import process_forks
from django_belay.engine.processes.socket_passing import receive_socket

REQUEST: Final = struct.Struct("!cQ")
RESPONSE: Final = struct.Struct("!Qi")
RUN: Final = b"r"
KILL: Final = b"k"
PING: Final = b"p"


def serve(control: socket.socket, *, runs_jobs: bool = True) -> socket.socket | None:
    """Fork for every request until the client is gone.

    If the forks run jobs, each gets a process group, and those that remain at the end are killed.

    Returns:
        In each forked process, the socket of its job. The process must exit through ``process_forks``.
        In the server, ``None``.
    """
    with process_forks.forking():
        return ForkServer(control, runs_jobs=runs_jobs).serve()


class ForkServer:
    """A single-threaded loop that handles fork and kill requests and reports process exits."""

    def __init__(self, control: socket.socket, *, runs_jobs: bool) -> None:
        self._control = control
        self._runs_jobs = runs_jobs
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
        finally:  # In the server and in each fork.
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            self._wakeup_reader.close()
            self._wakeup_writer.close()
            for pid in self._tokens if self._runs_jobs else ():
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
        """Handle one request. Return false if the client has closed the connection."""
        try:
            data, sock = receive_socket(self._control, REQUEST.size)
        except ConnectionResetError:  # It left a response unread.
            return False
        if len(data) < REQUEST.size:
            return False
        command, token = REQUEST.unpack(data)
        if command == RUN and sock is not None:
            self._fork(token, sock)
        elif command == RUN:  # This process has no descriptor left for the socket.
            self._respond(token, -1)
        elif command == PING:
            self._respond(token, 0)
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
                self._respond(token, -1)
                return
            if pid:
                self._tokens[pid] = token
                return
            self._become_job(job_socket)

    def _become_job(self, job_socket: socket.socket) -> None:
        self._tokens = {}
        if self._runs_jobs:
            os.setpgid(0, 0)  # A new process group lets the job's subprocesses be killed with it.
        self._control.close()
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
            if status and self._runs_jobs:
                _kill_group(pid)
            self._respond(self._tokens.pop(pid), status)

    def _respond(self, token: int, status: int) -> None:
        with contextlib.suppress(OSError):  # If the client is gone, the loop exits at its next read.
            self._control.sendall(RESPONSE.pack(token, status))


def _kill_group(pid: int) -> None:
    """Kill the subprocesses of a crashed or stopped job, so that they cannot overlap with a retry."""
    with contextlib.suppress(OSError):  # The group may be empty.
        os.killpg(pid, signal.SIGKILL)
