"""An action on its way through its jobs, a bounded batch a request.

Everything that the next request needs stands signed in the page: whatever ends the way, a closed tab or a
restarted server, what was done stays done, and the page goes on with the rest.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime
from itertools import groupby, islice
from typing import Any, Final

from django.core import signing
from django.db.models import F, Q, QuerySet

from django_belay.admin.job_query import ListedJobs, Span
from django_belay.contract.settlement import Member
from django_belay.contract.state import TERMINAL
from django_belay.contract.workflow_graph import dependencies_first
from django_belay.exceptions import Conflict
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.storage.base import Controlled

from .definitions import Action
from .forms import Given
from .replay import PARTED

Log = Callable[[list[Job]], object]

#: How long a request goes on taking new pieces.
REQUEST_S: Final = 1.0
#: Jobs that are read at once.
PAGE: Final = 500
#: Members that are held in memory together, unless one workflow has more.
MEMBERS: Final = 5_000
_KNOWN: Final = ("pk", "kind", "state", "workflow_id", "inserted_at", "finished_at")
#: Skipped jobs that are named for each reason.
NAMED: Final = 5


@dataclass(slots=True, kw_only=True)
class Skipped:
    """Jobs that were left alone for one reason, and the first of them; ``is_more`` if not all were counted."""

    count: int = 0
    is_more: bool = False
    ids: list[int] = field(default_factory=list)


@dataclass(slots=True, kw_only=True)
class Family:
    """Jobs whose children follow; those up to ``after`` have been dealt with."""

    parents: list[int]
    after: int = 0


@dataclass(slots=True, kw_only=True)
class Run:
    """An action, its jobs, and how far it has come.

    Attributes:
        ids: The jobs that were chosen one by one; ``None`` for all that ``query`` means.
        query: The list's query string; ``None`` where it did not begin there.
        meant: The jobs that the query found, where they are few: it may find others by now.
        newest: The newest job when it was asked for: later ones are not meant.
        asked_at: That instant in ISO form.
        total: How many jobs it is for, as far as they were counted.
        is_more: Whether there are more than that.
        given: What the form asked for; ``None`` until it is confirmed.
        cursor: Every job up to this id has been dealt with.
        ahead: Ids beyond it that have been, too: a workflow's members come together.
        passed: How many were dealt with.
        done: How many were changed; with their trees that may be more.
        requested: Running jobs that were asked to stop.
        skipped: Those that were left alone, by reason.
        below: Where an action that goes down the trees of its jobs has come to; the last is the next.
    """

    action: str
    ids: list[int] | None = None
    query: str | None = None
    meant: list[int] | None = None
    newest: int = 0
    asked_at: str = ""
    total: int = 0
    is_more: bool = False
    given: Given | None = None
    cursor: int = 0
    ahead: list[int] = field(default_factory=list)
    passed: int = 0
    done: int = 0
    requested: int = 0
    skipped: dict[str, Skipped] = field(default_factory=dict)
    below: list[Family] = field(default_factory=list)

    def signed(self, user_id: object) -> str:
        """As text for a page of this user."""
        facts = asdict(self)
        # Neighbours mostly: as distances they take next to no room.
        facts["ahead"] = [after - before for before, after in zip([0, *self.ahead], self.ahead, strict=False)]
        return signing.dumps(facts, salt=_salt(user_id), compress=True)

    @classmethod
    def read(cls, text: str, user_id: object) -> Run:
        """The run that a page holds.

        Raises:
            BadSignature: This site gave it to nobody, to somebody else, or before an upgrade.
        """
        facts = signing.loads(text, salt=_salt(user_id))
        if facts.keys() != cls.__dataclass_fields__.keys():
            raise signing.BadSignature("made by another version")
        run = cls(**facts)
        run.skipped = {reason: Skipped(**found) for reason, found in run.skipped.items()}  # type: ignore[arg-type]
        run.below = [Family(**found) for found in run.below]  # type: ignore[arg-type]
        last = 0
        run.ahead = [last := last + distance for distance in run.ahead]
        return run

    def means(self, job: Job) -> bool:
        """Whether a job that matches did so when the question was asked; one that was chosen always does."""
        if self.ids is not None:
            return True
        asked_at = datetime.fromisoformat(self.asked_at)
        # An id alone does not say it: a transaction may commit after a later one.
        return job.inserted_at <= asked_at and not (
            job.state in TERMINAL and job.finished_at is not None and job.finished_at > asked_at
        )

    def skip(self, reason: str, job_id: int | None = None, *, count: int = 1, is_more: bool = False) -> None:
        """Note jobs that are left alone."""
        found = self.skipped.setdefault(reason, Skipped())
        found.count += count
        found.is_more |= is_more
        if job_id is not None and len(found.ids) < NAMED:
            found.ids.append(job_id)


def _salt(user_id: object) -> str:
    return f"django_belay.admin.actions.progress:{user_id}"


def advance(run: Run, action: Action, jobs: ListedJobs, log: Log) -> bool:
    """Go on for about a second; whether there is more to do.

    Args:
        jobs: All that match and that the action can change.
        log: Takes those that were changed.
    """
    until = time.monotonic() + REQUEST_S
    if not _go_down(run, action, log, until):
        return True
    while run.passed < run.total or run.is_more:
        page, last = _next_page(run, jobs)
        rest = iter(page if action.order is None else _in_order(run, action, jobs, page))
        while piece := list(islice(rest, action.piece)):
            log(_do(run, action, piece))
            _pass(run, page, piece)
            if action.is_deep:
                run.below.append(Family(parents=[job.pk for job in piece]))
            if not _go_down(run, action, log, until):
                return True
            if time.monotonic() >= until:
                return run.passed < run.total or run.is_more
        if all(job.pk <= run.cursor or job.pk in run.ahead for job in page):
            if last is None:
                return False
            _pass_up_to(run, last)
        if time.monotonic() >= until:
            return True
    return False


def _next_page(run: Run, jobs: ListedJobs) -> tuple[list[Job], int | None]:
    """The next jobs by id, and up to which these are all; ``None`` where no more follow.

    Without those that were dealt with before their turn. There may be none: where no index helps, a part of
    all jobs is looked through at a time.
    """
    found = jobs.look(Span(after=run.cursor, before=run.newest + 1, is_up=True), PAGE)
    ahead = set(run.ahead)
    rows = _rows(run, Job.objects.filter(pk__in=found.ids)) if found.ids else []
    return [job for job in rows if job.pk not in ahead], found.ids[-1] if found.is_more else found.end


def _rows(run: Run, jobs: QuerySet[Any]) -> list[Job]:
    """What has to be known of jobs, by id; without those that came after the question."""
    return [job for job in jobs.only(*_KNOWN).order_by("pk") if run.means(job)]


def _pass(run: Run, page: Sequence[Job], piece: Sequence[Job]) -> None:
    """Note jobs as dealt with; the cursor moves up to the first of the page that is not."""
    run.passed += len(piece)
    passed = {*run.ahead, *(job.pk for job in piece)}
    for job in page:
        if job.pk not in passed:
            break
        run.cursor = job.pk
    run.ahead = sorted(pk for pk in passed if pk > run.cursor)


def _pass_up_to(run: Run, job_id: int) -> None:
    run.cursor = max(run.cursor, job_id)
    run.ahead = [pk for pk in run.ahead if pk > run.cursor]


# -- workflows --------------------------------------------------------------------------


def _in_order(run: Run, action: Action, jobs: ListedJobs, page: Sequence[Job]) -> list[Job]:
    """The page, and with each of its workflows all members that were chosen, in the action's order.

    So it does not matter where batches are cut: a member that is retried before what it depends on would be
    cancelled again; one that lives with the end of what it depends on would run before its turn to be cancelled.
    """
    alone = [job for job in page if job.workflow_id is None]
    workflow_ids = list(dict.fromkeys(job.workflow_id for job in page if job.workflow_id is not None))
    members = _read_members(run, jobs, workflow_ids, limit=MEMBERS)
    if len(members) == MEMBERS:
        # One workflow at a time, however large; the others stay for the next page.
        workflow_ids = workflow_ids[:1]
        members = _read_members(run, jobs, workflow_ids, limit=None)
    ahead = set(run.ahead)
    found = {job.pk: job for job in members if job.pk not in ahead and run.means(job)}
    ordered = [found[pk] for pk in _order(action, found.values())]
    # Whoever changed since the page was read says so when its turn comes.
    changed = [job for job in page if job.workflow_id in workflow_ids and job.pk not in found]
    return [*alone, *ordered, *changed]


def _read_members(
    run: Run, jobs: ListedJobs, workflow_ids: Sequence[str | None], *, limit: int | None
) -> list[Job]:
    if not workflow_ids:
        return []
    members = jobs.few(Q(workflow_id__in=workflow_ids)).filter(pk__gt=run.cursor, pk__lte=run.newest)
    return list(members.only(*_KNOWN, "wf_name", "wf_deps").order_by("workflow_id", "pk")[:limit])


def _order(action: Action, jobs: Iterable[Job]) -> Iterator[int]:
    for _, members in groupby(jobs, key=lambda job: job.workflow_id):
        ids = dependencies_first([_member(job) for job in members])
        yield from ids if action.order == "dependencies first" else reversed(ids)


def _member(job: Job) -> Member:
    state: Any = job.state
    return Member(job_id=job.pk, name=job.wf_name, state=state, deps=tuple(job.wf_deps))


# -- trees ------------------------------------------------------------------------------


def _go_down(run: Run, action: Action, log: Log, until: float) -> bool:
    """Do it to what the jobs started, and what that started, while there is time; whether that was all.

    Parents come before their children, which would wake them by their end.
    """
    while run.below:
        wait_for_index()
        family = run.below[-1]
        # A child is younger than its parent: rows that say otherwise might lead round in a circle.
        children = Q(parent_id__in=family.parents, parent_id__lt=F("pk"))
        ids = ListedJobs.all_there_are().few(children).look(Span(after=family.after, is_up=True), PAGE).ids
        if ids:
            if left := list(Job.objects.incomplete().filter(pk__in=ids).only(*_KNOWN).order_by("pk")):
                log(_do(run, action, left))
            family.after = ids[-1]
            parents = Job.objects.filter(parent_id__in=ids).order_by().values_list("parent_id", flat=True)
            if found := list(parents.distinct()):
                run.below.append(Family(parents=found))
        else:
            # Only now: a running parent may have started more until it was asked to stop.
            run.below.pop()
        if time.monotonic() >= until:
            break
    return not run.below


# -- doing ------------------------------------------------------------------------------


def _do(run: Run, action: Action, piece: Sequence[Job]) -> list[Job]:
    """Do it to these jobs and note what came of it; those that were changed."""
    answers = _ask(action, [job.pk for job in piece], run.given or {})
    chosen = {job.pk: job for job in piece}
    changed = []
    for answer in answers:
        if answer.reason is not None:
            if answer.job_id in chosen:
                run.skip(_reason(answer.reason), answer.job_id)
            if answer.reason == PARTED:
                changed.append(answer.job_id)
        elif action.name == "retry" and answer.state == "cancelled":
            run.skip("doomed", answer.job_id)
        else:
            run.done += not answer.requested
            run.requested += answer.requested
            changed.append(answer.job_id)
    for pk in chosen.keys() - {answer.job_id for answer in answers}:
        run.skip("not found", pk)
    return [chosen[pk] if pk in chosen else Job(pk=pk) for pk in changed]


def _ask(action: Action, ids: Sequence[int], given: Given) -> list[Controlled]:
    """The answers for these jobs; one that is in conflict stops no other."""
    try:
        return list(action.do(ids, given))
    except Conflict as error:
        if len(ids) == 1:
            return [Controlled(job_id=ids[0], state=None, reason=str(error))]
        return [answer for pk in ids for answer in _ask(action, [pk], given)]


def _reason(said: str) -> str:
    """A reason for many jobs, where the storage names another one in it."""
    return "key held" if said.startswith("key held") else said
