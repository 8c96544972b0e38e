"""Running an action in batches across several short requests.

The progress is signed and embedded in the page, so the server keeps no state. If the tab is closed or the
server restarts, completed batches stay applied, and resubmitting the page continues with the rest.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime
from itertools import accumulate, groupby, islice, pairwise
from typing import Any, Final, Literal

from django.core import signing
from django.db.models import F, Q

from django_belay._api.control import resolve_id
from django_belay._api.timezones import to_utc
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.contract.settlement import Member
from django_belay.contract.state import TERMINAL
from django_belay.contract.workflow_graph import dependencies_first
from django_belay.exceptions import Conflict
from django_belay.failures import CANCELLED_AGAIN, PAYLOAD_ERASED
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.records.retry_reasons import HANDLER_REASON
from django_belay.storage.base import Controlled, ReasonCode
from django_belay.storage.base.group_skips import Skip

from .definitions import NO_SIGNAL, Action, with_links
from .forms import MAX_LISTED_NAMES, ActionParams
from .group_skips import list_skips
from .replay import DIVERGED

Log = Callable[[list[Job]], object]
SkipCode = (
    ReasonCode
    | Literal["dependency_failed", "erased", "handled", "no_signal", "replay_diverged", "state_changed"]
    | Literal["ancestor_undone", "handler_step"]
)

#: The codes of the reasons that have their own message, but that the storage does not know.
_SKIP_CODES: Final[dict[str | None, SkipCode]] = {
    CANCELLED_AGAIN: "dependency_failed",
    PAYLOAD_ERASED: "erased",
    NO_SIGNAL: "no_signal",
    DIVERGED: "replay_diverged",
}
#: Seconds after which a request stops starting new batches.
REQUEST_S: Final = 1.0
#: Number of jobs loaded per query.
PAGE_SIZE: Final = 500
#: Maximum number of workflow jobs held in memory, unless a single workflow is larger.
MAX_MEMBERS: Final = 5_000
_FIELDS: Final = ("pk", "kind", "state", "workflow_id", "inserted_at", "finished_at")
#: Maximum number of job IDs reported per skip reason.
MAX_REPORTED_IDS: Final = 5


@dataclass(slots=True, kw_only=True)
class SkippedJobs:
    """The count and first few IDs of jobs skipped for one reason. ``has_more`` marks a partial count.

    ``detail`` is the jobs' state for the code ``"wrong_state"``, the step for ``"handler_step"``, and the error
    message for ``"other"``.
    """

    code: SkipCode
    detail: str = ""
    count: int = 0
    has_more: bool = False
    ids: list[int] = field(default_factory=list)


@dataclass(slots=True, kw_only=True)
class ChildCursor:
    """A position among the children of ``parents``. Children with IDs up to ``after`` are processed."""

    parents: list[int]
    after: int = 0


@dataclass(slots=True, kw_only=True)
class ActionRun:
    """The job selection and progress of a running action.

    Attributes:
        ids: The individually selected jobs, or ``None`` for all jobs that match ``query``.
        query: The changelist query string, or ``None`` if the action was started elsewhere.
        groups: The selected failure groups, if any. ``query`` is then that of the failures page.
        back: The URL of the page from which the action was started.
        pinned_ids: The original matches of ``query``, if there were few. It may match other jobs later.
        max_id: The highest job ID when the action was requested. Newer jobs are excluded.
        requested_at: When the action was requested, in ISO 8601 format.
        total: The number of jobs to process.
        has_more: Whether ``total`` is only a lower bound.
        params: The cleaned form data, or ``None`` until the action is confirmed.
        cursor: The ID up to which all jobs have been processed.
        ahead: Processed IDs above ``cursor``. These arise because a workflow's jobs are processed together.
        processed: The number of jobs processed.
        done: The number of jobs changed, including descendants.
        requested: The number of running jobs whose cancellation was requested.
        skipped: The skipped jobs, grouped by reason.
        tree_stack: The stack of positions that a recursive action has yet to finish.
    """

    action: str
    ids: list[int] | None = None
    query: str | None = None
    groups: list[str] = field(default_factory=list)
    back: str = ""
    pinned_ids: list[int] | None = None
    max_id: int = 0
    requested_at: str = ""
    total: int = 0
    has_more: bool = False
    params: ActionParams | None = None
    cursor: int = 0
    ahead: list[int] = field(default_factory=list)
    processed: int = 0
    done: int = 0
    requested: int = 0
    skipped: list[SkippedJobs] = field(default_factory=list)
    tree_stack: list[ChildCursor] = field(default_factory=list)

    @property
    def is_group(self) -> bool:
        """Whether the jobs were selected in a list, rather than on a job's own page."""
        return self.query is not None or self.ids is None or len(self.ids) > 1

    def to_token(self, user_id: object) -> str:
        """Serialize the run as a signed token that is valid only for this user."""
        data = asdict(self)
        # The IDs are mostly consecutive, so their differences compress well.
        data["ahead"] = [after - before for before, after in pairwise([0, *self.ahead])]
        return signing.dumps(data, salt=_salt(user_id), compress=True)

    @classmethod
    def from_token(cls, text: str, user_id: object) -> ActionRun:
        """Load a run from a signed token.

        Raises:
            BadSignature: The token is invalid, belongs to another user or was created by another version.
        """
        data = signing.loads(text, salt=_salt(user_id))
        if data.keys() != cls.__dataclass_fields__.keys():
            raise signing.BadSignature("The token was created by another version of django_belay.")
        run = cls(**data)
        run.skipped = [SkippedJobs(**entry) for entry in run.skipped]  # type: ignore[arg-type]
        run.tree_stack = [ChildCursor(**entry) for entry in run.tree_stack]  # type: ignore[arg-type]
        run.ahead = list(accumulate(run.ahead))
        return run

    def includes(self, job: Job) -> bool:
        """Return whether the job was selected by ID, or already matched when the action was requested."""
        if self.ids is not None:
            return True
        requested_at, finished_at = to_utc(datetime.fromisoformat(self.requested_at)), to_utc(job.finished_at)
        # Comparing IDs is not enough, because transactions can commit out of ID order.
        return to_utc(job.inserted_at) <= requested_at and not (
            job.state in TERMINAL and finished_at is not None and finished_at > requested_at
        )

    def skip(
        self,
        code: SkipCode,
        detail: str = "",
        *,
        job_id: int | None = None,
        count: int = 1,
        has_more: bool = False,
    ) -> None:
        """Record that ``count`` jobs were skipped."""
        entry = next((item for item in self.skipped if (item.code, item.detail) == (code, detail)), None)
        if entry is None:
            entry = SkippedJobs(code=code, detail=detail)
            self.skipped.append(entry)
        entry.count += count
        entry.has_more |= has_more
        if job_id is not None and len(entry.ids) < MAX_REPORTED_IDS:
            entry.ids.append(job_id)


def _salt(user_id: object) -> str:
    return f"django_belay.admin.actions.progress:{user_id}"


def advance(run: ActionRun, action: Action, jobs: JobListQuerySet, log: Log) -> bool:
    """Process jobs for about ``REQUEST_S`` seconds and return whether any remain.

    Args:
        jobs: The selected jobs that the action can change.
        log: Called with each batch of changed jobs.
    """
    deadline = time.monotonic() + REQUEST_S
    if not _process_descendants(run, action, log, deadline):
        return True
    while run.processed < run.total or run.has_more:
        page, last = _next_page(run, jobs)
        ordered = page if action.order is None else _in_order(run, action, jobs, page)
        rest, pending = iter(ordered), {job.pk for job in ordered}
        while batch := list(islice(rest, action.batch_size)):
            log(_process_batch(run, action, batch, pending))
            pending.difference_update(job.pk for job in batch)
            _mark_processed(run, page, batch)
            if action.recursive:
                run.tree_stack.append(ChildCursor(parents=with_links([job.pk for job in batch])))
            if not _process_descendants(run, action, log, deadline):
                return True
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


def _mark_processed(run: ActionRun, page: Sequence[Job], batch: Sequence[Job]) -> None:
    """Mark a batch as processed and advance the cursor until it reaches an unprocessed job."""
    run.processed += len(batch)
    processed = {*run.ahead, *(job.pk for job in batch)}
    for job in page:
        if job.pk not in processed:
            break
        run.cursor = job.pk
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


def _process_descendants(run: ActionRun, action: Action, log: Log, deadline: float) -> bool:
    """Apply the action to descendants until the deadline, and return whether all were processed.

    Parents are processed first, because a child that finishes would wake its parent.
    """
    while run.tree_stack:
        wait_for_index()
        cursor = run.tree_stack[-1]
        # A child always has a higher ID than its parent. Requiring this guards against cycles in bad data.
        children = Q(parent_id__in=cursor.parents, parent_id__lt=F("pk"))
        ids = (
            JobListQuerySet.all_jobs()
            .filter_selective(children)
            .scan(IdRange(after=cursor.after, ascending=True), PAGE_SIZE)
            .ids
        )
        if ids:
            if unfinished := list(Job.objects.incomplete().filter(pk__in=ids).only(*_FIELDS).order_by("pk")):
                log(_process_batch(run, action, unfinished))
            cursor.after = ids[-1]
            parents = Job.objects.filter(parent_id__in=ids).order_by().values_list("parent_id", flat=True)
            if parent_ids := list(parents.distinct()):
                run.tree_stack.append(ChildCursor(parents=parent_ids))
        else:
            # Pop only after an empty scan, since a running parent may have spawned more children.
            run.tree_stack.pop()
        if time.monotonic() >= deadline:
            break
    return not run.tree_stack


def _process_batch(
    run: ActionRun, action: Action, batch: Sequence[Job], pending: Container[int] = ()
) -> list[Job]:
    """Apply the action to a batch, record the results in ``run`` and return the jobs to log.

    ``pending`` has the IDs of this batch and of the page's later ones.
    """
    by_id = {job.pk: job for job in batch}
    if action.resumes and run.is_group:
        for skip in list_skips(list(by_id), retry=action.retry, group=pending):
            _record_skip(run, skip)
            del by_id[skip.job_id]
    results = _call_action(action, list(by_id), run.params or {}) if by_id else []
    changed = []
    for result in results:
        code = _SKIP_CODES.get(result.reason, result.code)
        if (result.reason or "").startswith(HANDLER_REASON):
            code = "handled"
        if code is None:
            run.done += not result.requested
            run.requested += result.requested
        elif result.job_id in by_id or code == "dependency_failed":
            detail = {"wrong_state": result.state, "other": result.reason}.get(code)
            run.skip(code, detail or "", job_id=result.job_id)
        if code in (None, "replay_diverged"):  # A replay that diverged did run, so it is logged.
            changed.append(result.job_id)
    for pk in by_id.keys() - {result.job_id for result in results}:
        if resolve_id(pk) == pk:  # Otherwise the result has the ID of its continuation.
            run.skip("not_found", job_id=pk)
    return [by_id[pk] if pk in by_id else Job(pk=pk) for pk in changed]


def _record_skip(run: ActionRun, skip: Skip) -> None:
    if skip.handler_step is None:
        run.skip("ancestor_undone", job_id=skip.job_id)
        return
    # Each job may name its step differently, and the report must fit in a page.
    listed = [entry.detail for entry in run.skipped if entry.code == "handler_step"]
    has_room = skip.handler_step in listed or len(listed) < MAX_LISTED_NAMES
    run.skip("handler_step", skip.handler_step if has_room else "…", job_id=skip.job_id)


def _call_action(action: Action, ids: Sequence[int], params: ActionParams) -> list[Controlled]:
    """Call the action for ``ids``. On a conflict, retry each job separately so that the others succeed."""
    try:
        return list(action.perform(ids, params))
    except Conflict as error:
        if len(ids) == 1:
            return [Controlled(job_id=ids[0], state=None, reason=str(error))]
        return [result for pk in ids for result in _call_action(action, [pk], params)]
