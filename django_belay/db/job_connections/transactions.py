"""Tracks a job's transactions behind a pooler. If no other connection is free, storage calls run in them."""

import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from django_belay import conf
from django_belay._compat.django import keep_execute_wrapper, last_savepoint_number
from django_belay.db.jit import turn_jit_off
from django_belay.db.job_connections.admission import Admission
from django_belay.db.postgres import get_storage_session
from django_belay.engine.outage import retry_during_outage
from django_belay.engine.run import Run, active_run
from django_belay.exceptions import StorageError
from django_belay.storage.base.job_transaction import find_job_transaction, job_transaction
from django_belay.storage.postgres.rows import register_adapters
from django_belay.storage.postgres.session import Params, Rows, Transaction, atomically
from django_belay.storage.postgres.statements import has_low_estimate, statement

_WRITE = re.compile(r"\b(INSERT|UPDATE|DELETE)\b")
# Django numbers a connection's savepoints in order.
_ROLLBACK_TO = re.compile(r'ROLLBACK TO SAVEPOINT "s\d+_x(\d+)"')
_admission = Admission()


@dataclass(slots=True)
class Write:
    """A statement of the storage that ran in a job's transaction, and the rows that it returned."""

    name: str
    params: Params | None
    rows: Rows
    savepoint: int = 0


class JobTransactions(Transaction):
    """Tracks the transactions of one Django connection.

    If the pool has no second server connection, the job's storage calls run in its transaction. Events,
    steps, costs and child jobs must survive a rollback, so their statements are repeated after one.
    """

    def __init__(self, connection: Any, is_pooled: Callable[[], bool]) -> None:
        self._connection = connection
        self._is_pooled = is_pooled
        self._run: Run | None = None
        self._has_room: threading.Event | None = None
        self._writes: list[Write] = []
        self._transaction_id = 0
        self._thread_id = threading.get_ident()
        self._lock = threading.RLock()  # Any thread or task of the job can call the storage.

    def _is_open(self) -> bool:
        return self._run is not None and not self._is_idle()

    def is_active(self) -> bool:
        return self._is_open() or bool(self._writes)

    @contextmanager
    def transaction(self) -> Iterator[Transaction]:
        if (
            self._has_room
            and self._has_room.is_set()
            and not self._writes
            and (borrowed := _admission.borrow(self._is_writable))
        ):
            with borrowed[0]:
                yield borrowed[1]
        else:
            self._has_room = None  # Do not wait again in this transaction.
            yield self

    def _is_writable(self) -> bool:
        raw = self._connection.connection
        with suppress(psycopg.Error):
            if raw and raw.pgconn.transaction_status == TransactionStatus.INTRANS:
                return bool(raw.execute("SHOW transaction_read_only", prepare=False).fetchone() == ("off",))
        return False

    def run(self, name: str, params: Params | None = None) -> Rows:
        with self._lock:
            if self._is_open():
                return self._run_in_transaction(name, params)
            self.end()
        return get_storage_session().run(name, params)

    def _run_in_transaction(self, name: str, params: Params | None) -> Rows:
        raw = self._connection.connection
        try:
            if (
                raw.pgconn.transaction_status == TransactionStatus.ACTIVE
                and self._thread_id == threading.get_ident()
            ):
                raise psycopg.OperationalError  # Inside a COPY block, psycopg would wait for its own lock.
            cursor = psycopg.Cursor(raw)
            register_adapters(cursor)
            with nullcontext() if has_low_estimate(name) else turn_jit_off(raw):
                cursor.execute(statement(name), params, prepare=False)
        except psycopg.Error as error:
            raise StorageError(
                "The connection pooler has no second server connection, and the job's own transaction cannot "
                f"be used instead ({type(error).__name__}). Make this call outside the atomic() block, or "
                "give the pooler at least two server connections."
            ) from error
        rows = [] if cursor.rownumber is None else cursor.fetchall()
        if is_write(name):
            if not self._writes:
                [(self._transaction_id,)] = cursor.execute(statement("read_transaction_id"), prepare=False)
            self._writes.append(Write(name, params, rows, last_savepoint_number(self._connection)))
        return rows

    def update(self, *, expects_query: bool) -> None:
        """Notice that a transaction has ended, and admit the one that the next query would begin."""
        if not self._is_pooled() or not self._is_idle():
            return
        keep_execute_wrapper(self._connection, self._execute)
        self.end()
        raw, run = self._connection.connection, active_run()
        # A job that holds a server connection does not wait for a second one: two such jobs could deadlock.
        if not (expects_query and run and raw) or raw.autocommit or find_job_transaction():
            return
        with run.uninterrupted(), run.timeout_paused(), self._connection.wrap_database_errors:
            try:
                self._has_room = _admission.begin(raw, run)
            except psycopg.ProgrammingError:
                raw.rollback()  # With session pooling, a job can change its role or search path.
                return
            self._run = run
            job_transaction.set(self)

    def end(self) -> None:
        """Forget the transaction, which has ended. Unless it was committed, repeat the storage's writes."""
        if (run := self._run) is None or run.is_forked():
            return
        with run.uninterrupted(), self._lock:
            self._run, writes, self._writes = None, self._writes, []
            _admission.ended.set()

            def repeat(transaction: Transaction) -> None:
                if not transaction.run("is_committed", {"id": self._transaction_id})[0][0]:
                    repeat_writes(writes, transaction)

            if writes:
                operation = partial(atomically, get_storage_session(), repeat)
                retry_during_outage(run, operation, timeout_s=conf.get().ack_retry_s)

    def _is_idle(self) -> bool:
        raw = self._connection.connection
        return raw is None or raw.pgconn.transaction_status == TransactionStatus.IDLE

    def _execute(self, execute: Callable[..., Any], sql: Any, *args: Any) -> Any:
        self.update(expects_query=True)
        if not (self._run and self._writes and isinstance(sql, str) and (match := _ROLLBACK_TO.match(sql))):
            return execute(sql, *args)
        with self._run.uninterrupted(), self._lock:
            result = execute(sql, *args)
            undone = [write for write in self._writes if write.savepoint >= int(match[1])]
            del self._writes[len(self._writes) - len(undone) :]
            repeat_writes(undone, self)
        return result


def is_write(name: str) -> bool:
    return bool(_WRITE.search(statement(name)))


def repeat_writes(writes: Sequence[Write], transaction: Transaction) -> None:
    for write in writes:
        rows = transaction.run(write.name, write.params)
        if write.name == "insert_jobs":  # The job already knows the IDs of its children.
            ids = {old[0]: new[0] for old, new in zip(write.rows, rows, strict=False) if old[1] and new[1]}
            transaction.run("restore_job_ids", {"old_ids": list(ids), "new_ids": list(ids.values())})
