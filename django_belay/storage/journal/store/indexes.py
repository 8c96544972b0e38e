"""In-memory indexes that let operations find jobs without scanning the store.

Unfinished ("open") jobs are kept as full rows. For a finished job, only its finish time, workflow membership,
parent, unique key and schedule slot are indexed.
"""

from __future__ import annotations

import heapq
from array import array
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from operator import gt
from typing import Any, Final

from django_belay.contract.names import read_scopes
from django_belay.contract.state import TERMINAL, State, source_states

from .ready_queue import ReadyQueue, is_claimable
from .row import Row

#: The number of array items that are sorted at a time.
_SORT_CHUNK_SIZE: Final = 1 << 16
RETRIABLE: Final = source_states("retry")
WINDOWED: Final = frozenset({"window", "always"})


@dataclass(slots=True)
class Workflow:
    """The members of a workflow and the dependencies of its held jobs (§8.3)."""

    states: dict[int, State] = field(default_factory=dict)
    names: dict[int, str | None] = field(default_factory=dict)
    newest: dict[str, int] = field(default_factory=dict)
    dependents: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    #: For each held member, a dependency that was unfinished when it was last checked.
    open_deps: dict[int, str] = field(default_factory=dict)
    open: int = 0
    #: The number of failed or cancelled members.
    retriable: int = 0

    def count(self, state: State, by: int) -> None:
        """Adjust the member counts for a job that enters (``by=1``) or leaves (``by=-1``) a state."""
        self.open += by * (state not in TERMINAL)
        self.retriable += by * (state in RETRIABLE)


@dataclass(slots=True)
class Children:
    """The states of a job's child jobs (§8.4)."""

    states: dict[int, State] = field(default_factory=dict)
    open: set[int] = field(default_factory=set)


class Indexes:
    """The store's indexes by queue, lease, signal, workflow, parent and unique key."""

    def __init__(self) -> None:
        self.open: dict[int, Row] = {}
        self.ready_queues: dict[str, ReadyQueue] = {}
        self.running: defaultdict[str, set[int]] = defaultdict(set)
        self.leases: list[tuple[int, int]] = []
        self.no_expiry_before = 0
        self.waiting: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        self.workflows: dict[str, Workflow] = {}
        self.children: dict[int, Children] = {}
        self.open_keys: dict[str, int] = {}
        self.retained_keys: dict[str, int] = {}
        self.slots: dict[tuple[str, int], int] = {}
        self.failed: Counter[str] = Counter()
        self.steps: defaultdict[int, dict[str, str]] = defaultdict(dict)
        self.events: Counter[int] = Counter()
        # Alternating finished_at and job ID values in finishing order, which takes 16 bytes per job.
        self.finished: dict[State, array[int]] = {state: array("q") for state in TERMINAL}

    def get_ready_queue(self, queue: str) -> ReadyQueue:
        """Return the claimable jobs of a queue, creating an empty backlog on first use."""
        backlog = self.ready_queues.get(queue)
        if backlog is None:
            backlog = self.ready_queues[queue] = ReadyQueue(queue, self.open.get)
        return backlog

    def replace(self, before: Row | None, after: Row | None) -> None:
        """Reindex a changed job. ``before`` is ``None`` for an insert, and ``after`` for a removal."""
        if before is not None:
            self._leave_state(before)
        if after is not None:
            self._enter_state(after)
        if before is None:
            assert after is not None
            self._add_relations(after)
        elif after is None:
            self._remove_relations(before)
        else:
            self._update_relations(before, after)

    def _enter_state(self, row: Row) -> None:
        job_id, state = row["id"], row["state"]
        if state in TERMINAL:
            if state == "failed":
                self.failed[row["queue"]] += 1
            if row["finished_at"] is not None:
                self.finished[state].extend((row["finished_at"], job_id))
            return
        self.open[job_id] = row
        if is_claimable(row):
            self.get_ready_queue(row["queue"]).push(row)
        if state == "running":
            self.running[row["queue"]].add(job_id)
            heapq.heappush(self.leases, (row["lease_until"] or 0, job_id))
        elif state == "awaiting":
            for signal in list_awaited_signals(row):
                self.waiting[signal].add(job_id)
        if row["unique_mode"] == "incomplete" and row["unique_key"] is not None:
            self.open_keys[row["unique_key"]] = job_id

    def _leave_state(self, row: Row) -> None:
        job_id, state = row["id"], row["state"]
        if state in TERMINAL:
            if state == "failed":
                self.failed[row["queue"]] -= 1
            return
        self.open.pop(job_id, None)
        if state == "running":
            self.running[row["queue"]].discard(job_id)
        elif state == "awaiting":
            for signal in list_awaited_signals(row):
                waiters = self.waiting[signal]
                waiters.discard(job_id)
                if not waiters:
                    del self.waiting[signal]
        key = row["unique_key"]
        if row["unique_mode"] == "incomplete" and key is not None and self.open_keys.get(key) == job_id:
            del self.open_keys[key]

    def _add_relations(self, row: Row) -> None:
        job_id, is_open = row["id"], row["state"] not in TERMINAL
        if row["unique_key"] is not None and row["unique_mode"] in WINDOWED:
            self.retained_keys[row["unique_key"]] = job_id
        if row["cron_name"] is not None and row["cron_slot"] is not None:
            self.slots[row["cron_name"], row["cron_slot"]] = job_id
        if row["parent_id"] is not None:
            children = self.children.setdefault(row["parent_id"], Children())
            children.states[job_id] = row["state"]
            if is_open:
                children.open.add(job_id)
        if row["workflow_id"] is not None:
            workflow = self.workflows.setdefault(row["workflow_id"], Workflow())
            workflow.states[job_id] = row["state"]
            workflow.names[job_id] = name = row["wf_name"]
            workflow.count(row["state"], +1)
            if name is not None:
                workflow.newest[name] = max(job_id, workflow.newest.get(name, 0))
            self._add_dependent(workflow, row)

    def _remove_relations(self, row: Row) -> None:
        job_id = row["id"]
        key = row["unique_key"]
        if key is not None and row["unique_mode"] in WINDOWED and self.retained_keys.get(key) == job_id:
            del self.retained_keys[key]
        if row["cron_name"] is not None and row["cron_slot"] is not None:
            self.slots.pop((row["cron_name"], row["cron_slot"]), None)
        if row["parent_id"] is not None:
            children = self.children[row["parent_id"]]
            del children.states[job_id]
            children.open.discard(job_id)
            if not children.states:
                del self.children[row["parent_id"]]
        if row["workflow_id"] is not None:
            self._leave_workflow(row["workflow_id"], row)

    def _leave_workflow(self, workflow_id: str, row: Row) -> None:
        workflow = self.workflows[workflow_id]
        job_id = row["id"]
        del workflow.states[job_id]
        name = workflow.names.pop(job_id)
        workflow.count(row["state"], -1)
        self._remove_dependent(workflow, row)
        if not workflow.states:
            del self.workflows[workflow_id]
        elif name is not None and workflow.newest[name] == job_id:
            remaining = [other for other, other_name in workflow.names.items() if other_name == name]
            workflow.newest.pop(name)
            if remaining:
                workflow.newest[name] = max(remaining)

    def _update_relations(self, before: Row, after: Row) -> None:
        """Update a job's state in the parent and workflow indexes. The relations themselves never change."""
        job_id = after["id"]
        if after["parent_id"] is not None:
            children = self.children[after["parent_id"]]
            children.states[job_id] = after["state"]
            if after["state"] in TERMINAL:
                children.open.discard(job_id)
            else:
                children.open.add(job_id)
        if after["workflow_id"] is not None:
            workflow = self.workflows[after["workflow_id"]]
            workflow.states[job_id] = after["state"]
            workflow.count(before["state"], -1)
            workflow.count(after["state"], +1)
            self._remove_dependent(workflow, before)
            self._add_dependent(workflow, after)

    def _add_dependent(self, workflow: Workflow, row: Row) -> None:
        if row["state"] == "held":
            for dep in row["wf_deps"]:
                workflow.dependents[dep].add(row["id"])

    def _remove_dependent(self, workflow: Workflow, row: Row) -> None:
        if row["state"] == "held":
            for dep in row["wf_deps"]:
                workflow.dependents[dep].discard(row["id"])

    def sort_finished(self) -> None:
        """Sort the finished jobs by finish time, after they were loaded in key order."""
        for entries in self.finished.values():
            _sort_by_time(entries)

    def renew(self, row: Row, until_ms: int) -> None:
        """Extend a running job's lease in memory only."""
        renewed = row.copy()
        renewed["lease_until"] = until_ms
        self.open[row["id"]] = renewed
        heapq.heappush(self.leases, (until_ms, row["id"]))

    def index_table_row(
        self, table: str, key: str, row: dict[str, Any] | None, before: dict[str, Any] | None
    ) -> None:
        """Update the step and event indexes for a changed extension table row."""
        if table == "steps":
            if row is not None:
                self.steps[row["job_id"]][row["name"]] = key
            elif before is not None:
                self.steps[before["job_id"]].pop(before["name"], None)
                if not self.steps[before["job_id"]]:
                    del self.steps[before["job_id"]]
        elif table == "events" and row is not None:
            self.events[row["job_id"]] = max(self.events[row["job_id"]], row["seq"])

    def expired(self, now_ms: int) -> Iterator[Row]:
        """Yield the running jobs whose leases have expired, oldest expiry first.

        A job that the caller doesn't reclaim is yielded again by the next call.
        """
        yielded: list[tuple[int, int]] = []
        try:
            while self.leases and self.leases[0][0] <= now_ms and self.no_expiry_before <= now_ms:
                until, job_id = heapq.heappop(self.leases)
                row = self.open.get(job_id)
                if row is not None and row["state"] == "running" and (row["lease_until"] or 0) == until:
                    yielded.append((until, job_id))
                    yield row
        finally:
            for entry in yielded:
                heapq.heappush(self.leases, entry)

    def requeue(self, taken: Iterable[Row]) -> None:
        """Return jobs to their ready queues after a claim failed, for example because the disk is full."""
        for row in taken:
            if self.open.get(row["id"]) is row:
                self.get_ready_queue(row["queue"]).push(row)

    def list_descendants(self, job_id: int) -> list[int]:
        """Return the IDs of a job's descendants in ascending order."""
        descendants: set[int] = set()
        to_visit = [job_id]
        while to_visit:
            children = self.children.get(to_visit.pop())
            new = [] if children is None else [child for child in children.states if child not in descendants]
            descendants.update(new)
            to_visit += new
        return sorted(descendants - {job_id})

    def list_leased(self, queue: str, now_ms: int) -> list[Row]:
        """Return a queue's running jobs whose leases haven't expired (§6)."""
        rows = (self.open[job_id] for job_id in self.running.get(queue, ()))
        return [row for row in rows if (row["lease_until"] or 0) > now_ms]


def _sort_by_time(pairs: array[int]) -> None:
    """Sort alternating timestamps and job IDs in place, by timestamp.

    Jobs finish roughly in ID order, so sorting overlapping chunks is usually enough. A full sort is only the
    fallback, because for a million jobs it needs more than half as much memory as the store itself.
    """
    for begin in (0, _SORT_CHUNK_SIZE // 2):
        for start in range(begin, len(pairs), _SORT_CHUNK_SIZE):
            _sort_chunk(pairs, start, start + _SORT_CHUNK_SIZE)
    times = pairs[::2]
    if any(map(gt, times, islice(times, 1, None))):
        _sort_chunk(pairs, 0, len(pairs))


def _sort_chunk(pairs: array[int], start: int, end: int) -> None:
    times, ids = pairs[start:end:2], pairs[start + 1 : end : 2]
    order = sorted(range(len(times)), key=times.__getitem__)
    pairs[start:end:2] = array("q", map(times.__getitem__, order))
    pairs[start + 1 : end : 2] = array("q", map(ids.__getitem__, order))


def list_awaited_signals(row: Row) -> list[tuple[str, str]]:
    """Return the ``(scope, name)`` of every signal that would wake an awaiting job."""
    name = row["await_name"]
    if name is None:
        return []
    return [(scope, name) for scope in read_scopes(row["id"], row["workflow_id"], row["await_scope"])]
