"""Apply deferred operations inside a ``TestCase``, whose transaction never commits.

The end of the outermost ``atomic()`` block that the code under test opens counts as the commit. Django has no
hook for that, so an execute wrapper watches for the release of the block's savepoint. A block without a savepoint
is noticed at the next statement. A rollback discards the operations, like any other ``on_commit()`` callback.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import connections

from django_belay import db
from django_belay._compat.django import (
    find_callers_savepoint,
    is_test_block,
    keep_execute_wrapper,
    list_test_blocks,
    remove_execute_wrapper,
)
from django_belay.deferred import Deferred, list_pending_operations


class WithheldResult[T](Deferred[list[T]]):
    """Reveals the result of a write that has been made, once the caller's outermost block has ended.

    It is not an ``on_commit()`` callback, so ``captureOnCommitCallbacks()`` doesn't count it. It holds only data,
    because Django copies the attributes that ``setUpTestData()`` sets.
    """

    def __init__(self, shown: list[T], results: list[T], description: str, alias: str) -> None:
        super().__init__(partial(_reveal, shown, results), description)
        self._alias, self._savepoint = alias, find_callers_savepoint(connections[alias])

    def catch_up(self) -> None:
        if find_callers_savepoint(connections[self._alias]) != self._savepoint:
            self.run()


def _reveal[T](shown: list[T], results: list[T]) -> list[T]:
    shown[:] = results
    return shown


def watch(connection: Any) -> None:
    """If the connection is in a ``TestCase``, apply its deferred operations once their block has ended."""
    if is_test_block(connection, 0):
        keep_execute_wrapper(connection, _apply_around)


def apply_committed(connection: Any, open_storage: Callable[[], object]) -> None:
    """Run the operations of the blocks that have ended, in order, after calling ``open_storage``."""
    savepoint = find_callers_savepoint(connection)
    if savepoint is None:  # The operations of the open block cannot be told from earlier ones.
        return
    if not savepoint and connection.in_atomic_block and connection.get_rollback():
        return  # A block without a savepoint has failed.
    while operations := list_pending_operations(connection, outside=savepoint):
        if any(operation.is_running for operation in operations):
            return  # It is using the storage, and later operations must not overtake it.
        open_storage()  # The temporary journal first saves the writes of setUpTestData().
        for operation in operations:
            operation.run()


def _apply_around(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any) -> Any:
    connection = context["connection"]
    command = sql.partition(" ")[0] if isinstance(sql, str) else ""
    # Django discards the callbacks of a block only after its ROLLBACK, and then releases the savepoint.
    if command not in ("ROLLBACK", "RELEASE"):
        _apply(connection)
    result = execute(sql, params, many, context)
    if command == "RELEASE":
        _apply(connection)
    return result


def _apply(connection: Any) -> None:
    if is_test_block(connection, 0):
        apply_committed(connection, lambda: db.storage_for_client().storage)
        is_needed = bool(list_pending_operations(connection))
    else:
        is_needed = bool(list_test_blocks(connection))  # drain() hides the test's blocks from a job.
    if not is_needed:
        remove_execute_wrapper(connection, _apply_around)
