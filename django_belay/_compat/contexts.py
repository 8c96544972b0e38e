"""The state that Django and asgiref keep in context variables: cache clients, connections and other data."""

import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from asgiref.sync import AsyncToSync, SyncToAsync
from django.core.cache import BaseCache, caches
from django.core.cache.backends.redis import RedisCache
from django.db import connections

from django_belay._compat.cpython import find_running_loop


def create_cache_client(alias: str) -> BaseCache:
    """Create a cache client as Django does, through any patch of its class, such as Sentry's."""
    return type(caches).create_connection(caches, alias)


def supply_cache_clients(supply: Callable[[str], BaseCache]) -> None:
    """Call ``supply`` with the alias whenever ``caches`` has no client for the calling code."""
    caches.create_connection = supply  # type: ignore[assignment, method-assign]


def move_redis_connections(old: RedisCache, new: RedisCache) -> None:
    """Give a new cache client the connections of an old one, if it would open the same ones."""
    source, target = vars(old), vars(new)
    is_same = all(source.get(name) == target.get(name) for name in ("_class", "_servers", "_options"))
    if is_same and "_cache" in source:
        target.setdefault("_cache", source.pop("_cache"))


def holds_cache_clients(variable: ContextVar[Any]) -> bool:
    """Return whether this is the variable in which ``caches`` keeps its clients."""
    storage = getattr(caches._connections, "_storage", None)  # type: ignore[attr-defined]
    return variable is getattr(storage, "_data", None)


def is_mutable_local(variable: ContextVar[Any], value: object) -> bool:
    """Return whether a value is the dictionary of a ``Local``, which asgiref 3.8 changes in place."""
    return type(value) is dict and variable.name == "asgiref.local"


def get_sync_thread() -> threading.Thread:
    """Return the thread that waits for the calling coroutine in ``async_to_sync()``, or else the calling thread."""
    executor = find_running_loop() and getattr(AsyncToSync.executors, "current", None)  # A miss is slow.
    return getattr(executor, "_work_thread", None) or threading.current_thread()


def is_in_shared_thread() -> bool:
    """Return whether ``sync_to_async()`` runs the calling code in the thread that all event loops share."""
    return SyncToAsync.deadlock_context.get(False)


def keep_thread_connections() -> None:
    """Make the calling thread use the same database connections whether or not an event loop is running in it."""
    local = getattr(connections._connections, "_storage", None)  # type: ignore[attr-defined]
    if type(local) is threading.local:
        local.cvar = local  # Where asgiref looks while a loop is running.
