"""The fork server of a child: one process a job, made quickly and killed without regret.

It is a fresh interpreter that has loaded the project and nothing else: one thread, no
connection, no lock, so what it forks inherits none. It runs no job itself.

=========  ==================================================================
request    ``!cQ``: ``r`` and a token, with the socket to run a job over; ``k`` and the
           token of the process to kill
answer     ``!Qi``: a token and the wait status its process ended with
=========  ==================================================================
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import os
import selectors
import signal
import socket
import struct
import weakref
from collections.abc import Iterable
from typing import Any, Final

REQUEST: Final = struct.Struct("!cQ")
ANSWER: Final = struct.Struct("!Qi")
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
    inherited = [finalizer for finalizer in weakref.finalize._registry if finalizer.atexit]  # type: ignore[attr-defined]
    files = weakref.WeakSet(one for one in gc.get_objects() if type(one) in _BUFFERED_FILES)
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
    """One thread; the kernel wakes it for requests and for ends."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control
        self._job_socket: socket.socket | None = None
        self._tokens: dict[int, int] = {}  # pid -> token, until it is reaped
        self._ended, self._end = socket.socketpair()
        for one in (self._ended, self._end):
            one.setblocking(False)

    def serve(self) -> socket.socket | None:
        signal.signal(signal.SIGCHLD, lambda *_: None)  # only for its wake-up
        signal.set_wakeup_fd(self._end.fileno())
        try:
            self._loop()
            return self._job_socket
        finally:
            for pid in self._tokens:
                os.kill(pid, signal.SIGKILL)
                _kill_group(pid)

    def _loop(self) -> None:
        with selectors.SelectSelector() as selector:
            selector.register(self._control, selectors.EVENT_READ)
            selector.register(self._ended, selectors.EVENT_READ)
            while self._job_socket is None:
                ready = {key.fileobj for key, _ in selector.select()}
                if self._ended in ready:
                    self._reap()
                if self._control in ready and not self._handle():
                    return

    def _handle(self) -> bool:
        """One request; whether the other side is still there."""
        data, sockets, _, _ = socket.recv_fds(self._control, REQUEST.size, 1)
        if len(data) < REQUEST.size:
            return False
        what, token = REQUEST.unpack(data)
        if what == RUN:
            self._fork(token, socket.socket(fileno=sockets[0]))
        else:
            for pid, held in self._tokens.items():
                if held == token:
                    os.kill(pid, signal.SIGKILL)  # not reaped yet, so the number is still its own
        return True

    def _fork(self, token: int, end: socket.socket) -> None:
        with end:
            try:
                pid = os.fork()
            except OSError:
                self._answer(token, -1)
                return
            if pid:
                self._tokens[pid] = token
                return
            self._become_job(end)

    def _become_job(self, end: socket.socket) -> None:
        self._tokens = {}
        os.setpgid(0, 0)  # what the job starts belongs to it, and is killed with it
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        for one in (self._control, self._ended, self._end):
            one.close()
        self._job_socket = end.dup()

    def _reap(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while self._ended.recv(4096):
                pass
        while self._tokens:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            if status:
                _kill_group(pid)
            self._answer(self._tokens.pop(pid), status)

    def _answer(self, token: int, status: int) -> None:
        with contextlib.suppress(OSError):  # the other side is gone: the loop ends next
            self._control.sendall(ANSWER.pack(token, status))


def _kill_group(pid: int) -> None:
    """Kill what is left of a job that crashed or was stopped, because it may run again."""
    with contextlib.suppress(OSError):  # nothing is
        os.killpg(pid, signal.SIGKILL)
