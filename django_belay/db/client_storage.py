"""The interface through which the client ties its writes to the caller's transaction."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Protocol, TypeAlias

from django_belay.contract.job import NewJob
from django_belay.db.transactions import CallersTransaction
from django_belay.deferred import Deferred
from django_belay.storage.base import Inserted, NewStep, Storage

#: Receives the final results of an insert, either immediately or after the caller's commit.
InsertCallback: TypeAlias = Callable[[Sequence[Inserted]], object]


@dataclass(frozen=True, slots=True)
class Insertion:
    """The results of an insert, in the same order as the jobs.

    ``deferred`` is set if the insert waits for the caller's commit. Until then, the results have reserved
    ids and ``duplicate=None``. The list is updated in place after the commit.
    """

    results: list[Inserted]
    deferred: Deferred[list[Inserted]] | None = None


class ClientStorage(Protocol):
    """A storage backend combined with the caller's transaction."""

    @property
    def storage(self) -> Storage: ...

    @property
    def session(self) -> CallersTransaction:
        """The caller's transaction that enqueueing joins, or whose commit it waits for."""
        ...

    def insert(self, jobs: Sequence[NewJob], *, now: datetime, then: InsertCallback) -> Insertion:
        """Insert the jobs atomically. If the caller's transaction rolls back, none is inserted."""
        ...

    def insert_workflow(
        self, jobs: Sequence[NewJob], *, workflow_id: str, now: datetime, then: InsertCallback
    ) -> Insertion:
        """Insert the members of a new workflow atomically.

        Raises:
            InvalidWorkflow: The workflow id or a member's unique key is in use. An insert that waits for
                the commit may report this through ``deferred`` instead.
        """
        ...

    def insert_fork(
        self, jobs: Sequence[NewJob], *, steps: Sequence[NewStep], now: datetime, then: InsertCallback
    ) -> Insertion:
        """Insert one job and its steps atomically.

        The job gets a ``started_at``, because workers do not read the history of a job's first run.
        """
        ...

    def is_uncommitted(self, job_id: int) -> bool:
        """Return whether the caller's open transaction enqueued or changed the job."""
        ...

    def is_test_only(self, job_id: int) -> bool:
        """Return whether the job was enqueued inside a ``TestCase``, where workers cannot see it."""
        ...
