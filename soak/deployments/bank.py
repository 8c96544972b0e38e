"""A payment service that ignores a repeated idempotency key, and logs every request."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@dataclass(frozen=True, kw_only=True)
class Request:
    """A charge or a refund. ``step`` is the call's name, which the service logs but does not use."""

    action: str
    order: int
    key: str
    step: str


class Bank:
    """While ``is_answering`` is clear, the service moves the money but keeps the caller waiting."""

    def __init__(self) -> None:
        self.log: list[Request] = []
        self.is_answering = threading.Event()
        self.is_answering.set()

    def list_orders(self, action: str) -> list[int]:
        """Return the order of each payment that was made. A key makes at most one."""
        payments = {request.key: request for request in reversed(self.log)}
        return [request.order for request in payments.values() if request.action == action]

    def count_moved_charges(self) -> int:
        """Return how many orders sent their charge from more than one position in the job."""
        steps: dict[int, set[str]] = {}
        for request in self.log:
            if request.action == "charge":
                steps.setdefault(request.order, set()).add(request.step)
        return sum(len(names) > 1 for names in steps.values())


@contextmanager
def serve(bank: Bank) -> Iterator[int]:
    """Run the service in a thread, and yield its port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            with suppress(ConnectionError, json.JSONDecodeError):  # The caller was killed, or has timed out.
                bank.log.append(Request(**json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
                bank.is_answering.wait()
                self.send_response_only(204)
                self.end_headers()

    class Server(ThreadingHTTPServer):
        request_queue_size = 256

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            bank.is_answering.set()
            server.shutdown()
