"""The base class of the journal's storage operations, and the decorators that run them in transactions."""

from collections.abc import Callable
from copy import copy
from datetime import UTC, datetime
from functools import wraps
from typing import Any, Concatenate, Final, Self

from django_belay.storage.journal.files.journal import Journal

from . import responses
from .capacity import Capacity
from .lines import advance_changed
from .memory import Memory
from .notify import Notifier
from .restored import follow_marked_jobs
from .transaction import Transaction

_NEVER: Final = datetime.min.replace(tzinfo=UTC)


class Operations:
    """Runs functions in transactions, under the journal's lock."""

    journal: Journal
    memory: Memory
    capacity: Capacity
    notifier: Notifier
    #: The client request that is being executed, if it is not safe to repeat. Only the RPC server sets this.
    call: responses.Call | None = None
    _is_served = False
    #: The transaction that every operation joins, in a view from ``_join()``.
    _outer: Transaction | None = None
    _written: tuple[int, int] | None = None

    @property
    def _is_resent(self) -> bool:
        """Whether a previous owner may already have applied the current request."""
        return self.call is not None and self.call.is_resent

    def _join(self, txn: Transaction) -> Self:
        """Return a view whose operations are part of ``txn``. The caller checks the size limits."""
        view = copy(self)
        view._outer, view._written = txn, None
        view.capacity = Capacity(self.memory, max_state_bytes=None, max_history_bytes=None)
        return view

    def _write[T](self, name: str, now: datetime, operation: Callable[[Transaction], T]) -> T:
        result = self._apply(name, now, operation)
        self._wait()
        return result

    def _apply[T](
        self, name: str, now: datetime, operation: Callable[[Transaction], T], *, part: int = 1
    ) -> T:
        """Run a transaction and store its result for the current request, or reuse it if that was resent.

        Args:
            part: The transaction's number within the request. It must be the same if the request is resent.
        """
        call = self.call
        if call is None:
            return self._transact(name, now, operation)
        if call.is_resent:
            with self.journal.lock:
                row = self.memory.table(responses.TABLE).get(call.key(part))
            if row is not None and row["request"] == call.request:
                stored: T = responses.unpack(row["answer"])
                return stored

        def run_and_store(txn: Transaction) -> T:
            result = operation(txn)
            txn.client, txn.request = call.client, call.request
            txn.response = (call.key(part), responses.build_row(call.request, result, at=txn.now_ms))
            return result

        return self._transact(name, now, run_and_store)

    def _transact[T](self, name: str, now: datetime, operation: Callable[[Transaction], T]) -> T:
        """Run ``operation`` in a transaction and commit it. Call :meth:`_wait` before using the result."""
        if self._outer is not None:
            return operation(self._outer)
        with self.journal.lock_for_write():
            txn = Transaction(self.memory, name, now)
            try:
                result = operation(txn)
                self._advance_lines(txn)  # A continuation has taken its turn by now.
                follow_marked_jobs(txn)
                written = self.memory.commit(txn)
            except BaseException:
                self.memory.indexes.requeue(txn.taken)
                raise
            if written:
                self._written = written, self.journal.generation
        if txn.queues_due or txn.finished:
            self.notifier.publish(queues=txn.queues_due, finished=txn.finished)
        return result

    def _advance_lines(self, txn: Transaction) -> None:
        advance_changed(txn)

    def _wait(self) -> None:
        """Wait until all writes are durable, including other threads' writes that the caller has read."""
        if self._written is not None and not self._is_served:
            self.journal.wait(*self._written)


def locked[S: "Operations", **P, T](
    method: Callable[Concatenate[S, Transaction, P], T],
) -> Callable[Concatenate[S, P], T]:
    """Run a method under the journal's lock, and pass it a transaction that is never committed."""

    @wraps(method)
    def run(self: S, /, *args: Any, **kwargs: Any) -> T:
        with self.journal.lock:
            return method(self, Transaction(self.memory, "read", kwargs.get("now", _NEVER)), *args, **kwargs)

    return run


def atomic[S: Operations, **P, T](
    name: str,
) -> Callable[[Callable[Concatenate[S, Transaction, P], T]], Callable[Concatenate[S, P], T]]:
    """Pass a method a transaction, commit it as the operation ``name``, and wait until it is durable.

    The transaction's time is the method's ``now`` argument, or the system time if it has none.
    """

    def decorate(method: Callable[Concatenate[S, Transaction, P], T]) -> Callable[Concatenate[S, P], T]:
        @wraps(method)
        def run(self: S, /, *args: Any, **kwargs: Any) -> T:
            now = kwargs.get("now") or datetime.now(UTC)
            return self._write(name, now, lambda txn: method(self, txn, *args, **kwargs))

        return run

    return decorate
