"""Decode and execute RPC requests in the journal owner."""

import time
from collections import OrderedDict
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from django_belay.exceptions import StorageError
from django_belay.storage.journal.store.responses import Call
from django_belay.storage.journal.store.store import JournalStore
from django_belay.utils.log import get_logger

from .codec import DecodeError
from .errors import encode_error
from .frames import RESPONSE_BYTES, encode_frame
from .handshake import ConnectionRejected
from .operations import OPERATIONS, Operation

logger = get_logger("django_belay.journal")

DONE: Final = 0
FAILED: Final = 1
#: A client's cached response is evicted after this long.
IDLE_S: Final = 3600.0


@dataclass(frozen=True, slots=True)
class Request:
    """A decoded client request.

    Attributes:
        number: Counts up from 1 for each client. It implies that all earlier responses were received.
        is_resent: Whether the request was already sent on a connection that was then lost.
    """

    number: int
    operation: Operation
    arguments: dict[str, Any]
    is_resent: bool

    @classmethod
    def decode(cls, data: Any) -> Request:
        """Build a request from a frame's content, or raise ``DecodeError``."""
        match data:
            case [int(number), str(name), list(arguments), bool(is_resent)] if number > 0:
                if name not in OPERATIONS:
                    raise DecodeError(f"unknown operation {name!r:.60}")
                operation = OPERATIONS[name]
                return cls(number, operation, operation.decode_call(arguments), is_resent)
        raise DecodeError("a request must have the form [number, operation, arguments, is_resent]")


class Dispatcher:
    """Executes requests on the store, answering duplicate write requests from a cache."""

    def __init__(self, store: JournalStore) -> None:
        self._store = store.for_server()
        # The number, response and time of each client's last write request, oldest first. One is enough,
        # because a client sends one request at a time.
        self._last: OrderedDict[str, tuple[int, list[Any], float]] = OrderedDict()

    def dispatch(self, client: str, request: Request) -> bytes:
        """Execute a request and return the response frame, to be sent once the changes are durable.

        Raises:
            ConnectionRejected: The request is older than the client's last write request.
        """
        last, response, _ = self._last.get(client) or (0, [], 0.0)
        if request.number < last:
            raise ConnectionRejected(f"request {request.number} arrived out of order, after request {last}")
        if request.number > last:
            response = self._apply(client, request)
            if not request.operation.is_read_only:
                self._remember(client, request.number, response)
        subject = f"The response to {request.operation.name}() from the journal at {self._store.journal.path}"
        try:
            return encode_frame([request.number, *response], limit=RESPONSE_BYTES, subject=subject)
        except StorageError as error:
            failure = encode_error(StorageError(str(error)))  # TooMuch would be reported as unexpected.
            return encode_frame([request.number, FAILED, failure], limit=RESPONSE_BYTES)

    def _remember(self, client: str, number: int, response: list[Any]) -> None:
        """Replace the client's cached response, and evict the responses of idle clients."""
        now = time.monotonic()
        self._last[client] = number, response, now
        self._last.move_to_end(client)
        while next(iter(self._last.values()))[2] <= now - IDLE_S:
            self._last.popitem(last=False)

    def prune_responses(self) -> None:
        """Delete the stored responses of idle clients from the journal."""
        try:
            self._store.prune_responses(now=datetime.now(UTC))
        except StorageError as error:  # A full disk must not stop the owner from serving reads.
            logger.debug("Could not prune the stored responses of idle clients (will retry): %s", error)

    def _apply(self, client: str, request: Request) -> list[Any]:
        operation = request.operation
        if not operation.is_repeatable:
            self._store.call = Call(client, request.number, request.is_resent)
        try:
            result = getattr(self._store, operation.name)(**request.arguments)
        except Exception as error:
            if not isinstance(error, StorageError):
                logger.debug("Journal operation %s() failed.", operation.name, exc_info=True)
            return [FAILED, encode_error(error)]
        finally:
            self._store.call = None
        return [DONE, operation.result_codec.to_json(result)]
