"""A journal store that is reopened before every operation."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Any

from django_belay.contract.job import Job, Lease
from django_belay.storage.base import Claimed, Renewal
from django_belay.storage.journal.store.store import JournalStore

# These operations use state that is not persisted, so they must not reopen the store.
IN_MEMORY_OPERATIONS = frozenset({"heartbeat", "listener", "list_nodes", "prune_nodes", "register_waiter"})


class RecoveringStore:
    """Runs each operation on a new owner that has just loaded the store from disk.

    Like a client that reconnects, it registers its leases with the new owner and renews them.
    """

    def __init__(self, own: Callable[[], JournalStore]) -> None:
        self._own = own
        self._owner = own()
        self._depth = 0
        self._leases: dict[int, tuple[Lease, Any]] = {}

    def close(self) -> None:
        self._owner.close()

    @property
    def owner(self) -> JournalStore:
        """The owner that ran the last operation."""
        return self._owner

    @property
    def capabilities(self) -> Any:
        return self._owner.capabilities

    def pinned_to(self, jobs: Any) -> RecoveringStore:
        return self

    def __getattr__(self, name: str) -> Any:
        if name in IN_MEMORY_OPERATIONS:
            return getattr(self._owner, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            if not self._depth:  # A callback of an operation must not close that operation's owner.
                self._replace_owner()
            self._depth += 1
            try:
                result = getattr(self._owner, name)(*args, **kwargs)
            finally:
                self._depth -= 1
            if name in ("claim", "claim_limited", "ack_and_claim"):
                claimed = result[1] if name == "ack_and_claim" else result
                jobs: list[Job] = claimed.jobs if isinstance(claimed, Claimed) else claimed
                self._leases.update({job.id: (Lease.from_job(job), job.lease_until) for job in jobs})
            if name == "renew_leases":
                self._record_renewal(result, kwargs["until"])
            return result

        return call

    def _replace_owner(self) -> None:
        pruned = self._owner.memory.finished.list_pruned()
        self._owner.close()
        self._owner = self._own()
        self._prune(pruned)
        self._owner.adopt_leases([lease for lease, _ in self._leases.values()])
        for lease, until in self._leases.values():
            self._owner.renew_leases([lease], until=until)

    def _prune(self, pruned: list[int]) -> None:
        """Prune the same jobs again, as a real owner does on startup."""
        memory = self._owner.memory
        for job_id in sorted(pruned):
            job = memory.finished.find(job_id)
            if job is not None:
                memory.prune(job)

    def _record_renewal(self, result: Renewal, until: datetime) -> None:
        for job_id, _ in result.renewed:
            self._leases[job_id] = (self._leases[job_id][0], until)
