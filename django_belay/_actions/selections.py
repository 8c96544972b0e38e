"""Work through a selection. A plan runs the same code as an execution, but against a ``Forecast``."""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, islice

from django_belay import conf
from django_belay._api import control, reach
from django_belay.contract.actions import (
    Action,
    Cancel,
    Dismiss,
    Reschedule,
    Retry,
    Unfreeze,
    for_group,
)
from django_belay.contract.job import Job
from django_belay.db import storage_for_client
from django_belay.records.cleanup import can_dismiss
from django_belay.records.unfreezing import is_frozen_by_handler
from django_belay.storage.base import Controlled
from django_belay.storage.base.reads import BATCH
from django_belay.workflows._handle import find_doomed_dependents

from . import relatives
from .cancel_effects import CancelEffects
from .forecast import Forecast
from .risks import find_risks
from .undone_work import find_retry_risks
from .values import Item, Request, Risk


def plan(request: Request, ids: Iterable[int], group: Container[int] | None = None) -> Iterator[Item]:
    """Yield what ``execute()`` would do now, and change nothing. A job chosen by its ID is not skipped for its risk."""
    return _Pass(request, is_plan=True).iter_items(ids, group)


def execute(request: Request, ids: Iterable[int], group: Container[int] | None = None) -> Iterator[Item]:
    """Check each job and apply the action to it, a batch at a time as the caller iterates.

    Args:
        group: The IDs of the whole selection, if ``ids`` is only a part of it.
    """
    return _Pass(request, is_plan=False).iter_items(ids, group)


def find_dependents(items: Iterable[Item]) -> list[Job]:
    """Return the workflow members that were cancelled because of the retried jobs, and can run after them."""
    members: defaultdict[str, list[int]] = defaultdict(list)
    for item in items:
        if item.done and item.workflow_id is not None:
            members[item.workflow_id].append(item.job_id)
    return [row for name in sorted(members) for row in find_doomed_dependents(name, members[name])]


class _Pass:
    """One pass over a selection."""

    def __init__(self, request: Request, *, is_plan: bool) -> None:
        client = storage_for_client()
        self.request, self.storage, self.now = request, client.storage, conf.clock().now()
        self.forecast = Forecast(self.storage, self.now) if is_plan else None
        self.effects = self.forecast and CancelEffects(self.storage, self.forecast)
        self.is_deferred = not is_plan and client.session.is_in_callers_transaction()
        action = request.action.clean()
        if request.is_group and isinstance(action, Retry | Unfreeze):
            action = replace(action, deadline=for_group(action.deadline))
        self.action = action
        if isinstance(action, Retry):
            self.action = replace(action, force=not request.is_group)
        elif isinstance(action, Reschedule):  # A job may begin to wait after it has been checked.
            self.action = replace(action, keeps_waits=not self._accepts(Risk("waiting")))

    def _accepts(self, risk: Risk) -> bool:
        return not self.request.is_group and (self.forecast is not None or risk.code in self.request.accepted)

    def iter_items(self, ids: Iterable[int], group: Container[int] | None) -> Iterator[Item]:
        if group is None and isinstance(self.action, Retry | Cancel):  # Their risks depend on the other jobs.
            ids = group = dict.fromkeys(ids)
            if isinstance(self.action, Cancel) and len(ids) > 1:
                ids = relatives.sort_parents_first(self.storage, ids)
        ids, seen = iter(ids), set[int]()
        # A retry needs all the IDs at once to order them. The storage commits them in batches itself.
        while batch := list(islice(ids, None if isinstance(self.action, Retry) else BATCH)):
            for item in self._process(batch, group or ()):
                if item.job_id not in seen:
                    seen.add(item.job_id)
                    item.is_selected |= item.job_id in (group or ())
                    yield item

    def _process(self, ids: Sequence[int], group: Container[int]) -> Iterable[Item]:
        action = self.action
        items = self._check(action, ids, group)
        allowed = [item for item in items if item.done]
        if isinstance(action, Retry) and self.request.children:
            items = [*(one for item in allowed for one in self._retry_tree(action, item)), *items]
        else:
            others = self._apply(action, allowed)
            # A job that is skipped for its risk is cancelled all the same if it is in another job's tree.
            reached = {item.job_id for item in others if item.done and isinstance(action, Cancel)}
            items = [*(item for item in items if item.job_id not in reached), *others]
        if isinstance(action, Retry) and self.request.dependents:
            dependent_ids, plain = [row.id for row in find_dependents(items)], action.for_relatives()
            dependents = self._check(plain, dependent_ids, set(dependent_ids), is_selected=False)
            self._apply(plain, [item for item in dependents if item.done])
            items += dependents
        if isinstance(action, Cancel) and self.effects:
            self.effects.count(items, group)
        return items

    def _check(
        self,
        action: Action,
        ids: Sequence[int],
        group: Container[int],
        *,
        is_selected: bool = True,
        root_id: int | None = None,
    ) -> list[Item]:
        """Return an item for each job's last link. It has a reason if the job is missing or is skipped for a risk."""
        items: dict[int, Item] = {}
        risks: dict[int, Risk] = {}
        for found in relatives.read_batches(self.storage, ids):
            found = {pk: job if job and reach.allows(job) else None for pk, job in found.items()}
            for pk, job in found.items():
                result = Controlled(job_id=job.id, state=job.state) if job else Controlled.missing(pk)
                if job and (refusal := reach.find_refusal(action, pk)):
                    result, found[pk] = replace(result, reason=refusal), None
                workflow_id = job.workflow_id if job else None
                items[result.job_id] = Item(result=result, is_selected=is_selected, workflow_id=workflow_id)
            jobs = [job for job in found.values() if job and _may_change(action, job)]
            risks |= find_risks(self.storage, action, jobs, group, root_id=root_id, tags=self.request.tags)
        if isinstance(action, Retry):
            risks = find_retry_risks(self.storage, action, risks, group, self.now, root_id=root_id)
        for pk, risk in risks.items():
            items[pk].risk = risk
            if not (is_selected and self._accepts(risk)):
                items[pk].result = replace(items[pk].result, reason=risk.reason)
        return list(items.values())

    def _apply(self, action: Action, items: Sequence[Item]) -> list[Item]:
        """Apply an action, and update the items. Return new ones for any other jobs that it has changed."""
        by_id, others = {item.job_id: item for item in items}, []
        for result in self._run(action, list(by_id)) if by_id else ():
            if (item := by_id.pop(result.job_id, None)) is None:
                others.append(Item(result=result, is_selected=False))
            else:
                item.result, item.is_deferred = result, self.is_deferred and result.done
        # These jobs have continued since they were checked, so their results are among the others.
        for item in by_id.values():
            item.result = Controlled.refused(item.job_id, "succeeded")
        return others

    def _run(self, action: Action, ids: Sequence[int]) -> list[Controlled]:
        if self.is_deferred:
            results = Forecast(self.storage, self.now).run(action, ids)
            for job_id in ids:
                control.apply(action, job_id)
            return results
        run = self.forecast.run if self.forecast else control.run
        if not (isinstance(action, Retry) and action.has_budget):
            return run(action, ids)
        # Start with the oldest job, so that a shared budget is raised before the descendants run.
        first = run(action, sorted(ids))
        # A workflow member that was retried before its dependency has been cancelled again.
        doomed = [result.job_id for result in first if result.code == "dependency_failed"]
        return [*(one for one in first if one.job_id not in doomed), *run(Retry(confirm=True), doomed)]

    def _retry_tree(self, action: Retry, root: Item) -> list[Item]:
        """Retry a job after its descendants, so that it finds them unfinished. If one can't be retried, none is."""
        forecast, plain = Forecast(self.storage, self.now), action.for_relatives()
        can_retry = root.state in Retry.states and all(forecast.run(action, [root.job_id]))
        generations = relatives.list_aborted_generations(self.storage, root.job_id) if can_retry else []
        ids = list(chain(*reversed(generations)))
        items = self._check(plain, ids, set(ids), is_selected=False, root_id=root.job_id)
        refusals = (one for one in forecast.run(plain, ids) if not one.done and one.state in Retry.states)
        at_risk = [item for item in items if item.risk]
        if skipped := at_risk or [Item(result=one, is_selected=False) for one in refusals]:
            root.result = replace(root.result, reason=f"child job {skipped[0].job_id} cannot be retried")
            return skipped
        by_id = {item.job_id: item for item in items if item.done}
        for generation in reversed(generations):
            self._apply(plain, [by_id[pk] for pk in generation if pk in by_id])
        self._apply(action, [root])
        return items


def _may_change(action: Action, job: Job) -> bool:
    """Return whether the job's state may allow the action. If not, the reason to give is its state, not a risk."""
    match action:
        case Retry(force=force) if job.state == "ready" or (force and is_frozen_by_handler(job)):
            return True
        case Reschedule() if job.state == "running":  # It may be waiting in place.
            return True
        case Cancel(tree=True):
            return True
        case Dismiss():
            return can_dismiss(job)
    return job.state in action.states
