"""Advance the lines of debounced and serial jobs. See :mod:`django_belay.records.lines`.

A line advances in a short transaction that follows the commit of an insert, or of the change that finished a job.
Of two such commits, the transaction after the later one sees both. The sweeper advances the lines for which that
transaction fails or is lost in a crash.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from django_belay.contract.job import NewJob
from django_belay.contract.notification import PokePolicy
from django_belay.exceptions import StorageError
from django_belay.records.debounce import current_key, is_next, next_key
from django_belay.records.lines import SERIAL_LINE, get_line, get_serial_key
from django_belay.storage.base import Inserted
from django_belay.storage.postgres import notify
from django_belay.storage.postgres.grouping import chunks
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.session import Rows, Session, StoreMixin
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: The lines per transaction.
CHUNK_SIZE = 1_000
#: The lock timeout. The transaction may be retried several times before it is left to the sweeper.
MAX_WAIT_MS = 250


class LineMixin(StoreMixin):
    def merge_calls(
        self, jobs: Sequence[NewJob], inserted: Sequence[Inserted], *, now: datetime
    ) -> list[Inserted]:
        """Merge the calls among committed rows, and replace their results with the jobs that took them."""
        waiting = advance(self.session, list_lines(jobs), poke=self.poke, now=now)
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

    def find_turn_holder(self, job_id: int) -> int | None:
        rows = self.session.run("find_turn_holder", {"job_id": job_id})
        return rows[0][0] if rows else None

    def resettle_lines(self, *, now: datetime) -> int:
        lines = {
            line
            for batch in self.sweep.lines()
            for (line,) in self.session.run("find_stalled_lines", _key_params(batch))
        }
        self.sweep.check_again("lines", lines)
        advance(self.session, lines, poke=self.poke, now=now)
        return len(lines)

    def _advance_after_commit(self, lines: Iterable[str | None], now: datetime) -> None:
        """Advance lines once the caller's transaction, if there is one, has committed."""
        if names := set(filter(None, lines)):
            self.session.after_commit(partial(advance, self.session, names, poke=self.poke, now=now))


def list_lines(jobs: Iterable[NewJob]) -> list[str | None]:
    return [get_line(job.unique_key, get_serial_key(job.meta)) for job in jobs]


def advance(session: Session, lines: Iterable[str | None], *, poke: PokePolicy | None, now: datetime) -> Rows:
    """Advance lines, and return the key, ID and state of the waiting job of each debounced one.

    The ID and state are ``None`` if a line has no unfinished job. A failure is only logged, because the caller's own
    write has been committed.
    """
    waiting: Rows = []
    try:
        for chunk in chunks(list(set(filter(None, lines))), CHUNK_SIZE):
            # Lines share 256 locks, because the server's lock table is small.
            # Their names must stay the same, because the previous release may enqueue during an upgrade.
            locks = list({f"belay_x_debounce:{line[-2:]}" for line in chunk})
            params: dict[str, Any] = {"classes": [0] * len(locks), "names": locks, "now": now}
            params |= _key_params(chunk) | timeout_params(None if session.is_joined() else MAX_WAIT_MS)
            serial_keys, next_keys = params["serial_keys"], params["next_keys"]
            names = ["lock_advisory"]
            names += ["release_first_jobs"] if serial_keys else []
            names += ["merge_calls", "find_waiting_jobs"] if next_keys else []
            _, *changes = session.run_together(names, params)
            waiting += changes.pop() if next_keys else []
            if poke is not None:
                queues = {queue for rows in changes for queue, is_due in rows if is_due}
                notify.send(session.run, poke=poke, queues=queues, now=now)
    except StorageError as error:
        logger.warning("Could not release debounced or serial jobs; leaving them to the sweeper: %s", error)
    return waiting


def _key_params(lines: Sequence[str]) -> dict[str, Any]:
    next_keys = list(filter(is_next, lines))
    return {
        "serial_keys": [line.removeprefix(SERIAL_LINE) for line in lines if not is_next(line)],
        "next_keys": next_keys,
        "current_keys": list(map(current_key, next_keys)),
    }
