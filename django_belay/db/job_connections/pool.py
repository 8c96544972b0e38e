"""Keeps PostgreSQL connections open between jobs and resets their sessions.

psycopg's pool does not suit this: it connects in background threads with fixed parameters, whereas the
project's database backend must open each connection, in the job's thread.
"""

import atexit
import math
import os
import threading
import time
from bisect import bisect
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from operator import attrgetter
from typing import Any
from weakref import WeakSet

import psycopg
from django.db import Error as DjangoDatabaseError
from psycopg import pq, sql

from django_belay._compat import pools
from django_belay._compat.psycopg import count_handlers
from django_belay._platform import channels, processes
from django_belay.db.job_connections.budget import IDLE_S, ConnectionBudget
from django_belay.db.job_connections.room import LAST_CONNECTIONS, Room
from django_belay.engine.loop import Loop
from django_belay.exceptions import StorageError
from django_belay.storage.postgres.capacity import read_limits
from django_belay.storage.postgres.connect import is_pooled
from django_belay.storage.postgres.statements import statement

#: Connections are replaced regularly, so that a failover, new credentials and other workers' demand apply.
LIFETIME_S = 60.0
#: Behind a pooler, an open connection may occupy a server connection that another client is waiting for.
POOLER_LIFETIME_S = 1.0
#: The time in which a reset normally finishes, including a round trip.
RESET_S = 0.01
RESET_TIMEOUT_S = 5.0
#: Limits how far a burst of jobs can overshoot before it sees that the server is full.
CONCURRENT_CONNECTS = 4
#: With less room than this, they connect one at a time, and count first.
LITTLE_ROOM = 8
#: While jobs take connections, the server's free connections are counted this often.
COUNT_INTERVAL_S = 0.5

# Makes the server cancel a query whose process was killed.
_WATCH_CLIENT = sql.SQL("SET client_connection_check_interval = 500")
# Like DISCARD ALL, but plans and psycopg's statements stay. Returns a row if the job ran PREPARE itself.
# The block has one result. Reading each result releases the GIL, which costs a busy process a thread switch.
_RESET = sql.SQL("""
    DO $reset$ BEGIN EXECUTE $$
        CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; UNLISTEN *; DISCARD TEMP;
        DISCARD SEQUENCES; {watch_client}; SET TIME ZONE {time_zone}; SELECT pg_advisory_unlock_all()
    $$; END $reset$;
    SELECT FROM pg_prepared_statement() WHERE from_sql
""")

Connection = psycopg.Connection[Any]
Lend = Callable[[], AbstractContextManager[Connection]]


class ServerFull(psycopg.OperationalError):
    """A connection would use the headroom that is left for other clients."""


@dataclass(slots=True)
class Session:
    """A connection and the state that determines whether it can be reused."""

    connection: Connection
    target: dict[str, Any]
    client_state: tuple[Any, ...]
    opened_at: float
    idle_since: float = 0.0


class Pool:
    """The idle connections and the budget of one database alias.

    Args:
        lend: Lends a connection that is already open and has the same limits.
        connect_to_count: Opens such a connection for a moment, if there is none to lend.
        has_stated_size: Whether the project has sized Django's pool, which may then grow above ``HIGH_WATER``.

    Attributes:
        is_direct: Whether connections reach PostgreSQL without a pooler, or ``None`` if not yet known.
            Behind a transaction pooler, a reset would reach another client's session.
        holders: The bindings that have a connection now.
    """

    def __init__(
        self,
        budget: ConnectionBudget,
        *,
        expects_writes: bool,
        lend: Lend | None = None,
        connect_to_count: Lend | None = None,
        has_stated_size: bool = False,
    ) -> None:
        self.budget = budget
        self._has_stated_size = has_stated_size
        self._lend = lend
        self._connect_to_count = connect_to_count
        self._expects_writes = expects_writes
        self.is_direct: bool | None = None
        self.holders: set[Any] = set()
        self.process_id = os.getpid()
        self._idle: list[Session] = []
        self._lock = threading.Lock()
        self._connecting = threading.Semaphore(CONCURRENT_CONNECTS)
        self._one_at_a_time = threading.Lock()
        self._closer: Loop | None = None
        self._forked_at = self._handed_out_at = 0.0
        self._opened: WeakSet[Connection] = WeakSet()
        # At the last count: how many more connections threads may open, and those plus this pool's own.
        self._room = self._ceiling = math.inf
        self._counted_at = -math.inf
        self._left_by_others = math.inf  # All its free connections then, plus this pool's own.
        processes.register_at_fork(after_in_parent=self._note_fork)

    def get(self, params: dict[str, Any]) -> Session:
        """Return an idle session that was opened with these parameters, or open one."""
        # Some backends generate a password or an adapter context for every connection.
        target = {**params, "password": None, "context": None, "cursor_factory": None}
        while session := self._take_idle():
            if (
                session.target == target
                and read_result(session.connection)
                and not self.is_stale(session.connection)
            ):
                self._make_way(session.connection)
                if not session.connection.closed:
                    return session
            session.connection.close()
        if self.is_direct is False:
            connection = psycopg.connect(**params)
        else:
            connection = self._connect_within_budget(params)
        return Session(connection, target, _client_state(connection), time.monotonic())

    def put(self, session: Session, time_zone: str) -> bool:
        """Keep a session for the next job. Return false if the caller must close it instead."""
        connection, now = session.connection, time.monotonic()
        lifetime_s = LIFETIME_S if self.is_direct else POOLER_LIFETIME_S
        if (
            session.opened_at < max(now - lifetime_s, self._forked_at)
            or connection.pgconn.transaction_status != pq.TransactionStatus.IDLE
            or _client_state(connection) != session.client_state
        ):
            return False
        if connection.isolation_level is not None:
            connection.isolation_level = None
        if self.is_direct and not start_reset(connection, time_zone):
            return False
        session.idle_since = now
        with self._lock:
            if self._closer is None:
                idle_s = IDLE_S if self.is_direct else 0.0
                self._closer = Loop("connections", lambda: self._close_idle(idle_s), interval_s=1.0)
                self._closer.start()
                atexit.register(self._close_idle, 0.0)
            self._idle.append(session)
        return True

    def take_from(self, django_pool: Any, take: Callable[[], Connection], *, is_exempt: bool) -> Connection:
        """Call ``take`` for a connection of Django's pool. Raise ``ServerFull`` if that would open one without room."""
        if is_exempt or self.is_direct is False:
            return self._add(take())
        if not _would_grow(django_pool):
            connection = self._add(take())
            if self._has_stated_size:
                self._shrink_if_full(django_pool, connection)
            return connection
        with self._connecting, self._one_at_a_time if self._room < LITTLE_ROOM else nullcontext():
            if not _would_grow(django_pool):
                return self._add(take())
            # That pool keeps trying to open a connection that it was asked for, so count before asking.
            if self._has_stated_size and not self._is_exempt(opening=1):
                self._renew_full_count()
            if not self._may_connect(counts_first=True) and not self._must_break_stall():
                raise ServerFull
            connection = self._add(take())
            try:
                self.inspect(connection)
            except BaseException:
                django_pool.putconn(connection)
                raise
            return connection

    def is_stale(self, connection: Connection) -> bool:
        """Return whether an idle session is read-only although a new one might not be.

        A database that does not hold the jobs and has never been seen writable counts as a replica.
        """
        status = connection.pgconn.parameter_status
        is_read_only = status(b"default_transaction_read_only") == b"on"
        if self.is_direct is False or not (is_read_only or status(b"in_hot_standby") == b"on"):
            self._expects_writes = True
            return False
        if self._expects_writes or not is_read_only:
            return self._expects_writes
        return not (
            _send(connection, statement("find_lifted_read_only").encode()) and read_result(connection)
        )

    def inspect(self, connection: Connection) -> None:
        """Find out whether a new connection is direct, and read the server's capacity into the budget."""
        room = Room()
        autocommit, connection.autocommit = connection.autocommit, True
        try:
            if not is_pooled(connection):
                connection.execute(_WATCH_CLIENT)
                room = self.count(connection)
        except psycopg.Error:  # Treat a server that only resembles PostgreSQL like a pooler.
            if connection.closed:
                raise
        connection.autocommit = autocommit
        self.is_direct = room.capacity is not None
        self.budget.set_capacity(room.capacity)

    def count(self, connection: Connection, *, is_temporary: bool = False) -> Room:
        """Count the server's connections, using any that connects as this pool's do. Leave it out if it is temporary."""
        room = Room.under([(capacity, used - is_temporary) for capacity, used in read_limits(connection)])
        spare = self.budget.count_reserved_for_others()
        if self._has_stated_size:
            self._room = room.for_sized_pool(spare, shares=self.budget.shares)
        else:
            self._room = room.for_threads(spare)
        self._ceiling, self._counted_at = self.count_own() + self._room, time.monotonic()
        self._left_by_others = self.count_own() + room.free
        return room

    def _add(self, connection: Connection) -> Connection:
        with self._lock:
            self._opened.add(connection)
            self._handed_out_at = time.monotonic()
        return connection

    def _shrink_if_full(self, django_pool: Any, connection: Connection) -> None:
        """Close a connection of Django's pool and raise ``ServerFull`` if the server's last ones are taken."""
        if time.monotonic() - self._counted_at <= COUNT_INTERVAL_S or self._is_exempt():
            return
        self._counted_at = time.monotonic()  # Other jobs need not count as well.
        connection.autocommit = True  # Django sets it for every job.
        is_full = False
        with suppress(psycopg.Error):  # The job's first query reports a connection that was lost.
            is_full = self.count(connection).free < LAST_CONNECTIONS
        if is_full and pools.discard(django_pool, connection):
            self._counted_at -= COUNT_INTERVAL_S  # The next job may have to make way too.
            raise ServerFull

    def _renew_full_count(self) -> None:
        """Count again if the last count left no room and is outdated, and there is no connection to borrow."""
        if self._connect_to_count and self._is_outdated() and self.count_own() >= self._ceiling:
            with suppress(psycopg.Error, DjangoDatabaseError), self._connect_to_count() as connection:
                self.count(connection, is_temporary=True)
            self._counted_at = time.monotonic()

    def _is_outdated(self) -> bool:
        return time.monotonic() - self._counted_at > 2 * COUNT_INTERVAL_S

    def _must_break_stall(self) -> bool:
        """Return whether Django's pool may grow above ``HIGH_WATER``, because no job has got a connection for a while.

        The jobs that have them may be polling for the one that asks.
        """
        is_stalled = time.monotonic() - self._handed_out_at > IDLE_S
        return is_stalled and self._left_by_others - self.count_own() > LAST_CONNECTIONS

    def count_own(self) -> int:
        """Return how many of this process's connections are open, whether idle or not."""
        with self._lock:
            return sum(not connection.closed for connection in self._opened)

    def _is_exempt(self, *, opening: int = 0) -> bool:
        opened = self.count_own() + opening
        return self.budget.is_exempt(opened, self._left_by_others - opened)

    def _make_way(self, connection: Connection) -> None:
        """Close an idle connection and raise ``ServerFull`` if other clients now need its place."""
        is_due = self.is_direct and time.monotonic() - self._counted_at > COUNT_INTERVAL_S
        if not is_due or (self._is_exempt() and self._room > 0):
            return
        self._counted_at = time.monotonic()  # Other jobs need not count as well.
        connection.autocommit = True  # Django sets it for every job.
        with suppress(psycopg.Error):  # The caller replaces a connection that was lost.
            self.count(connection)
        if self._room < 0 and not self._is_exempt():
            connection.close()
            self._counted_at -= COUNT_INTERVAL_S  # The next job may have to make way too.
            raise ServerFull

    def _connect_within_budget(self, params: dict[str, Any]) -> Connection:
        with self._connecting, self._one_at_a_time if self._room < LITTLE_ROOM else nullcontext():
            if self._may_connect(counts_first=self._room < LITTLE_ROOM):
                connection = self._add(psycopg.connect(**params))
                self.inspect(connection)
                if self._room >= 0 or self._is_exempt():
                    return connection
                connection.close()
            raise ServerFull

    def _may_connect(self, *, counts_first: bool) -> bool:
        """Return whether a new connection is likely to have room. It counts again once it is open."""
        if counts_first and self._lend and not self.budget.is_exempt(self.count_own() + 1, 0):
            # A connection that is opened only to count could be the server's last.
            with suppress(psycopg.Error, StorageError), self._lend() as connection:
                self.count(connection)
        return self._is_outdated() or self._is_exempt(opening=1) or self.count_own() < self._ceiling

    def _take_idle(self) -> Session | None:
        """Return the newest session whose reset has had time to finish, or else the oldest.

        Preferring new sessions lets surplus ones reach ``IDLE_S``.
        """
        with self._lock:
            ready = bisect(self._idle, time.monotonic() - RESET_S, key=attrgetter("idle_since"))
            return self._idle.pop(max(ready - 1, 0)) if self._idle else None

    def _close_idle(self, idle_s: float) -> None:
        if os.getpid() != self.process_id:
            return
        with self._lock:
            while self._idle and self._idle[0].idle_since < time.monotonic() - idle_s:
                connection = self._idle.pop(0).connection
                read_result(connection)  # With unread data, the server would log a lost connection.
                connection.close()

    def _note_fork(self) -> None:
        """Stop reusing current connections: the forked process may use the one that its job had."""
        self._forked_at = time.monotonic()


def _would_grow(django_pool: Any) -> bool:
    stats = django_pool.get_stats()
    return bool(not stats["pool_available"] and stats["pool_size"] < stats["pool_max"])


def start_reset(connection: Connection, time_zone: str) -> bool:
    """Send the reset without waiting for its result. Return whether it was sent."""
    return _send(connection, _reset_query(time_zone))


def _send(connection: Connection, query: bytes) -> bool:
    try:
        connection.pgconn.send_query(query)
    except psycopg.Error:
        return False
    return True


def read_result(connection: Connection) -> bool:
    """Read the result of a query, if one was sent. For a reset, return whether the session is clean and alive."""
    pgconn, last = connection.pgconn, None
    try:
        pgconn.consume_input()
        while True:
            while pgconn.is_busy():
                if not channels.wait_readable(pgconn.socket, RESET_TIMEOUT_S):
                    return False
                pgconn.consume_input()
            if (result := pgconn.get_result()) is None:
                break
            if result.status in (pq.ExecStatus.COPY_IN, pq.ExecStatus.COPY_OUT):  # It would repeat forever.
                return False
            last = result
        # A server that has closed the session sends a message and then the end of the stream.
        pgconn.consume_input()
        pgconn.consume_input()
    except psycopg.Error:
        return False
    return last is None or (last.status == pq.ExecStatus.TUPLES_OK and not last.ntuples)


@cache
def _reset_query(time_zone: str) -> bytes:
    # Setting Django's time zone here saves it a round trip for each job.
    return _RESET.format(watch_client=_WATCH_CLIENT, time_zone=time_zone or sql.DEFAULT).as_bytes(None)


def _client_state(connection: Connection) -> tuple[Any, ...]:
    """Return the attributes that a job can change on the client side, where a reset does not reach."""
    return connection.read_only, connection.deferrable, connection.row_factory, count_handlers(connection)
