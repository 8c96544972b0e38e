"""Tells a storage call whether the job that makes it holds one of a pooler's server connections."""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Protocol


class JobTransaction(Protocol):
    """A transaction that job code has opened behind a connection pooler."""

    def is_active(self) -> bool:
        """Return whether it is open, or has writes of the storage that may have been rolled back."""
        ...

    def transaction(self) -> AbstractContextManager[Any]:
        """Return a transaction for a storage call: a new one if the pool has room, or else this one."""
        ...


job_transaction: ContextVar[JobTransaction | None] = ContextVar("belay_job_transaction", default=None)


def find_job_transaction() -> JobTransaction | None:
    """Return the transaction that provides the connections for the calling code's storage calls, if any.

    The calls of other jobs may be blocked until it ends, so the caller must not queue behind them.
    """
    transaction = job_transaction.get()
    return transaction if transaction is not None and transaction.is_active() else None
