"""The worker's own connections: a bounded psycopg pool with every wait bounded."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Literal

import psycopg
from psycopg import errors as pg
from psycopg_pool import ConnectionPool, PoolTimeout

from django_belay.contract.backoff import Patience
from django_belay.exceptions import Unavailable
from django_belay.logs import get_logger
from django_belay.storage.postgres.bounded import BoundedConnection
from django_belay.storage.postgres.connect import ConnectionSource, connect
from django_belay.storage.postgres.pooler import is_pooled
from django_belay.storage.postgres.rows import register_loaders
from django_belay.storage.postgres.session import Params, Rows, atomically, retried, translated
from django_belay.storage.postgres.statements import is_unprepared, statement

# psycopg-pool warns at every failed reconnection; the storage reports it once as Unavailable.
logging.getLogger("psycopg.pool").setLevel(logging.ERROR)
logger = get_logger("django_belay.worker")

#: Unused connections are closed within this time.
IDLE_S = 60.0


@dataclass(slots=True, kw_only=True, frozen=True)
class PoolOptions:
    """How the worker connects; durations in seconds.

    Statements are prepared but behind a pooler; ``prepare="always"`` is for one that keeps track of them,
    ``False`` never prepares any.
    """

    size: int = 4
    min_size: int = 0
    prepare: bool | Literal["always"] = True
    statement_timeout_s: float = 30.0
    connect_timeout_s: float = 10.0
    application_name: str = "belay"


class PoolSession:
    """A :class:`~django_belay.storage.postgres.session.Session` over a pool of its own."""

    def __init__(self, source: ConnectionSource, options: PoolOptions | None = None) -> None:
        """Create the pool without waiting for a connection."""
        self._options = options or PoolOptions()
        self._last_failure: Exception | None = None
        self._lost_at = -math.inf
        self._said_pooled = False
        self._pool: ConnectionPool[BoundedConnection] = ConnectionPool(
            connection_class=self._connection_class(source),
            min_size=self._options.min_size,
            max_size=self._options.size,
            # psycopg closes one connection per interval, after an interval in which it was not needed.
            max_idle=IDLE_S / (self._options.size + 1),
            timeout=self._options.connect_timeout_s,
            reconnect_timeout=self._options.connect_timeout_s,
            configure=self._configure,
            open=True,
        )

    def run(self, name: str, params: Params | None = None) -> Rows:
        return retried(self, lambda: self._run(name, params))

    def _run(self, name: str, params: Params | None) -> Rows:
        with translated(), self._connection() as connection:
            return _execute(connection, name, params)

    def run_together(self, names: Sequence[str], params: Params) -> list[Rows]:
        return atomically(self, lambda transaction: [transaction.run(name, params) for name in names])

    @contextmanager
    def transaction(self) -> Iterator[_PoolTransaction]:
        with translated(), self._connection() as connection, connection.transaction():
            yield _PoolTransaction(connection)

    def is_joined(self) -> bool:
        return False

    def pause(self, seconds: float) -> None:
        time.sleep(seconds)

    def close(self) -> None:
        self._pool.close(timeout=1.0)

    @contextmanager
    def _connection(self) -> Iterator[psycopg.Connection[tuple[Any, ...]]]:
        try:
            with self._borrowed() as connection:
                try:
                    yield connection
                except pg.ReadOnlySqlTransaction:
                    # A primary no more, or one that is writable again for new sessions alone.
                    connection.close()
                    raise
                finally:
                    if connection.closed:
                        self._lost_at = time.monotonic()
        except PoolTimeout as error:
            raise Unavailable(
                f"no PostgreSQL connection within {self._options.connect_timeout_s:g} s: {self._why()}"
            ) from error

    @contextmanager
    def _borrowed(self) -> Iterator[BoundedConnection]:
        connection = self._take()
        try:
            with connection:
                yield connection
        finally:
            self._pool.putconn(connection)

    def _take(self) -> BoundedConnection:
        """A connection of the pool that answers, as far as can be told without asking.

        The pool's own check waits a second and more after each that fails; where idle sessions are ended sooner
        than that, it finds nothing but dead ones. So those that idled are replaced at once; only before a server
        that ends even new ones is it patient.
        """
        began = time.monotonic()
        deadline = began + self._options.connect_timeout_s
        patience = Patience(0.05, 2.0)
        while True:
            connection = self._pool.getconn(deadline - time.monotonic())
            try:
                self._refuse_suspects(connection)
                return connection
            except psycopg.Error:
                connection.close()
                self._pool.putconn(connection)  # which has another made
                if connection.made_at > began:
                    pause_s = patience.next_s()
                    if time.monotonic() + pause_s > deadline:
                        raise
                    time.sleep(pause_s)
            except BaseException:
                self._pool.putconn(connection)
                raise

    def _connection_class(self, source: ConnectionSource) -> type[BoundedConnection]:
        """Return a class that connects to ``source`` and records failures, which the pool only logs."""
        session, options = self, self._options

        class Told(BoundedConnection):
            @classmethod
            def connect(cls, *args: Any, **kwargs: Any) -> Any:
                try:
                    connection = connect(
                        source, application_name=options.application_name, timeout_s=options.connect_timeout_s
                    )
                except Exception as error:
                    session._last_failure = error
                    raise
                session._last_failure = None
                return connection

        return Told

    def _why(self) -> str:
        failure = self._last_failure
        if failure is None:
            return (
                f'all {self._options.size} of the pool are in use (the storage\'s option "pool_size"), or the '
                "server does not answer"
            )
        return " ".join(str(failure).split())[:500]

    def _refuse_suspects(self, connection: BoundedConnection) -> None:
        """Replace what was connected before a connection was lost.

        A restart or a failover ends them all. Tried one after the other, each would cost its user an outage.
        """
        if connection.made_at <= self._lost_at:
            raise psycopg.OperationalError("connected before another connection was lost")
        _hear_out(connection)

    def _configure(self, connection: BoundedConnection) -> None:
        connection.made_at = time.monotonic()
        connection.answer_within_s = self._options.statement_timeout_s
        register_loaders(connection)
        connection.prepare_threshold = 5 if self._prepares(connection) else None

    def _prepares(self, connection: BoundedConnection) -> bool:
        if self._options.prepare is not True:
            return self._options.prepare == "always"
        if not is_pooled(connection):
            return True
        if not self._said_pooled:
            self._said_pooled = True
            logger.info(
                "a pooler stands before PostgreSQL: statements are not prepared. Where it keeps track of them "
                '(PgBouncer from 1.21 on), the storage\'s option "prepare": "always" saves planning them each time'
            )
        return False


def _hear_out(connection: BoundedConnection) -> None:
    """Take in what the server said since the connection was used last; raises where it has hung up.

    Servers and firewalls end what idles. Costs no round trip.
    """
    connection.pgconn.consume_input()
    connection.pgconn.consume_input()  # the end comes behind the last word


@dataclass(slots=True)
class _PoolTransaction:
    connection: psycopg.Connection[tuple[Any, ...]]

    def run(self, name: str, params: Params | None = None) -> Rows:
        return _execute(self.connection, name, params)


def _execute(connection: psycopg.Connection[tuple[Any, ...]], name: str, params: Params | None) -> Rows:
    prepare = False if is_unprepared(name) else None
    cursor = connection.execute(statement(name), params, prepare=prepare)
    return cursor.fetchall() if cursor.description else []
