"""Give a job that runs inside a test's transaction the autocommit mode that it has in a worker.

Django manages the job's transactions as usual, but a savepoint takes the place of the last commit: a commit
moves the savepoint forward, and a rollback returns to it.
"""

import re
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from inspect import currentframe
from threading import RLock
from traceback import walk_stack
from typing import Any

from django.db import IntegrityError, OperationalError, connections

from django_belay._compat.autocommit import allow_locks_in_autocommit, hide_transaction, reset_to_autocommit
from django_belay._compat.django import has_open_block, keep_execute_wrapper, remove_execute_wrapper
from django_belay.db import CallersTransaction
from django_belay.engine.run import active_run
from django_belay.routers import index_alias
from django_belay.storage.postgres.statements import statement

_SAVEPOINT = "belay_job"
_TRANSACTION_COMMAND = re.compile(
    r"""\s*(
        (?P<begin>BEGIN|START\s+TRANSACTION)\b[\w\s,]*
        | ((?P<commit>COMMIT|END) | (?P<rollback>ROLLBACK|ABORT))(\s+WORK|\s+TRANSACTION)?
        | SET\s+TRANSACTION\s+ISOLATION\s+LEVEL\b[\w\s,]*
    )[\s;]*""",
    re.IGNORECASE | re.VERBOSE,
)


@contextmanager
def emulate_autocommit() -> Iterator[Callable[[], None]]:
    """Hide the open transactions of this thread. Yield a function that rolls back those that a job left open."""
    emulated = [
        _Savepoints(connection)
        for connection in connections.all(initialized_only=True)
        if has_open_block(connection)
        and connection.alias != index_alias()
        and not CallersTransaction(connection.alias).has_failed()
    ]

    def end_transactions() -> None:
        for savepoints in emulated:
            savepoints.end_transaction()

    with ExitStack() as stack:
        for savepoints in emulated:
            stack.enter_context(savepoints.replace_transactions())
        yield end_transactions


class _Savepoints:
    """Begins, commits and rolls back the transactions of one connection with a savepoint."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._lock = RLock()  # The steps of a thread pool are recorded through this connection.
        self._create = connection.ops.savepoint_create_sql(_SAVEPOINT)
        # Where a savepoint cannot be released, a new one replaces the old one of the same name.
        can_release = connection.features.can_release_savepoints
        self._release = [connection.ops.savepoint_commit_sql(_SAVEPOINT)] if can_release else []
        self._checks_constraints = True
        self._has_sql_transaction = self._is_executing = False

    @contextmanager
    def replace_transactions(self) -> Iterator[None]:
        connection = self._connection
        self._run(self._create)
        try:
            self.commit()
        except IntegrityError:  # The test's own rows would fail every statement of the job.
            self._checks_constraints = False
            self._undo()
        with hide_transaction(connection, self), allow_locks_in_autocommit(connection, _warn_about_lock):
            keep_execute_wrapper(connection, self._execute)
            try:
                yield
            finally:
                remove_execute_wrapper(connection, self._execute)
                self.end_transaction()
                self._run(*self._release)

    def end_transaction(self) -> None:
        self.rollback()
        reset_to_autocommit(self._connection)

    def begin(self) -> None:
        if self._is_aborted():  # COPY bypasses execute wrappers.
            self._undo()
        self._run(*self._release, self._create)

    def commit(self) -> None:
        if not self._is_aborted():
            self._check_constraints()
        self.begin()
        self._has_sql_transaction = False

    def rollback(self) -> None:
        if self._is_in_transaction() or self._is_aborted():
            self._undo()
        self._has_sql_transaction = False

    def _undo(self) -> None:
        self._run(self._connection.ops.savepoint_rollback_sql(_SAVEPOINT))

    def _is_in_transaction(self) -> bool:
        return self._has_sql_transaction or not self._connection.autocommit

    def _execute(self, execute: Callable[..., Any], sql: Any, *arguments: Any) -> Any:
        """Run a statement outside ``atomic()`` in a transaction of its own.

        The savepoint moves at the next statement, because SQLite cannot release it until the rows are fetched.
        Until then, further statements share the transaction, as they do in a worker.
        """
        with _deferring_timeouts(), self._lock:
            if isinstance(sql, str) and (command := _TRANSACTION_COMMAND.fullmatch(sql)):
                return self._emulate(command)
            if self._is_in_transaction() or self._is_executing:  # Other wrappers may run queries.
                return execute(sql, *arguments)
            needs_undo = self._try_to_begin()
            self._is_executing = True
            try:
                result = execute(sql, *arguments)
                needs_undo = True
                if not (self._connection.vendor == "sqlite" and sql.startswith("SELECT")):  # It cannot write.
                    self._check_constraints()
            except BaseException:
                if needs_undo:  # SQLite has undone a failed statement, and keeps the others.
                    self._undo()
                raise
            finally:
                self._is_executing = False
            return result

    def _try_to_begin(self) -> bool:
        """Move the savepoint, or return false if a write on SQLite still has rows to return."""
        try:
            self.begin()
        except OperationalError as error:
            if getattr(error.__cause__, "sqlite_errorname", None) == "SQLITE_BUSY":
                return False
            raise
        return True

    def _emulate(self, command: re.Match[str]) -> None:
        """Stand in for SQL that would end the test's transaction. The isolation level cannot change."""
        if command["commit"]:
            try:
                self.commit()
            except IntegrityError:
                self.rollback()
                raise
        elif command["rollback"]:
            self.rollback()
        elif command["begin"] and not self._is_in_transaction():
            self.begin()
            self._has_sql_transaction = True

    def _check_constraints(self) -> None:
        """Raise ``IntegrityError`` if a commit would, as for a missing row that a foreign key refers to."""
        vendor, raw = self._connection.vendor, self._connection.connection
        if not self._checks_constraints:
            return
        if vendor == "postgresql":
            self._run(statement("check_constraints"))
        elif vendor == "sqlite":
            from django_belay.testing import _sqlite  # Python can be built without SQLite.

            if _sqlite.violates_foreign_key(raw):
                raise IntegrityError("FOREIGN KEY constraint failed")

    def _is_aborted(self) -> bool:
        vendor, raw = self._connection.vendor, self._connection.connection
        return bool(vendor == "postgresql" and raw.info.transaction_status.name == "INERROR")

    def _run(self, *statements: str) -> None:
        """Run statements without logging them, so that a test counts the queries that a worker would make."""
        connection = self._connection
        with (
            _deferring_timeouts(),
            self._lock,
            connection.wrap_database_errors,
            closing(connection.create_cursor()) as cursor,
        ):
            for sql in statements:
                cursor.execute(sql)


@contextmanager
def _deferring_timeouts() -> Iterator[None]:
    """Let a statement finish before a step times out. The test could not replace an interrupted connection."""
    run = active_run()
    steps = [step for step in run.list_timed_steps() if not step.is_interrupted] if run else []
    with run.uninterrupted() if run else nullcontext():
        yield
    for step in steps:
        if step.pending is not None:
            step.interrupt(step.pending)


def _warn_about_lock() -> None:
    """Warn at the line that evaluated the queryset."""
    packages = (
        frame.f_globals.get("__name__", "").partition(".")[0] for frame, _ in walk_stack(currentframe())
    )
    level = next((n for n, name in enumerate(packages, 1) if name not in ("django", "django_belay")), 1)
    warnings.warn(
        "This job uses select_for_update() outside transaction.atomic(). That works only inside a test's "
        "transaction: in a worker, it raises TransactionManagementError.",
        RuntimeWarning,
        stacklevel=level,
    )
