"""Helpers that ``test_sweeper.py`` shares with other test modules."""

from __future__ import annotations

import contextlib
from datetime import datetime, timedelta
from typing import Any

from django_belay.engine.supervisor.main import Supervisor
from django_belay.storage.base import Storage
from django_belay.testing.clock import SimClock


class StorageProxy:
    """Wraps a backend so that its clock is the test's plus ``skew``, and the methods in ``broken`` raise."""

    def __init__(self, storage: Storage, clock: SimClock) -> None:
        self.storage = storage
        self.clock = clock
        self.skew = timedelta(0)
        self.broken: set[str] = set()

    def read_clock(self) -> datetime:
        return self.clock.now() + self.skew

    @contextlib.contextmanager
    def share_sweep(self, *, now: datetime) -> Any:
        with self.storage.share_sweep(now=now) as view:
            proxy = type(self)(view, self.clock)
            vars(proxy).update(vars(self), storage=view)
            yield view and proxy

    def __getattr__(self, name: str) -> Any:
        if name in self.broken:
            raise RuntimeError(f"{name} is broken")
        return getattr(self.storage, name)


def close(supervisor: Supervisor) -> None:
    """Close the resources that a supervisor leaves to process exit."""
    for opened in (supervisor._selector, supervisor._signals.wake_in, supervisor._signals._wake_out):
        opened.close()
