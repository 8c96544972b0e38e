"""Queries for job lists, related jobs and queue statistics."""

import bisect
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from heapq import merge
from itertools import groupby, islice
from typing import Final

from django_belay.contract.job import JSON, Job
from django_belay.contract.names import spawn_key_prefix
from django_belay.contract.state import TERMINAL, State
from django_belay.records.erasure import ERASED
from django_belay.records.kept_keys import list_erased_keys
from django_belay.records.lines import SERIAL_LINE
from django_belay.records.messages import CONTINUED, Inbox, get_first_id, has_continued
from django_belay.records.reserved import TAGS_KEY
from django_belay.records.tags import TAG_SAMPLE, TagDigests, get_tags, has_tags, is_untagged
from django_belay.records.tenancy import get_schema
from django_belay.records.unfreezing import get_unfrozen_ms
from django_belay.storage.base import ChildOutcome, JobFilter, MemberState, QueueStats
from django_belay.storage.base.declarations import read
from django_belay.storage.base.reads import split_filter
from django_belay.storage.journal.state.store_state import MAX_JOB_ID

from .inboxes import find_last_job, list_links
from .kept_keys import find_kept_key
from .operations import Operations, atomic, locked
from .retention import find_cleanups
from .row import Row, row_to_job, unpack
from .succession import list_earlier
from .timestamps import ceil_ms, floor_ms, to_datetime
from .transaction import Transaction

#: The work allowed per scan (about 20 ms) before other requests are served. Each job costs 1, plus
#: _DISK_READ_COST if it has to be read from disk.
_SCAN_BUDGET: Final = 5_000
_DISK_READ_COST: Final = 10
_SPAWN_KEY = re.compile(r"^(.*):[0-9]+$", re.DOTALL)


@dataclass(slots=True, kw_only=True, frozen=True)
class ScanResult:
    """The jobs found by one scan. The next scan starts below ``before_id``, which is ``None`` at the end."""

    jobs: list[Job]
    before_id: int | None


class ReadOperations(Operations):
    @locked
    def get_job(self, txn: Transaction, job_id: int) -> Job:
        return row_to_job(txn.find(job_id) or txn.get(txn.resolve(job_id)))

    def list_jobs(self, jobs: JobFilter, *, limit: int) -> list[Job]:
        """Return matching jobs, newest first, using short scans so that other requests can run in between."""
        matches: list[Job] = []
        for part in split_filter(jobs):
            while len(matches) < limit:
                page = self.scan_jobs(part, limit=limit - len(matches))
                matches += page.jobs
                if page.before_id is None:
                    break
                part = replace(part, before_id=page.before_id)
        return matches

    @read()
    @locked
    def scan_jobs(self, txn: Transaction, jobs: JobFilter, *, limit: int) -> ScanResult:
        """Return up to ``limit`` matching jobs, newest first, stopping early if the scan budget is used up."""
        matches: list[Job] = []
        cost = 0
        for job_id, state in _candidates(txn, jobs):
            if len(matches) >= limit or cost >= _SCAN_BUDGET:
                return ScanResult(jobs=matches, before_id=job_id + 1)
            cost += 1
            if state is None or (jobs.states is not None and state not in jobs.states):
                continue
            cost += 0 if job_id in txn.indexes.open else _DISK_READ_COST
            row = txn.find(job_id)
            if row is not None and _matches_filter(row, jobs):
                matches.append(row_to_job(row))
        return ScanResult(jobs=matches, before_id=None)

    @atomic("set_tags")
    def set_tags(self, txn: Transaction, tags: Sequence[tuple[int, JSON]], *, now: datetime) -> int:
        count = 0
        for job_id, new in tags:
            if (row := txn.find(job_id)) and isinstance(row["meta"], dict):
                txn.edit(row)["meta"] = {**row["meta"], TAGS_KEY: new}
                count += 1
        return count

    @locked
    def find_by_unique_key(self, txn: Transaction, key: str) -> Job | None:
        job_id = max(txn.indexes.open_keys.get(key, 0), txn.indexes.find_retained_key(key) or 0)
        return row_to_job(txn.get(job_id)) if job_id else None

    @locked
    def list_earlier_holders(self, txn: Transaction, key: str) -> list[int]:
        return [one.id for one in list_earlier(txn, key)]

    @locked
    def find_held_keys(self, txn: Transaction, keys: Sequence[str]) -> list[str]:
        indexes = txn.indexes
        return [
            key
            for key in keys
            if key in indexes.open_keys
            or key.removeprefix(SERIAL_LINE) in indexes.lines
            or any(map(indexes.find_retained_key, (key, *list_erased_keys(key))))
            or find_kept_key(txn, key, "always")
        ]

    @locked
    def list_key_holders(
        self, txn: Transaction, keys: Sequence[str], names: Sequence[str]
    ) -> list[tuple[str, JSON]]:
        indexes, found = txn.indexes, {}
        for key in keys:
            line = indexes.lines.get(key.removeprefix(SERIAL_LINE), ())
            job_ids = [indexes.open_keys.get(key), indexes.find_retained_key(key), *(pk for _, pk in line)]
            for job_id in filter(None, job_ids):
                meta = row_to_job(txn.get(job_id)).meta
                items = {name: meta[name] for name in names if isinstance(meta, dict) and name in meta}
                found[key, repr(items)] = key, items
        return list(found.values())

    @locked
    def list_links(self, txn: Transaction, job_id: int) -> list[int]:
        return list_links(txn, job_id)

    @locked
    def children(self, txn: Transaction, parent_id: int) -> list[Job]:
        return [row_to_job(txn.get(job_id)) for job_id in txn.indexes.list_children(parent_id)]

    @locked
    def has_incomplete_child(
        self, txn: Transaction, parent_id: int, *, spawns: Sequence[str] | None = None
    ) -> bool:
        children = txn.indexes.open_children.get(parent_id, ())
        if spawns is None:
            return bool(children)
        stems = {spawn_key_prefix(parent_id, name) for name in spawns}
        rows = (txn.indexes.open[job_id] for job_id in children)
        firsts = (
            txn.find(get_first_id(row_to_job(row))) if row["unique_mode"] == "incomplete" else row
            for row in rows
        )
        return any(first and _stem(first["unique_key"]) in stems for first in firsts)

    @locked
    def find_spawned(self, txn: Transaction, parent_id: int, keys: Sequence[str]) -> dict[str, int]:
        matches = ((key, txn.indexes.find_retained_key(key)) for key in keys)
        return {key: job_id for key, job_id in matches if job_id and txn.indexes.is_child(job_id, parent_id)}

    @locked
    def child_outcomes(self, txn: Transaction, parent_id: int, ids: Sequence[int]) -> list[ChildOutcome]:
        rows = {job_id: _find_last_link(txn, job_id) for job_id in ids}
        return [
            _to_child_outcome(pk, row) for pk, row in rows.items() if row and row["parent_id"] == parent_id
        ]

    def find_needing_cleanup(self, *, since: datetime, limit: int) -> list[Job]:
        memory, aborted, since_ms = self.memory, self.memory.sweep_index.aborted, floor_ms(since)
        with self.journal.lock:
            candidates = sorted((at, job_id) for job_id, at in aborted.items() if at >= since_ms)
        matches: list[Job] = []
        for _, job_id in candidates:
            if len(matches) >= limit:
                break
            with self.journal.lock:  # The owner's other threads can run between jobs.
                state = memory.get_state(job_id)
                if state and any(is_due for _, is_due in find_cleanups(memory, job_id, state)):
                    matches.append(row_to_job(memory.read(job_id, memory.get_key(job_id))))
                else:
                    aborted.pop(job_id, None)
        return matches

    @locked
    def find_overdue(
        self,
        txn: Transaction,
        *,
        now: datetime,
        frozen: bool = False,
        after: Sequence[int] = (0, 0),
        limit: int,
    ) -> list[Job]:
        deadlines = txn.indexes.deadlines[frozen]
        start = bisect.bisect_right(deadlines, (after[0], after[1]))
        page = deadlines[start : start + limit]
        return [row_to_job(txn.get(job_id)) for at, job_id in page if at <= txn.now_ms]

    @locked
    def has_retry_ahead(self, txn: Transaction, queues: Sequence[str], *, now: datetime) -> bool:
        wanted = frozenset(queues)
        return any(
            row["state"] == "ready"
            and row["queue"] in wanted
            and (row["ready_at"] or 0) > txn.now_ms
            and row["started_at"] is not None
            and row["attempt"] > 0
            for row in txn.indexes.open.values()
        )

    @locked
    def workflow_jobs(self, txn: Transaction, workflow_id: str) -> list[Job]:
        members = txn.indexes.load_workflow(workflow_id).states
        return [row_to_job(txn.get(job_id)) for job_id in sorted(members)]

    @locked
    def workflow_states(self, txn: Transaction, workflow_id: str) -> list[MemberState]:
        workflow = txn.indexes.load_workflow(workflow_id)
        return [
            MemberState(job_id=job_id, name=workflow.names[job_id], state=state)
            for job_id, state in sorted(workflow.states.items())
        ]

    @locked
    def has_open_member(self, txn: Transaction, workflow_id: str) -> bool:
        return workflow_id in txn.indexes.workflows

    @locked
    def queue_stats(self, txn: Transaction, *, now: datetime) -> list[QueueStats]:
        """Return job counts by state for each queue that has unfinished or failed jobs."""
        counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        oldest: dict[str, int] = {}
        for (queue, _, state), count in (+txn.indexes.counts).items():
            counts[queue]["scheduled" if state == "ready" else state] += count
        for queue, by_status in counts.items():
            for row in txn.indexes.get_ready_queue(queue).list_due(txn.now_ms):
                by_status["scheduled" if row["state"] == "ready" else "awaiting"] -= 1
                by_status["ready"] += 1
                if (ready_at := row["ready_at"]) is not None:
                    if row["meta"] and (unfrozen_ms := get_unfrozen_ms(row["meta"])):
                        ready_at = max(ready_at, unfrozen_ms)
                    oldest[queue] = min(ready_at, oldest.get(queue, ready_at))
        for queue, failed in txn.indexes.failed.items():
            if failed:
                counts[queue]["failed"] = failed
        return [
            QueueStats(queue=queue, **by_status, oldest_ready_at=to_datetime(oldest.get(queue)))
            for queue, by_status in sorted(counts.items())
        ]

    @locked
    def list_used_queues(self, txn: Transaction) -> list[str]:
        with_failures = {queue for queue, failed in txn.indexes.failed.items() if failed}
        return sorted({queue for queue, _, _ in +txn.indexes.counts} | with_failures)

    @locked
    def list_queue_kinds(self, txn: Transaction) -> list[tuple[str, str]]:
        return sorted({(queue, kind) for queue, kind, _ in +txn.indexes.counts})

    def register_waiter(self, job_id: int, *, until: datetime, now: datetime) -> None:
        self.notifier.register_waiter(job_id, until_ms=floor_ms(until), now_ms=floor_ms(now))


def _candidates(txn: Transaction, jobs: JobFilter) -> Iterable[tuple[int, State | None]]:
    """Return the ID and state of the jobs that could match the filter, in descending order."""
    below = MAX_JOB_ID + 1 if jobs.before_id is None else min(jobs.before_id, MAX_JOB_ID + 1)
    indexes, wants_finished = txn.indexes, jobs.states is None or not TERMINAL.isdisjoint(jobs.states)
    finished: Iterable[tuple[int, State]] = ()
    if jobs.ids is not None:
        return ((pk, txn.get_state(pk)) for pk in sorted(set(jobs.ids), reverse=True) if pk < below)
    if jobs.parent_id is not None:
        open_ids = indexes.open_children.get(jobs.parent_id)
        finished = indexes.finished.newest_children(jobs.parent_id, below)
    elif jobs.workflow_id is not None:
        workflow = indexes.workflows.get(jobs.workflow_id)
        open_ids = workflow.open if workflow else None
        finished = indexes.finished.newest_members(jobs.workflow_id, below)
    elif jobs.tag_digests:
        return ((pk, txn.get_state(pk)) for pk in _list_tagged(txn, jobs.tag_digests, jobs.before_id))
    elif wants_finished:
        return txn.memory.newest_first(below)
    else:
        open_ids = indexes.open_ids
    unfinished = ((pk, txn.get_state(pk)) for pk in (open_ids.newest_first(below) if open_ids else ()))
    return merge(unfinished, finished, reverse=True) if wants_finished else unfinished


def _list_tagged(txn: Transaction, tags: TagDigests, before_id: int | None) -> Iterator[int]:
    """Yield the IDs of the jobs that may have the rarest of the tags, in descending order."""
    last_id = 2**63 - 1 if before_id is None else before_id - 1

    def find(name: str) -> Iterator[int]:
        lists = (txn.memory.state.extended.list_tagged(digest, last_id) for digest in tags[name])
        return (job_id for job_id, _ in groupby(merge(*lists, reverse=True)))

    return find(min(tags, key=lambda name: len([*islice(find(name), TAG_SAMPLE)]) if len(tags) > 1 else 0))


def _matches_filter(row: Row, jobs: JobFilter) -> bool:
    return (
        (jobs.queue is None or row["queue"] == jobs.queue)
        and (jobs.kind is None or row["kind"] == jobs.kind)
        and (jobs.workflow_id is None or row["workflow_id"] == jobs.workflow_id)
        and (jobs.parent_id is None or row["parent_id"] == jobs.parent_id)
        and (jobs.schema is None or get_schema(row["meta"]) == jobs.schema)
        and (jobs.since is None or row["inserted_at"] >= ceil_ms(jobs.since))
        and (not jobs.tag_digests or has_tags(get_tags(row["meta"]), jobs.tag_digests))
        and (
            jobs.lacks_tags is None
            or (
                is_untagged(get_tags(row["meta"]), jobs.lacks_tags, jobs.tag_key_ids or ())
                and row["input"] != ERASED
            )
        )
    )


def _stem(key: str | None) -> str | None:
    match = None if key is None else _SPAWN_KEY.match(key)
    return None if match is None else match[1]


def _find_last_link(txn: Transaction, job_id: int) -> Row | None:
    if (row := txn.find(job_id)) is None or unpack(row["result"]) != CONTINUED:
        return row
    last = find_last_job(txn, Inbox.of_id(job_id))
    return None if last is None or has_continued(last) else txn.get(last.id)


def _to_child_outcome(job_id: int, row: Row) -> ChildOutcome:
    return ChildOutcome(
        job_id=job_id,
        kind=row["kind"],
        state=row["state"],
        attempt=row["attempt"],
        max_attempts=row["max_attempts"],
        result=unpack(row["result"]),
        # As on PostgreSQL, omit the errors of earlier attempts once the job has succeeded.
        errors=[] if row["state"] == "succeeded" else row["errors"],
    )
