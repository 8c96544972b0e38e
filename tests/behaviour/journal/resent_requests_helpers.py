"""Helpers that ``test_resent_requests.py`` shares with other test modules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django_belay.contract.job import JSON, Lease
from django_belay.storage.journal.rpc.dispatcher import Dispatcher, Request
from django_belay.storage.journal.rpc.operations import OPERATIONS
from django_belay.storage.journal.store.store import JournalStore

CLIENT = "c" * 32


class ReplaceableOwner:
    """A journal owner that handles one client's requests and can be replaced between them."""

    def __init__(self, own: Callable[[], JournalStore]) -> None:
        self._own = own
        self.store = own()
        self._dispatcher = Dispatcher(self.store)

    def take_over(self, leases: list[Lease]) -> None:
        """Replace the owner and register the client's leases with the new one."""
        self.store.close()
        self.store = self._own()
        self.store.adopt_leases(leases)
        self._dispatcher = Dispatcher(self.store)

    def send(self, number: int, name: str, *args: Any, is_resent: bool = False, **kwargs: Any) -> bytes:
        """Dispatch a request and return the response frame."""
        operation = OPERATIONS[name]
        arguments = operation.decode_call(operation.encode_call(args, kwargs))
        return self._dispatcher.dispatch(CLIENT, Request(number, operation, arguments, is_resent))


def snapshot(store: JournalStore) -> tuple[JSON, ...]:
    """Return the store's contents, except stored responses and lease deadlines, which a new owner resets."""
    stored = {job_id: dict(store.memory.find(job_id) or {}) for job_id in store.memory.list_ids()}
    rows = {job_id: {**row, "lease_until": None} for job_id, row in stored.items()}
    tables = {name: dict(store.memory.table(name)) for name in ("steps", "events", "signals", "rate")}
    return rows, tables, store.list_queues(), store.list_crons()
