"""A paginated HTTP API that enforces a sliding-window rate limit, and logs every request.

``GET /TENANT/PAGE`` returns the page's item and whether it is the last. A busy tenant's pages end only after the
driver sets ``is_ending``, so that there is always work for the whole allowance.
"""

from __future__ import annotations

import json
import math
import multiprocessing
import socket
import struct
import sys
import threading
import time
from bisect import bisect_right, insort
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from soak.tenants.records import Options, Request, append

NEW_TENANT_PAGES = 3
#: The pages that each busy tenant has left once the API is ending.
FINAL_PAGES = 10
SO_TIMESTAMPNS = 35  # Linux only. The socket module has no name for it.
TIMESPEC = struct.Struct("ll")

_processes = multiprocessing.get_context("spawn")


class Api:
    """Decides the responses. The driver's process shares the public attributes with the server's.

    Attributes:
        pause_s: Once this is set, the API refuses requests for so long, starting with the next one.
    """

    def __init__(self, options: Options) -> None:
        self.is_down = _processes.RawValue("b", False)
        self.is_ending = _processes.RawValue("b", False)
        self.rate = _processes.RawValue("i", options.rate)
        self.pause_s = _processes.RawValue("d", 0)
        self._paused_until = 0.0
        self._options = options
        self._admitted: defaultdict[int | None, list[float]] = defaultdict(list)
        self._last_pages: dict[int, int] = {}

    def respond(self, at: float, tenant: int, page: int) -> tuple[Request, int]:
        """Return the log entry, and the seconds for ``Retry-After``. Requests may be handled out of order."""
        options = self._options
        times = self._admitted[options.get_key(tenant)]
        window = times[bisect_right(times, at - options.period) : bisect_right(times, at)]
        if len(window) >= self.rate.value:
            return Request(at, tenant, page, 429), math.ceil(window[0] + options.period - at)
        insort(times, at)
        if self.pause_s.value and not self._paused_until:
            self._paused_until = at + self.pause_s.value
        if at < self._paused_until:
            return Request(at, tenant, page, 429), math.ceil(self._paused_until - at)
        if self.is_down.value:
            return Request(at, tenant, page, 503), 0
        if tenant >= options.tenants:
            self._last_pages[tenant] = NEW_TENANT_PAGES
        elif self.is_ending.value:
            self._last_pages.setdefault(tenant, page + FINAL_PAGES - 1)
        return Request(at, tenant, page, 200, page == self._last_pages.get(tenant)), 0


def read_arrival(connection: socket.socket) -> float:
    """Wait for data, and return when it arrived. On Linux, this doesn't depend on when the server gets CPU time."""
    _, ancillary, _, _ = connection.recvmsg(1, socket.CMSG_SPACE(TIMESPEC.size), socket.MSG_PEEK)
    if not ancillary:
        return time.time()
    seconds, nanoseconds = TIMESPEC.unpack(ancillary[0][2])
    return seconds + nanoseconds / 1e9


def listen() -> socket.socket:
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
    if sys.platform == "linux":
        listener.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
    return listener


def _serve(api: Api, listener: socket.socket, directory: Path) -> None:
    lock = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            with suppress(ConnectionError):  # The worker was killed.
                self.arrived_at = read_arrival(self.connection)
                super().handle()

        def do_GET(self) -> None:
            tenant, page = map(int, self.path.strip("/").split("/"))
            with lock:
                request, retry_after = api.respond(self.arrived_at, tenant, page)
                append(directory, request)
            time.sleep(request.seconds)
            self.send_response_only(request.status)
            if request.status == 429:
                self.send_header("Retry-After", str(retry_after))
            self.end_headers()
            if request.status == 200:
                body = {"item": [tenant, page], "is_last": request.is_last, "tokens": request.tokens}
                self.wfile.write(json.dumps(body).encode())

    server = ThreadingHTTPServer(listener.getsockname(), Handler, bind_and_activate=False)
    server.socket.close()
    server.socket = listener
    server.serve_forever()


@contextmanager
def serve(api: Api, directory: Path) -> Iterator[int]:
    """Run the API in its own process, and yield its port."""
    with listen() as listener:
        process = _processes.Process(target=_serve, args=(api, listener, directory), daemon=True)
        process.start()
        try:
            yield listener.getsockname()[1]
        finally:
            process.terminate()
            process.join()
