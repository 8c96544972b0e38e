"""What an operator can do next about a job. The admin offers buttons, and ``belay_jobs show`` prints commands."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from django_belay.contract.actions import Cancel, Reschedule, Retry
from django_belay.contract.names import CHILDREN_SIGNAL, is_reserved, job_scope
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.contract.settlement import DOOMED
from django_belay.models import Job
from django_belay.records.fork import failed_steps
from django_belay.records.shared_budget import shares_budget

from .errors import MISMATCHES, get_last_error, has_error
from .facts import JobFacts, is_over_budget
from .timers import find_awaited_rate, would_wait_again


class Suggestion(NamedTuple):
    """Something to do, and the job to do it to.

    ``name`` is that of an admin action, or ``open_children``, ``open_workflow`` or ``review_approval``.
    """

    name: str
    job: Job


def suggest(facts: JobFacts, is_allowed: Callable[[str], bool] = lambda name: True) -> list[Suggestion]:
    """Return at most two suggestions, best first. ``is_allowed`` says whether the user may follow one."""
    if (elsewhere := _look_elsewhere(facts)) and is_allowed(elsewhere.name):
        return [elsewhere]

    def is_offered(name: str) -> bool:
        return is_allowed(name) and has_effect(facts, name)

    return [Suggestion(name, facts.job) for name in _list_suited(facts, is_offered) if is_offered(name)]


def has_effect(facts: JobFacts, action: str) -> bool:
    """Return whether an action can have an effect on the job. For one that is never suggested, assume so."""
    job = facts.job
    if action == "dismiss":
        return job.state == "failed" and not job.is_dismissed
    if action == "cancel_tree":
        return bool(facts.children.total or job.is_continuation or job.has_continued)
    if job.is_erased:
        return False
    can_retry = job.state in Retry.states and not facts.markers
    match action:
        case "retry":
            return can_retry
        case "retry_force":
            return bool(facts.handled and facts.handled.can_force)
        case "retry_budget":
            has_budget = job.budget_usd_micros is not None or job.budget_tokens is not None
            return has_budget and (can_retry or (is_over_budget(job) and shares_budget(job)))
        case "run_now":
            is_due = job.state == "ready" and (job.ready_at is None or job.ready_at <= facts.now)
            if job.display_state == "scheduled" and job.started_at and find_awaited_rate(job):
                return False
            return job.state in Reschedule.states and (
                facts.needs_approval or not (is_due or would_wait_again(job))
            )
        case "fork":
            return bool(job.has_steps or failed_steps(job))
        case "cancel":
            return job.state in Cancel.states
    return True


def list_sendable_signals(facts: JobFacts) -> list[str]:
    """Return the awaited signals that an operator can send to the job."""
    job = facts.job
    if job.await_name != ANY_SIGNAL and job.await_scope != job_scope(job.pk):
        return []
    return [name for name in facts.awaited if name not in facts.approvals and not is_reserved(name)]


def suggest_limit(limit: int, spent: int) -> int:
    """Return a limit with which to retry a job: twice the amount spent, unless the current limit is higher."""
    return max(limit, 2 * spent)


def _look_elsewhere(facts: JobFacts) -> Suggestion | None:
    """Return a suggestion if the job depends on an approval, on other jobs or on an ancestor's budget."""
    job, error = facts.job, get_last_error(facts.job)
    needs_children = job.state == "cancelled" or has_error(job, "ChildrenFailed", "JobFailed", "JobCancelled")
    if needs_children and facts.children.counts.keys() & Retry.states:
        return Suggestion("open_children", job)
    if facts.needs_approval:
        return Suggestion("review_approval", job)
    if job.state == "cancelled" and job.workflow_id and error.get("reason") == DOOMED:
        return Suggestion("open_workflow", job)
    is_stopped = job.state == "failed" and error.get("error") == "budget_exceeded"
    if is_stopped and not is_over_budget(job) and facts.exhausted_ancestor:
        return Suggestion("retry_budget", facts.exhausted_ancestor)
    return None


def _list_suited(facts: JobFacts, is_offered: Callable[[str], bool]) -> Sequence[str]:
    """Return the names of the actions that suit the job's state."""
    job = facts.job
    if facts.needs_approval:
        return ()
    if has_error(job, *MISMATCHES):
        return ("retry", "run_now", "fork")
    if job.state in Retry.states:
        if facts.markers:
            return ("retry_force", "fork") if is_offered("retry_force") else ("fork", "dismiss")
        return ("retry_budget",) if is_over_budget(job) else ("retry", "dismiss")
    if job.state == "awaiting":
        if list_sendable_signals(facts):
            return ("signal", "cancel")
        return (
            ("cancel_tree",)
            if CHILDREN_SIGNAL in facts.awaited and is_offered("cancel_tree")
            else ("cancel",)
        )
    return {"ready": ("run_now", "cancel"), "paused": ("unfreeze", "cancel")}.get(job.state, ("cancel",))
