"""Record a step in a REPEATABLE READ or SERIALIZABLE transaction on the database that has the jobs."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Self

from django_belay.contract.job import Job
from django_belay.exceptions import JobNotFound, StorageError
from django_belay.storage.base import NewStep, StepWritten, Storage
from django_belay.storage.base.steps import PendingStep
from django_belay.storage.postgres.pins import Pin
from django_belay.storage.postgres.session import Session, atomically


@dataclass(frozen=True, slots=True)
class SnapshotRecorder:
    """The part of a storage that records a step, without reading anything in the transaction.

    The transaction's snapshot lacks the job's latest records, and its reads would conflict with the steps of other
    jobs (see ``storage/postgres/serializable.py``). The step therefore gets its place from ``after``, a record that
    ``outside`` has just stored. The job's row isn't locked, so it is checked after the commit instead.
    """

    session: Session
    outside: Storage
    after: str
    on_commit: Callable[[Callable[[], None]], object]
    pinned_at: datetime | None = None

    def pinned_to(self, jobs: Iterable[Job]) -> Self:
        [job] = jobs
        return replace(self, pinned_at=job.inserted_at)

    def put_step(
        self, job_id: int, step: NewStep, *, ancestor_ids: Sequence[int], now: datetime
    ) -> PendingStep:
        previous = self.outside.find_step(job_id, self.after)
        if previous is None:
            raise JobNotFound(job_id)
        params = {**Pin(job_id, self.pinned_at).params, "name": step.name, "now": now}
        row = {**params, "seq": previous.seq + 1, "value": step.value}
        is_new = bool(self.session.run("put_step_blindly", row))

        def drop_if_late() -> None:
            # The transaction has committed, so its caller must not see an error.
            with suppress(StorageError):
                atomically(self.session, lambda transaction: transaction.run("drop_late_step", params))

        self.on_commit(drop_if_late)
        return PendingStep(
            is_new, lambda: StepWritten(step.value, is_new, self.outside.get_run_status(job_id))
        )
