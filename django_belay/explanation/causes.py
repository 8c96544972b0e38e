"""Find the calls and child jobs that would stop a retry or a fork again."""

from collections.abc import Collection
from itertools import chain
from typing import Final

from django_belay.contract.job import Step as StepRow
from django_belay.exceptions import InvalidInput
from django_belay.failures import ERROR_CODES, read_failed_ids
from django_belay.models import Step
from django_belay.records import cleanup
from django_belay.records.erasure import ERASED
from django_belay.records.fork import cut_history, failed_steps, list_points
from django_belay.records.messages import get_first_id
from django_belay.records.reserved import AWAIT, CHILD, CHILD_FAILURES, FAILED, SLEEP, SPAWN, UNDO
from django_belay.records.step_history import read_header, unwrap

from .advice import Suggestion
from .errors import get_last_error, has_error, has_timed_out, needs_code_change
from .facts import JobFacts, is_over_budget
from .values import decode

_CHILD_ERRORS: Final = ("ChildrenFailed", "JobFailed", "JobCancelled", "BudgetExceeded")


def find_lost_spawn(facts: JobFacts) -> str | None:
    """Return the first spawn whose results the job needs, but cannot get by a plain retry of its children."""
    if has_error(facts.job, "ChildrenGone", "PayloadErased"):
        spawns = (step.name for step in facts.history if step.name.startswith(SPAWN))
        return next(spawns, None)
    if not needs_children(facts):
        return None
    if facts.failed_descendants:
        ids = {get_first_id(child) for child in facts.failed_descendants}
        return find_spawn(facts, ids) if find_blocked_child(facts) else None
    if not has_error(facts.job, *_CHILD_ERRORS):
        return None
    # A fork has only copies of the outcomes of its original's children.
    copies = (decode(step.value) for step in facts.history if step.name.startswith(CHILD))
    failed = {copy["job_id"] for copy in copies if copy["state"] != "succeeded"}
    for step in facts.history:
        if step.name.startswith(CHILD_FAILURES):
            failed.difference_update(read_failed_ids(step.value))
    return find_spawn(facts, failed)


def needs_children(facts: JobFacts) -> bool:
    """Return whether the job may have stopped because of its children. It may have wrapped their error."""
    return has_error(facts.job, *_CHILD_ERRORS) or not failed_steps(facts.job)


def find_blocked_child(facts: JobFacts) -> int | None:
    """Return the ID of a failed descendant that a plain retry cannot finish, or whose fork does its work."""
    jobs = facts.failed_descendants
    if facts.forked_descendant:
        return int(facts.forked_descendant.job.pk)
    ids = [job.pk for job in jobs]
    markers = Step.objects.using(facts.job._state.db).filter(job_id__in=ids, name__in=cleanup.NOT_RESUMABLE)
    blocked = chain(
        (job.pk for job in jobs if needs_code_change(job) or is_over_budget(job) or has_timed_out(job)),
        facts.jobs.filter(pk__in=ids, input=ERASED).values_list("pk", flat=True),
        markers.order_by("job_id").values_list("job_id", flat=True),
    )
    return next(blocked, None)


def have_undos_run(facts: JobFacts, ids: Collection[int]) -> bool:
    """Return whether one of these jobs can never be retried, because its work was undone."""
    steps = Step.objects.using(facts.job._state.db).filter(job_id__in=ids)
    compensated = steps.filter(name=cleanup.COMPENSATING).values("job_id")
    return steps.filter(job_id__in=compensated, name__startswith=UNDO).exists()


def have_steps(facts: JobFacts, ids: Collection[int], names: Collection[str]) -> bool:
    return Step.objects.using(facts.job._state.db).filter(job_id__in=ids, name__in=names).exists()


def find_spawn(facts: JobFacts, child_ids: set[int]) -> str | None:
    for step in facts.history:
        ids = decode(step.value) if step.name.startswith(SPAWN) else None
        if isinstance(ids, list) and not child_ids.isdisjoint(ids):
            return step.name
    return None


def find_timed_out_wait(facts: JobFacts) -> str | None:
    """Return the wait whose recorded timeout has failed the job."""
    if not has_timed_out(facts.job):
        return None
    points = list_points(facts.job, facts.history)
    for step in reversed(facts.history):
        match unwrap(decode(step.value)) if step.name.startswith(AWAIT) and step.name in points else None:
            case {"timeout": True}:
                return step.name
    return None


def find_caught_failure(facts: JobFacts) -> str | None:
    """Return the first call whose recorded failure may have led to the job's error."""
    if facts.job.state != "failed" or get_last_error(facts.job).get("error") in ERROR_CODES:
        return None
    is_childs_error = has_error(facts.job, *_CHILD_ERRORS) and facts.children.total
    if is_childs_error or not facts.has_caught_failures:
        return None
    recorded = {step.name for step in facts.history}
    raised_in = failed_steps(facts.job)
    for name in raised_in:
        if FAILED + name in recorded:
            return name
    return find_failure_in(facts, raised_in)


def find_failure_in(facts: JobFacts, parents: list[str]) -> str | None:
    """Return the first call whose failure was caught by the innermost of these steps, or else by the job."""
    for step in facts.history:
        header = read_header(step) if step.name.startswith((FAILED, CHILD_FAILURES)) else None
        if header is None or [name for name in header.parents if FAILED + name != step.name] != parents:
            continue
        if step.name.startswith(CHILD_FAILURES):
            return find_spawn(facts, set(read_failed_ids(step.value)))
        match unwrap(decode(step.value)):
            case {"error": _}:  # Otherwise the job cancelled the call.
                return step.name.removeprefix(FAILED)
    return None


def list_kept(facts: JobFacts, fork: Suggestion) -> list[StepRow]:
    try:
        return cut_history(facts.job, facts.history, fork.point, force=fork.force)[1]
    except InvalidInput:
        return []


def may_mismatch_again(facts: JobFacts, fork: Suggestion) -> bool:
    """Return whether a fork would replay the step whose arguments vary: after a wait, or in an earlier call."""
    kept = {step.name for step in list_kept(facts, fork)}
    dropped = {step.name for step in facts.history} - kept
    same_step = str(fork.point).rpartition("#")[0] + "#"
    waits = any(name.startswith((AWAIT, SLEEP, SPAWN)) for name in dropped)
    return waits or any(name.startswith(same_step) for name in kept)
