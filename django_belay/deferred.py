"""Internal. Operations that are postponed until the current transaction commits.

Django calls a transaction's ``on_commit()`` callbacks in order, and skips the rest when one raises. Ours are:

1. Probes, which note the commit.
2. ``JoiningDeferred`` writes.
3. Other operations, among the project's callbacks in the order of the calls.
   If Django skips one of them, its fallback runs instead.

For example, after ``on_commit(send_mail); first.retry(); second.cancel()``, an error in ``send_mail()`` logs that the
retry was skipped, cancels the second job, and then propagates.
"""

from collections.abc import Callable
from typing import Any, Generic, Self, TypeVar
from weakref import WeakSet

from django.db import connections, transaction

from django_belay._compat.django import (
    get_commit_callbacks_token,
    is_test_block,
    list_commit_callbacks,
    prioritize_last_callback,
    watch_commits,
)
from django_belay.exceptions import ConfigurationError, StillDeferred
from django_belay.utils.log import get_logger

T = TypeVar("T")

logger = get_logger("django_belay.client")

#: The connections that may have a pending cancellation. The callbacks of the others need no search.
_cancelling: WeakSet[Any] = WeakSet()


class Deferred(Generic[T]):
    """The result of an operation that runs after the current transaction commits.

    It never runs if the transaction is rolled back. Unless it is stored in the journal's outbox, it is an
    ``on_commit()`` callback, which is lost if the process dies just after the commit. If an earlier callback
    raises an exception, the operation still runs, unless it would start work. It is then skipped and logged.
    """

    #: Whether the operation was committed to the outbox while the journal owner was unavailable.
    is_delayed = False
    #: The ID of the job that the operation cancels.
    _cancelled_id: int | None = None

    def __init__(self, work: Callable[[], T], description: str, *, starts_work: bool = False) -> None:
        self._work: Callable[[], T] | None = work
        self._description = description
        self._starts_work = starts_work
        self._is_skipped = False
        self._value: T | None = None
        self._error: Exception | None = None
        self._is_done = False

    @classmethod
    def until_commit(
        cls, work: Callable[[], T], *, using: str, description: str, starts_work: bool = False
    ) -> Self:
        """Schedule ``work`` to run when the transaction on the database ``using`` commits."""
        return cls(work, description, starts_work=starts_work).schedule(using)

    @classmethod
    def of(cls, value: T) -> Self:
        """Return the result of an operation that has already run."""
        deferred = cls(lambda: value, "")
        deferred.run()
        return deferred

    def schedule(self, using: str) -> Self:
        connection = connections[using]
        if not connection.in_atomic_block and not connection.get_autocommit():
            raise ConfigurationError(
                f"Cannot defer {self._description} until commit because autocommit is off for the database "
                f"{using!r}. Use transaction.atomic(using={using!r}) instead of turning autocommit off."
            )
        transaction.on_commit(self.run, using=using)
        self._protect(connection)
        return self

    def _protect(self, connection: Any) -> None:
        """Prepare for an error in one of the project's callbacks."""
        watch_commits(connection, _run_fallbacks)

    def _fall_back(self) -> None:
        if not self._starts_work:
            self.run()
            return
        self._is_skipped = True
        logger.error(
            "Skipped %s because an earlier on_commit() callback raised an exception. The transaction has "
            "committed, so repeat the operation if it is still needed.",
            self._description,
        )

    @property
    def is_done(self) -> bool:
        """Whether the operation has run, successfully or not."""
        return self._is_done

    def get(self) -> T:
        """Return the operation's result, or raise the exception that it raised.

        Raises:
            StillDeferred: The transaction has not committed yet or was rolled back, or the operation was skipped.
            Unavailable: The operation is in the outbox, and no journal owner took it within ten seconds.
        """
        if self._is_skipped:
            raise StillDeferred(
                f"Skipped {self._description} because an earlier on_commit() callback raised an exception."
            )
        if not self._is_done:
            raise StillDeferred(
                f"The result of {self._description} is not available because the transaction has not "
                "committed yet or was rolled back."
            )
        if self._error is not None:
            raise self._error
        return self._value  # type: ignore[return-value]

    def replace(self, work: Callable[[], T]) -> None:
        """Replace the operation, unless it has already started."""
        if self._work is not None:
            self._work = work

    def run(self) -> None:
        """Run the operation, unless it has already started."""
        # A TestCase never commits, so any storage access runs pending operations. Clear the operation
        # first, because it accesses the storage itself.
        work, self._work = self._work, None
        if work is None:
            return
        try:
            self._value = work()
        except Exception as error:
            # The transaction has already committed, and raising would skip the remaining callbacks.
            self._error = error
            logger.exception("Error while %s after the transaction committed.", self._description)
        self._is_done = True

    def __repr__(self) -> str:
        awaited = "the journal" if self.is_delayed else "commit"
        state = "failed" if self._error else "done" if self._is_done else f"waiting for {awaited}"
        return f"<Deferred {self._description}: {'skipped' if self._is_skipped else state}>"


class DeferredOperation(Deferred[T]):
    """An operation that its caller did not ask to defer, so it also takes effect in a ``TestCase``."""

    @property
    def is_running(self) -> bool:
        return self._work is None and not self._is_done


class JoiningDeferred(DeferredOperation[T]):
    """A deferred journal write that the PostgreSQL backend would make inside the transaction.

    It runs before the project's ``on_commit()`` callbacks, because they may expect the write to be visible
    and because Django skips the remaining callbacks when one fails.
    """

    #: The IDs of the jobs that the write inserts.
    job_ids: frozenset[int] = frozenset()
    workflow_id: str | None = None

    def _protect(self, connection: Any) -> None:
        if _can_reorder(connection):
            prioritize_last_callback(connection, has_priority)


class EngineCallback:
    """An ``on_commit()`` callback that has a fallback in case an earlier one raises."""

    def __init__(
        self, connection: Any, callback: Callable[[], object], fallback: Callable[[], object]
    ) -> None:
        self._callback, self._fall_back = callback, fallback
        connection.on_commit(self)
        watch_commits(connection, _run_fallbacks)

    def __call__(self) -> None:
        self._callback()


def _run_fallbacks(failed: object, skipped: list[Callable[[], object]]) -> None:
    if is_probe(failed):  # A probe raises if the transaction has not committed after all.
        return
    for callback in skipped:
        owner = getattr(callback, "__self__", callback)
        if isinstance(owner, Deferred | EngineCallback):
            try:
                owner._fall_back()
            except Exception:  # It must not replace the project's exception.
                logger.exception("Error in an operation after the transaction committed.")


def _can_reorder(connection: Any) -> bool:
    # captureOnCommitCallbacks() tracks callbacks by position, so keep their order in a TestCase.
    return bool(connection.in_atomic_block) and not is_test_block(connection, 0)


class Probe:
    """A commit callback that runs before the project's callbacks, so that their errors cannot skip it."""

    def __init__(self, callback: Callable[[], object]) -> None:
        self._callback = callback

    def __call__(self) -> None:
        self._callback()


class CommitProbe(Probe):
    """A probe that shows how the open block ends."""

    def __init__(self, connection: Any, callback: Callable[[], object]) -> None:
        super().__init__(callback)
        self._connection = connection
        self.is_committed = False
        connection.on_commit(self)
        prioritize_last_callback(connection, is_probe)
        self._token = get_commit_callbacks_token(connection)

    def __call__(self) -> None:
        self.is_committed = True
        self._callback()

    def is_rolled_back(self) -> bool:
        if self.is_committed or self._token is get_commit_callbacks_token(self._connection):
            return False
        return self not in list_commit_callbacks(self._connection)


def is_probe(callback: object) -> bool:
    return isinstance(callback, Probe)


def always_runs(callback: object) -> bool:
    """Return whether a callback is an operation that runs even if an earlier callback raises."""
    owner = getattr(callback, "__self__", None)
    return isinstance(owner, Deferred) and not owner._starts_work


def has_priority(callback: object) -> bool:
    return is_probe(callback) or _is_joining(callback)


def list_pending_writes(connection: Any, *, outside: str | None = "") -> list[JoiningDeferred[Any]]:
    """Return the writes that wait for the commit, in order, except those inside the savepoint ``outside``."""
    callbacks: list[Any] = list_commit_callbacks(connection, outside=outside)
    return [item.__self__ for item in callbacks if _is_joining(item) and not item.__self__.is_done]


def list_pending_operations(connection: Any, *, outside: str | None = "") -> list[DeferredOperation[Any]]:
    """Like ``list_pending_writes()``, but include the actions that wait for the commit on both backends."""
    owners = (getattr(item, "__self__", None) for item in list_commit_callbacks(connection, outside=outside))
    return [owner for owner in owners if isinstance(owner, DeferredOperation) and not owner.is_done]


def note_cancellation(connection: Any, operation: Deferred[Any], job_id: int) -> None:
    """Note that an operation cancels a job once the connection's transaction has committed."""
    operation._cancelled_id = job_id
    _cancelling.add(connection)


def list_pending_cancellations(connection: Any) -> tuple[int, ...]:
    """Return the IDs of the jobs that are cancelled once the connection's transaction has committed."""
    if connection not in _cancelling:
        return ()
    job_ids = tuple(filter(None, (one._cancelled_id for one in list_pending_operations(connection))))
    if not job_ids:
        _cancelling.discard(connection)
    return job_ids


def _is_joining(callback: object) -> bool:
    return isinstance(getattr(callback, "__self__", None), JoiningDeferred)
