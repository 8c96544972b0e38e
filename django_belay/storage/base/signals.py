"""Store signals and wake the jobs waiting for them (§8.1)."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Protocol

from django_belay.contract.job import JSON, Lease, RunStatus, Signal
from django_belay.contract.outcome import Awaiting
from django_belay.storage.base.declarations import read, write


class SignalStorage(Protocol):
    @read()
    def find_signal(
        self, scopes: Sequence[str], name: str, *, newer_than: datetime | None = None
    ) -> Signal | None:
        """Return the named signal from the first of ``scopes`` that contains it."""

    @read()
    def check_waits(
        self, job_ids: Sequence[int], waits: Sequence[Awaiting | None]
    ) -> tuple[Mapping[int, RunStatus], list[int]]:
        """Return the statuses of jobs by ID, and the indices of the waits whose signal exists."""

    @read()
    def list_signals(self, scope: str) -> list[Signal]: ...

    def put_signal(
        self, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> list[int]:
        """Store a signal, wake the jobs waiting for it and return their IDs.

        Raises:
            JobNotFound: ``to_job`` is true and the job is missing or has continued. Nothing was written.
        """

    def write_signal(
        self, scope: str, name: str, payload: JSON, *, to_job: bool = False, now: datetime
    ) -> None:
        """Store a signal in the caller's transaction. Call :meth:`wake_awaiting` after the commit.

        If the caller crashes before that call, the sweeper wakes the waiting jobs. Both also pass the signal on
        if its job has continued before the commit.

        Raises:
            JobNotFound: ``to_job`` is true and the job is missing or has continued. Nothing was written.
        """

    def wake_awaiting(self, scope: str, name: str, *, now: datetime) -> list[int]:
        """Wake the jobs waiting for an already stored signal and return their IDs."""

    @write(repeatable=True)
    def put_state(self, lease: Lease, payload: JSON, *, now: datetime) -> bool:
        """Replace a running job's published value. Do nothing and return false if the lease is lost."""

    @read()
    def get_logs(self, job_ids: Sequence[int], *, wait_s: float | None = None) -> list[JSON]:
        """Return the log of each job, or ``None`` for a job that has none. ``wait_s`` limits a wait for a lock."""

    @write(repeatable=True)
    def put_logs(self, leases: Sequence[Lease], payloads: Sequence[JSON], *, now: datetime) -> list[int]:
        """Replace the logs of running jobs, ignoring lost leases. Skip locked jobs and return their IDs."""

    def clear_signal(self, scope: str, name: str) -> bool:
        """Delete a signal and return whether it existed. A tenant's scope includes its public form."""

    def clear_signal_in_run(
        self,
        lease: Lease,
        scope: str,
        name: str,
        *,
        sent_at: datetime | None = None,
        step: str | None = None,
        now: datetime,
    ) -> bool | None:
        """Delete a signal on behalf of a running job and return whether it was deleted.

        With ``sent_at``, keep a signal that is newer than that.

        With ``step``, record the result under that name in the same transaction, so that a retry after a
        crash cannot delete a newer signal. Do nothing and return ``None`` if the lease is lost or the step
        is already recorded.
        """
