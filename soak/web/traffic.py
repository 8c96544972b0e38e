"""Send requests to the site at a fixed rate, whether or not the earlier ones have been answered."""

from __future__ import annotations

import random
import threading
import time
from collections import deque
from dataclasses import asdict
from itertools import count
from typing import Final

from .calls import LAST_TOKEN, Call
from .server import Response, Site

REQUESTS_PER_S: Final = 10
#: The relative frequency of each kind of request.
WEIGHTS: Final = {"home": 4, "status": 2, "enqueue": 3, "order": 3, "signal": 3, "send": 3, "cancel": 2}


class Traffic:
    """A random mix of pages without jobs, pages that read a job and pages that make a call.

    Args:
        kill_share: The fraction of the calls whose process is killed.
    """

    def __init__(self, site: Site, rng: random.Random, *, kill_share: float = 0) -> None:
        self.calls: dict[Call, Response] = {}
        self._site = site
        self._rng = rng
        self._kill_share = kill_share
        self._tokens = count(LAST_TOKEN + 1)
        # An order is the target either of signals and messages or of one cancellation.
        self._recipient = 0
        self._last_atomic_order = 0
        self._unused_orders: deque[int] = deque()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        self._stop.clear()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop sending requests, and wait for those in progress."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        requests: list[threading.Thread] = []
        due_at = time.monotonic()
        while not self._stop.wait(max(due_at - time.monotonic(), 0)):
            due_at += 1 / REQUESTS_PER_S
            requests = [request for request in requests if request.is_alive()]
            requests.append(threading.Thread(target=self._request, args=(self._choose(),), daemon=True))
            requests[-1].start()
        for request in requests:
            request.join()

    def _choose(self) -> Call | str:
        rng = self._rng
        (action,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        if action in ("home", "status"):
            return action
        target = 0
        if action in ("signal", "send", "cancel"):
            target = self._choose_target(action)
            action = action if target else "order"
        is_atomic = rng.random() < 0.7
        moments = ("at random", "before the commit", "after the commit") if is_atomic else ("at random",)
        kill = rng.choice(moments) if rng.random() < self._kill_share else None
        return Call(
            token=next(self._tokens),
            action=action,
            target=target,
            is_atomic=is_atomic,
            rolls_back=is_atomic and not kill and rng.random() < 0.15,
            kill=kill,
        )

    def _choose_target(self, action: str) -> int:
        """Return the ID of an order, or 0. The newest is preferred, because it may still be in the outbox."""
        if action == "cancel":
            return self._unused_orders.pop() if self._unused_orders else 0
        if self._unused_orders and (not self._recipient or self._rng.random() < 0.1):
            self._recipient = self._unused_orders.pop()
        return self._recipient

    def _request(self, call: Call | str) -> None:
        if call == "status" and self._last_atomic_order:
            self._site.request("status", job_id=self._last_atomic_order)
        elif isinstance(call, str):
            self._site.request("home")
        else:
            self._call(call)

    def _call(self, call: Call) -> None:
        response = self.calls[call] = self._site.request("visit", **asdict(call))
        if call.action == "order" and response.status == 200 and not call.rolls_back:
            self._unused_orders.append(response.value)
            if call.is_atomic:
                self._last_atomic_order = response.value
