"""Insert a fork, and link it to its original. ``records.replacement`` has the rules."""

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from datetime import datetime

from django_belay.contract.job import NewJob
from django_belay.exceptions import JobNotFound
from django_belay.records import replacement
from django_belay.records.cleanup import COMPENSATING, REPLACED
from django_belay.records.compensations import DECLARED
from django_belay.storage.base import Inserted, NewStep
from django_belay.storage.postgres.session import Transaction, atomically
from django_belay.storage.postgres.store import PostgresStore


def insert_fork(
    store: PostgresStore, job: NewJob, steps: Sequence[NewStep], *, replaces: int | None, now: datetime
) -> list[Inserted]:
    """Insert a job with a step history, and cancel the job that it ``replaces``.

    The store must use the caller's connection, so that its other operations join this transaction.
    """
    link = replacement.find_link(job.meta, {step.name: step.value for step in steps}, replaces)

    def insert(transaction: Transaction) -> list[Inserted]:
        if link and link.needs_original:
            _lock_original(store, transaction, link, now)
        [result] = store.insert_jobs([job], now=now)
        if link:
            with nullcontext() if link.needs_original else suppress(JobNotFound):
                for name, value in link.get_marks(result.job_id).items():
                    store.put_step(link.original_id, NewStep(name=name, value=value), now=now)
        params = {"names": [step.name for step in steps], "values": [step.value for step in steps]}
        transaction.run("start_fork", {**params, "job_id": result.job_id})
        return [result]

    return atomically(store.session, insert)


def _lock_original(
    store: PostgresStore, transaction: Transaction, link: replacement.Link, now: datetime
) -> None:
    """Keep the original's compensations from starting until they can see the fork, and check that they haven't."""
    job_id = link.original_id
    if link.replaces:  # This comes first, because a job's workflow must be locked before its row.
        store.control(replacement.CANCEL, [job_id], now=now)
    transaction.run("lock_with_steps", {"ids": [job_id], "names": [DECLARED]})
    names = [name for name in (COMPENSATING, REPLACED) if store.find_step(job_id, name)]
    link.check(store.get_run_status(job_id).state, names)
