"""Explain a job that cannot replay because a restored journal lacks some of its records.

No fork is offered. One from before the gap would repeat the atomic steps after it, and a later one would keep the gap.
"""

from django.utils.translation import gettext as _

from django_belay.contract.actions import Retry
from django_belay.records import acceptance

from . import causes
from .advice import Advice, Suggestion
from .errors import has_error
from .facts import JobFacts
from .style import Style


def advise_after_restore(facts: JobFacts, style: Style) -> Advice | None:
    """Return the advice about such a job, or about one that has stopped because of it."""
    job = facts.job
    if facts.is_stopped_by_gap:
        return _for_job(facts)
    is_affected = job.state in Retry.states and causes.needs_children(facts)
    child = facts.descendant_with_gap if is_affected else None
    if child is None:
        return None
    text = _(
        "Its child job {name} stopped after the journal was restored. Finish that job first, because a fork of this "
        "one can repeat that job’s work."
    )
    suggestions = [Suggestion("open_job", child), Suggestion("dismiss", job)]
    return Advice(suggestions, [style.format(text, name=style.name(str(child.pk)))])


def _for_job(facts: JobFacts) -> Advice:
    job = facts.job
    sentences = [
        _(
            "The journal was restored from a backup that is older than the database. The job’s atomic steps were "
            "recovered, but its other calls since that backup were lost. This can stop a job whose code is correct."
        ),
        _("Don’t fork it, because that repeats finished steps."),
    ]
    is_stopped = job.state in Retry.states
    suggestions = []
    can_accept = acceptance.find_refusal(job) is None
    if (can_accept or (is_stopped and has_error(job, "ReplayDiverged"))) and not facts.markers:
        sentences.append(_("Resuming it keeps its recorded steps and repeats the lost calls."))
        resume = "accept_divergence" if can_accept else "retry"
        suggestions.append(Suggestion(resume, job, condition="If the lost calls are safe to repeat"))
    else:
        sentences.append(_("Check its steps, and do its remaining work yourself."))
    if facts.compensations and not is_stopped:
        sentences.append(_("Cancelling it runs its compensations."))
    end = Suggestion(
        "dismiss" if is_stopped else "cancel", job, condition="Once you have done its remaining work"
    )
    return Advice([*suggestions, end], sentences)
