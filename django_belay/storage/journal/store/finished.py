"""Queries for finished jobs, which are kept in the state's projection instead of in memory."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from django_belay.contract.state import State
from django_belay.records.retention import Group
from django_belay.storage.journal.state.projection import PAGE
from django_belay.storage.journal.state.store_state import MAX_JOB_ID, StoreState

from .ids import IdMap


class FinishedJob(NamedTuple):
    """The columns of a finished job that can be read without decoding its row."""

    id: int
    key: bytes
    state: State
    finished_at: int
    queue: str
    parent_id: int | None
    workflow_id: str | None
    wf_name: str | None
    unique_key: str | None
    unique_mode: str | None
    is_pruned: bool
    position: int


class FinishedJobs:
    """Finds finished jobs. Pruned jobs stay until a compaction, but are omitted unless a method says so."""

    def __init__(self, state: StoreState, ids: IdMap) -> None:
        self._state = state
        self._projection = state.projection
        self._query = state.projection.query
        self._ids = ids

    def find(self, job_id: int) -> FinishedJob | None:
        """Return a finished job, even if it was pruned."""
        if not 0 < job_id <= MAX_JOB_ID:
            return None
        prefix = self._ids.get_key_prefix(job_id)
        if prefix > (self._state.jobs.highest or b"") and prefix > (self._state.extended.highest or b""):
            return None
        jobs = map(self._to_job, self._query("find_job", prefix, prefix + b"\xff" * 9))
        return next((job for job in jobs if job.id == job_id), None)

    def list_copies(self, prefix: str, job_id: int) -> list[int]:
        """Return the IDs of the jobs whose unique key is a prefix, a job's ID, a colon and any text."""
        keys = self._query("keys_between", f"{prefix}{job_id}:", f"{prefix}{job_id};")
        return [self._ids.get_id(key) for (key,) in keys]

    def list_groups(self, state: State) -> list[Group]:
        """Return the groups of the jobs in a state. This reads one entry for each."""
        groups, name = [], ""
        while rows := self._query("next_retention_group", state, name):
            [(name,)] = rows
            groups.append(Group(state, *name.split(" ", 1)))
        return groups

    def oldest_first(self, group: Group, *, since_ms: int = -(2**63), until_ms: int) -> Iterator[FinishedJob]:
        """Yield the jobs of a group that finished between two times, in that order."""
        which, after = (group.state, f"{group.stored} {group.kind}"), (max(since_ms, -(2**63)), -1)
        while jobs := [*map(self._to_job, self._query("oldest_jobs", *which, until_ms, *after, PAGE))]:
            yield from jobs
            after = (jobs[-1].finished_at, jobs[-1].position)

    def newest_first(self, below: int) -> Iterator[tuple[int, State | None]]:
        """Yield the ID and state of each job with a lower ID, except foreign ones. A pruned job has no state."""
        end = max(below, 0).to_bytes(8)
        while rows := self._query("newest_jobs", end, PAGE):
            for key, state, is_pruned in rows:
                if key not in self._ids.foreign:
                    yield self._ids.get_id(key), None if is_pruned else state
            end = rows[-1][0]

    def newest_children(self, parent_id: int, below: int) -> Iterator[tuple[int, State]]:
        """Yield the ID and state of each of a job's children with a lower ID, in descending order."""
        return self._newest_related("newest_children", parent_id, below)

    def newest_members(self, workflow_id: str, below: int) -> Iterator[tuple[int, State]]:
        """Yield the ID and state of each of a workflow's members with a lower ID, in descending order."""
        return self._newest_related("newest_members", workflow_id, below)

    def _newest_related(self, query: str, owner: int | str, below: int) -> Iterator[tuple[int, State]]:
        if self._ids.foreign:  # Such keys are not in the order of their IDs.
            jobs = [
                (self._ids.get_id(key), state) for key, state in self._query(query, owner, b"\xff" * 17, -1)
            ]
            yield from sorted((job for job in jobs if job[0] < below), reverse=True)
            return
        end = max(below, 0).to_bytes(8)
        while rows := self._query(query, owner, end, PAGE):
            yield from ((self._ids.get_id(key), state) for key, state in rows)
            end = rows[-1][0]

    def list_children(self, parent_id: int, *, pruned: bool = False) -> list[int]:
        return self._list_ids("children", parent_id, pruned)

    def list_members(self, workflow_id: str, *, pruned: bool = False) -> list[tuple[int, str | None, State]]:
        """Return the ID, name and state of a workflow's finished members."""
        rows = self._query("members", workflow_id, pruned)
        return [(self._ids.get_id(key), name, state) for key, name, state in rows]

    def has_retriable_member(self, workflow_id: str) -> bool:
        return bool(self._query("retriable_member", workflow_id))

    def find_key_holder(self, unique_key: str) -> int | None:
        """Return the ID of the newest job that keeps this unique key after finishing."""
        return max(self.list_key_holders(unique_key), default=None)

    def list_key_holders(self, unique_key: str) -> list[int]:
        return self._list_ids("key_holders", unique_key)

    def list_reused_keys(self) -> list[str]:
        """Return the unique keys that several jobs have kept after finishing, including pruned jobs."""
        return [key for (key,) in self._query("reused_keys")]

    def list_former_holders(self, unique_key: str) -> Iterator[int]:
        """Yield the IDs of the jobs that released this unique key by finishing, newest first."""
        end = b"\xff" * 17
        while rows := self._query("former_holders", unique_key, end, PAGE):
            yield from (self._ids.get_id(key) for (key,) in rows)
            (end,) = rows[-1]

    def find_slot_holder(self, cron_name: str, slot: int) -> int | None:
        return max(self._list_ids("slot_holders", cron_name, slot), default=None)

    def find_last_slot(self, cron_name: str) -> int:
        """Return a schedule's latest slot, or 0."""
        return int(self._query("last_slot", cron_name)[0][0] or 0)

    def count_failed(self) -> dict[str, int]:
        """Return the number of failed jobs in each queue."""
        return dict(self._query("count_failed"))

    def count_pruned(self) -> int:
        return int(self._query("count_pruned")[0][0])

    def list_pruned(self) -> list[int]:
        return self._list_ids("pruned_jobs")

    def mark_pruned(self, job: FinishedJob) -> None:
        self._query("prune", job.position)
        self._projection.count_change()

    def _list_ids(self, statement: str, *parameters: Any) -> list[int]:
        return [self._ids.get_id(key) for (key,) in self._query(statement, *parameters)]

    def _to_job(self, columns: tuple[Any, ...]) -> FinishedJob:
        return FinishedJob(self._ids.get_id(columns[0]), *columns)
