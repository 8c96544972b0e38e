"""A payment service that treats idempotency keys as Stripe's v1 API does, and logs every request."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

MAX_KEY_LENGTH = 255
KEY_LIFETIME_S = 86_400
#: The first try of one in this many orders is declined.
DECLINE_EVERY = 7


@dataclass(frozen=True, kw_only=True)
class Request:
    """A charge or a refund. ``step`` is the call's name, which the service logs but does not use."""

    action: str
    order: int
    key: str
    step: str


@dataclass(frozen=True)
class _Answer:
    order: int
    status: HTTPStatus
    at: float


class Bank:
    """The service replays a key's first answer, even an error, and forgets the key after a day.

    Attributes:
        is_answering: While this is clear, the service moves the money but keeps the caller waiting.
        is_down: While this is true, a gateway answers 503. New requests don't reach the service, so it stores no
            answer for their keys. The answers that were being withheld are lost.
        replayed_declines: How many requests got a stored decline.
    """

    def __init__(self) -> None:
        self.log: list[Request] = []
        self.is_answering = threading.Event()
        self.is_answering.set()
        self.is_down = False
        self.replayed_declines = 0
        self._payments: list[Request] = []
        self._answers: dict[str, _Answer] = {}
        self._declined: set[int] = set()
        self._lock = threading.Lock()

    def handle(self, request: Request) -> HTTPStatus:
        with self._lock:
            self.log.append(request)
            if self.is_down:
                return HTTPStatus.SERVICE_UNAVAILABLE
            status = self._answer(request)
        self.is_answering.wait()
        return HTTPStatus.SERVICE_UNAVAILABLE if self.is_down else status

    def _answer(self, request: Request) -> HTTPStatus:
        if not 0 < len(request.key) <= MAX_KEY_LENGTH:
            return HTTPStatus.BAD_REQUEST
        now, first = time.monotonic(), self._answers.get(request.key)
        if first and now - first.at < KEY_LIFETIME_S:
            self.replayed_declines += first.status == HTTPStatus.PAYMENT_REQUIRED
            return first.status
        is_first_try = request.action == "charge" and request.order not in self._declined
        if is_first_try and request.order % DECLINE_EVERY == 0:
            self._declined.add(request.order)
            status = HTTPStatus.PAYMENT_REQUIRED
        else:
            self._payments.append(request)
            status = HTTPStatus.OK
        self._answers[request.key] = _Answer(request.order, status, now)
        return status

    def age_keys(self, orders: Collection[int], seconds: float) -> None:
        """Let time pass for the keys that these orders have used."""
        with self._lock:
            for key, answer in self._answers.items():
                if answer.order in orders:
                    self._answers[key] = replace(answer, at=answer.at - seconds)

    def list_orders(self, action: str) -> list[int]:
        """Return the order of each payment that was made."""
        return [request.order for request in self._payments if request.action == action]

    def count_moved_charges(self) -> int:
        """Return how many keys of charges were sent from more than one position in the job."""
        steps: dict[str, set[str]] = {}
        for request in self.log:
            if request.action == "charge":
                steps.setdefault(request.key, set()).add(request.step)
        return sum(len(names) > 1 for names in steps.values())


@contextmanager
def serve(bank: Bank) -> Iterator[int]:
    """Run the service in a thread, and yield its port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            with suppress(ConnectionError, json.JSONDecodeError):  # The caller was killed, or has timed out.
                request = Request(**json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
                self.send_response_only(bank.handle(request))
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
