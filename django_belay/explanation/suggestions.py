"""What an operator can do next about a job."""

from collections.abc import Sequence

from django_belay._api.timezones import to_utc
from django_belay.contract.actions import Cancel, Reschedule, Retry
from django_belay.contract.names import CHILDREN_SIGNAL, is_reserved, job_scope
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.queries.blocked_jobs import is_mismatched
from django_belay.records import acceptance
from django_belay.records.cleanup import COMPENSATING, REPLACED, UNDONE, can_dismiss
from django_belay.records.fork import failed_steps
from django_belay.records.reserved import CLEANUP
from django_belay.records.shared_budget import shares_budget
from django_belay.records.unfreezing import is_frozen_by_handler, is_rerun_refused

from .advice import Advice, Suggestion
from .facts import RESUME, JobFacts, is_over_budget
from .frozen_jobs import advise_mismatched
from .gaps import advise_after_restore
from .recovery import Recovery
from .relatives import advise_stopped, point_to_fork
from .style import Style
from .timers import would_wait_again


def advise(facts: JobFacts, style: Style) -> Advice:
    """Return the advice about a job in any state."""
    job, recovery = facts.job, Recovery(facts, style)
    if job.state in Retry.states:
        advice = advise_stopped(facts, style)
    elif REPLACED in facts.markers and not job.is_finished:
        advice = point_to_fork(facts, style) or Advice()
    elif after_restore := advise_after_restore(facts, style):
        advice = after_restore
    elif is_mismatched(job):
        advice = advise_mismatched(facts, style)
    elif facts.awaited_job:
        advice = Advice([Suggestion("open_job", facts.awaited_job)])
    else:
        advice = recovery.for_code() or Advice([Suggestion(name, job) for name in _list_suited(facts)])
        if job.state == "ready":
            advice = recovery.check_kind(advice)
        if forked := point_to_fork(facts, style):
            advice = advice._replace(sentences=[*forked.sentences, *advice.sentences])
    possible = [one for one in advice.suggestions if one.job is not job or has_effect(facts, one.name)]
    return advice._replace(suggestions=possible)


def has_effect(facts: JobFacts, action: str) -> bool:
    """Return whether an action can have an effect on the job. For one that is never suggested, assume so."""
    job = facts.job
    if action == "dismiss":
        return can_dismiss(job) and not job.is_dismissed
    if action == "cancel_tree":
        return bool(facts.children.total or job.is_continuation or job.has_continued)
    if job.is_erased:
        return False
    match action:
        case "retry":
            return facts.can_retry(Retry())
        case "rerun" if job.state == "paused":
            return is_frozen_by_handler(job) and not is_rerun_refused(job.errors)
        case "rerun":
            return UNDONE in facts.markers and facts.can_retry(Retry(force=True))
        case "retry_compensated":
            return COMPENSATING in facts.markers and facts.can_retry(RESUME)
        case "retry_budget":
            has_budget = job.budget_usd_micros is not None or job.budget_tokens is not None
            has_budget |= job.kind.startswith(CLEANUP) and facts.exhausted_ancestor is not None
            return has_budget and (facts.can_retry(Retry()) or (is_over_budget(job) and shares_budget(job)))
        case "run_now":
            is_due = job.state == "ready" and (job.ready_at is None or to_utc(job.ready_at) <= facts.now)
            if job.display_state == "scheduled" and facts.delay.rate:
                return False
            return job.state in Reschedule.states and (
                facts.needs_approval or not (is_due or would_wait_again(job))
            )
        case "fork":
            if REPLACED in facts.markers or job.kind.startswith(CLEANUP) or facts.is_stopped_by_gap:
                return False
            return bool(job.has_steps or failed_steps(job) or facts.markers or facts.is_unstarted_fork)
        case "accept_divergence":
            return acceptance.find_refusal(job) is None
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


def _list_suited(facts: JobFacts) -> Sequence[str]:
    """Return the names of the actions that suit the state of a job that has not stopped."""
    job = facts.job
    if facts.needs_approval:
        return ("review_approval",)
    if job.state == "awaiting":
        if list_sendable_signals(facts):
            return ("signal", "cancel")
        return (
            ("cancel_tree",)
            if CHILDREN_SIGNAL in facts.awaited and has_effect(facts, "cancel_tree")
            else ("cancel",)
        )
    return {"ready": ("run_now", "cancel"), "paused": ("unfreeze", "cancel")}.get(job.state, ("cancel",))
