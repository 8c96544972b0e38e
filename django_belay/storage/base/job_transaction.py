"""The transactions that job code has open, as the engine and the storage backends see them."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, Protocol, TypeAlias

from django_belay.storage.base import Storage

#: Takes a callback for the commit of a thread's ``atomic()`` blocks, and returns a function that tells whether one of
#: them has rolled back.
WatchBlock: TypeAlias = Callable[[Callable[[], None]], Callable[[], bool]]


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


class CallbackRunner(Protocol):
    def begin(self, *, is_robust: bool) -> None:
        """Note that a transaction has callbacks. Its commit then calls ``end()`` after them, or else ``skip()``."""
        ...

    def end(self) -> None: ...

    def call(self, callback: Callable[[], object], *, is_robust: bool) -> None:
        """Call a commit callback, and handle its exceptions."""
        ...

    def skip(self) -> None:
        """Note that Django has skipped a callback because an earlier one raised."""
        ...


class WatchedCallbacks(Protocol):
    """The commit callbacks that a step adds to a transaction."""

    def run_with(self, runner: CallbackRunner) -> None:
        """Have the commit pass those added so far to ``runner``, unless an inner step's runner has them."""
        ...


class WatchedTransaction(Protocol):
    """A transaction that job code had open on the database ``alias`` when it called a step."""

    alias: str
    callbacks: WatchedCallbacks

    @property
    def storage(self) -> Storage | None:
        """A storage that writes in the transaction, if its database has the jobs or the outbox and it can commit."""
        ...

    def get_recorder(self, outside: Storage, after: str) -> Storage | None:
        """Return ``storage``, or a stand-in, for recording a step after one that ``outside`` has just stored."""
        ...

    def has_changed(self) -> bool | None:
        """Return whether a rollback would undo some of the step's work, or ``None`` if it cannot be followed."""
        ...

    def set_rollback(self) -> None: ...

    def on_commit(self, callback: Callable[[], None]) -> Callable[[], bool]:
        """Register a callback, and return a function that tells any thread whether a rollback discarded it."""
        ...
