"""Keep the advice about related jobs from doing the same work twice.

The work of a job passes to its latest fork. That of a child job passes to an ancestor whose fork starts new children.
"""

from collections.abc import Iterator

from django.utils.translation import gettext as _

from django_belay.contract.actions import Retry
from django_belay.models import Job
from django_belay.records.cleanup import REPLACED
from django_belay.records.messages import get_first_id
from django_belay.records.replacement import list_originals
from django_belay.records.reserved import CHILD

from . import causes
from .advice import Advice, Suggestion
from .errors import get_last_error
from .facts import JobFacts
from .final_work import describe_repeated
from .group_skips import find_resuming_risk
from .recovery import Recovery
from .style import Style
from .waits import MAX_LISTED


def advise_stopped(facts: JobFacts, style: Style) -> Advice:
    """Return the advice about a failed or cancelled job, which leads to another job if that has its work."""
    recovery = Recovery(facts, style)
    if successor := find_successor(facts, style):
        has_failed_cleanup = any(job.state in Retry.states for job in facts.cleanup_jobs)
        cleanup = (has_failed_cleanup and recovery.for_cleanup_job()) or Advice()
        rest = cleanup.suggestions or [Suggestion("dismiss", facts.job)]
        return Advice([*successor.suggestions, *rest], [*successor.sentences, *cleanup.sentences])
    advice = recovery.advise()
    if facts.job.is_erased or recovery.for_cleanup_job():
        return advice
    return _for_forked_child(facts, style) or _for_ancestor(facts, style, advice) or advice


def find_successor(facts: JobFacts, style: Style) -> Advice | None:
    """Lead to the job that already does this job's work, or has done it."""
    return _for_original(facts, style) or point_to_fork(facts, style) or _for_forked_ancestor(facts, style)


def point_to_fork(facts: JobFacts, style: Style) -> Advice | None:
    if facts.fork_id is None:
        return None
    if REPLACED not in facts.markers or facts.job.state == "succeeded":
        text = _("It has already been forked as job {fork}. Running it again can repeat that job’s work.")
    elif facts.job.is_finished:
        text = _("Job {fork} has replaced it, so it cannot be retried or forked.")
    else:
        text = _("Job {fork} replaces it as soon as it stops.")
    return _lead_to_fork(facts, style, text)


def list_fork_warnings(facts: JobFacts, style: Style) -> list[str]:
    """Name the jobs whose work a new fork would repeat, and those that would not see it."""
    job = facts.job
    other = find_successor(facts, style) or _point_to_childs_fork(facts, style) or Advice()
    warnings, risk = list(other.sentences), find_resuming_risk(facts)
    if newer_id := risk.job_id if risk and risk.code == "replaced" else facts.successor_id:
        text = _(
            "A newer call, job {name}, takes this job’s place. A fork has the older arguments, so it can overwrite or "
            "repeat that job’s work."
        )
        warnings.append(style.format(text, name=style.name(str(newer_id))))
    if job.workflow_id:
        warnings.append(_("The workflow jobs that depend on this job won’t see its fork."))
        if not job.is_finished:
            warnings.append(_("Replacing it cancels those that need it to succeed."))
    if job.parent_id:
        text = _("Its parent, job {name}, won’t see its fork.")
        warnings.append(style.format(text, name=style.name(str(job.parent_id))))
        if not job.is_finished:
            warnings.append(_("Replacing it fails a parent that needs its result."))
    return warnings


def _lead_to_fork(forked: JobFacts, style: Style, text: str) -> Advice:
    sentence = style.format(text, name=style.name(str(forked.job.pk)), fork=style.name(str(forked.fork_id)))
    return _lead_to(forked.fork, sentence)


def _lead_to(job: Job | None, sentence: str) -> Advice:
    if job is None:
        return Advice([], [sentence, _("That job has been deleted.")])
    return Advice([Suggestion("open_job", job)], [sentence])


def _for_original(facts: JobFacts, style: Style) -> Advice | None:
    if facts.job.is_erased or not facts.is_unstarted_fork:
        return None
    for original in list_originals(facts.history):
        job = facts.jobs.filter(pk=original.job_id).only("state").first()
        is_recorded = get_last_error(facts.job).get("reason") == original.success_reason
        if is_recorded or (original.is_replaced and job and job.state == "succeeded"):
            text = _("This fork is not needed, because job {name} succeeded before it could be replaced.")
            return _lead_to(job, style.format(text, name=style.name(str(original.job_id))))
    return None


def _iter_ancestors(facts: JobFacts) -> Iterator[tuple[JobFacts, int]]:
    """Yield the nearest ancestors, each with the ID under which it spawned the next job in the line."""
    for _depth in range(MAX_LISTED):
        if facts.parent is None:
            return
        yield facts.parent, get_first_id(facts.job)
        facts = facts.parent


def _for_forked_ancestor(facts: JobFacts, style: Style) -> Advice | None:
    for ancestor, child_id in _iter_ancestors(facts):
        fork = ancestor.fork
        if fork and fork.state == "succeeded" and causes.have_steps(facts, [fork.pk], [f"{CHILD}{child_id}"]):
            continue  # The fork has kept this child's outcome, so it has not done the work.
        if ancestor.fork_id:
            text = _("It belongs to job {name}, which was forked as job {fork}.")
            return _lead_to_fork(ancestor, style, text)
    return None


def _point_to_childs_fork(facts: JobFacts, style: Style) -> Advice | None:
    if facts.forked_descendant is None:
        return None
    text = _(
        "Its child job {name} has been forked as job {fork}. Running the child again can repeat that job’s work."
    )
    return _lead_to_fork(facts.forked_descendant, style, text)


def _for_forked_child(facts: JobFacts, style: Style) -> Advice | None:
    other = _point_to_childs_fork(facts, style) if causes.needs_children(facts) else None
    if other is None:
        return None
    text = _("This job cannot get that fork’s result, so finish its remaining work in another way.")
    return Advice([*other.suggestions, Suggestion("dismiss", facts.job)], [*other.sentences, text])


def _for_ancestor(facts: JobFacts, style: Style, advice: Advice) -> Advice | None:
    """Lead to an ancestor that may start a new job in place of this one, or that would not see its fork."""
    for ancestor, child_id in reversed(list(_iter_ancestors(facts))):
        if _may_spawn_again(ancestor, child_id, style):
            text = _("Finish job {name} instead, because its fork would run this job’s work again.")
            return _lead_to(ancestor.job, style.format(text, name=style.name(str(ancestor.job.pk))))
    parent, first = facts.parent, advice.suggestions[0]
    if first.name != "fork" or advice.needs_change or parent is None or parent.job.is_finished:
        return None
    if facts.job not in parent.failed_descendants:
        return None
    spawn = causes.find_spawn(parent, {get_first_id(facts.job)})
    if spawn and describe_repeated(parent, style, spawn):
        return None
    text = _("If its parent, job {name}, needs its result, let the parent fail and fork that instead.")
    sentence = style.format(text, name=style.name(str(parent.job.pk)))
    return Advice([Suggestion("open_job", parent.job), first], [*advice.sentences, sentence])


def _may_spawn_again(facts: JobFacts, child_id: int, style: Style) -> bool:
    if facts.job.state not in Retry.states or facts.forked_descendant:
        return False
    recovery = Recovery(facts, style)
    if facts.awaits_compensations or recovery.for_cleanup_job():
        return True
    suggestions = recovery.advise().suggestions
    forks = [one for one in suggestions if one.name == "fork"]
    if not forks or suggestions[0].name == "open_children":
        return False
    spawn = causes.find_spawn(facts, {child_id})
    return any(spawn not in {step.name for step in causes.list_kept(facts, fork)} for fork in forks)
