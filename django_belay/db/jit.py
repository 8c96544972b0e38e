"""Keeps PostgreSQL's JIT compiler away from queries on a Django connection, without changing the caller's settings.

The statements that set ``jit`` bypass Django's cursor, so they don't affect query counts.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import psycopg
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.pq import TransactionStatus

from django_belay._compat.django import list_execute_wrappers, temporary_execute_wrapper
from django_belay._compat.psycopg import interruptible
from django_belay.storage.postgres.statements import statement

_turned_off: set[BaseDatabaseWrapper] = set()


@contextmanager
def without_jit(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Turn the compiler off for each query of a ``belay_*`` table in a block.

    This is the innermost execute wrapper, so a transaction that another wrapper begins comes first.
    """
    if connection in _turned_off or _execute in list_execute_wrappers(connection):
        yield
        return
    with temporary_execute_wrapper(connection, _execute):
        yield


@contextmanager
def keep_jit_off(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Turn the compiler off once for all queries in a block, if the caller's transaction has begun."""
    if connection.connection.pgconn.transaction_status != TransactionStatus.INTRANS:
        yield
        return
    _turned_off.add(connection)
    try:
        with turn_jit_off(connection.connection):
            yield
    finally:
        _turned_off.discard(connection)


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    if not isinstance(sql, str) or "belay_" not in sql:
        return execute(sql, params, many, context)
    connection = context["connection"]
    connection.validate_no_broken_transaction()
    # A pipeline rejects a server-side cursor, and a statement that another wrapper may have prepended.
    is_plain = len(list_execute_wrappers(connection)) == 1 and not getattr(context["cursor"], "name", None)
    can_pipeline = is_plain and psycopg.capabilities.has_pipeline()
    with connection.wrap_database_errors, turn_jit_off(connection.connection, pipelined=can_pipeline):
        return execute(sql, params, many, context)


@contextmanager
def turn_jit_off(raw: psycopg.Connection[Any], *, pipelined: bool = False) -> Iterator[None]:
    """Run a block with the compiler off. The setting is local to a transaction, so begin one if necessary.

    If ``pipelined``, this adds no round trip, but results are available only after the block.
    """
    begins = raw.autocommit and raw.pgconn.transaction_status == TransactionStatus.IDLE
    try:
        with interruptible(raw, pipelined=pipelined):
            if begins:
                raw.execute("BEGIN", prepare=False)
            raw.execute(statement("turn_jit_off"), prepare=False)
            yield
            raw.execute("COMMIT" if begins else statement("restore_jit"), prepare=False)
    except BaseException:
        with suppress(psycopg.Error):  # In a failed transaction, the caller's rollback restores the setting.
            if begins:
                raw.rollback()
            elif raw.pgconn.transaction_status == TransactionStatus.INTRANS:
                raw.execute(statement("restore_jit"), prepare=False)
        raise
