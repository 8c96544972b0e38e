"""Make Django treat a connection that is in a test's transaction as being in autocommit mode."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol
from unittest.mock import patch

from django.db.backends.utils import debug_transaction

from django_belay._compat.django import break_open_block, list_test_blocks


class Transactions(Protocol):
    """Stands in for the transactions of a database driver."""

    def begin(self) -> None: ...

    def commit(self) -> None: ...

    def rollback(self) -> None: ...


@contextmanager
def hide_transaction(connection: Any, substitute: Transactions) -> Iterator[None]:
    """Set aside the connection's atomic blocks, and send its transaction commands to ``substitute``."""
    logged: Any = partial(debug_transaction, connection)  # Also a decorator.
    with patch.multiple(
        connection,
        create=True,
        **_get_autocommit_state(),
        _belay_test_blocks=list_test_blocks(connection),
        _set_autocommit=lambda autocommit: None if autocommit else substitute.begin(),
        _start_transaction_under_autocommit=substitute.begin,
        _commit=logged("COMMIT")(substitute.commit),
        _rollback=logged("ROLLBACK")(substitute.rollback),
        close=lambda: break_open_block(connection),
    ):
        yield


def reset_to_autocommit(connection: Any) -> None:
    """Forget the atomic blocks that were opened inside ``hide_transaction()``."""
    vars(connection).update(_get_autocommit_state())


def _get_autocommit_state() -> dict[str, Any]:
    return {
        "autocommit": True,
        "in_atomic_block": False,
        "atomic_blocks": [],
        "savepoint_ids": [],
        "commit_on_exit": True,
        "needs_rollback": False,
        "run_on_commit": [],
        "run_commit_hooks_on_set_autocommit_on": False,
    }


@contextmanager
def allow_locks_in_autocommit(connection: Any, report: Callable[[], None]) -> Iterator[None]:
    """Call ``report`` where ``select_for_update()`` would raise ``TransactionManagementError``."""
    find_compiler = connection.ops.compiler

    class Compiler(find_compiler("SQLCompiler")):  # type: ignore[misc]
        def as_sql(self, *args: Any, **kwargs: Any) -> Any:
            is_locking = self.query.select_for_update and connection.features.has_select_for_update
            if not (is_locking and connection.autocommit):
                return super().as_sql(*args, **kwargs)
            report()
            with patch.object(connection, "autocommit", False):
                return super().as_sql(*args, **kwargs)

    with patch.object(
        connection.ops, "compiler", lambda name: Compiler if name == "SQLCompiler" else find_compiler(name)
    ):
        yield
