"""Record a step in the transaction that has its database writes."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import cache, partial
from hashlib import sha256
from typing import Any, Final, Self

from django.db import IntegrityError, transaction

from django_belay import db
from django_belay._compat.django import is_test_run
from django_belay.contract.job import Job
from django_belay.db.outbox import table
from django_belay.deferred import CommitProbe
from django_belay.exceptions import ConfigurationError, StorageError, Unavailable
from django_belay.storage.base import NewStep, StepWritten
from django_belay.storage.base.steps import PendingStep
from django_belay.storage.base.writes import RecordStep

NEEDS_OUTBOX: Final = (
    "Run 'manage.py migrate'. The outbox needs a SQLite file, PostgreSQL or MySQL, and the 'belay' profile."
)


@contextmanager
def atomic_step() -> Iterator[Any]:
    """Implement ``Storage.atomic_step()`` for the journal."""
    recorder = StepRecorder()
    session = recorder.client.session
    session.reject_atomic_step()
    if not (recorder.has_outbox() or is_test_run()):
        raise ConfigurationError(f"An atomic step needs the journal's outbox. {NEEDS_OUTBOX}")
    with transaction.atomic(using=session.alias, durable=True):
        yield recorder


class StepRecorder:
    """The part of a storage that records a step, in the calling thread's transaction."""

    def __init__(self) -> None:
        self.client = db.storage_for_client()

    def has_outbox(self) -> bool:
        return self.client.outbox is not None and table.exists(self.client.session.alias)

    def pinned_to(self, jobs: Iterable[Job]) -> Self:
        return self

    def put_step(
        self, job_id: int, step: NewStep, *, ancestor_ids: Sequence[int], now: datetime
    ) -> PendingStep:
        outbox, storage = self.client.outbox, self.client.storage
        if outbox is None:  # A test's temporary journal does not outlive its process.
            write = cache(partial(storage.put_step, job_id, step, ancestor_ids=ancestor_ids, now=now))
            CommitProbe(self.client.session.connection, write)  # The step's own callbacks may raise.
            return PendingStep(True, write)
        # Another run's record is found by its row's key or, once that row has been pruned, in the journal.
        # The key omits the store's ID, because a salvage or an import changes that ID but keeps the job's.
        is_new, key = True, sha256(f"{job_id}:{step.name}".encode()).hexdigest()
        with suppress(Unavailable):
            is_new = outbox.call_owner(lambda owner: owner.find_step(job_id, step.name)) is None
        try:
            with transaction.atomic(using=outbox.session.alias):
                if is_new and not outbox.post(RecordStep(job_id, step, ancestor_ids), bool, now=now, key=key):
                    raise StorageError(f"Could not record step {step.name!r} in the outbox. {NEEDS_OUTBOX}")
        except IntegrityError:
            is_new = False

        def wait() -> StepWritten:
            outbox.deliver(storage)  # type: ignore[arg-type]
            if (recorded := storage.find_step(job_id, step.name)) is None:
                raise StorageError(f"The journal rejected step {step.name!r}. See 'belay_journal rejected'.")
            return StepWritten(value=recorded.value, inserted=is_new, status=storage.get_run_status(job_id))

        return PendingStep(is_new, wait)
