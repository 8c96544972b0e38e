"""Predict the storage's results for an action, with the functions that the storage itself calls. Nothing is written."""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from itertools import chain

from django_belay.contract.actions import Action, Cancel, Dismiss, Erase, Freeze, Move, Reschedule, Retry
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.settlement import Member
from django_belay.contract.state import State, is_terminal
from django_belay.contract.workflow_graph import retriable
from django_belay.records.cleanup import can_dismiss, find_own_children, is_spared
from django_belay.records.lines import is_successor, successor_key
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import IN_PLACE
from django_belay.records.resumption import find_frozen_refusal
from django_belay.records.retry_reasons import CANCELLED_AGAIN
from django_belay.records.shared_budget import is_stopped_by_ancestor, shares_budget
from django_belay.records.succession import Succession
from django_belay.records.unfreezing import is_frozen_by_handler
from django_belay.storage.base import Controlled, Storage, trees, writes
from django_belay.storage.base.continuations import resolve_ids
from django_belay.storage.base.erasure import find_spreads
from django_belay.storage.base.reads import read_outlines
from django_belay.storage.base.retries import find_retry_refusal, list_retrying

from .relatives import read_batches, read_descendants


def get_parked_state(storage: Storage, job: Job) -> State:
    """Return the state in which an action finds a job. One that waits in place is asked to park first."""
    marker = storage.find_signal([job_scope(job.id)], IN_PLACE) if job.state == "running" else None
    return "awaiting" if marker and marker.payload == job.leased_by else job.state


class Forecast:
    """Stands in for ``control.run()``, and remembers the changes that later ones depend on.

    Attributes:
        cancelled: The jobs that a person's cancellation would have ended at once.
    """

    def __init__(self, storage: Storage, now: datetime) -> None:
        self._storage, self._now = storage, now
        self.cancelled: set[int] = set()
        self._key_holders: dict[str, int] = {}
        self._members: dict[str, set[int]] = {}

    def run(self, action: Action, ids: Sequence[int]) -> list[Controlled]:
        results: dict[int, Controlled] = {}
        for found in read_batches(self._storage, ids):
            results |= {pk: Controlled.missing(pk) for pk, job in found.items() if job is None}
            results |= self._predict(action, list(filter(None, found.values())))
        for workflow_id, wanted in self._members.items():
            if not wanted.isdisjoint(results):
                members = map(Member.of, self._storage.workflow_jobs(workflow_id))
                for pk in wanted.difference(retriable(members, wanted)):
                    wanted.remove(pk)
                    results[pk] = replace(results[pk], reason=CANCELLED_AGAIN)
        if isinstance(action, Cancel) and not action.automatic:
            self.cancelled.update(pk for pk, one in results.items() if one.done and not one.requested)
        return list(results.values())

    def _predict(self, action: Action, jobs: Sequence[Job]) -> dict[int, Controlled]:
        results = {job.id: self._check_state(action, job) for job in jobs}
        rejections = list(writes.find_rejections(self._storage, action, list(results), self._now))
        if isinstance(action, Retry):
            rejected = {result.job_id for result in rejections}
            results |= self._retry(action, [job for job in jobs if job.id not in rejected])
        elif isinstance(action, Erase):
            for spread in find_spreads(self._storage, jobs).values():
                copies = (Controlled(job_id=job.id, state=job.state) for job in spread.copies)
                results |= {
                    one.job_id: one for one in (*copies, *spread.remaining) if one.job_id not in results
                }
        elif isinstance(action, Cancel) and action.automatic:
            roots = [job for job in jobs if not is_spared(action, job.state, job.unique_key)]
            for pk, below in read_descendants(self._storage, roots).items():
                results |= self._cancel_generations(action, pk, below)
        elif isinstance(action, Cancel) and action.tree:
            descendants = chain(*read_descendants(self._storage, jobs).values())
            results |= {
                job.id: self._check_state(action, job) for job in descendants if not is_terminal(job.state)
            }
        return results | {result.job_id: result for result in rejections}

    def _cancel_generations(
        self, action: Cancel, root_id: int, below: Sequence[Job]
    ) -> dict[int, Controlled]:
        jobs, results = {job.id: job for job in below}, dict[int, Controlled]()
        parents = {job.parent_id for job in below if job.parent_id}
        own = {pk: find_own_children(steps) for pk, steps in read_outlines(self._storage, parents)}

        def cancel(ids: list[int]) -> list[Controlled]:
            results.update({pk: self._check_state(action, jobs[pk]) for pk in ids})
            return [results[pk] for pk in ids]

        # A finished link is not among the descendants, so its children count as those of the last link.
        last = {get_first_id(job): job.id for job in below}
        last |= resolve_ids(self._storage, list(parents - jobs.keys()))
        members = [
            trees.Descendant(
                job.id,
                last.get(job.parent_id or 0, job.parent_id or 0),
                get_first_id(job),
                "cancelled" if job.id in self.cancelled else job.state,
            )
            for job in below
        ]
        trees.cancel_generations([root_id], members, own, cancel)
        return results

    def _check_state(self, action: Action, job: Job) -> Controlled:
        if isinstance(action, Cancel) and is_spared(action, job.state, job.unique_key):
            return Controlled.refused(job.id, job.state)
        parks = isinstance(action, Cancel | Freeze | Move | Reschedule)
        state = get_parked_state(self._storage, job) if parks else job.state
        if not (can_dismiss(job) if isinstance(action, Dismiss) else state in action.states):
            return Controlled.refused(job.id, job.state)
        return Controlled(job_id=job.id, state=job.state, requested=state == "running")

    def _retry(self, action: Retry, jobs: Sequence[Job]) -> dict[int, Controlled]:
        storage = self._storage
        outlines = dict(read_outlines(storage, (job.id for job in jobs if job.state in Retry.states)))
        retrying = set(() if action.has_budget else list_retrying(storage, jobs, self._now))
        results = {}
        for job in jobs:
            result = Controlled(job_id=job.id, state=job.state)
            if job.state in Retry.states:
                reason = find_retry_refusal(storage, action, job, outlines.get(job.id, ()))
                result = replace(result, reason=reason) if reason else self._revive(job, result)
            elif action.force and is_frozen_by_handler(job):
                result = replace(result, reason=find_frozen_refusal(job, storage.get_steps(job.id)))
            elif not (job.id in retrying or (action.has_budget and self._has_stopped_descendant(job))):
                result = Controlled.refused(job.id, job.state)
            results[job.id] = result
        return results

    def _revive(self, job: Job, result: Controlled) -> Controlled:
        key = Succession.read(job.meta).key if is_successor(job.unique_key) else job.unique_key
        if key is not None and (job.unique_mode == "incomplete" or key != job.unique_key):
            find = self._storage.find_by_unique_key
            holder = find(key) or find(successor_key(key))
            is_held = holder is not None and not is_terminal(holder.state)
            holder_id = self._key_holders.setdefault(key, holder.id if holder and is_held else job.id)
            if holder_id != job.id:
                return Controlled.blocked(job.id, job.state, holder_id=holder_id)
        if job.workflow_id is not None:
            self._members.setdefault(job.workflow_id, set()).add(job.id)
        return result

    def _has_stopped_descendant(self, job: Job) -> bool:
        descendants = read_descendants(self._storage, [job])[job.id] if shares_budget(job) else []
        failed = {one.id: one for one in descendants if one.state == "failed"}
        statuses = self._storage.get_run_statuses(list(failed)) if failed else {}
        return any(is_stopped_by_ancestor(status, failed[pk].errors) for pk, status in statuses.items())
