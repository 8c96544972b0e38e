"""An in-memory cache of responses, which prevents a resent request from being executed twice."""

from __future__ import annotations

import time
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final

#: A client's cached response is evicted after this long.
IDLE_S: Final = 3600.0


@dataclass(slots=True)
class CachedResponse:
    """A client's last write request number and the response to it."""

    request: int
    response: Any
    used_at: float


class ResponseCache:
    """The latest response for each client. One is enough, because a client sends one request at a time."""

    def __init__(self) -> None:
        self._by_client: OrderedDict[str, CachedResponse] = OrderedDict()

    def last_request(self, client: str) -> int:
        """Return the number of the client's last write request, or 0 if there is none."""
        cached = self._by_client.get(client)
        return 0 if cached is None else cached.request

    def find(self, client: str, request: int) -> Any | None:
        """Return the cached response to this request, or ``None``."""
        cached = self._by_client.get(client)
        return cached.response if cached is not None and cached.request == request else None

    def put(self, client: str, request: int, response: Any) -> None:
        """Replace the client's cached response, and evict the responses of idle clients."""
        now = time.monotonic()
        self._by_client[client] = CachedResponse(request, response, now)
        self._by_client.move_to_end(client)
        while self._by_client:
            oldest = next(iter(self._by_client))
            if self._by_client[oldest].used_at > now - IDLE_S:
                return
            del self._by_client[oldest]
