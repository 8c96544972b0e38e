"""Follows a job's transactions behind a pooler, and lends one to the storage if the pool has no other room."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from django_belay import conf
from django_belay.db.job_connections.admission import Admission
from django_belay.engine.context.outage import retry_during_outage
from django_belay.engine.run import Run, active_run
from django_belay.exceptions import StorageError
from django_belay.storage.base.lending import job_transaction
from django_belay.storage.postgres.rows import register_adapters
from django_belay.storage.postgres.session import Params, Rows, Transaction, atomically
from django_belay.storage.postgres.statements import statement

_WRITE = re.compile(r"\b(INSERT|UPDATE|DELETE)\b")
_admission = Admission()


@dataclass(slots=True)
class _Write:
    name: str
    params: Params | None
    rows: Rows
    savepoint: int


class JobTransactions:
    """Wraps the methods of one ``DatabaseWrapper`` instance that begin and end its transactions.

    While a transaction has the pool's only server connection, the job's storage calls run in it. Events,
    steps, costs and child jobs must survive a rollback, so their statements are repeated after one.
    """

    def __init__(self, connection: Any, is_pooled: Callable[[], bool]) -> None:
        self._connection = connection
        self._is_pooled = is_pooled
        self._run: Run | None = None
        self._has_room = threading.Event()
        self._writes: list[_Write] = []
        self._lock = threading.RLock()  # Any thread or task of the job can call the storage.
        # Django calls the second method for each query of an existing cursor.
        for name in ("create_cursor", "validate_no_broken_transaction"):
            setattr(connection, name, partial(self._begin, getattr(connection, name)))
        for name, handler in (
            ("_commit", self._commit),
            ("_rollback", self._roll_back),
            ("_close", self._roll_back),
            ("_savepoint_rollback", self._roll_back_to),
        ):
            setattr(connection, name, partial(self._handle, handler, getattr(connection, name)))

    def is_open(self) -> bool:
        return self._run is not None

    def is_lent(self) -> bool:
        return self.is_open() and (bool(self._writes) or not self._has_room.is_set())

    def run(self, name: str, params: Params | None = None) -> Rows:
        with self._lock:
            if self.is_open():
                return self._run_in_transaction(name, params)
        return _admission.session.run(name, params)

    def _run_in_transaction(self, name: str, params: Params | None) -> Rows:
        try:
            cursor = psycopg.Cursor(self._connection.connection)
            register_adapters(cursor)
            cursor.execute(statement(name), params, prepare=False)
        except psycopg.Error as error:
            raise StorageError(
                "The connection pooler has no second server connection, and the job's own transaction cannot "
                f"be used instead ({type(error).__name__}). Make this call outside the atomic() block, or "
                "give the pooler at least two server connections."
            ) from error
        rows = [] if cursor.rownumber is None else cursor.fetchall()
        if _WRITE.search(statement(name)):
            self._writes.append(_Write(name, params, rows, self._connection.savepoint_state))
        return rows

    def _begin(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        raw = self._connection.connection
        is_due = raw and not raw.autocommit and raw.pgconn.transaction_status == TransactionStatus.IDLE
        if is_due and self._is_pooled() and (run := active_run()):
            self._end()
            # A job that holds a server connection does not wait for a second one: two such jobs could deadlock.
            if not ((outer := job_transaction.get()) and outer.is_open()):
                self._admit(raw, run)
        return original(*args, **kwargs)

    def _admit(self, raw: psycopg.Connection[Any], run: Run) -> None:
        with run.uninterrupted(), run.timeout_paused(), self._connection.wrap_database_errors:
            try:
                self._has_room = _admission.begin(raw, run)
            except (
                psycopg.ProgrammingError
            ):  # With session pooling, a job can change its role or search path.
                raw.rollback()
                return
            self._run = run
            job_transaction.set(self)

    def _handle(self, handler: Callable[..., None], original: Callable[..., None], *args: str) -> None:
        if (run := self._run) is None or run._is_forked():
            original(*args)
            return
        with run.uninterrupted(), self._lock:
            handler(original, *args)

    def _commit(self, original: Callable[[], None]) -> None:
        if self._connection.connection.pgconn.transaction_status == TransactionStatus.INERROR:
            self._roll_back(original)  # COMMIT rolls back a failed transaction.
        else:
            original()
            self._end()

    def _roll_back(self, original: Callable[[], None]) -> None:
        run, writes = self._run, self._end()
        try:
            original()
        finally:
            if run and writes:
                repeat = partial(atomically, _admission.session, partial(_repeat, writes))
                retry_during_outage(run, repeat, timeout_s=conf.get().ack_retry)

    def _roll_back_to(self, original: Callable[[str], None], savepoint_id: str) -> None:
        original(savepoint_id)
        number = int(savepoint_id.rpartition("x")[2]) if self._writes else 0  # Django's "s<thread>_x<number>"
        undone = [write for write in self._writes if write.savepoint >= number]
        del self._writes[len(self._writes) - len(undone) :]
        _repeat(undone, self)

    def _end(self) -> list[_Write]:
        if self.is_open():
            _admission.ended.set()
        self._run, writes, self._writes = None, self._writes, []
        return writes


def _repeat(writes: Sequence[_Write], transaction: Transaction) -> None:
    for write in writes:
        rows = transaction.run(write.name, write.params)
        if write.name == "insert_jobs":  # The job already knows the IDs of its children.
            ids = {old[0]: new[0] for old, new in zip(write.rows, rows, strict=False) if old[1] and new[1]}
            transaction.run("restore_job_ids", {"old_ids": list(ids), "new_ids": list(ids.values())})
