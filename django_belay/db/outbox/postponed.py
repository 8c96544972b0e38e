"""Keep a deferred SQLite transaction's changes from committing without its rows of the outbox.

Such a transaction cannot wait for the write lock once it has read. If it is denied the lock, its rows are inserted
after the statement that gets it. If none does, it has changed nothing, and its writes are made when it ends.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.db import DatabaseError, OperationalError

from django_belay._compat.django import keep_execute_wrapper, remove_execute_wrapper
from django_belay.db.outbox import table
from django_belay.deferred import list_pending_writes
from django_belay.storage.base.writes import Entry


@dataclass
class PostponedRow:
    chain: table.Chain
    entry: Entry
    now: datetime
    was_inserted: bool = False

    def is_inserted(self) -> bool:
        """Check that rolling back a savepoint has not removed the row again."""
        with suppress(DatabaseError):
            return self.was_inserted and self.chain.has_key(self.entry.key)
        return True


def watch(connection: Any) -> None:
    """Try to insert the connection's postponed rows after each of its statements, for as long as it has any."""
    keep_execute_wrapper(connection, _insert_after)


def insert_rows(connection: Any) -> None:
    """Insert the connection's postponed rows. Raise ``OperationalError`` if SQLite is still locked."""
    if not remove_execute_wrapper(connection, _insert_after):  # It must not see the following statements.
        return
    rows = [row for write in list_pending_writes(connection) if (row := getattr(write, "postponed", None))]
    try:
        for row in rows:
            if not row.is_inserted():
                row.was_inserted = row.chain.try_add(row.entry, now=row.now, key=row.entry.key)
    finally:
        if rows:
            watch(connection)


def _insert_after(execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
    result = execute(sql, params, many, context)
    # Django discards a savepoint's writes only after the ROLLBACK statement, and then releases the savepoint.
    if not sql.startswith("ROLLBACK"):
        try:
            insert_rows(context["connection"])
        except OperationalError as error:
            if not table.is_locked(error):
                raise
    return result
