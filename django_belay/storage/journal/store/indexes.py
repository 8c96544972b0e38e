"""Indexes that let operations find jobs without scanning the store.

Unfinished ("open") jobs are kept in memory as full rows. Lookups that include finished jobs also query the
projection.
"""

import bisect
import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from django_belay.contract.actions import Retry
from django_belay.contract.names import read_scopes
from django_belay.contract.state import TERMINAL, State
from django_belay.records.copies import read_failed_id
from django_belay.records.deadlines import get_deadline_ms
from django_belay.records.lines import get_rank, get_serial_key, is_successor
from django_belay.records.tenancy import add_tenant_scopes, get_schema

from .finished import FinishedJob, FinishedJobs
from .ready_queue import ReadyQueue, is_claimable
from .row import Row
from .sorted_ids import SortedIds

RETRIABLE: Final = Retry.states
WINDOWED: Final = frozenset({"window", "always"})


@dataclass(slots=True)
class Workflow:
    """The members of a workflow and the dependencies of its held jobs (§8.3)."""

    states: dict[int, State] = field(default_factory=dict)
    names: dict[int, str | None] = field(default_factory=dict)
    newest: dict[str, int] = field(default_factory=dict)
    dependents: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))
    #: For each held member, the position of a dependency that was unfinished when it was last checked.
    open_deps: dict[int, int] = field(default_factory=dict)
    open: SortedIds = field(default_factory=SortedIds)

    def put(self, job_id: int, name: str | None, state: State) -> None:
        """Add a member or update its state."""
        self.states[job_id], self.names[job_id] = state, name
        (self.open.discard if state in TERMINAL else self.open.add)(job_id)
        if name is not None:
            self.newest[name] = max(job_id, self.newest.get(name, 0))

    def remove(self, job_id: int) -> None:
        """Remove a finished member."""
        del self.states[job_id]
        name = self.names.pop(job_id)
        if name is not None and self.newest[name] == job_id:
            del self.newest[name]
            for other, other_name in self.names.items():
                if other_name == name:
                    self.put(other, name, self.states[other])


class Indexes:
    """The store's indexes by queue, lease, signal, workflow, parent and unique key."""

    def __init__(self, finished: FinishedJobs) -> None:
        self.finished = finished
        self.open: dict[int, Row] = {}
        self.open_ids = SortedIds()
        #: The number of unfinished jobs by queue, kind and state.
        self.counts: Counter[tuple[str, str, State]] = Counter()
        self.ready_queues: dict[str, ReadyQueue] = {}
        self.running: defaultdict[str, set[int]] = defaultdict(set)
        self.held: dict[int, Row] = {}
        #: The sorted places of each serial key's unfinished jobs.
        self.lines: dict[str, list[tuple[int, int]]] = {}
        #: The sorted deadlines and IDs of the jobs without a cancel flag, by whether they are frozen.
        self.deadlines: dict[bool, list[tuple[int, int]]] = {False: [], True: []}
        #: The jobs that wait for a unique key, by line.
        self.successors: defaultdict[str, set[int]] = defaultdict(set)
        #: The unfinished ``on_failure`` jobs, by the ID of the job that failed.
        self.handlers: defaultdict[int, set[int]] = defaultdict(set)
        self.leases: list[tuple[int, int]] = []
        self.no_expiry_before = 0
        self.waiting: defaultdict[tuple[str, str], set[int]] = defaultdict(set)
        #: The workflows that have an unfinished member, with all their members.
        self.workflows: dict[str, Workflow] = {}
        self.open_children: defaultdict[int, SortedIds] = defaultdict(SortedIds)
        #: Unfinished jobs by unique key, separately for keys that are released and kept when a job finishes.
        self.open_keys: dict[str, int] = {}
        self._retained_keys: dict[str, int] = {}
        self._slots: dict[str, dict[int, int]] = {}
        self.failed = Counter(finished.count_failed())

    def get_ready_queue(self, queue: str) -> ReadyQueue:
        """Return the claimable jobs of a queue, creating an empty backlog on first use."""
        backlog = self.ready_queues.get(queue)
        if backlog is None:
            backlog = self.ready_queues[queue] = ReadyQueue(queue, self.open.get)
        return backlog

    def replace(self, before: Row | None, after: Row) -> None:
        """Reindex a job after its change has been applied to the state. ``before`` is ``None`` for an insert."""
        if before is not None:
            self._leave_state(before)
        self._enter_state(after)
        job_id, parent_id = after["id"], after["parent_id"]
        if after["state"] in TERMINAL:
            self.open_ids.discard(job_id)
            if parent_id is not None:
                _discard(self.open_children, parent_id, job_id)
        elif before is None or before["state"] in TERMINAL:
            self.open_ids.add(job_id)
            if parent_id is not None:
                self.open_children[parent_id].add(job_id)
        if after["workflow_id"] is not None:
            self._update_workflow(after["workflow_id"], before, after)

    def prune(self, job: FinishedJob) -> None:
        """Remove a finished job from all indexes."""
        self.finished.mark_pruned(job)
        if job.state == "failed":
            self.failed[job.queue] -= 1
        if job.workflow_id is not None and job.workflow_id in self.workflows:
            self.workflows[job.workflow_id].remove(job.id)

    def _enter_state(self, row: Row) -> None:
        job_id, state = row["id"], row["state"]
        if state in TERMINAL:
            if state == "failed":
                self.failed[row["queue"]] += 1
            return
        self.open[job_id] = row
        self.counts[row["queue"], row["kind"], state] += 1
        if is_claimable(row):
            self.get_ready_queue(row["queue"]).push(row)
        if state == "running":
            self.running[row["queue"]].add(job_id)
            heapq.heappush(self.leases, (row["lease_until"] or 0, job_id))
        elif state == "awaiting":
            for signal in list_awaited_signals(row):
                self.waiting[signal].add(job_id)
        elif state == "held":
            self.held[job_id] = row
            if is_successor(row["unique_key"]):
                self.successors[row["unique_key"]].add(job_id)
        if serial_key := get_serial_key(row["meta"]):
            bisect.insort(self.lines.setdefault(serial_key, []), get_place(row))
        if row["meta"] and (at := get_deadline_ms(row["meta"])) is not None and not row["cancel_requested"]:
            bisect.insort(self.deadlines[state == "paused"], (at, job_id))
        if row["unique_key"] is not None:
            self._get_key_index(row)[row["unique_key"]] = job_id
            if failed_id := read_failed_id(row["unique_key"]):
                self.handlers[failed_id].add(job_id)
        if row["cron_name"] is not None and row["cron_slot"] is not None:
            self._slots.setdefault(row["cron_name"], {})[row["cron_slot"]] = job_id

    def _leave_state(self, row: Row) -> None:
        job_id, state = row["id"], row["state"]
        if state in TERMINAL:
            if state == "failed":
                self.failed[row["queue"]] -= 1
            return
        self.open.pop(job_id, None)
        self.counts[row["queue"], row["kind"], state] -= 1
        if state == "running":
            self.running[row["queue"]].discard(job_id)
        elif state == "awaiting":
            for signal in list_awaited_signals(row):
                _discard(self.waiting, signal, job_id)
        elif state == "held":
            self.held.pop(job_id, None)
            if is_successor(row["unique_key"]):
                _discard(self.successors, row["unique_key"], job_id)
        if serial_key := get_serial_key(row["meta"]):
            line = self.lines[serial_key]
            del line[bisect.bisect_left(line, get_place(row))]
            if not line:
                del self.lines[serial_key]
        if row["meta"] and (at := get_deadline_ms(row["meta"])) is not None and not row["cancel_requested"]:
            deadlines = self.deadlines[state == "paused"]
            del deadlines[bisect.bisect_left(deadlines, (at, job_id))]
        key = row["unique_key"]
        if key is not None and (holders := self._get_key_index(row)).get(key) == job_id:
            del holders[key]
        if key is not None and (failed_id := read_failed_id(key)):
            _discard(self.handlers, failed_id, job_id)
        if row["cron_name"] in self._slots and row["cron_slot"] is not None:
            slots = self._slots[row["cron_name"]]
            slots.pop(row["cron_slot"], None)
            if not slots:
                del self._slots[row["cron_name"]]

    def _get_key_index(self, row: Row) -> dict[str, int]:
        """Return the index for a job's unique key. A key without a known mode is not indexed."""
        mode = row["unique_mode"]
        return self.open_keys if mode == "incomplete" else self._retained_keys if mode in WINDOWED else {}

    def _update_workflow(self, workflow_id: str, before: Row | None, after: Row) -> None:
        if workflow_id not in self.workflows and after["state"] in TERMINAL:
            return
        workflow = self.workflows[workflow_id] = self.load_workflow(workflow_id)
        workflow.put(after["id"], after["wf_name"], after["state"])
        for dep in before["wf_deps"] if before is not None and before["state"] == "held" else ():
            workflow.dependents[dep].discard(after["id"])
        for dep in after["wf_deps"] if after["state"] == "held" else ():
            workflow.dependents[dep].add(after["id"])
        if not workflow.open:
            del self.workflows[workflow_id]

    def load_workflow(self, workflow_id: str) -> Workflow:
        """Return a workflow, even if it has finished. It has no members if the ID is unknown."""
        workflow = self.workflows.get(workflow_id)
        if workflow is None:
            workflow = Workflow()
            for member in self.finished.list_members(workflow_id):
                workflow.put(*member)
        return workflow

    def list_children(self, parent_id: int) -> list[int]:
        """Return the IDs of a job's child jobs in ascending order."""
        return sorted([*self.open_children.get(parent_id, ()), *self.finished.list_children(parent_id)])

    def is_child(self, job_id: int, parent_id: int) -> bool:
        """Return whether a job is a child of ``parent_id``, without listing the other children."""
        if job_id in self.open:
            return self.open[job_id]["parent_id"] == parent_id
        job = self.finished.find(job_id)
        return job is not None and job.parent_id == parent_id

    def find_retained_key(self, key: str) -> int | None:
        """Return the ID of the job that holds a unique key that outlasts its job."""
        return self._retained_keys.get(key) or self.finished.find_key_holder(key)

    def iter_open_keys(self) -> Iterator[tuple[str, int]]:
        """Yield the unique key and the ID of each unfinished job that has one."""
        yield from self.open_keys.items()
        yield from self._retained_keys.items()

    def list_rival_holders(self) -> Iterator[list[int]]:
        """Yield the IDs of each group of jobs that have the same such key. Only a recovery can produce one."""
        for key in {*self._retained_keys, *self.finished.list_reused_keys()}:
            job_ids = self.finished.list_key_holders(key)
            if key in self._retained_keys:
                job_ids.append(self._retained_keys[key])
            if len(job_ids) > 1:
                yield job_ids

    def find_slot(self, cron_name: str, slot: int) -> int | None:
        """Return the ID of the job for a schedule's slot."""
        return self._slots.get(cron_name, {}).get(slot) or self.finished.find_slot_holder(cron_name, slot)

    def find_last_slot(self, cron_name: str) -> int:
        """Return a schedule's latest slot that has a job, or 0."""
        return max([self.finished.find_last_slot(cron_name), *self._slots.get(cron_name, ())])

    def postpone_expiry(self, until_ms: int) -> None:
        """Prevent leases from expiring before ``until_ms``, including those of later claims."""
        self.no_expiry_before = max(self.no_expiry_before, until_ms)

    def renew(self, row: Row, until_ms: int) -> None:
        """Extend a running job's lease in memory only."""
        renewed = row.copy()
        renewed["lease_until"] = until_ms
        self.open[row["id"]] = renewed
        heapq.heappush(self.leases, (until_ms, row["id"]))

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

    def list_descendants(self, *job_ids: int) -> list[int]:
        """Return the IDs of the jobs' descendants in ascending order."""
        descendants: set[int] = set()
        to_visit = list(job_ids)
        while to_visit:
            new = [child for child in self.list_children(to_visit.pop()) if child not in descendants]
            descendants.update(new)
            to_visit += new
        return sorted(descendants.difference(job_ids))

    def list_leased(self, queue: str, now_ms: int) -> list[Row]:
        """Return a queue's running jobs whose leases haven't expired (§6), allowing for postponed expiry."""
        rows = (self.open[job_id] for job_id in self.running.get(queue, ()))
        return [row for row in rows if max(row["lease_until"] or 0, self.no_expiry_before) > now_ms]


def _discard(index: dict[Any, set[int]] | dict[Any, SortedIds], key: Any, job_id: int) -> None:
    """Remove a job from an index entry, and delete the entry if that empties it."""
    index[key].discard(job_id)
    if not index[key]:
        del index[key]


def get_place(row: Row) -> tuple[int, int]:
    """Return the rank and ID of an unfinished serial job, which order its line."""
    return get_rank(row["state"], row["kind"]), row["id"]


def list_awaited_signals(row: Row) -> list[tuple[str, str]]:
    """Return the ``(scope, name)`` of every signal that would wake an awaiting job."""
    name = row["await_name"]
    if name is None:
        return []
    scopes = read_scopes(row["id"], row["workflow_id"], row["await_scope"])
    return [(scope, name) for scope in add_tenant_scopes(scopes, get_schema(row["meta"]))]
