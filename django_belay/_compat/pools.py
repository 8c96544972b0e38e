"""Change a psycopg pool in place. Django's can't be replaced, because the project may hold a reference to it."""

from collections.abc import Callable
from typing import Any


def find_pool(connection: Any) -> Any:
    """Return the pool of a Django connection, or ``None`` if it has none yet. ``connection.pool`` would create it."""
    pools = getattr(connection, "_connection_pools", None)
    return pools.get(connection.alias) if pools else None


def pause(pool: Any) -> None:
    """End the connections and threads of an open pool until its next use, in this process or in a fork."""
    if pool.closed:
        return

    def resume() -> None:
        pool.open()
        vars(pool).pop("_check_open_getconn", None)

    pool.close()
    pool._opened = pool._growing = False  # psycopg refuses to open a pool twice.
    pool._nconns = pool._nconns_min = pool.min_size
    pool._check_open_getconn = resume


def shrink(pool: Any, *, min_size: int, max_idle: float) -> None:
    """Give a pool these options. ``resize()`` neither closes connections nor affects how many ``open()`` makes."""
    is_sooner, pool.max_idle = max_idle < pool.max_idle, max_idle
    if pool.closed:
        pool._min_size = pool._nconns = pool._nconns_min = min_size
        return
    if min_size < pool.min_size:
        pool.resize(min_size, pool.max_size)
        close_idle(pool, keep=min_size)
    if is_sooner:  # The pool has scheduled its next check by the old value.
        from psycopg_pool.pool import ShrinkPool  # A project without PostgreSQL may have no libpq.

        pool.schedule_task(ShrinkPool(pool), max_idle)


def close_idle(pool: Any, *, keep: int) -> None:
    """Close all but ``keep`` of the idle connections. psycopg would replace any that a caller closed."""
    with pool._lock:
        surplus = [pool._pool.pop() for _ in range(len(pool._pool) - keep)]
        pool._nconns -= len(surplus)
    for connection in surplus:
        connection.close()


def discard(pool: Any, connection: Any) -> bool:
    """Close a connection that is in use, without a replacement. Return false if the pool needs it for ``min_size``."""
    with pool._lock:
        if pool._nconns <= pool.min_size:
            return False
        pool._nconns -= 1
    connection._pool = None
    connection.close()
    return True


def watch_connections(pool: Any, callback: Callable[[Any], None]) -> None:
    """Call ``callback`` with each idle connection of a pool, and with each that it opens from now on."""
    original = pool._configure

    def configure(connection: Any) -> None:
        callback(connection)
        if original:
            original(connection)

    pool._configure = configure
    for connection in pool._pool.copy():
        callback(connection)
