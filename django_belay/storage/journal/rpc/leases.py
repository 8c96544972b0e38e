"""The leases that a process holds, for an owner that takes over while its jobs run."""

from __future__ import annotations

from collections.abc import Iterable

from django_belay.contract.job import Job, Lease


class HeldLeases:
    """From a claim until the run's end was answered, or the lease is lost.

    Safe to use from many threads, and without a lock that a fork could find taken: each line is one step.
    """

    def __init__(self) -> None:
        self._leases: dict[tuple[int, int, str], Lease] = {}

    def add(self, jobs: Iterable[Job]) -> None:
        """Jobs that were claimed."""
        for lease in map(Lease.of, jobs):
            self._leases[lease.job_id, lease.attempt, lease.leased_by] = lease

    def drop(self, leases: Iterable[Lease]) -> None:
        """Leases that are over; a later one of the same job stays."""
        for lease in leases:
            self._leases.pop((lease.job_id, lease.attempt, lease.leased_by), None)

    def all(self) -> list[Lease]:
        """What is held now."""
        return list(self._leases.values())
