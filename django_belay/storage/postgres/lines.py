"""Advance the lines of debounced jobs, serial jobs and successors. See :mod:`django_belay.records.lines`.

A line advances in a short transaction that follows the commit of an insert, or of the change that finished a job.
Of two such commits, the transaction after the later one sees both. The sweeper advances the lines for which that
transaction fails or is lost in a crash.
"""

from collections.abc import Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from django_belay.contract.job import NewJob
from django_belay.contract.notification import PokePolicy
from django_belay.exceptions import Contended, StorageError
from django_belay.records.debounce import current_key, is_next, next_key
from django_belay.records.lines import SERIAL_LINE, get_line, get_serial_key, is_successor
from django_belay.records.reserved import REPLACED_SCOPE
from django_belay.records.succession import Succession, cancel_for
from django_belay.storage.base import Inserted
from django_belay.storage.base.control import ControlStorage
from django_belay.storage.postgres import notify, succession
from django_belay.storage.postgres.grouping import chunks
from django_belay.storage.postgres.locks import timeout_params
from django_belay.storage.postgres.session import Rows, Session, StoreMixin, atomically
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

#: The lines per transaction.
CHUNK_SIZE = 1_000
#: The lock timeout. The transaction may be retried several times before it is left to the sweeper.
MAX_WAIT_MS = 250


class LineMixin(StoreMixin, ControlStorage):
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

    def find_predecessor(self, job_id: int) -> int | None:
        rows = self.session.run("find_predecessor", {"job_id": job_id})
        return rows[0][0] if rows else None

    def resettle_lines(self, *, now: datetime) -> int:
        lines: set[str] = set()
        changed = 0
        for batch in self.sweep.lines():
            changed += self._advance_successors(list(filter(is_successor, batch)), now)
            if others := [line for line in batch if not is_successor(line)]:
                lines.update(line for (line,) in self.session.run("find_stalled_lines", _key_params(others)))
        self.sweep.check_again("lines", lines)
        advance(self.session, lines, poke=self.poke, now=now)
        return changed + len(lines)

    def _advance(self, lines: Iterable[str | None], now: datetime) -> None:
        """Like ``advance()``, but also cancel the jobs that successors replace."""
        names = set(filter(None, lines))
        successors = set(filter(is_successor, names))
        self._advance_successors(sorted(successors), now)
        advance(self.session, names - successors, poke=self.poke, now=now)

    def _advance_successors(self, lines: Sequence[str], now: datetime) -> int:
        """Advance lines of successors, and return how many jobs changed. Like ``advance()``, only log a failure."""
        changed = 0
        for chunk in chunks(lines, CHUNK_SIZE):
            try:
                changed += self._hand_over(chunk, now)
            except StorageError as error:
                if isinstance(error, Contended) and len(chunk) > 1 and not self.session.is_joined():
                    # An open transaction that has one of the keys must not hold up the others.
                    halves = chunk[: len(chunk) // 2], chunk[len(chunk) // 2 :]
                    changed += sum(self._advance_successors(half, now) for half in halves)
                else:
                    logger.warning("Could not hand a unique key over; leaving it to the sweeper: %s", error)
        return changed

    def _hand_over(self, lines: Sequence[str], now: datetime) -> int:
        step = partial(_release_successors, self.session, poke=self.poke, now=now)
        first = step(lines)
        # A tree is cancelled in several transactions. After a crash, the sweeper cancels the rest.
        cancelled = [
            result
            for job in first.replacing
            for result in self.control(cancel_for(job.id), Succession.read(job.meta).replaced, now=now)
            if result.done
        ]
        if not cancelled:
            return first.changed
        if stopped := [result.job_id for result in cancelled if result.state == "cancelled"]:
            self.session.run("put_marks", {"scope": REPLACED_SCOPE, "ids": stopped, "now": now})
        return first.changed + len(cancelled) + step([str(job.unique_key) for job in first.replacing]).changed

    def _advance_after_commit(self, lines: Iterable[str | None], now: datetime) -> None:
        """Advance lines once the caller's transaction, if there is one, has committed."""
        if names := set(filter(None, lines)):
            self.session.after_commit(partial(self._advance, names, now))


def list_lines(jobs: Iterable[NewJob]) -> list[str | None]:
    return [get_line(job.unique_key, get_serial_key(job.meta)) for job in jobs]


def advance(session: Session, lines: Iterable[str | None], *, poke: PokePolicy | None, now: datetime) -> Rows:
    """Advance lines, and return the key, ID and state of the waiting job of each debounced one.

    The ID and state are ``None`` if a line has no unfinished job. A failure is only logged, because the caller's own
    write has been committed.
    """
    waiting: Rows = []
    all_lines = set(filter(None, lines))
    successors = set(filter(is_successor, all_lines))
    try:
        for chunk in chunks(list(all_lines - successors), CHUNK_SIZE):
            params = _lock_params(session, chunk) | _key_params(chunk) | {"now": now}
            serial_keys, next_keys = params["serial_keys"], params["next_keys"]
            names = ["lock_advisory"]
            names += ["release_first_jobs"] if serial_keys else []
            names += ["merge_calls", "find_waiting_jobs"] if next_keys else []
            _, *changes = session.run_together(names, params)
            waiting += changes.pop() if next_keys else []
            if poke is not None:
                queues = {queue for rows in changes for queue, is_due in rows if is_due}
                notify.send(session.run, poke=poke, queues=queues, now=now)
        if successors:
            _release_successors(session, sorted(successors), poke=poke or PokePolicy(), now=now)
    except StorageError as error:
        logger.warning("Could not release debounced or serial jobs; leaving them to the sweeper: %s", error)
    return waiting


def _release_successors(
    session: Session, lines: Sequence[str], *, poke: PokePolicy, now: datetime
) -> succession.Advanced:
    operation = partial(
        succession.advance, lines=lines, lock=_lock_params(session, lines), poke=poke, now=now
    )
    advanced = atomically(session, operation, retry_lock_timeout=False)
    advance(session, advanced.serial_lines, poke=poke, now=now)
    return advanced


def _lock_params(session: Session, lines: Sequence[str]) -> dict[str, Any]:
    # Lines share 256 locks, because the server's lock table is small.
    # Their names must stay the same, because the previous release may enqueue during an upgrade.
    locks = list({f"belay_x_debounce:{line[-2:]}" for line in lines})
    timeouts = timeout_params(None if session.is_joined() else MAX_WAIT_MS)
    return {"classes": [0] * len(locks), "names": locks, **timeouts}


def _key_params(lines: Sequence[str]) -> dict[str, Any]:
    next_keys = list(filter(is_next, lines))
    return {
        "serial_keys": [line.removeprefix(SERIAL_LINE) for line in lines if not is_next(line)],
        "next_keys": next_keys,
        "current_keys": list(map(current_key, next_keys)),
    }
