"""Connects the PostgreSQL backend to Django's database connections.

The client runs its statements through the caller's Django connection, so they join the caller's transaction
and appear in ``assertNumQueries()`` and the query log. Workers use a separate connection pool.
"""

import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache, lru_cache, partial
from inspect import ismethod
from threading import Lock
from typing import Any, Literal
from weakref import WeakKeyDictionary

import psycopg
from django.apps import apps
from django.core.signals import setting_changed
from django.db import Error as DjangoDatabaseError
from django.db import OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.postgresql.base import DatabaseWrapper

from django_belay import conf, db
from django_belay._compat.commits import watch_before_commit
from django_belay._compat.django import has_execute_wrappers, is_test_block, without_execute_wrappers
from django_belay._compat.psycopg import interruptible
from django_belay.contract.job import NewJob
from django_belay.db import InsertCallback, Insertion
from django_belay.db.connect import driver_connection, open_connection, open_dsn
from django_belay.db.jit import keep_jit_off, without_jit
from django_belay.db.testcase_commits import WithheldResult
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import JoiningDeferred
from django_belay.exceptions import ConfigurationError, Contended, SchemaMissing
from django_belay.records.reserved import SUCCESSION_KEY
from django_belay.storage.base import Inserted, Storage
from django_belay.storage.base.writes import Enqueue
from django_belay.storage.postgres import schema
from django_belay.storage.postgres.connect import ConnectionSource, is_pooled
from django_belay.storage.postgres.fork import insert_fork
from django_belay.storage.postgres.pool import PoolOptions, PoolSession
from django_belay.storage.postgres.rollups import PostgresRollups
from django_belay.storage.postgres.rows import register_adapters
from django_belay.storage.postgres.serializable import BlindWriter
from django_belay.storage.postgres.session import (
    Params,
    Rows,
    Session,
    Transaction,
    atomically,
    run_in_order,
    run_with_retries,
    translate_errors,
)
from django_belay.storage.postgres.statements import has_low_estimate, is_unprepared, statement
from django_belay.storage.postgres.store import PostgresStore
from django_belay.utils.masking import mask_secrets

#: A statement is prepared the third time it runs on a connection.
PREPARE_AFTER = 2
#: A connection's statements are planned again once it has inserted this many rows. A plan that was made for a small
#: table keeps scanning it until the next ANALYZE, which cannot see the rows of an open transaction.
REPLAN_AFTER = 1_000
#: The fractions of a server's connections that a worker process and a supervisor may hold for the storage.
POOL_SHARE, SUPERVISOR_SHARE = 1 / 8, 1 / 16
#: Together, the processes of a worker may hold this fraction of the connections beyond ``SMALL_SERVER``.
POOLS_SHARE = 0.6
#: The connections that a small server needs for the site, for jobs and for a second worker during a release.
SMALL_SERVER = 16

_BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED"
_PLACEHOLDER = re.compile(r"%\((\w+)\)s")


class TransactionConflict(Contended, OperationalError):
    """A conflict on a Django connection. Code that retries transactions expects Django's class, caused by psycopg's."""


class _translate_errors(translate_errors):  # noqa: N801
    contended = TransactionConflict


class DjangoSession(CallersTransaction, Transaction):
    """A storage ``Session`` that uses the calling thread's Django connection, and so is thread-safe.

    Args:
        prepare: Whether to prepare repeated statements. ``"always"`` does so even behind a pooler.
    """

    def __init__(self, alias: str, *, prepare: bool | Literal["always"] = False) -> None:
        super().__init__(alias)
        self._prepare = prepare
        self._pooled: WeakKeyDictionary[psycopg.Connection[Any], bool] = WeakKeyDictionary()

    def is_joined(self) -> bool:
        with _storage_errors():  # Django may have to connect first.
            return super().is_joined()

    def is_in_callers_transaction(self) -> bool:
        with _storage_errors():
            return super().is_in_callers_transaction()

    def run(self, name: str, params: Params | None = None) -> Rows:
        return run_with_retries(self, partial(self._run, name, params))

    def _run(self, name: str, params: Params | None) -> Rows:
        connection = self.connection
        try:
            if self._can_prepare(connection):
                return _run_prepared(connection, name, params)
            with connection.cursor() as cursor:
                register_adapters(cursor.cursor)
                if (
                    params is not None
                    and has_execute_wrappers(connection)
                    and isinstance(cursor.cursor, psycopg.ClientCursor)
                ):
                    # Wrappers such as django-pgtrigger's expect positional parameters, like the ORM's.
                    text, names = _positional(name)
                    _execute(cursor, name, [params[key] for key in names], text)
                else:
                    _execute(cursor, name, params)
                return _fetch(cursor)
        except psycopg.Error, DjangoDatabaseError:
            with _storage_errors():
                raise

    def _can_prepare(self, connection: BaseDatabaseWrapper) -> bool:
        """Return whether statements can be prepared on the connection, opening it if so.

        They cannot if a pooler may switch connections between transactions, if Django logs queries with their
        values, or if an execute wrapper may prepend a statement, which server-side binding rejects.
        """
        if not self._prepare or connection.queries_logged:
            return False
        if self._prepare != "always" and connection.settings_dict.get("DISABLE_SERVER_SIDE_CURSORS"):
            return False
        _open(connection)
        if has_execute_wrappers(connection):  # checked last: a connection_created receiver may install one
            return False
        if self._prepare == "always":
            return True
        raw = connection.connection
        pooled = self._pooled.get(raw)
        if pooled is None:
            pooled = self._pooled[raw] = is_pooled(raw)
        return not pooled

    def run_together(self, names: Sequence[str], params: Params) -> list[Rows]:
        if self.is_joined() or not self._can_pipeline():
            return run_in_order(self, names, params)
        return run_with_retries(self, lambda: self._run_pipeline(names, params))

    def _can_pipeline(self) -> bool:
        with _storage_errors():  # Django may have to connect first.
            return self._can_prepare(self.connection) and psycopg.capabilities.has_pipeline()

    def _run_pipeline(self, names: Sequence[str], params: Params) -> list[Rows]:
        """Run a whole transaction in one round trip. Each statement still gets its own snapshot."""
        connection = self.connection
        raw = connection.connection
        threshold, raw.prepare_threshold = raw.prepare_threshold, _threshold(*names)
        try:
            with _storage_errors():
                begin, *cursors = [_binding_cursor(connection) for _ in ("BEGIN", *names)]
                with interruptible(raw, pipelined=True):
                    begin.execute(_BEGIN)
                    if not all(map(has_low_estimate, names)):
                        raw.execute("SET LOCAL jit = off", prepare=False)
                    _discard_old_plans(connection, begin)
                    for cursor, name in zip(cursors, names, strict=True):
                        cursor.execute(statement(name), params)
                    begin.execute("COMMIT")
                # Within the pipeline this would take a round trip of its own.
                results = [cursor.fetchall() for cursor in cursors]
                for name, rows in zip(names, results, strict=True):
                    _count_inserts(connection, name, rows)
                return results
        except BaseException:
            with suppress(psycopg.Error):  # A lost connection rolls back anyway.
                raw.rollback()
            raise
        finally:
            raw.prepare_threshold = threshold

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        is_new = self.would_begin()
        with _storage_errors(), transaction.atomic(using=self.alias, savepoint=False):
            if is_new:
                self._set_read_committed()
            yield self

    def would_begin(self) -> bool:
        """Return whether ``atomic()`` would begin a transaction. In ``drain()``, only the driver can tell."""
        return not self.is_joined() and bool(self.connection.connection.autocommit)

    def _set_read_committed(self) -> None:
        """Set the isolation level. This must be the first query, so skip wrappers and pooler detection."""
        connection = self.connection
        with without_execute_wrappers(connection), _storage_errors(), connection.cursor() as cursor:
            cursor.execute(statement("set_read_committed"))

    def after_commit(self, work: Callable[[], object]) -> None:
        if self.is_commit_immediate():
            work()
        else:
            self.defer(work, "releasing serial jobs")

    def is_commit_immediate(self) -> bool:
        """Return whether there is no commit to wait for. A ``TestCase`` never commits, and ``run_inline()`` doesn't wait."""
        return not self.is_joined() or is_test_block(self.connection, 0) or bool(db.after_insert_hooks)

    def defer[T](self, work: Callable[[], T], description: str) -> JoiningDeferred[T] | None:
        """Call ``work`` after the commit. Without autocommit there is no commit hook, so return ``None``."""
        if not (self.connection.in_atomic_block and self.connection.commit_on_exit):
            return None
        return JoiningDeferred.until_commit(work, using=self.alias, description=description)

    def pause(self, seconds: float) -> None:
        time.sleep(seconds)

    def close(self) -> None:
        """Do nothing, because the connection belongs to the caller."""

    @contextmanager
    def durable(self) -> Iterator[None]:
        """Open an outermost READ COMMITTED transaction, or raise ``ConfigurationError`` if nested."""
        self.reject_atomic_step()
        is_new = self.would_begin()
        with transaction.atomic(using=self.alias, durable=True):
            if is_new:
                self._set_read_committed()
            yield


class _UncountedSession(DjangoSession):
    """A session that bypasses Django's cursor, so the schema check does not affect query counts."""

    def _run(self, name: str, params: Params | None) -> Rows:
        connection = self.connection
        with _storage_errors(), driver_connection(connection).cursor() as cursor:
            register_adapters(cursor)
            cursor.execute(statement(name), params)
            return _fetch(cursor)


def _open(connection: BaseDatabaseWrapper) -> None:
    """Open the connection. If a backend or ``SimpleTestCase`` overrides ``cursor()``, call it as well."""
    if type(connection) is DatabaseWrapper and ismethod(connection.cursor):
        connection.close_if_health_check_failed()
        connection.ensure_connection()
    else:
        driver_connection(connection)


def _run_prepared(connection: BaseDatabaseWrapper, name: str, params: Params | None) -> Rows:
    """Run a statement on the connection's previous cursor, which has already looked up its type adapters."""
    raw = connection.connection
    cursor = connection.__dict__.pop("_belay_cursor", None)
    if cursor is None or cursor.cursor.connection is not raw:
        cursor = _binding_cursor(connection)
    threshold, raw.prepare_threshold = raw.prepare_threshold, _threshold(name)
    try:
        _discard_old_plans(connection, cursor)
        _execute(cursor, name, params)
    finally:
        raw.prepare_threshold = threshold
    rows = _fetch(cursor.cursor)
    _count_inserts(connection, name, rows)
    if len(rows) == 1:  # A cursor keeps its last result in memory, so reuse it only after a small one.
        connection.__dict__["_belay_cursor"] = cursor
    return rows


def _execute(cursor: Any, name: str, params: Any, text: str = "") -> None:
    """Run a statement, or another ``text`` of it, on a Django cursor."""
    text = text or statement(name)
    if has_low_estimate(name):
        cursor.execute(text, params)
    else:
        with without_jit(cursor.db):
            cursor.execute(text, params)


def _count_inserts(connection: BaseDatabaseWrapper, name: str, rows: Rows) -> None:
    if _is_insert(name):  # A statement that inserts many rows returns one for each.
        state = connection.__dict__
        state["_belay_inserts"] = state.get("_belay_inserts", 0) + (len(rows) or 1)


def _discard_old_plans(connection: BaseDatabaseWrapper, cursor: Any) -> None:
    """Make the server plan for the tables' current sizes, if that is due. No setting changes."""
    if connection.__dict__.get("_belay_inserts", 0) >= REPLAN_AFTER:
        cursor.execute("DISCARD PLANS")
        connection.__dict__["_belay_inserts"] = 0


@cache
def _is_insert(name: str) -> bool:
    return "INSERT INTO" in statement(name)


def _binding_cursor(connection: BaseDatabaseWrapper) -> Any:
    """Return a Django cursor with server-side binding, which prepared statements require."""
    cursor: Any = psycopg.Cursor(connection.connection)
    register_adapters(cursor)
    return connection.make_cursor(cursor)


@cache
def _threshold(*names: str) -> int | None:
    return None if any(map(is_unprepared, names)) else PREPARE_AFTER


def _fetch(cursor: Any) -> Rows:
    return [] if cursor.rownumber is None else cursor.fetchall()


@cache
def _positional(name: str) -> tuple[str, list[str]]:
    """Return a statement with ``%s`` placeholders, and the parameter name of each."""
    text = statement(name)
    return _PLACEHOLDER.sub("%s", text), _PLACEHOLDER.findall(text)


@contextmanager
def _storage_errors() -> Iterator[None]:
    """Translate psycopg's errors, including those that Django has wrapped in its own."""
    with _translate_errors():
        try:
            yield
        except DjangoDatabaseError as error:
            if isinstance(error.__cause__, psycopg.Error):
                raise error.__cause__ from None
            raise  # Django's own, such as TransactionManagementError


class DjangoStore(PostgresStore):
    """A PostgreSQL store that runs atomic steps on the Django connection to the same database."""

    def __init__(self, session: Session, *, alias: str, **options: Any) -> None:
        super().__init__(session, **options)
        self._django = DjangoSession(alias)

    @contextmanager
    def atomic_step(self) -> Iterator[Storage]:
        """Yield a store that writes in a new outermost transaction on this thread's Django connection."""
        with self._django.durable():
            yield PostgresStore(self._django, poke=self.poke)


#: The maximum number of rows per INSERT. Larger statements use more memory and are no faster.
CHUNK = 5_000


@dataclass(frozen=True)
class _UncommittedCalls:
    """A commit callback that does nothing but name replacing calls, so that a rollback discards it with them."""

    job_ids: list[int]

    def __call__(self) -> None: ...


def _note_commit(connection: BaseDatabaseWrapper, callbacks: Sequence[object]) -> None:
    if job_ids := [pk for one in callbacks if isinstance(one, _UncommittedCalls) for pk in one.job_ids]:
        with connection.cursor() as cursor:
            _execute(cursor, "note_commit", {"ids": job_ids, "now": conf.clock().now()})


class PostgresClient:
    """The ``ClientStorage`` implementation for PostgreSQL. Its writes join the caller's transaction."""

    outbox = None

    def __init__(self, storage: PostgresStore, session: DjangoSession) -> None:
        self.storage = storage
        self.session = session

    def insert(self, write: Enqueue, *, now: datetime, then: InsertCallback) -> Insertion:
        """Insert the jobs within one transaction. If this method opened it, a retry repeats all of it."""
        jobs, history = write.jobs, write.history
        if history is not None:
            with self._savepoint():
                inserted = insert_fork(self.storage, jobs[0], history, replaces=write.replaces, now=now)
        elif write.workflow_id is not None:
            inserted = self._insert_workflow(write, write.workflow_id, now)
        elif len(jobs) > 1 and any(job.own_kinds for job in jobs):  # KeyConflict must undo the other rows.
            with self._savepoint():
                inserted = self._insert_jobs(jobs, now)
        else:
            inserted = self._insert_jobs(jobs, now)
        if [job for job in jobs if SUCCESSION_KEY in job.meta]:  # A generator would slow each enqueue.
            self._order_by_commit([result.job_id for result in inserted if not result.duplicate])
        if write.is_debounced:
            return self._merge_calls(jobs, inserted, then)
        then(inserted)
        return Insertion(inserted)

    def _insert_workflow(self, write: Enqueue, workflow_id: str, now: datetime) -> list[Inserted]:
        jobs = write.jobs
        insert = partial(
            self.storage.insert_workflow, jobs, workflow_id, now=now, is_unused_id=write.is_unused_id
        )
        if self.session.is_joined():
            with self._savepoint():
                return insert()
        has_keys = any(job.unique_key is not None for job in jobs)
        return atomically(self.session, lambda _: insert()) if has_keys else insert()

    def _insert_jobs(self, jobs: Sequence[NewJob], now: datetime) -> list[Inserted]:
        if len(jobs) <= CHUNK:  # The statement sorts its own rows.
            return self.storage.insert_jobs(jobs, now=now)
        return atomically(self.session, lambda _: self._insert_chunks(jobs, now))

    def _order_by_commit(self, job_ids: list[int]) -> None:
        """Make the commit note its place among others, because the IDs of replacing calls don't show it."""
        connection = self.session.connection
        if connection.in_atomic_block and not self.session.is_commit_immediate():
            connection.on_commit(_UncommittedCalls(job_ids))
            watch_before_commit(connection, partial(_note_commit, connection))

    def _savepoint(self) -> AbstractContextManager[object]:
        """Keep the caller's transaction, if there is one, usable after an insert is rejected."""
        return transaction.atomic(using=self.session.alias) if self.session.is_joined() else nullcontext()

    def _merge_calls(self, jobs: Sequence[NewJob], calls: list[Inserted], then: InsertCallback) -> Insertion:
        """Merge the calls of a debounced job after the commit, so that an open transaction locks no job."""
        results = [replace(call, duplicate=None) for call in calls]

        def merge() -> list[Inserted]:
            results[:] = self.storage.merge_calls(jobs, calls, now=conf.clock().now())
            then(results)
            return results

        description = f"debouncing {jobs[0].kind}"
        if self.session.is_commit_immediate():
            merge()
            if db.after_insert_hooks or not self.session.is_in_callers_transaction():
                return Insertion(results)
            # A TestCase never commits, but the code under test must not get an ID earlier than in production.
            pending = [replace(call, duplicate=None) for call in calls]
            withheld = WithheldResult(pending, results, description, self.session.alias)
            return Insertion(pending, withheld, is_debounced=True)
        if (deferred := self.session.defer(merge, description)) is None:  # The sweeper merges the calls.
            then(calls)
            deferred = JoiningDeferred(merge, description)
        return Insertion(results, deferred, is_debounced=True)

    def _insert_chunks(self, jobs: Sequence[NewJob], now: datetime) -> list[Inserted]:
        """Sort the rows by unique key, so that concurrent callers with the same keys do not deadlock."""
        order = sorted(range(len(jobs)), key=lambda index: jobs[index].unique_key or "")
        results: dict[int, Inserted] = {}
        for start in range(0, len(order), CHUNK):
            chunk = order[start : start + CHUNK]
            inserted = self.storage.insert_jobs([jobs[index] for index in chunk], now=now)
            results.update(zip(chunk, inserted, strict=True))
        return [results[index] for index in range(len(jobs))]

    def is_uncommitted(self, job_id: int) -> bool:
        """Return whether the job's row was written by the current transaction."""
        return self.session.run("is_uncommitted", {"id": job_id}) == [(True,)]

    def is_test_only(self, job_id: int) -> bool:
        """Return whether the job's row was written in a ``TestCase`` transaction, which never commits."""
        return self.session.is_in_tests_transaction() and self.is_uncommitted(job_id)


_checked_databases: set[tuple[str, str, str]] = set()
_schema_check_lock = Lock()


def storage_for_client() -> PostgresClient:
    """Return the client storage, checking the database schema on first use (§1)."""
    client = _client_storage()
    _check_schema_once(client.session.alias)
    return client


@contextmanager
def storage_for_drain() -> Iterator[Storage]:
    from django_belay.db.shared_session import SharedSession

    client = storage_for_client()
    session = client.session
    if session.would_begin():
        with closing(_postgres_store(worker_session())) as storage:
            storage.rotations = client.storage.rotations  # Each drain() continues where the last one stopped.
            yield storage
        return
    session.connection.inc_thread_sharing()
    try:
        storage = _postgres_store(SharedSession(session.connection))
        storage.rotations = client.storage.rotations
        with keep_jit_off(session.connection):
            yield storage
    finally:
        session.connection.dec_thread_sharing()


def rollup_store(storage: PostgresStore) -> PostgresRollups:
    return PostgresRollups(storage.session)


_storage_session: PoolSession


def get_storage_session() -> PoolSession:
    """Return the session of the storage that this worker process opened last."""
    return _storage_session


def storage_for_worker(**options: Any) -> Storage:
    """Open a pooled storage that the caller must close. The ``pool_size`` setting takes precedence."""
    global _storage_session
    _storage_session = worker_session(**options)
    return _postgres_store(_storage_session, coalesce=True)


def storage_for_supervisor() -> closing[Storage]:
    """Open a pooled storage that keeps one connection open, to renew leases on a full server."""
    global _storage_session
    _storage_session = _open_pool(6, 1, "belay-supervisor", lambda allowed: int(allowed * SUPERVISOR_SHARE))
    return closing(_postgres_store(_storage_session, coalesce=True))


def worker_session(
    *, pool_size: int = 4, min_size: int = 0, processes: int = 1, application_name: str = "belay"
) -> PoolSession:
    """Return a pool that connects as the storage's Django database does, for one of ``processes`` processes."""

    def share(allowed: int) -> int:
        return int(min(allowed * POOL_SHARE, (allowed - SMALL_SERVER) * POOLS_SHARE / processes))

    return _open_pool(pool_size, min_size, application_name, share)


def _open_pool(size: int, min_size: int, application_name: str, share: Callable[[int], int]) -> PoolSession:
    options = conf.get().postgres
    return PoolSession(
        connection_source(options.database),
        PoolOptions(
            size=options.pool_size or size,
            share=None if options.pool_size else share,
            min_size=min_size,
            prepare=options.prepare,
            statement_timeout_s=options.statement_timeout,
            connect_timeout_s=options.connect_timeout,
            application_name=application_name,
        ),
    )


def connection_source(alias: str) -> ConnectionSource:
    """Return a function that opens connections with the settings of the PostgreSQL database ``alias``."""
    postgres_connection(alias)
    return partial(open_connection, alias)


def migrate_schema(connection: BaseDatabaseWrapper, *, plan: bool = False) -> list[str]:
    """Create or update the tables through a Django connection, and return the titles of the steps."""
    return schema.migrate(
        driver_connection(connection),
        plan=plan,
        partitions=conf.get().partitions,
        tags=conf.get().tags,
        source=partial(open_connection, connection.alias),
    )


def postgres_connection(alias: str) -> Any:
    """Return this thread's connection to ``alias``. Raise ``ConfigurationError`` unless it is PostgreSQL."""
    path = 'BELAY["STORAGE"]["OPTIONS"]["database"]'
    if alias not in connections:
        aliases = ", ".join(sorted(connections))
        raise ConfigurationError(mask_secrets(f"{path} is {alias!r}, which is not in DATABASES ({aliases})."))
    connection = connections[alias]
    if connection.vendor != "postgresql":
        raise ConfigurationError(
            f"{path} must refer to a PostgreSQL database, but {alias!r} uses {connection.vendor}. "
            "Use a PostgreSQL database, or set BACKEND to 'django_belay.storage.journal'."
        )
    return connection


@lru_cache(maxsize=1)
def _client_storage() -> PostgresClient:
    options = conf.get().postgres
    postgres_connection(options.database)
    session = DjangoSession(options.database, prepare=options.prepare)
    storage = _postgres_store(session)
    storage.blind = BlindWriter(session, partial(transaction.atomic, using=options.database))
    return PostgresClient(storage, session)


def _clear_caches(*, setting: str, **_: Any) -> None:
    if setting in ("BELAY", "DATABASES"):
        _client_storage.cache_clear()


setting_changed.connect(_clear_caches, dispatch_uid="django_belay.db.postgres")


def _check_schema_once(alias: str) -> None:
    settings: Mapping[str, Any] = connections.settings[alias]
    database = (alias, str(settings.get("HOST")), str(settings.get("NAME")))
    if database in _checked_databases:
        return
    with _schema_check_lock:
        try:
            _postgres_store(_UncountedSession(alias)).check_schema()
        except SchemaMissing as error:
            if apps.is_installed("django_belay"):
                raise
            raise SchemaMissing(f"{error} Add 'django_belay' to INSTALLED_APPS first.") from None
        _checked_databases.add(database)


def _postgres_store(session: Session, *, coalesce: bool = False) -> DjangoStore:
    options = conf.get().postgres
    return DjangoStore(
        session,
        coalesce=coalesce,
        alias=options.database,
        poke=conf.poke_policy(),
        listen_params=listen_source(options),
        listen_allow_pooler=options.listen_dsn is not None,
    )


def listen_source(options: conf.PostgresOptions) -> ConnectionSource | None:
    """Return a function that opens a connection for LISTEN, or ``None`` if ``NOTIFY`` is off (§9.2)."""
    if conf.get().notify == "off":
        return None
    if options.listen_dsn is not None:
        return partial(open_dsn, options.listen_dsn, options.database)
    return connection_source(options.database)
