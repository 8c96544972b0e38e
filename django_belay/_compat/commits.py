"""A hook before a commit, which Django lacks."""

from collections.abc import Callable
from typing import Any

from django_belay._compat.django import Callback, list_commit_callbacks


def watch_before_commit(connection: Any, callback: Callable[[list[Callback]], None]) -> None:
    """From now on, pass the pending ``on_commit()`` callbacks to ``callback`` just before each commit.

    If it raises an exception, the transaction is rolled back.
    """

    def commit() -> None:
        if connection.run_on_commit and not connection.in_atomic_block:
            try:
                callback(list_commit_callbacks(connection))
            except BaseException:
                connection.rollback()
                raise
        type(connection).commit(connection)

    vars(connection).setdefault("commit", commit)
