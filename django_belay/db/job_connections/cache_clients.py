"""Reuses the connections of Django's Redis cache between jobs, as a server's thread does between requests.

Django keeps cache clients in a context variable, and each run starts without any. Every client that a run gets is new,
so it has nothing that another job has set, such as a ``key_prefix``. It only borrows the connections of an idle one.
Two runs never have the same connections, because an interrupt can leave one in the middle of a command.

A subclass that implements ``close()`` borrows nothing, because it expects that call after each run.
"""

import os
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from django.core.cache import BaseCache, caches
from django.core.cache.backends.redis import RedisCache

from django_belay._compat.contexts import (
    create_cache_client,
    get_sync_thread,
    is_in_shared_thread,
    move_redis_connections,
    supply_cache_clients,
)
from django_belay.engine.caller.current import pool_task
from django_belay.engine.endings.leftovers import SharedResource
from django_belay.engine.run import AsyncRun, Run, current_run

#: The most clients of a run that borrow connections, so that many tasks don't leave many idle ones.
MAX_LOANS = 16


class _Loan(NamedTuple):
    """A borrowed client and the thread that holds it. Another thread keeps its client for as long as it lives."""

    idle: list[RedisCache]
    client: RedisCache
    thread: threading.Thread | None


@dataclass
class _Loans(SharedResource):
    """The clients that one run has borrowed."""

    run: Run
    loans: list[_Loan] = field(default_factory=list)

    def release(self) -> None:
        """Return the clients."""
        self.run.resources.pop(_Loans, None)
        if self.run.is_interrupted or self.run.cancel_stage:  # A client may be in the middle of a command.
            return
        for idle, client, thread in self.loans:
            if thread is None or thread is threading.current_thread() or not thread.is_alive():
                idle.append(client)


class CacheClients:
    """Lends the connections of cache clients to the runs of this process."""

    def __init__(self) -> None:
        self._idle: dict[str, tuple[object, list[RedisCache]]] = {}
        self._process_id = os.getpid()

    def install(self) -> None:
        supply_cache_clients(self._lend)

    def _lend(self, alias: str) -> BaseCache:
        run, client = current_run.get(), create_cache_client(alias)
        if run is None or os.getpid() != self._process_id:  # A fork must not use its parent's sockets.
            return client
        if not isinstance(client, RedisCache) or type(client).close is not BaseCache.close:
            return client
        loans = cast(_Loans, run.resources.setdefault(_Loans, _Loans(run))).loans
        if len(loans) < MAX_LOANS:
            idle = self._get_idle(alias)
            with suppress(IndexError):
                move_redis_connections(idle.pop(), client)
            loans.append(_Loan(idle, client, _find_holder(run)))
        return client

    def _get_idle(self, alias: str) -> list[RedisCache]:
        """Return the idle clients that have the alias's current settings, which ``override_settings()`` replaces."""
        current = caches.settings[alias]
        options, idle = self._idle.setdefault(alias, (current, []))
        if options is not current:
            _, idle = self._idle[alias] = current, []
        return idle


def _find_holder(run: Run) -> threading.Thread | None:
    """Return the thread that gets a client, or ``None`` for code that the run's event loop awaits."""
    # The thread of a pool has its own context variables, and keeps the client in them.
    is_awaited = (isinstance(run, AsyncRun) or is_in_shared_thread()) and not pool_task.get()
    return None if is_awaited else get_sync_thread()
