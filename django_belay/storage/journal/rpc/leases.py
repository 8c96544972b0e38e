"""Track this process's leases, so that they can be sent to a new journal owner after a takeover."""

from __future__ import annotations

from collections.abc import Iterable

from django_belay.contract.job import Job, Lease


class HeldLeases:
    """The leases of claimed jobs, each kept until the job is acked or the lease is lost.

    Thread-safe because each dictionary operation is atomic. A lock could be left held after a fork.
    """

    def __init__(self) -> None:
        self._leases: dict[tuple[int, int, str], Lease] = {}

    def add(self, jobs: Iterable[Job]) -> None:
        for lease in map(Lease.from_job, jobs):
            self._leases[lease.job_id, lease.attempt, lease.leased_by] = lease

    def drop(self, leases: Iterable[Lease]) -> None:
        """Remove these leases, keeping any newer lease on the same job."""
        for lease in leases:
            self._leases.pop((lease.job_id, lease.attempt, lease.leased_by), None)

    def all(self) -> list[Lease]:
        return list(self._leases.values())
