"""The worker's connection pool, with a size limit and a timeout on every wait."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import psycopg
from psycopg import errors as pg
from psycopg_pool import PoolTimeout

from django_belay._compat.pools import close_idle
from django_belay._compat.psycopg import BoundedConnection, MinSizePool
from django_belay.contract.backoff import ExponentialBackoff
from django_belay.exceptions import Unavailable
from django_belay.storage.base.job_transaction import find_job_transaction
from django_belay.storage.postgres.capacity import read_limits
from django_belay.storage.postgres.connect import ConnectionSource, connect, is_pooled
from django_belay.storage.postgres.pipeline import PipelinedTransaction
from django_belay.storage.postgres.pool_logging import POOL_NAME, hide_own_records
from django_belay.storage.postgres.rows import register_adapters
from django_belay.storage.postgres.session import (
    Params,
    Rows,
    Transaction,
    run_in_order,
    run_with_retries,
    translate_errors,
)
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.worker")

#: Unused connections are closed within this time.
IDLE_S = 60.0
#: Behind a pooler, an unused connection may occupy a server connection. One is closed per this interval.
POOLER_IDLE_S = 0.25
#: A pool that is reduced to one connection opens a spare if a statement has waited this long. A slow sweep
#: therefore cannot hold up the renewal of leases. The spare is closed as soon as both connections are free.
STALL_S = 0.5

# The statements rely on these settings. At SERIALIZABLE, they would also abort the application's transactions.
# Behind a pooler, PipelinedTransaction applies them to each transaction instead.
_SET_REQUIRED_SETTINGS = (
    "SET default_transaction_isolation = 'read committed'; SET array_nulls = on; SET jit = off"
)


@dataclass(slots=True, kw_only=True, frozen=True)
class PoolOptions:
    """Options for the worker's connection pool. Durations are in seconds.

    ``prepare=True`` uses prepared statements unless a pooler is detected. Use ``"always"`` with a pooler that
    supports them, or ``False`` to disable them. ``share`` returns the pool's part of the connections that the
    server, the database and the role allow, which may reduce ``size``.
    """

    size: int = 4
    share: Callable[[int], int] | None = None
    min_size: int = 0
    prepare: bool | Literal["always"] = True
    statement_timeout_s: float = 30.0
    connect_timeout_s: float = 10.0
    application_name: str = "belay"


class PoolSession:
    """A :class:`~django_belay.storage.postgres.session.Session` that owns a connection pool."""

    def __init__(self, source: ConnectionSource, options: PoolOptions | None = None) -> None:
        """Create the pool without waiting for a connection."""
        self._options = options or PoolOptions()
        self._last_failure: Exception | None = None
        self._lost_at = -math.inf
        self._logged_pooler = False
        self._allows_spare: bool | None = None  # Unknown until the first connection is open.
        hide_own_records()
        self._pool = MinSizePool(
            name=POOL_NAME,
            connection_class=self._connection_class(source),
            min_size=self._options.min_size,
            max_size=self._options.size,
            # psycopg closes one connection per interval, after an interval in which it was not needed.
            max_idle=POOLER_IDLE_S,
            timeout=self._options.connect_timeout_s,
            reconnect_timeout=self._options.connect_timeout_s,
            open=False,
        )
        self._pool.open()  # Its threads use self._pool.

    def run(self, name: str, params: Params | None = None) -> Rows:
        if find_job_transaction():
            return self.run_together([name], params or {})[0]
        return run_with_retries(self, partial(self._run, name, params))

    def _run(self, name: str, params: Params | None) -> Rows:
        with translate_errors(), _Loan(self) as connection, PipelinedTransaction(connection) as opened:
            reply = opened.send(name, params)
        return reply()

    def run_together(self, names: Sequence[str], params: Params) -> list[Rows]:
        return run_in_order(self, names, params)

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        if job_transaction := find_job_transaction():
            with job_transaction.transaction() as transaction:
                yield transaction
            return
        with translate_errors(), _Loan(self) as connection, PipelinedTransaction(connection) as opened:
            yield opened

    @property
    def is_reduced_to_one(self) -> bool:
        """Whether the server has proved so small that the pool normally holds one connection."""
        return bool(self._allows_spare)

    def borrow(self) -> AbstractContextManager[BoundedConnection]:
        """Lend a connection in autocommit mode, for LISTEN and for queries about the server."""
        return _Loan(self)

    def is_joined(self) -> bool:
        return False

    def after_commit(self, work: Callable[[], object]) -> None:
        work()

    def pause(self, seconds: float) -> None:
        time.sleep(seconds)

    def close(self) -> None:
        self._pool.close(timeout=1.0)

    def _take(self) -> BoundedConnection:
        try:
            return self._acquire()
        except PoolTimeout as error:
            raise Unavailable(
                f"Could not get a PostgreSQL connection within {self._options.connect_timeout_s:g} s: "
                f"{self._describe_failure()}"
            ) from error

    def _give_back(self, connection: BoundedConnection, error: BaseException | None) -> None:
        try:
            if isinstance(error, pg.ReadOnlySqlTransaction):
                # The server is no longer the primary, or is writable again only for new sessions.
                with suppress(psycopg.Error):
                    connection.execute("BEGIN")  # A pooler then closes its server connection too.
                connection.close()
        finally:
            if connection.closed:
                self._lost_at = time.monotonic()
            self._pool.putconn(connection)
            if self._allows_spare:
                close_idle(self._pool, keep=1)

    def _acquire(self) -> BoundedConnection:
        """Take a connection from the pool, replacing dead connections without a round trip.

        psycopg's own check waits at least a second after each failure, so it never finds a live connection
        if the server closes idle sessions sooner than that. This method backs off only when a newly opened
        connection is also dead.
        """
        started_at = time.monotonic()
        deadline = started_at + self._options.connect_timeout_s
        backoff = None
        while True:
            connection = self._wait_for_connection(deadline)
            try:
                self._check_connection(connection)
                return connection
            except psycopg.Error:
                connection.close()
                self._pool.putconn(connection)  # The pool replaces closed connections.
                if connection.connected_at > started_at:
                    backoff = backoff or ExponentialBackoff(0.05, 2.0)
                    pause_s = backoff.next_s()
                    if time.monotonic() + pause_s > deadline:
                        raise
                    time.sleep(pause_s)
            except BaseException:
                self._pool.putconn(connection)
                raise

    def _wait_for_connection(self, deadline: float) -> BoundedConnection:
        # The first connection tells whether the pool allows a spare, so callers may already be waiting by then.
        if self._allows_spare is not False:
            with suppress(PoolTimeout):
                return self._pool.getconn(min(STALL_S, deadline - time.monotonic()))
        if self._allows_spare:
            # _fit_to_server() undoes this once the spare is open.
            self._pool.resize(self._options.min_size, 2)
        return self._pool.getconn(deadline - time.monotonic())

    def _connection_class(self, source: ConnectionSource) -> type[BoundedConnection]:
        """Return a class that connects to ``source`` and records failures, which the pool only logs."""
        session, options = self, self._options

        class PoolConnection(BoundedConnection):
            @classmethod
            def connect(cls, *args: Any, **kwargs: Any) -> Any:
                try:
                    connection = connect(
                        source, application_name=options.application_name, timeout_s=options.connect_timeout_s
                    )
                    session._configure(connection)
                except Exception as error:
                    session._last_failure = error
                    raise
                session._last_failure = None
                return connection

        return PoolConnection

    def _describe_failure(self) -> str:
        failure = self._last_failure
        if failure is None:
            return (
                f'the pool is exhausted (the storage option "pool_size" is {self._pool.max_size}), the '
                "server is not responding, or jobs have filled a pooler (limit them with JOB_CONNECTIONS)."
            )
        return " ".join(str(failure).split())[:500]

    def _check_connection(self, connection: BoundedConnection) -> None:
        """Raise an error if the connection is closed or predates the loss of another connection.

        A restart or failover breaks all connections. Without this check, each would fail one operation.
        """
        if connection.connected_at <= self._lost_at:
            raise psycopg.OperationalError("Discarded the connection because another connection was lost.")
        _check_socket(connection)

    def _configure(self, connection: BoundedConnection) -> None:
        connection.connected_at = time.monotonic()
        connection.statement_timeout_s = self._options.statement_timeout_s
        register_adapters(connection)
        prepare, is_direct = self._options.prepare, not is_pooled(connection)
        connection.can_prepare = prepare == "always" or (prepare and is_direct)
        connection.prepare_threshold = None  # psycopg would deallocate all statements after a rollback.
        if is_direct:
            self._fit_to_server(connection)
            self._pool.max_idle = IDLE_S / (self._pool.max_size + 1)
            connection.execute(_SET_REQUIRED_SETTINGS)
        else:  # A session's settings would pass to the pooler's other clients.
            self._allows_spare = False
            self._pool.max_lifetime = math.inf  # A replacement would queue behind the connections of jobs.
            connection.has_required_settings = False
        if prepare and is_direct:
            # A plan that is prepared while a table is small would keep scanning it as it grows.
            connection.execute("SET enable_seqscan = off")
            # Otherwise the server plans each execution again at first, and for a long time after a table grows.
            if connection.can_pipeline:
                connection.execute("SET plan_cache_mode = force_generic_plan")
                connection.has_generic_plans = True
        elif prepare is True and not self._logged_pooler:
            self._logged_pooler = True
            logger.info(
                "Prepared statements are disabled because a connection pooler was detected. If it supports "
                'them (PgBouncer 1.22 or later), set the storage option "prepare" to "always" to reduce '
                "query planning time."
            )

    def _fit_to_server(self, connection: BoundedConnection) -> None:
        size, share = self._options.size, self._options.share
        if share and size > 1 and (limits := read_limits(connection)):
            size = min(size, max(1, share(min(limit.capacity for limit in limits))))
            self._pool.resize(self._options.min_size, size)
        self._allows_spare = size == 1 < self._options.size


class _Loan:
    """A context manager that lends a connection. It is a class because a generator is slower."""

    __slots__ = ("_connection", "_session")

    def __init__(self, session: PoolSession) -> None:
        self._session = session

    def __enter__(self) -> BoundedConnection:
        self._connection = self._session._take()
        return self._connection

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._session._give_back(self._connection, error)


def _check_socket(connection: BoundedConnection) -> None:
    """Raise an error if the server or a firewall closed the idle connection. This needs no round trip."""
    connection.pgconn.consume_input()
    connection.pgconn.consume_input()  # The first read may return only the server's final error message.
