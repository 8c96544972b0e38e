"""Helpers for tests that run storage operations in several threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import psycopg


def map_concurrently[T](function: Callable[..., T], *iterables: Iterable[Any]) -> list[T]:
    """Apply ``function`` like ``map()``, but start all calls at once in separate threads."""
    calls = list(zip(*iterables, strict=True))
    barrier = threading.Barrier(len(calls))

    def call(args: tuple[Any, ...]) -> T:
        barrier.wait()
        return function(*args)

    with ThreadPoolExecutor(len(calls)) as executor:
        return list(executor.map(call, calls))


def wait_until_blocked(connection: psycopg.Connection[Any], thread: threading.Thread) -> None:
    """Return once a PostgreSQL session is waiting for a lock. Fail if ``thread`` exits first."""
    while connection.execute("SELECT count(*) FROM pg_locks WHERE NOT granted").fetchone() == (0,):
        assert thread.is_alive(), "The operation finished without waiting for a lock."
        thread.join(0.002)
