"""The store variant used by the RPC server, which doesn't wait for the disk and detects resent requests."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, TypeVar

from django_belay.exceptions import StorageError
from django_belay.storage.base import Ack, AckResult, Controlled, NewStep, Stale, StepWritten

from . import acks, responses, steps
from .responses import Call
from .store import JournalStore
from .timestamps import floor_ms
from .transaction import Transaction

#: The maximum number of job IDs that one request may reserve.
MAX_RESERVED_IDS: Final = 100_000

T = TypeVar("T")


class ServedStore(JournalStore):
    """A non-blocking view of a ``JournalStore``, for the server's event loop.

    Methods return before their records are durable. The server holds each response until the journal is
    durable up to the position that :meth:`durable_sequence` returned after the call.
    """

    def __init__(self, store: JournalStore) -> None:
        self.journal = store.journal
        self.notifier = store.notifier
        self.memory = store.memory
        self.capacity = store.capacity
        self._nodes = store._nodes
        self.index_lag = lambda: store.index_lag()  # The indexer may replace store.index_lag later.
        self._call: Call | None = None

    @property
    def _is_resent(self) -> bool:  # type: ignore[override]
        return self._call is not None and self._call.is_resent

    @contextmanager
    def request_scope(self, call: Call) -> Iterator[None]:
        """Store the results of operations in this block under ``call``, or reuse them if it was resent."""
        self._call = call
        try:
            yield
        finally:
            self._call = None

    def prune_responses(self, *, now: datetime) -> None:
        """Delete the stored responses of clients that have been idle for an hour."""

        def prune(txn: Transaction) -> None:
            for key in responses.find_expired_keys(self.memory.table(responses.TABLE), now_ms=floor_ms(now)):
                txn.drop(responses.TABLE, key)

        self._apply("forget_answers", now, prune)

    def _wait(self) -> None:
        """Do nothing, because the server waits for durability before it sends the response."""

    def _apply(self, name: str, now: datetime, operation: Callable[[Transaction], T], *, part: int = 1) -> T:
        call = self._call
        if call is None:
            return super()._apply(name, now, operation)
        key = call.key(part)
        if call.is_resent:
            with self.journal.lock:
                stored = responses.find(self.memory.table(responses.TABLE), key, call.request)
            if stored is not None:
                stored_result: T = stored.result
                return stored_result

        def run_and_store(txn: Transaction) -> T:
            result = operation(txn)
            txn.client, txn.request = call.client, call.request
            txn.response = (key, responses.build_row(call.request, result, at=txn.now_ms))
            return result

        return super()._apply(name, now, run_and_store)

    def _apply_ack(self, txn: Transaction, ack: Ack) -> AckResult:
        """Apply an ack. Report a resent ack as applied, not stale, if the previous owner recorded it."""
        result = super()._apply_ack(txn, ack)
        if isinstance(result, Stale) and self._is_resent:
            return acks.find_applied(txn, ack) or result
        return result

    def reserve_ids(self, count: int, *, now: datetime) -> list[int]:
        """Reserve job IDs. The count is limited because allocation blocks all other clients."""
        if count > MAX_RESERVED_IDS:
            raise StorageError(
                f"Cannot reserve {count:,} job IDs in one request. The limit is {MAX_RESERVED_IDS:,}."
            )
        return super().reserve_ids(count, now=now)

    def request_cancel(
        self, job_id: int, *, reason: str, tree: bool = False, now: datetime
    ) -> list[Controlled]:
        return self._resolve_resent_cancels(super().request_cancel(job_id, reason=reason, tree=tree, now=now))

    def cancel_many(self, job_ids: Sequence[int], *, reason: str, now: datetime) -> list[Controlled]:
        return self._resolve_resent_cancels(super().cancel_many(job_ids, reason=reason, now=now))

    def _resolve_resent_cancels(self, results: list[Controlled]) -> list[Controlled]:
        """Treat already cancelled core jobs as successes in a resent request. No response was stored."""
        if not self._is_resent:
            return results
        return [
            replace(result, reason=None)
            if result.state == "cancelled" and self.memory.is_core(result.job_id)
            else result
            for result in results
        ]

    def put_shared_step(
        self, job_id: int, step: NewStep, ancestor_ids: Sequence[int], *, now: datetime
    ) -> StepWritten:
        def put(txn: Transaction) -> StepWritten:
            # Stored responses omit values.
            return replace(steps.put_step(txn, job_id, step, ancestor_ids), value=None)

        written = self._write("put_step", now, put)
        if written.inserted:
            return replace(written, value=step.value)
        existing: Any = self.find_step(job_id, step.name)
        return replace(written, value=existing.value)
