"""Running an action in batches across several short requests.

If the tab is closed or the server restarts, completed batches stay applied, and resubmitting the page continues with
the rest.
"""

import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Any, Final

from django.db.models import Q

from django_belay._actions import Item
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.contract.settlement import Member
from django_belay.contract.workflow_graph import dependencies_first
from django_belay.models import Job

from .definitions import Action
from .replay import DIVERGED
from .runs import ActionRun
from .skips import add_skip

#: Seconds after which a request stops starting new batches.
REQUEST_S: Final = 1.0
#: Number of jobs loaded per query.
PAGE_SIZE: Final = 500
#: Maximum number of workflow jobs held in memory, unless a single workflow is larger.
MAX_MEMBERS: Final = 5_000
_FIELDS: Final = ("pk", "state", "workflow_id", "inserted_at", "finished_at")


def advance(
    run: ActionRun, action: Action, jobs: JobListQuerySet, save: Callable[[list[Item]], object]
) -> bool:
    """Process jobs for about ``REQUEST_S`` seconds and return whether any remain.

    Args:
        jobs: The selected jobs that the action can change.
        save: Called after each batch, even an interrupted one, with the jobs that it has changed.
    """
    deadline = time.monotonic() + REQUEST_S
    while run.processed < run.total or run.has_more:
        page, last = _next_page(run, jobs)
        ordered = page if action.order is None else _in_order(run, action, jobs, page)
        pending = dict.fromkeys(job.pk for job in ordered)
        group = {*pending, *(run.pinned_ids or ())}
        while batch := list(islice(pending, action.batch_size)):
            changed, processed = list[Item](), set[int]()
            try:
                for item in _process_batch(run, action, batch, group):
                    if item.done or item.reason == DIVERGED:
                        changed.append(item)
                    if item.job_id in group:  # A descendant or a dependent may also be selected.
                        processed.add(item.job_id)
                processed.update(batch)
            finally:
                pending = {pk: None for pk in pending if pk not in processed}
                _mark_processed(run, page, processed)
                save(changed)
            if time.monotonic() >= deadline:
                return run.processed < run.total or run.has_more
        if all(job.pk <= run.cursor or job.pk in run.ahead for job in page):
            if last is None:
                return False
            run.cursor = max(run.cursor, last)
            run.ahead = [pk for pk in run.ahead if pk > run.cursor]
        if time.monotonic() >= deadline:
            return True
    return False


def _next_page(run: ActionRun, jobs: JobListQuerySet) -> tuple[list[Job], int | None]:
    """Return the next unprocessed jobs and the last ID scanned, which is ``None`` on the final page.

    An earlier page can be empty, because an unindexed filter scans only part of the table at a time.
    """
    result = jobs.scan(IdRange(after=run.cursor, before=run.max_id + 1, ascending=True), PAGE_SIZE)
    ahead = set(run.ahead)
    rows = Job.objects.filter(pk__in=result.ids).only(*_FIELDS).order_by("pk")
    page = [job for job in rows if job.pk not in ahead and run.includes(job)]
    return page, result.ids[-1] if result.has_more else result.end


def _mark_processed(run: ActionRun, page: Sequence[Job], ids: set[int]) -> None:
    """Mark jobs as processed and advance the cursor until it reaches an unprocessed job."""
    run.processed += sum(pk > run.cursor for pk in ids.difference(run.ahead))
    processed = ids.union(run.ahead)
    for job in page:
        if job.pk > run.cursor and job.pk not in processed:
            break
        run.cursor = max(run.cursor, job.pk)
    run.ahead = sorted(pk for pk in processed if pk > run.cursor)


def _in_order(run: ActionRun, action: Action, jobs: JobListQuerySet, page: Sequence[Job]) -> list[Job]:
    """Return the page plus the other selected jobs of its workflows, in the order the action requires.

    This makes the result independent of batch boundaries. A job retried before its dependency would be
    cancelled again, and a job that ignores cancelled dependencies could start before it is cancelled itself.
    """
    standalone = [job for job in page if job.workflow_id is None]
    workflow_ids = list(dict.fromkeys(job.workflow_id for job in page if job.workflow_id is not None))
    members = _read_members(run, jobs, workflow_ids, limit=MAX_MEMBERS)
    if len(members) == MAX_MEMBERS:
        # Load one whole workflow, however large, and leave the others for the next page.
        workflow_ids = workflow_ids[:1]
        members = _read_members(run, jobs, workflow_ids, limit=None)
    ahead = set(run.ahead)
    by_id = {job.pk: job for job in members if job.pk not in ahead and run.includes(job)}
    ordered = [by_id[pk] for pk in _order(action, by_id.values())]
    # Keep jobs that changed since the page was loaded, so that they are reported too.
    changed = [job for job in page if job.workflow_id in workflow_ids and job.pk not in by_id]
    return [*standalone, *ordered, *changed]


def _read_members(
    run: ActionRun, jobs: JobListQuerySet, workflow_ids: Sequence[str | None], *, limit: int | None
) -> list[Job]:
    members = jobs.filter_selective(Q(workflow_id__in=workflow_ids)).filter(
        pk__gt=run.cursor, pk__lte=run.max_id
    )
    return list(members.only(*_FIELDS, "wf_name", "wf_deps").order_by("workflow_id", "pk")[:limit])


def _order(action: Action, jobs: Iterable[Any]) -> Iterator[int]:
    for _, members in groupby(jobs, key=lambda job: job.workflow_id):
        ids = dependencies_first(
            [
                Member(job_id=job.pk, name=job.wf_name, state=job.state, deps=tuple(job.wf_deps))
                for job in members
            ]
        )
        yield from ids if action.order == "dependencies first" else reversed(ids)


def _process_batch(
    run: ActionRun, action: Action, ids: Sequence[int], group: Container[int]
) -> Iterator[Item]:
    """Apply the action to a batch, and yield each item after counting it in ``run``."""
    for item in action.execute(run, ids, group):
        if item.done:
            run.done += not item.requested
            run.requested += item.requested
        elif item.is_selected or item.code != "wrong_state":
            add_skip(run.skipped, item, "replay_diverged" if item.reason == DIVERGED else None)
        yield item
