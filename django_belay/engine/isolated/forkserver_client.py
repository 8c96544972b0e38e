"""The connection to a fork server."""

import contextlib
import itertools
import socket
import threading
from collections.abc import Callable

from django_belay.engine.isolated.forkserver import KILL, PING, REQUEST, RESPONSE, RUN
from django_belay.engine.processes.socket_passing import send_socket

_PING_TOKEN = 0


class ForkServerClient:
    """Sends requests to a fork server and collects the wait statuses of its processes.

    ``on_exit`` is called in another thread once the server has gone.
    """

    def __init__(self, control: socket.socket, *, on_exit: Callable[[], object]) -> None:
        self._control = control
        self._on_exit = on_exit
        self._tokens = itertools.count(_PING_TOKEN + 1)
        self._send_lock = threading.Lock()
        self._changed = threading.Condition()
        self._statuses: dict[int, int] = {}
        self.is_gone = False
        self._reader = threading.Thread(target=self._read, name="belay-forkserver", daemon=True)
        self._reader.start()

    def fork(self, sock: socket.socket) -> int:
        """Request a process that takes over the given socket, and return its token. Don't close the socket."""
        token = next(self._tokens)
        with self._send_lock:
            send_socket(self._control, REQUEST.pack(RUN, token), sock)
        return token

    def kill(self, token: int) -> None:
        """Kill the process with this token if it is still running."""
        self._send(KILL, token)

    def ping(self) -> None:
        """Ask the server to respond as soon as it can fork."""
        self._send(PING, _PING_TOKEN)

    def wait_for_pong(self, timeout_s: float) -> bool:
        """Return whether the server has responded to ``ping()`` or has gone."""
        with self._changed:
            return self._changed.wait_for(lambda: _PING_TOKEN in self._statuses or self.is_gone, timeout_s)

    def wait_until_gone(self, timeout_s: float) -> None:
        self._reader.join(timeout_s)

    def has_exited(self, token: int) -> bool:
        with self._changed:
            return token in self._statuses

    def wait_for_exit(self, token: int, timeout_s: float) -> int | None:
        """Wait for a process to exit. Return its wait status, or ``None`` if it is unknown."""
        with self._changed:
            self._changed.wait_for(lambda: token in self._statuses or self.is_gone, timeout_s)
            return self._statuses.pop(token, None)

    def _send(self, command: bytes, token: int) -> None:
        with self._send_lock, contextlib.suppress(OSError):
            self._control.sendall(REQUEST.pack(command, token))

    def _read(self) -> None:
        with contextlib.suppress(OSError), self._control.makefile("rb") as responses:
            while len(data := responses.read(RESPONSE.size)) == RESPONSE.size:
                token, status = RESPONSE.unpack(data)
                with self._changed:
                    self._statuses[token] = status
                    self._changed.notify_all()
        with self._changed:
            self.is_gone = True
            self._changed.notify_all()
        self._on_exit()
