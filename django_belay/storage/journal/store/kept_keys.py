"""Keep the unique keys of pruned jobs. See :mod:`django_belay.records.kept_keys`."""

from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import Final

from django_belay.contract.job import JSON
from django_belay.exceptions import StorageError
from django_belay.records.kept_keys import describe_kept_key, get_kept_name
from django_belay.records.replacement import FORKED
from django_belay.records.reserved import KEPT_KEY_SCOPE

from .finished import FinishedJob
from .memory import Memory
from .transaction import Transaction
from .transitions import signal_key

#: The most keys that one transaction writes.
BATCH_SIZE: Final = 500


def find_kept_key(txn: Transaction, unique_key: str | None, unique_mode: str | None) -> JSON:
    """Return the ``id``, ``kind`` and ``state`` of the pruned job that had a key, or ``None``."""
    name = get_kept_name(unique_key, unique_mode)
    row = None if name is None else txn.table_row("signals", signal_key(KEPT_KEY_SCOPE, name))
    return row and row["payload"]


def keep_keys(memory: Memory, jobs: Iterable[FinishedJob], *, now: datetime) -> Iterator[FinishedJob]:
    """Yield the jobs that may be pruned, each after storing its key if that must outlive it.

    If the journal can't be written, as on a full disk, the jobs with such keys remain and the others are still pruned.
    """
    txn = Transaction(memory, "prune", now)
    waiting: list[FinishedJob] = []
    for job in jobs:
        name = get_kept_name(job.unique_key, job.unique_mode)
        if (
            name is None
            or not _keeps_key(memory, job)
            or signal_key(KEPT_KEY_SCOPE, name) in memory.table("signals")
        ):
            yield job
            continue
        row = describe_kept_key(name, job.id, memory.read(job.id, job.key)["kind"], job.state)
        txn.put("signals", signal_key(KEPT_KEY_SCOPE, name), row)
        waiting.append(job)
        if len(waiting) == BATCH_SIZE:
            yield from _commit(txn, waiting)
            txn, waiting = Transaction(memory, "prune", now), []
    yield from _commit(txn, waiting)


def _keeps_key(memory: Memory, job: FinishedJob) -> bool:
    return job.state == "succeeded" or any(name.startswith(FORKED) for name in memory.get_step_keys(job.id))


def _commit(txn: Transaction, jobs: list[FinishedJob]) -> list[FinishedJob]:
    """Write the keys. They need no sync, because the jobs stay on disk until a compaction, which includes the keys."""
    try:
        txn.memory.commit(txn)
    except StorageError:
        return []
    return jobs
