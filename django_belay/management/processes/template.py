"""The template process, a fork of ``belay_worker`` from which other processes get the loaded project.

The command forks it before the supervisor starts any thread or opens the storage. It is a fork server whose
forks become the fork servers of worker processes and, with ``--preload``, the worker processes themselves.
"""

import json
import math
import os
import signal
import socket
import struct
import sys
from contextlib import suppress
from dataclasses import replace
from importlib.util import find_spec
from typing import Final, Literal

import psutil

from django_belay import db
from django_belay.contrib._prometheus_files import reuse_metric_files
from django_belay.db.job_connections import close_before_fork
from django_belay.engine.isolated import forkserver
from django_belay.engine.isolated.forkserver_client import ForkServerClient
from django_belay.engine.processes import process_forks
from django_belay.engine.processes.ipc import Channel
from django_belay.engine.processes.launcher import (
    EXIT_UNKNOWN,
    Process,
    has_terminal,
    ignore_signal,
    open_standard_files,
)
from django_belay.engine.processes.programs import adopt_marker, is_running, new_marker
from django_belay.engine.processes.socket_passing import send_socket
from django_belay.engine.telemetry import worker_log
from django_belay.management.processes import isolated, worker
from django_belay.management.processes.worker import Overrides

Role = Literal["worker", "fork server"]

#: How long the supervisor waits for a fork, and for the template to exit.
TIMEOUT_S: Final = 10.0
_PID: Final = struct.Struct("!I")


class Template:
    """The supervisor's side of the template process. Creating it forks the calling process.

    Unless it forks the worker processes, it serves only the first ``processes`` of them. A later one may load
    newer code, and needs a fork server with the same code.
    """

    def __init__(self, overrides: Overrides, *, forks_workers: bool, processes: int) -> None:
        self._remaining_starts = math.inf if forks_workers else processes
        self._overrides = replace(overrides, receives_fork_server=True)
        self._forks_workers = forks_workers
        self._fork_servers: list[ForkedProcess] = []
        self._is_closed = False
        open_standard_files()
        db.provider()  # Otherwise every process would import it.
        close_before_fork()
        self._control, theirs = socket.socketpair()
        with theirs:
            with process_forks.forking():
                self._pid = os.fork()
            if not self._pid:
                self._control.close()
                process_forks.run_and_exit(lambda: _run_template(theirs, self._overrides))
        self._control.setblocking(True)
        self._client = ForkServerClient(self._control, on_exit=self._on_exit)

    def start_worker(self) -> tuple[Process, Channel]:
        """Start a worker process, and send it the socket of a new fork server."""
        self._remaining_starts -= 1
        if self._remaining_starts < 0 or self._client.is_gone:
            return worker.spawn_worker(replace(self._overrides, receives_fork_server=False))
        process: Process
        if self._forks_workers:
            process, channel = self._fork("worker", new_marker())
        else:
            process, channel = worker.spawn_worker(self._overrides)
        self._fork_servers = [server for server in self._fork_servers if server.poll() is None]
        try:
            server, control = self._fork("fork server", process.marker)
            self._fork_servers.append(server)
            send_socket(channel.sock, b"!", control.sock)
        except OSError:
            process.kill()  # The supervisor reports the failed start and tries again.
        return process, channel

    def close(self) -> None:
        """Let the template exit, and wait for that."""
        self._is_closed = True
        with suppress(OSError):
            self._control.shutdown(socket.SHUT_WR)
        self._client.wait_until_gone(TIMEOUT_S)
        self._control.close()

    def _fork(self, role: Role, marker: str) -> tuple[ForkedProcess, Channel]:
        ours, theirs = socket.socketpair()
        try:
            with theirs:
                ours.settimeout(TIMEOUT_S)
                ours.sendall(json.dumps([role, marker]).encode())
                token = self._client.fork(theirs.dup())
            if len(data := ours.recv(_PID.size)) < _PID.size:
                raise ChildProcessError("The template process could not fork.")
        except OSError:
            ours.close()
            raise
        return ForkedProcess(self._client, token, _PID.unpack(data)[0], marker), Channel(ours)

    def _on_exit(self) -> None:
        if not self._is_closed:
            worker_log.error("The template process exited. New processes will load the project themselves.")
        with suppress(ChildProcessError):
            os.waitpid(self._pid, 0)


class ForkedProcess:
    """A child of the template process."""

    def __init__(self, client: ForkServerClient, token: int, pid: int, marker: str) -> None:
        self.pid = pid
        self.marker = marker
        self.returncode: int | None = None
        self._client = client
        self._token = token
        self._process: psutil.Process | None = None
        with suppress(psutil.Error):  # It may have exited already.
            self._process = psutil.Process(pid)

    def poll(self) -> int | None:
        if self.returncode is None:
            if (status := self._client.wait_for_exit(self._token, 0)) is not None:
                self.returncode = os.waitstatus_to_exitcode(status)
            elif self._client.is_gone and not (self._process and is_running(self._process)):
                self.returncode = EXIT_UNKNOWN  # Only the template could have learned the real code.
        return self.returncode

    def kill(self) -> None:
        if self._process is not None:
            with suppress(psutil.Error):
                self._process.kill()


def _run_template(control: socket.socket, overrides: Overrides) -> int:
    """Serve the supervisor. In each fork, run the requested process and return its exit code."""
    # A service manager signals every process, and the template must stay to report their exits.
    ignore_signal(signal.SIGINT)
    ignore_signal(signal.SIGTERM)
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    # multiprocessing starts the module that this names.
    sys.modules["__main__"].__spec__ = find_spec(worker.__name__)
    control.setblocking(True)
    if (sock := forkserver.serve(control, runs_jobs=False)) is None:
        process_forks.exit_unused()
    return _run_fork(sock, overrides)


def _run_fork(sock: socket.socket, overrides: Overrides) -> int:
    sock.setblocking(True)
    role, marker = json.loads(sock.recv(4096))
    adopt_marker(marker)
    if has_terminal():  # Ctrl-C must not kill the programs of jobs.
        os.setpgid(0, 0)
    if role == "worker":
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    try:
        sock.sendall(_PID.pack(os.getpid()))
    except OSError:  # The supervisor has stopped waiting.
        os._exit(1)
    if role == "fork server" and not _await_request(sock):
        process_forks.exit_unused()
    reuse_metric_files()
    if role == "fork server":
        return isolated.run(sock, overrides)
    return worker.run(sock, overrides)


def _await_request(control: socket.socket) -> bool:
    """Wait until the worker process needs its fork server. Return false if it exits without doing so."""
    try:
        return bool(control.recv(1, socket.MSG_PEEK))
    except OSError:
        return False
