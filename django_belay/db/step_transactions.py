"""Watch the transactions that are open around a step, so that it is recorded only if they commit."""

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from django_belay import conf
from django_belay._compat.django import (
    count_commit_callbacks,
    is_test_block,
    list_commit_callbacks,
    list_connections,
)
from django_belay.db import storage_for_client
from django_belay.db.step_callbacks import StepCallbacks
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import CommitProbe, EngineCallback, is_probe
from django_belay.storage.base import Storage
from django_belay.storage.base.job_transaction import WatchBlock, WatchedCallbacks, WatchedTransaction
from django_belay.storage.postgres.statements import statement

# libpq's transaction statuses. A project without PostgreSQL may have no driver to import them from.
_IDLE, _IN_TRANSACTION = 0, 2
# MySQL's counts of the session's statements that can write. Its Handler_write would also count temporary tables.
_COUNT_MYSQL_WRITES = (
    "SHOW SESSION STATUS WHERE Variable_name IN ('Com_insert', 'Com_insert_select', 'Com_update', 'Com_update_multi', "
    "'Com_delete', 'Com_delete_multi', 'Com_replace', 'Com_replace_select', 'Com_load')"
)


def watch_transactions() -> list[WatchedTransaction]:
    """Start to watch the transactions that application code has open in this thread."""
    return [
        _Transaction(connection)
        for connection in list_connections()
        if connection.connection is not None
        and CallersTransaction(connection.alias).is_in_callers_transaction()
    ]


def find_block() -> WatchBlock | None:
    """Return a function that follows the end of this thread's ``atomic()`` blocks, if it is in any."""
    connections = [one for one in list_connections() if one.in_atomic_block and not is_test_block(one, -1)]
    return partial(_watch_block, connections) if connections else None


def _watch_block(connections: list[Any], callback: Callable[[], None]) -> Callable[[], bool]:
    """Implement ``WatchBlock``. With blocks on several databases, the callback waits for all of them."""

    def commit() -> None:
        if all(probe.is_committed for probe in probes):
            callback()

    probes = [CommitProbe(connection, commit) for connection in connections]
    return lambda: any(probe.is_rolled_back() for probe in probes)


def connections_need_reset() -> bool:
    """Return whether one of this thread's connections is in a transaction or is broken."""
    for connection in list_connections():
        if connection.connection is None:
            continue
        if CallersTransaction(connection.alias).is_in_callers_transaction():
            return True
        if connection.errors_occurred and not connection.is_usable():
            return True
    return False


class _Transaction:
    """Asks the database for changes, because a ``SELECT`` can write and ``COPY`` bypasses Django's wrappers."""

    def __init__(self, connection: Any) -> None:
        self.alias: str = connection.alias
        self._connection = connection
        self.callbacks: WatchedCallbacks = StepCallbacks(connection)
        self._callback_count = count_commit_callbacks(connection, is_probe)
        self._keeps_snapshot = False
        _, self._changes = self._count_changes()

    def has_changed(self) -> bool | None:
        connection = self._connection
        if count_commit_callbacks(connection, is_probe) > self._callback_count:
            return True
        has_written, changes = self._count_changes()
        if not has_written or (changes is not None and changes == self._changes):
            return False
        return True if connection.in_atomic_block or self.storage else None

    def _count_changes(self) -> tuple[bool, int | None]:
        """Return whether the transaction may have written, and a counter that moves when it does."""
        connection, raw = self._connection, self._connection.connection
        if connection.vendor not in ("postgresql", "sqlite", "mysql"):
            return True, None  # Repeating a step after a rollback is safer than losing its writes.
        try:
            if raw and connection.vendor == "sqlite":
                return True, raw.total_changes
            if raw and connection.vendor == "mysql":
                with raw.cursor() as cursor:
                    cursor.execute(_COUNT_MYSQL_WRITES)
                    return True, sum(int(count) for _, count in cursor.fetchall())
            if raw and connection.vendor == "postgresql":
                if raw.info.transaction_status == _IDLE:  # A query would begin the transaction early.
                    return False, None
                if raw.info.transaction_status == _IN_TRANSACTION:
                    with raw.cursor() as cursor:
                        cursor.execute(statement("count_changes"))
                        has_written, changes, self._keeps_snapshot = cursor.fetchone()
                        return has_written, changes
        except connection.Database.Error:
            pass
        return True, -1  # The transaction has failed, and cannot change any further.

    @property
    def storage(self) -> Storage | None:
        config, connection = conf.get(), self._connection
        if config.journal and config.journal.transaction_alias == self.alias and connection.in_atomic_block:
            from django_belay.db.outbox.steps import StepRecorder

            recorder: Any = StepRecorder()
            return recorder if not recorder.client.session.has_failed() and recorder.has_outbox() else None
        if config.backend != conf.POSTGRES or config.postgres.database != self.alias:
            return None
        is_doomed = connection.in_atomic_block and connection.get_rollback()
        if is_doomed or connection.connection.info.transaction_status > _IN_TRANSACTION:
            return None
        return storage_for_client().storage

    def get_recorder(self, outside: Storage, after: str) -> Storage | None:
        storage = self.storage
        if storage is None or not self._keeps_snapshot or conf.get().backend != conf.POSTGRES:
            return storage
        from django_belay.db.snapshot_steps import SnapshotRecorder

        client: Any = storage_for_client()
        recorder: Any = SnapshotRecorder(client.session, outside, after, self.on_commit)
        return cast(Storage, recorder)

    def set_rollback(self) -> None:
        if self._connection.in_atomic_block:
            self._connection.set_rollback(True)

    def on_commit(self, callback: Callable[[], None]) -> Callable[[], bool]:
        connection, committed = self._connection, []

        def commit() -> None:
            committed.append(True)
            callback()

        if not connection.in_atomic_block:  # Django reports nothing about a manual transaction.
            return lambda: False
        registered = EngineCallback(connection, commit, commit)
        return lambda: not committed and registered not in list_commit_callbacks(connection)
