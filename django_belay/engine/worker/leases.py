"""Track a worker process's leases from before a job's code starts until its ack is written."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from typing import Protocol

from django_belay.contract.job import Lease, LeaseKey


class Publisher(Protocol):
    """Reports a worker process's leases to the supervisor, which renews them."""

    def held(self, leased_by: str, entries: Sequence[tuple[int, int, float | None]]) -> None:
        """Report the leases of one claim round as ``(job id, attempt, seconds to renew for)``."""
        ...

    def done(self, leases: Sequence[Lease]) -> None: ...

    def late(self, leases: Sequence[Lease]) -> None: ...


class LeaseTracker:
    """The leases that a worker process currently holds."""

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher
        self._lock = threading.Lock()
        self._held: dict[LeaseKey, Lease] = {}

    def hold(self, leased_by: str, leases: Iterable[tuple[Lease, float | None]]) -> None:
        """Track and publish newly claimed leases, each with the seconds for which it may be renewed."""
        entries = []
        with self._lock:
            for lease, renew_for_s in leases:
                self._held[lease.key] = lease
                entries.append((lease.job_id, lease.attempt, renew_for_s))
        self._publisher.held(leased_by, entries)

    def release(self, leases: Sequence[Lease]) -> None:
        """Stop tracking and renewing these leases."""
        with self._lock:
            for lease in leases:
                self._held.pop(lease.key, None)
        self._publisher.done(leases)

    def delay(self, leases: Sequence[Lease]) -> None:
        """Report leases whose acks are delayed, so that they are renewed only for the ack retry period."""
        if leases:
            self._publisher.late(leases)

    def all(self) -> list[Lease]:
        with self._lock:
            return list(self._held.values())

    def __len__(self) -> int:
        return len(self._held)
