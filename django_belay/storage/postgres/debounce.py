"""Merge the calls of debounced jobs, and release next jobs. See :mod:`django_belay.records.debounce`.

Each merge is a short transaction that follows the commit of a call, or of the ack of a current job. Of two such
commits, the merge after the later one sees both. The sweeper makes the merges that fail or are lost in a crash.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any

from django_belay.contract.job import NewJob
from django_belay.contract.notification import PokePolicy
from django_belay.exceptions import StorageError
from django_belay.records.debounce import current_key, is_debounced, next_key
from django_belay.storage.base import Inserted
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.grouping import chunks
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.session import Rows, Session, StoreMixin
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: The keys per transaction.
CHUNK_SIZE = 1_000
#: The lock timeout. A merge may be retried several times before it is left to the sweeper.
MAX_WAIT_MS = 250


class DebounceMixin(StoreMixin):
    def merge_calls(
        self, jobs: Sequence[NewJob], inserted: Sequence[Inserted], *, now: datetime
    ) -> list[Inserted]:
        """Merge the calls among committed rows, and replace their results with the jobs that took them."""
        waiting = merge_keys(self.session, (job.unique_key for job in jobs), poke=self.poke, now=now)
        # Another process may have merged a call, and its job may have finished already.
        if idle_keys := [current_key(key) for key, job_id, _ in waiting if job_id is None]:
            try:
                waiting += self.session.run("find_last_runs", {"current_keys": idle_keys})
            except StorageError as error:  # The calls are committed, so the enqueue must not fail.
                logger.warning("Could not find the jobs that ran for debounced calls: %s", error)
        found = {next_key(key): (job_id, state) for key, job_id, state in waiting if job_id is not None}
        results = list(inserted)
        for index, job in enumerate(jobs):
            if job.unique_key in found:
                job_id, state = found[job.unique_key]
                results[index] = Inserted(
                    job_id=job_id, state=state, duplicate=job_id != inserted[index].job_id
                )
        return results

    def resettle_debounced(self, *, now: datetime) -> int:
        keys = (key for (key,) in self.session.run("find_unmerged_keys"))
        return len(merge_keys(self.session, keys, poke=self.poke, now=now))


def merge_keys(
    session: Session, unique_keys: Iterable[str | None], *, poke: PokePolicy | None, now: datetime
) -> Rows:
    """Merge those of the keys that are debounced, and return the key, ID and state of their waiting jobs.

    The ID and state are ``None`` if a key has no unfinished job. A failure is only logged, because the caller's own
    write has been committed.
    """
    waiting: Rows = []
    try:
        for keys in chunks(list({next_key(key) for key in unique_keys if is_debounced(key)}), CHUNK_SIZE):
            # Keys share 256 locks, because the server's lock table is small.
            locks = list({f"belay_x_debounce:{key[-2:]}" for key in keys})
            params: dict[str, Any] = {"classes": [0] * len(locks), "names": locks, "now": now}
            params |= {"next_keys": list(keys), "current_keys": list(map(current_key, keys))}
            params |= timeout_params(None if session.is_joined() else MAX_WAIT_MS)
            _, merged, found = session.run_together(
                ["lock_advisory", "merge_calls", "find_waiting_jobs"], params
            )
            waiting += found
            if poke is not None:
                notify.send(session.run, poke=poke, queues={queue for queue, due in merged if due}, now=now)
    except StorageError as error:
        logger.warning("Could not update debounced jobs; leaving them to the sweeper: %s", error)
    return waiting
