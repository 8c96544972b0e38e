"""The base class of the journal's storage operations, which runs them in transactions."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, TypeVar

from django_belay.storage.journal.files.journal import Journal

from .capacity import Capacity
from .memory import Memory
from .notify import Notifier
from .transaction import Transaction

T = TypeVar("T")

_NEVER: Final = datetime.min.replace(tzinfo=UTC)


class Operations:
    """Runs functions in transactions, under the journal's lock."""

    journal: Journal
    memory: Memory
    capacity: Capacity
    notifier: Notifier

    def _apply(self, name: str, now: datetime, operation: Callable[[Transaction], T], *, part: int = 1) -> T:
        """Run a transaction that a client may resend. ``ServedStore`` overrides this to detect duplicates.

        Args:
            part: The transaction's number within the request. It must be the same if the request is resent.
        """
        return self._transact(name, now, operation)

    def _transact(self, name: str, now: datetime, operation: Callable[[Transaction], T]) -> T:
        """Run ``operation`` in a transaction and commit it. Call :meth:`_wait` before using the result."""
        with self.journal.lock_for_write():
            txn = Transaction(self.memory, name, now)
            try:
                result = operation(txn)
                written = self.memory.commit(txn)
            except BaseException:
                self.memory.indexes.requeue(txn.taken)
                raise
            if written:
                self._written = written, self.journal.generation
        if txn.queues_due or txn.finished:
            self.notifier.publish(queues=txn.queues_due, finished=txn.finished)
        return result

    _written: tuple[int, int] | None = None

    def _write(self, name: str, now: datetime, operation: Callable[[Transaction], T]) -> T:
        result = self._apply(name, now, operation)
        self._wait()
        return result

    def _wait(self) -> None:
        """Wait until all writes are durable, including other threads' writes that the caller has read."""
        if self._written is not None:
            self.journal.wait(*self._written)

    def _read(self, operation: Callable[[Transaction], T], now: datetime | None = None) -> T:
        with self.journal.lock:
            return operation(Transaction(self.memory, "read", now if now is not None else _NEVER))

    def _admit(self, txn: Transaction, result: T) -> T:
        """Return an insert's result, or raise ``JournalFull`` if its jobs exceed a resource budget."""
        self.capacity.check_inserts(txn)
        return result
