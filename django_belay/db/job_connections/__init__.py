"""The Django database connections that job code uses in a worker process.

``binding`` ties each connection to the attempt that uses it, and ``postgres`` resets and reuses them between jobs.
``budget`` is the gate at which jobs wait for one. ``pool`` measures the server's ``room`` for threads, and ``headroom``
for isolated jobs, whose processes send it ``reports``. Behind a pooler, ``transactions`` and ``admission`` keep a server
connection free for the storage. ``django_pool`` sizes Django's own pool, and ``keepalives`` detects a dropped connection.
``cache_clients`` reuses the connections of Django's caches.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from typing import Any

from django.core.cache import caches
from django.db import DEFAULT_DB_ALIAS, Error, connections

from django_belay import conf
from django_belay._compat.django import clear_query_log, list_connections, watch_new_connections
from django_belay.db.job_connections.aliases import have_same_options, have_same_target
from django_belay.db.job_connections.binding import Binding
from django_belay.db.job_connections.budget import IDLE_S, ConnectionBudget
from django_belay.db.job_connections.django_pool import (
    configure_pools,
    get_max_size,
    has_stated_size,
    pause_pools,
)
from django_belay.db.job_connections.reports import Reports
from django_belay.engine.run import Run

#: An isolated job has one connection for the ORM and one for its steps. An extension's task has only the first.
CONNECTIONS_PER_PROCESS = 2
_COUNT_PARAMS = {"application_name": "belay-count", "connect_timeout": 5, "tcp_user_timeout": 5000}


class JobConnections:
    """Manages the connections that Django creates from now on in this process.

    Only job threads share a budget. Nothing would return the connection of any other thread, such as one
    that a job starts, so those stay open, and are replaced only once they no longer work.

    Attributes:
        on_wait: Called when a job has begun to wait for a connection.
    """

    def __init__(self, *, processes: int, logs_budget: bool) -> None:
        # Reading the settings can create the thread's connection, so _bind(), which runs meanwhile, must not read them.
        self._config = conf.get()
        self._processes = processes
        self._position = 0
        self._logs_budget = logs_budget
        self._thread = threading.local()
        self._pools: dict[str, Any] = {}
        self._lock = threading.Lock()
        self.reports = Reports()
        self.on_wait: Callable[[], None] = lambda: None
        watch_new_connections(self._bind)
        for connection in connections.all(initialized_only=True):
            connection.close()
            self._bind(connection)

    def set_position(self, position: int) -> None:
        """Tell this process its index among those of its worker, before it runs any job."""
        self._position = position

    def before_job(self) -> None:
        """Mark the calling thread as a job thread, and close its obsolete connections."""
        self._thread.runs_jobs = True
        if getattr(self._thread, "may_be_connected", True):
            self.after_job()
        self._thread.may_be_connected = True

    def after_job(self) -> None:
        """Release the calling thread's connections, as Django does at the end of a request."""
        self._thread.may_be_connected, is_connected = True, False  # Closing may raise.
        for connection in list_connections():
            clear_query_log(connection)
            if binding := getattr(connection, "_belay_binding", None):
                binding.report_open_transaction()
            if connection.in_atomic_block:
                # Closing rolls back, but Django would keep this object in its atomic block.
                del connections[connection.alias]
                connection.close()
            elif binding:
                binding.release()
            else:
                connection.close_if_unusable_or_obsolete()
            is_connected = is_connected or connection.connection is not None
        self._thread.may_be_connected = is_connected

    def measure_budget(self) -> None:
        """Connect to the default database, which logs its budget. If that fails, the first job does it."""
        connection = connections[DEFAULT_DB_ALIAS]
        if connection.vendor == "postgresql":
            self.before_job()
            with suppress(Error):
                connection.ensure_connection()
            self.after_job()

    @contextmanager
    def reserve_for_process(self, run: Run, timeout_s: float) -> Iterator[bool]:
        """Count an isolated job against the default database's budget. Yield false if there is no room."""
        if DEFAULT_DB_ALIAS not in self._pools and connections[DEFAULT_DB_ALIAS].vendor != "postgresql":
            yield True
            return
        with self._get_gate().reserve(_count_connections(run), run, timeout_s) as granted:
            yield granted

    def get_process_limit(self, run: Run) -> float:
        """Return how many jobs like ``run`` its queue has room for, including those that are running."""
        return self._get_gate().get_limit(_count_connections(run), run)

    def _get_gate(self) -> ConnectionBudget:
        """Return the default database's budget, ready to admit isolated jobs."""
        pool = self._pools[DEFAULT_DB_ALIAS]
        budget: ConnectionBudget = pool.budget
        with self._lock:
            if budget.headroom is None:
                from django_belay.db.job_connections.headroom import Headroom  # It needs libpq.

                budget.headroom = Headroom(
                    pool,
                    self.reports,
                    partial(_connect_to_count, self._config, DEFAULT_DB_ALIAS),
                    processes=self._processes,
                    is_first_process=self._position == 0,
                )
        return budget

    def _is_job_thread(self) -> bool:
        return hasattr(self._thread, "runs_jobs")

    def _bind(self, connection: Any) -> Any:
        if connection.vendor != "postgresql":
            connection._belay_binding = Binding(connection, self._is_job_thread)
            return connection
        # A project without PostgreSQL may have no libpq.
        from django_belay.db.job_connections.pool import Pool
        from django_belay.db.job_connections.postgres import PostgresBinding

        alias = connection.alias
        holds_jobs = _holds_jobs(self._config, alias)
        pool = self._pools.get(alias) or self._pools.setdefault(
            alias,
            Pool(
                self._budget(alias),
                expects_writes=holds_jobs and have_same_options(alias, self._config.postgres.database),
                lend=_borrow if holds_jobs else None,
                connect_to_count=None if holds_jobs else partial(_connect_to_count, self._config, alias),
                has_stated_size=has_stated_size(connections.settings[alias]),
            ),
        )
        connection._belay_binding = PostgresBinding(
            connection, pool, self._is_job_thread, holds_jobs=holds_jobs
        )
        return connection

    def _budget(self, alias: str) -> ConnectionBudget:
        servers = {
            name: (entry["ENGINE"], entry["HOST"], entry["PORT"])
            for name, entry in connections.settings.items()
        }
        budget = ConnectionBudget(
            alias,
            shares=self._processes * list(servers.values()).count(servers[alias]),
            configured=self._config.job_connections,
            pool_size=get_max_size(connections.settings[alias]),
            logs=self._logs_budget,
        )
        budget.on_wait = lambda: self.on_wait()  # The first budgets are created before it is set.
        return budget


def _count_connections(run: Run) -> int:
    return 1 if run.definition.extension else CONNECTIONS_PER_PROCESS


def _borrow() -> AbstractContextManager[Any]:
    from django_belay.db.postgres import get_storage_session

    return get_storage_session().borrow()


def _connect_to_count(config: conf.Settings, alias: str) -> AbstractContextManager[Any]:
    """Borrow a connection of the storage if the limits of ``alias`` apply to it, or else open one."""
    from django_belay.db.connect import open_connection

    if _holds_jobs(config, alias):
        return _borrow()
    return closing(open_connection(alias, _COUNT_PARAMS))


def _holds_jobs(config: conf.Settings, alias: str) -> bool:
    """Return whether ``alias`` connects as the storage does, and so shares its pool in a pooler."""
    return config.backend == conf.POSTGRES and have_same_target(alias, config.postgres.database)


def close_before_fork() -> None:
    """Close the connections that importing the project opened, so that no two processes share a socket."""
    caches.close_all()
    connections.close_all()
    pause_pools()


def prepare_to_work() -> None:
    """Let Django's pools in a worker process keep one connection, so that its jobs can run on a full server."""
    configure_pools({"min_size": 1, "max_idle": IDLE_S}, overrides=False)


def prepare_to_fork() -> None:
    """Prepare to fork processes that run one job at a time, and therefore open connections on demand."""
    close_before_fork()
    configure_pools({"min_size": 0}, overrides=True)
