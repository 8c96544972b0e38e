"""Choose what a sweep examines, so that its cost does not grow with the number of waiting jobs.

A repair is due only after a change whose own follow-up was lost, so a periodic sweep examines two things:

- The *recent changes*: the signals that were sent and the jobs that finished or were inserted since the previous
  sweep. They are read by timestamp, so a change that commits more than ``MARGIN`` after its timestamp is missed.
- The next page of each *rotation*, which goes through all the rows of one kind and then starts again. It finds
  whatever was missed. While a rotation fits on one page, the recent changes for that kind are not needed.

For example, with 1,000 awaiting jobs, a signal whose sender died is delivered by the next sweep. If its transaction
had been open for an hour, one of the next six sweeps delivers it.

The cursors are stored in a reserved signal, so that any sweeper can resume from them.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cached_property
from itertools import chain
from typing import Any, Literal, NamedTuple

from django_belay.contract.job import JSON, Job
from django_belay.contract.names import parse_job_scope
from django_belay.records.lines import get_line, get_serial_key, successor_key
from django_belay.records.messages import Inbox, get_inbox_prefix
from django_belay.records.reserved import DEBOUNCE_NEXT, SUCCESSOR
from django_belay.records.tenancy import to_public_scope
from django_belay.storage.postgres.grouping import chunks
from django_belay.storage.postgres.session import Rows, Run

#: The rows of each rotation that a periodic sweep reads.
PAGE_SIZE = 200
#: The rows of each kind of recent change that a periodic sweep reads. The next sweep reads the rest.
MAX_CHANGES = 50_000
#: The candidates that one statement checks.
BATCH_SIZE = 2_000
#: How long after its timestamp, which comes from its writer's clock, a change is expected to be committed.
MARGIN = timedelta(seconds=10)
#: The same for a cancellation, which is often part of a longer transaction.
CANCELLATION_MARGIN = timedelta(minutes=1)
#: How far back the first sweep of a database reads changes. This covers the downtime of a deployment.
FIRST_WINDOW = timedelta(minutes=10)

_TICK = timedelta(microseconds=1)


class Rotation(NamedTuple):
    """A statement that returns a page of rows, and the cursor of its first page.

    The cursor's values are the statement's parameters and, in the same order, the first columns of its rows.
    """

    statement: str
    start: Mapping[str, Any]

    def read(self, run: Run, cursor: JSON, limit: int) -> tuple[Rows, JSON]:
        """Return the page after a cursor, or the first page, and the cursor of the next page if there may be one."""
        rows = run(self.statement, {**(cursor or self.start), "limit": limit})
        return rows, dict(zip(self.start, rows[-1], strict=False)) if len(rows) == limit else None


AWAITING = Rotation("page_awaiting", {"name": "", "id": 0})
HELD = Rotation("page_held", {"queue": "", "kind": "", "id": 0})
ABORTED = Rotation("page_aborted", {"state": "cancelled", "queue": "", "kind": "", "id": 0})
SIGNALS = Rotation("page_signals", {"scope": "", "name": ""})
SERIAL_LINES = Rotation("page_serial_lines", {"key": ""})
DEBOUNCED_LINES = Rotation("page_debounced_lines", {"key": DEBOUNCE_NEXT, "id": 0})
SUCCESSORS = Rotation("page_successors", {"key": SUCCESSOR, "id": 0})
INBOXES = Rotation("page_inboxes", {"prefix": ""})


class FinishedJobs(NamedTuple):
    """What the jobs that finished recently may have unblocked."""

    parent_ids: list[int]
    unique_keys: list[str]
    serial_keys: list[str]
    cleaned_ids: list[int]


class CompleteSweep:
    """Yields everything that may need a repair, in batches that are never empty."""

    def __init__(self, run: Run) -> None:
        self._run = run

    def awaiting_jobs(self, names: Container[str] | None = None) -> Iterator[Sequence[int]]:
        """Yield IDs. With ``names``, jobs that are known to have another ``await_name`` are left out."""
        for page in self._read_pages(AWAITING):
            yield from _batch(job_id for name, job_id in page if names is None or name in names)

    def signals(self) -> Iterator[Sequence[tuple[str, str]]]:
        """Yield the scopes and names of signals."""
        for page in self._read_pages(SIGNALS):
            yield from _batch((scope, name) for scope, name in page)

    def inboxes(self) -> Iterator[Sequence[str]]:
        """Yield the prefixes of the addresses that have messages."""
        for page in self._read_pages(INBOXES):
            yield from _batch(prefix for (prefix,) in page)

    def lines(self) -> Iterator[Sequence[str]]:
        for page in self._read_pages(SERIAL_LINES):
            yield from _batch(get_line(None, serial_key) for (serial_key,) in page)
        for page in chain(self._read_pages(DEBOUNCED_LINES), self._read_pages(SUCCESSORS)):
            yield from _batch(get_line(unique_key, None) for unique_key, _ in page)

    def held_members(self) -> Iterator[Sequence[int]]:
        """Yield the IDs of the held jobs that have dependencies."""
        for page in self._read_pages(HELD):
            yield from _batch(job_id for _, _, job_id, has_dependencies, _, _ in page if has_dependencies)

    def find_needing_cleanup(self, since: datetime, limit: int) -> list[Job]:
        return [Job(*row) for row in self._run("find_needing_cleanup", {"since": since, "limit": limit})]

    def check_again(self, kind: Literal["inboxes", "lines"], keys: Iterable[str]) -> None:
        """Make the next sweep examine what this one is repairing, because a lock can prevent a repair."""

    def _read_pages(self, rotation: Rotation) -> Iterator[Rows]:
        cursor = None
        while True:
            page, cursor = rotation.read(self._run, cursor, BATCH_SIZE)
            yield page
            if cursor is None:
                return


class PartialSweep(CompleteSweep):
    """Yields one page of each rotation, and what the recent changes may have unblocked.

    No change is read for held workflow members, because every SDK releases them in the transaction that finishes
    their dependency (§7).

    Args:
        cursors: The ``next_cursors`` of the previous sweep, or an empty dictionary.
    """

    def __init__(self, run: Run, cursors: Mapping[str, JSON], now: datetime) -> None:
        super().__init__(run)
        self._cursors, self._now = cursors, now
        self._pages: dict[str, Rows] = {}
        self._cleaned_up: list[Job] = []
        settled_at = (now - MARGIN).isoformat()
        #: Changes that this sweep does not need are passed over.
        self.next_cursors: dict[str, JSON] = {
            **cursors,
            "new_signals": settled_at,
            "new_finished_jobs": settled_at,
            "new_held_jobs": None,
        }

    def awaiting_jobs(self, names: Container[str] | None = None) -> Iterator[Sequence[int]]:
        yield from super().awaiting_jobs(names)
        if self._has_other_pages(AWAITING):
            yield from _batch([*self._signalled_jobs, *self._finished_jobs.parent_ids])

    def signals(self) -> Iterator[Sequence[tuple[str, str]]]:
        yield from super().signals()
        if self._has_other_pages(SIGNALS):
            yield from _batch(self._new_signals)

    def inboxes(self) -> Iterator[Sequence[str]]:
        yield from super().inboxes()
        if self._has_other_pages(INBOXES):
            written_to = [get_inbox_prefix(scope, name) for scope, name in self._new_signals]
            vacated = [Inbox(key).prefix for key in self._finished_jobs.unique_keys]
            yield from _batch([*written_to, *vacated, *self._cursors.get("inboxes", ())])

    def lines(self) -> Iterator[Sequence[str]]:
        [held] = self._read_pages(HELD)
        if not self._has_other_pages(HELD):
            # Only a line with a held job can be stuck. The lines' own rotations read in the order of keys, which
            # costs a table page for each finished job that an old snapshot keeps.
            yield from _batch(get_line(unique_key, serial_key) for *_, unique_key, serial_key in held)
            return
        yield from super().lines()
        if any(map(self._has_other_pages, (SERIAL_LINES, DEBOUNCED_LINES, SUCCESSORS))):
            finished = self._finished_jobs
            lines = self._read_joined_lines()
            lines += [get_line(key, None) for key in finished.unique_keys]
            lines += [get_line(None, key) for key in finished.serial_keys]
            # A line waits until the sweeper has dealt with the cleanup of its previous job.
            lines += [get_line(None, get_serial_key(job.meta)) for job in self._cleaned_up]
            if self._has_other_pages(SUCCESSORS):
                lines += map(successor_key, chain(finished.unique_keys, self._iter_keys_above()))
            yield from _batch([*lines, *self._cursors.get("lines", ())])

    def find_needing_cleanup(self, since: datetime, limit: int) -> list[Job]:
        jobs = super().find_needing_cleanup(max(since, self._get_time("find_needing_cleanup")), limit)
        last_read = jobs[-1].finished_at if len(jobs) == limit else None
        self._set_time("find_needing_cleanup", last_read, CANCELLATION_MARGIN)
        [page] = self._read_pages(ABORTED)
        if ids := list({job_id for *_, job_id in page} - {job.id for job in jobs}):
            jobs += [Job(*row) for row in self._run("find_cleanups_among", {"ids": ids})]
        self._cleaned_up += jobs
        return jobs

    def check_again(self, kind: Literal["inboxes", "lines"], keys: Iterable[str]) -> None:
        self.next_cursors[kind] = list(keys)[:PAGE_SIZE]

    def _read_pages(self, rotation: Rotation) -> Iterator[Rows]:
        name = rotation.statement
        if name not in self._pages:
            cursor = self._cursors.get(name)
            self._pages[name], self.next_cursors[name] = rotation.read(self._run, cursor, PAGE_SIZE)
        yield self._pages[name]

    def _has_other_pages(self, rotation: Rotation) -> bool:
        return bool(self._cursors.get(rotation.statement) or self.next_cursors[rotation.statement])

    @cached_property
    def _new_signals(self) -> list[tuple[str, str]]:
        scopes, names = self._read_changes("new_signals")
        return list(zip(scopes, names, strict=True))

    @cached_property
    def _finished_jobs(self) -> FinishedJobs:
        return FinishedJobs(*self._read_changes("new_finished_jobs"))

    @cached_property
    def _signalled_jobs(self) -> list[int | None]:
        if not self._new_signals:
            return []
        scopes, names = map(list, zip(*self._new_signals, strict=True))
        params = {"scopes": list(map(to_public_scope, scopes)), "names": names}
        waiters = [job_id for (job_id,) in self._run("find_waiters", params)]
        return [*map(parse_job_scope, scopes), *waiters]

    def _read_changes(self, statement: str) -> list[Any]:
        after = self._get_time(statement)
        [(last_read, *columns)] = self._run(statement, {"after": after, "limit": MAX_CHANGES})
        if last_read is not None:
            # Other changes may share the last timestamp. They are passed over only if they fill a whole page.
            last_read = max(last_read - _TICK, after + _TICK)
        self._set_time(statement, last_read, MARGIN)
        return columns

    def _iter_keys_above(self) -> Iterator[str]:
        """Yield the keys whose successors may have waited for a descendant or a cleanup that has ended recently."""
        finished = self._finished_jobs
        for ids in _batch(
            [*finished.parent_ids, *finished.cleaned_ids, *(job.id for job in self._cleaned_up)]
        ):
            yield from (key for (key,) in self._run("find_keys_above", {"ids": list(ids)}))

    def _read_joined_lines(self) -> list[str | None]:
        """Return the lines of the jobs that were inserted recently. No index orders them by time, but IDs do."""
        after_id = self._cursors.get("new_held_jobs")
        params = {"after_id": after_id, "settled_at": self._now - MARGIN, "limit": MAX_CHANGES}
        [(self.next_cursors["new_held_jobs"], unique_keys, serial_keys)] = self._run("new_held_jobs", params)
        return list(map(get_line, unique_keys, serial_keys, strict=False))

    def _get_time(self, statement: str) -> datetime:
        cursor = self._cursors.get(statement)
        return datetime.fromisoformat(cursor) if cursor else self._now - FIRST_WINDOW

    def _set_time(self, statement: str, last_read: datetime | None, margin: timedelta) -> None:
        """Resume at ``last_read`` if changes remain, and in any case read those within the margin again."""
        self.next_cursors[statement] = min(last_read or self._now, self._now - margin).isoformat()


def _batch[T](candidates: Iterable[T | None]) -> list[Sequence[T]]:
    """Split the candidates into batches, without duplicates and ``None``."""
    return chunks([one for one in dict.fromkeys(candidates) if one is not None], BATCH_SIZE)
