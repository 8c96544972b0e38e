"""The sweeper's operations: prune old data and repair missed wake-ups (§8.4, §8.7)."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from typing import Protocol

from django_belay.contract.job import Signal
from django_belay.contract.state import State
from django_belay.records.retention import RetentionPolicy
from django_belay.storage import base
from django_belay.storage.base.declarations import local, read, write


class MaintenanceStorage(Protocol):
    """A ``resettle_*()`` method may leave some of its repairs to the next call."""

    @write(repeatable=True)
    def prune_jobs(
        self, policy: RetentionPolicy, *, state: State | None = None, now: datetime, limit: int = 500
    ) -> int:
        """Delete one batch of finished jobs past their retention period and return the number deleted.

        Their steps, events and ``JOB_SIGNALS`` are deleted too. Keep the jobs for which
        ``records.retention.is_needed()`` is true.

        Args:
            state: Delete only the jobs in this state.
        """

    @write(repeatable=True)
    def dismiss_old_failures(
        self,
        policy: RetentionPolicy,
        *,
        task_kinds: Sequence[str],
        keep: int,
        now: datetime,
        limit: int = 500,
    ) -> Mapping[str, Sequence[int]]:
        """Dismiss one batch of the unresolved failures that have expired, and return their IDs by kind.

        If the failures of a kind have different periods, the longest applies.
        Spare every cleanup job, and the newest ``keep`` of each kind that is not in ``task_kinds``. In the same
        transaction, add the number dismissed of each such kind to its signal in ``DISCARDED_SCOPE``.
        """

    @local
    def get_prune_position(self, state: State) -> datetime | None:
        """Return the expiry time at which this object's last ``prune_jobs()`` stopped short of the end, if known."""

    @write(repeatable=True)
    def prune_signals(self, *, older_than: datetime, limit: int = 500) -> int: ...

    @write(repeatable=True)
    def prune_rate(self, *, older_than: datetime) -> int: ...

    @write(repeatable=True)
    def prune_nodes(self, *, older_than: datetime) -> int: ...

    @read()
    def find_signals(self, scopes: Sequence[str], names: Sequence[str]) -> list[Signal | None]:
        """Return the signal for each pair of a scope and a name."""

    @write(repeatable=True)
    def put_marks(self, scope: str, job_ids: Sequence[int], *, now: datetime) -> None:
        """Store a *mark* for each job that has none: a signal that is named after its ID, and wakes nothing."""

    def clear_marks(self, scope: str, job_ids: Sequence[int]) -> list[int]:
        """Delete the marks of jobs, and return the IDs of those that had one, in the given order."""

    @write(repeatable=True)
    def resettle_parents(self, *, now: datetime) -> int:
        """Wake parents that are still waiting although all their children finished. Return the count."""

    @write(repeatable=True)
    def resettle_signals(self, *, now: datetime) -> int:
        """Wake jobs that are still waiting although their signal exists. Return the count.

        This happens when a wake-up is lost, or when another SDK parks a job on a different scope or signals a job
        that has continued. A backend that never loses one may check only some of the jobs in each call.
        """

    @write(repeatable=True)
    def resettle_workflows(self, *, now: datetime) -> int:
        """Release or cancel held workflow members according to their dependencies. Return the count."""

    @write(repeatable=True)
    def resettle_lines(self, *, now: datetime) -> int:
        """Merge any remaining debounced calls, and release the jobs whose turn it is. Return the count."""


class SharedSweeps(Protocol):
    """A backend that has to search for missed wake-ups, and divides the search between sweeps and sweepers."""

    def share_sweep(self, *, now: datetime) -> AbstractContextManager[base.Storage | None]:
        """Yield a view for one sweep, or ``None`` if another sweeper has swept since this one's previous call.

        The view's ``resettle_*()`` and ``find_needing_cleanup()`` methods examine recent changes and a fixed number
        of other rows. If the block ends without an error, the next sweep resumes after those rows.
        """
