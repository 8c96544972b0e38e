"""Tells a storage call whether the job that makes it holds a pooler's only server connection."""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Protocol


class JobTransaction(Protocol):
    """A transaction that job code has opened behind a connection pooler."""

    def is_open(self) -> bool: ...

    def is_lent(self) -> bool:
        """Return whether the job's storage calls must use it, because it has the only server connection."""
        ...

    def run(self, name: str, params: Mapping[str, Any] | None = None) -> list[tuple[Any, ...]]: ...


job_transaction: ContextVar[JobTransaction | None] = ContextVar("belay_job_transaction", default=None)


def find_lent_transaction() -> JobTransaction | None:
    """Return the transaction that replaces the worker's connections for the calling code, if any.

    The calls of other jobs are blocked until it ends, so the caller must not queue behind them.
    """
    transaction = job_transaction.get()
    return transaction if transaction is not None and transaction.is_lent() else None
