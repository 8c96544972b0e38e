"""Create, migrate and check the ``belay_*`` tables (§1, §3)."""

import re
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Any, Final, TypeAlias

import psycopg

from django_belay.contract.admission import Partition
from django_belay.exceptions import ContractTooNew, SchemaError, SchemaMissing, SchemaTooOld, Unavailable
from django_belay.storage.postgres import tags as tag_indexes
from django_belay.storage.postgres.connect import ConnectionSource, connect, is_pooled
from django_belay.storage.postgres.partition import index_name, index_script
from django_belay.storage.postgres.session import Session
from django_belay.storage.postgres.timeouts import (
    execute_through_pooler,
    find_timeouts,
    is_in_transaction,
    without_timeouts,
)

CONTRACT_MAJOR: Final = 1
MINIMUM_VERSION: Final = 3

NO_PARTITIONS: Final[Mapping[str, Partition]] = {}

LOCK_NAME: Final = "belay_x_migrate"
LOCK_TIMEOUT_S: Final = 600.0
LOCK_POLL_S: Final = 0.2
#: How long a migration waits for a pooler to provide a second server connection.
SECOND_CONNECTION_S: Final = 10.0

Connection: TypeAlias = psycopg.Connection[Any]

_INDEX_TABLE: Final = re.compile(r"^CREATE (?:UNIQUE )?INDEX \S+\s+ON (\w+) ", re.MULTILINE)

_MIGRATE_HINT = "Run 'manage.py belay_migrate' (or 'migrate') on this database."


@dataclass(slots=True, kw_only=True, frozen=True)
class MigrationStep:
    """One migration step. ``index`` is the name of the index that ``script`` creates, if any."""

    title: str
    script: str
    index: str | None = None
    is_invalid: bool = False


def check(session: Session) -> None:
    """Check that this version supports the database's schema (§1).

    Raises:
        SchemaMissing: The tables do not exist.
        SchemaTooOld: The schema is older than ``MINIMUM_VERSION`` or lacks the ``belay_x_*`` objects.
        ContractTooNew: The schema uses a newer major version of the wire contract.
    """
    [(has_meta, has_local, database)] = session.run("find_schema")
    if not has_meta:
        raise SchemaMissing(f"Database {database!r} has no belay_* tables. {_MIGRATE_HINT}")
    [(version, major)] = session.run("read_meta")
    _check_contract_major(database, major)
    if version is None or version < MINIMUM_VERSION:
        raise SchemaTooOld(
            f"Database {database!r} has schema version {version or 0}, but version {MINIMUM_VERSION} or "
            f"later is required. {_MIGRATE_HINT}"
        )
    if not has_local:
        raise SchemaTooOld(
            f"Database {database!r} has schema version {version} but is missing belay_x_* tables or indexes. "
            "Run 'manage.py belay_migrate' on this database. Running 'migrate' again will not create them."
        )


def _check_contract_major(database: str, major: int) -> None:
    if major > CONTRACT_MAJOR:
        raise ContractTooNew(
            f"Database {database!r} uses wire contract version {major}, but this release supports only "
            f"version {CONTRACT_MAJOR}. Upgrade django-belay."
        )


def migrate(
    connection: Connection,
    *,
    plan: bool = False,
    partitions: Mapping[str, Partition] = NO_PARTITIONS,
    tags: Sequence[str] = (),
    source: ConnectionSource | None = None,
) -> list[str]:
    """Bring the schema up to date without changing any jobs, and return the titles of the steps applied.

    This is idempotent, also works on tables created by another SDK, and runs under a database-wide lock.
    Indexes on non-empty tables are built concurrently, which is not possible inside a transaction.
    The server's timeouts do not apply, because such a build waits for every older transaction.

    Args:
        plan: Return the pending steps without applying them.
        partitions: The queues that need a partition index (see :mod:`.partition`).
        tags: The names of tags, each of which has an index.
        source: How to open the other connections that are needed behind a pooler. Defaults to the
            parameters of ``connection``.

    Raises:
        ContractTooNew: The schema uses a newer major version of the wire contract. Nothing was changed.
        Unavailable: Another migration held the lock for ten minutes.
    """
    steps = pending(connection, partitions, tags)
    if plan or not steps:
        return [step.title for step in steps]
    source = source or {**connection.info.get_parameters(), "password": connection.info.password}
    with _migration_lock(connection, source):
        steps = pending(connection, partitions, tags)
        for step in steps:
            _apply(connection, step, source)
    return [step.title for step in steps]


def ddl(
    connection: Connection, partitions: Mapping[str, Partition] = NO_PARTITIONS, tags: Sequence[str] = ()
) -> list[str]:
    """Return the scripts that :func:`migrate` runs on an empty database, each terminated by a semicolon."""
    scripts = [*_load_scripts("wire").values(), *_load_scripts("local").values()]
    scripts += [index_script(queue, partition, connection) for queue, partition in partitions.items()]
    scripts += [tag_indexes.index_script(tag, connection) for tag in tags]
    return [script.rstrip().removesuffix(";") + ";" for script in scripts]


def pending(
    connection: Connection, partitions: Mapping[str, Partition] = NO_PARTITIONS, tags: Sequence[str] = ()
) -> list[MigrationStep]:
    """Return the unapplied migration steps in order, without changing the database."""
    steps = [*_pending_wire(connection), *_pending_local(connection)]
    for queue, partition in partitions.items():
        script = index_script(queue, partition, connection)
        steps += _pending_index(
            connection, index_name(queue, partition), script, f" (keys of queue {queue!r})"
        )
    for tag in tags:
        script = tag_indexes.index_script(tag, connection)
        steps += _pending_index(connection, tag_indexes.index_name(tag), script, f" (tag {tag!r})")
    return steps


def _pending_wire(connection: Connection) -> list[MigrationStep]:
    version = _read_version(connection)
    scripts = _load_scripts("wire")
    steps = [
        MigrationStep(title=f"wire migration {int(name[:4])} ({name[5:]})", script=text)
        for name, text in scripts.items()
        if name != "0000_meta" and int(name[:4]) > (version or 0)
    ]
    if version is None:
        steps.insert(0, MigrationStep(title="table belay_meta", script=scripts["0000_meta"]))
    return steps


def _read_version(connection: Connection) -> int | None:
    """Return the schema version, or ``None`` if ``belay_meta`` does not exist."""
    if not _exists(connection, "belay_meta"):
        return None
    version, major, database = _fetch_one(
        connection,
        "SELECT COALESCE(max(m.version), 0), COALESCE(max((to_jsonb(m) ->> 'contract_major')::int), 1), "
        "current_database()::text FROM belay_meta AS m",
    )
    _check_contract_major(database, major)
    return int(version)


def _pending_local(connection: Connection) -> list[MigrationStep]:
    steps: list[MigrationStep] = []
    for name, text in _load_scripts("local").items():
        if name == "tables":
            missing = [table for table in LOCAL_TABLES if not _exists(connection, table)]
            if missing:
                steps.append(MigrationStep(title=f"own tables {', '.join(missing)}", script=text))
        elif name.startswith("table_"):
            if not _exists(connection, table := name.removeprefix("table_")):
                steps.append(MigrationStep(title=f"own table {table}", script=text))
        elif name.startswith("storage_"):
            if not _has_options(connection, table := name.removeprefix("storage_"), text):
                steps.append(MigrationStep(title=f"storage parameters of {table}", script=text))
        else:
            steps += _pending_index(connection, name, text)
    return steps


LOCAL_TABLES: Final = (
    "belay_x_nodes", "belay_x_cron_slots", "belay_x_waiters", "belay_x_queues", "belay_x_queue_pauses",
    "belay_x_crons",
)  # fmt: skip


def _pending_index(connection: Connection, name: str, text: str, note: str = "") -> list[MigrationStep]:
    query = (
        "SELECT (SELECT indisvalid FROM pg_catalog.pg_index WHERE indexrelid = to_regclass(%(name)s::text))"
    )
    (is_valid,) = _fetch_one(connection, query, name=name)
    if is_valid:
        return []
    is_invalid = is_valid is not None
    title = f"own index {name}{note}{' (invalid: again)' if is_invalid else ''}"
    return [MigrationStep(title=title, script=text, index=name, is_invalid=is_invalid)]


def _has_options(connection: Connection, table: str, text: str) -> bool:
    query = "SELECT (SELECT reloptions FROM pg_catalog.pg_class WHERE oid = to_regclass(%(name)s::text))"
    (options,) = _fetch_one(connection, query, name=table)
    inside = text[text.index("(", text.index("SET")) + 1 : text.rindex(")")]
    wanted = {"".join(option.split()) for option in inside.split(",")}
    return wanted <= set(options or ())


def _apply(connection: Connection, step: MigrationStep, source: ConnectionSource) -> None:
    if step.index is not None and _needs_concurrent_build(connection, step):
        _build_concurrently(connection, step, source)
        return
    with (
        nullcontext() if is_in_transaction(connection) else connection.transaction(),
        without_timeouts(connection),
    ):
        if step.is_invalid:
            connection.execute(f"DROP INDEX {step.index}", prepare=False)
        connection.execute(step.script, prepare=False)


def _needs_concurrent_build(connection: Connection, step: MigrationStep) -> bool:
    """Return whether a plain build would block writers, because it reads rows or first drops an index."""
    table = _INDEX_TABLE.search(step.script)[1]  # type: ignore[index]
    (has_rows,) = _fetch_one(connection, f"SELECT EXISTS (SELECT FROM {table})")  # noqa: S608 - a packaged name
    if not is_in_transaction(connection):
        return bool(has_rows) or step.is_invalid
    if has_rows:
        raise SchemaError(
            f"Cannot build index {step.index} inside a transaction because {table} is not empty. "
            "Run 'manage.py belay_migrate'."
        )
    return False


def _build_concurrently(connection: Connection, step: MigrationStep, source: ConnectionSource) -> None:
    has_pooler = is_pooled(connection)

    def execute(statement: str) -> None:
        if has_pooler and (timeouts := find_timeouts(connection)):
            execute_through_pooler(source, statement, timeouts)
            return
        with nullcontext() if has_pooler else without_timeouts(connection):
            connection.execute(statement, prepare=False)

    drop = f"DROP INDEX CONCURRENTLY IF EXISTS {step.index}"
    if step.is_invalid:
        execute(drop)
    try:
        execute(step.script.replace(" INDEX ", " INDEX CONCURRENTLY ", 1))
    except psycopg.Error:
        with suppress(psycopg.Error):  # The next migration then replaces the invalid index.
            execute(drop)
        raise


@contextmanager
def _migration_lock(connection: Connection, source: ConnectionSource) -> Iterator[None]:
    """Hold the migration lock.

    A pooler would pass a session lock on to another client. Behind a pooler, an idle transaction on a second
    connection holds the lock instead. An idle transaction holds no snapshot.

    Poll for the lock instead of blocking. A blocked statement holds a snapshot and a concurrent index build
    waits for all snapshots, so the two would deadlock.
    """
    if is_in_transaction(connection):
        with without_timeouts(connection):
            _fetch_one(
                connection,
                "SELECT pg_advisory_xact_lock(hashtextextended(%(name)s::text, 0))",
                name=LOCK_NAME,
            )
        yield
        return
    if is_pooled(connection):
        with closing(connect(source, application_name="belay-migrate")) as holder:
            holder.autocommit = False
            _wait_for_lock(holder, "pg_try_advisory_xact_lock")
            with without_timeouts(holder):
                _fetch_one(holder, "SELECT 1")  # Release the snapshot that a bound statement keeps.
                # If the holder has the pool's only server connection, it has to give the lock up.
                (timer := threading.Timer(SECOND_CONNECTION_S, holder.close)).start()
                try:
                    _fetch_one(connection, "SELECT 1")
                finally:
                    timer.cancel()
                    timer.join()
                yield
            if not holder.closed:
                holder.rollback()
        return
    _wait_for_lock(connection, "pg_try_advisory_lock")
    try:
        yield
    finally:
        if not connection.closed:
            _fetch_one(
                connection, "SELECT pg_advisory_unlock(hashtextextended(%(name)s::text, 0))", name=LOCK_NAME
            )


def _wait_for_lock(connection: Connection, function: str) -> None:
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    # Avoid parameters, because a bound statement keeps its snapshot until the next statement or the commit.
    query = f"SELECT {function}(hashtextextended('{LOCK_NAME}', 0))"
    while not _fetch_one(connection, query)[0]:
        if time.monotonic() > deadline:
            raise Unavailable(
                f"Another migration has held the advisory lock {LOCK_NAME!r} for {LOCK_TIMEOUT_S / 60:.0f} "
                "minutes. Wait for it to finish or stop it, then try again."
            )
        connection.rollback()  # Behind a pooler, the running migration may need this server connection.
        time.sleep(LOCK_POLL_S)


def _exists(connection: Connection, relation: str) -> bool:
    (exists,) = _fetch_one(connection, "SELECT to_regclass(%(name)s::text) IS NOT NULL", name=relation)
    return bool(exists)


def _fetch_one(connection: Connection, query: str, **params: object) -> tuple[Any, ...]:
    row: tuple[Any, ...] | None = connection.execute(query, params or None, prepare=False).fetchone()
    assert row is not None
    return row


@cache
def _load_scripts(folder: str) -> dict[str, str]:
    """Return a folder's SQL scripts by name, in execution order: ``tables`` first, then alphabetically."""
    root = files("django_belay.storage.postgres").joinpath("schema", folder)
    scripts = (entry for entry in root.iterdir() if entry.name.endswith(".sql"))
    named = {entry.name.removesuffix(".sql"): entry for entry in scripts}
    ordered = sorted(named, key=lambda name: (name != "tables", name))
    return {name: named[name].read_text(encoding="utf-8") for name in ordered}
