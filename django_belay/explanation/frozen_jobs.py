"""Explain a job that is frozen because its code doesn't match its step history, or by an accident."""

from django.utils.translation import gettext as _

from django_belay._api.privacy import mask_exceptions
from django_belay.contract.outcome import DIFFERENCE, FALLBACK_STEP, HANDLER_STEP
from django_belay.problems.code_versions import find_other_path
from django_belay.problems.frozen_jobs import describe_give_up_on, describe_held_up, describe_versions
from django_belay.queries.blocked_jobs import HeldUp, count_held_up, is_frozen_by_accident
from django_belay.records import acceptance
from django_belay.records.unfreezing import WAITED_AT_CAP, is_early_error, is_rerun_refused

from .advice import Advice, Suggestion
from .errors import get_last_error
from .facts import JobFacts
from .style import Style


def advise_mismatched(facts: JobFacts, style: Style) -> Advice:
    job = facts.job
    held_up = count_held_up(facts.jobs, facts.jobs.filter(pk=job.pk)).get(
        (job.kind, job.await_scope), HeldUp()
    )
    difference = str(get_last_error(job).get(DIFFERENCE, ""))
    shown = style.text(mask_exceptions(difference, with_payloads=facts.with_payloads))
    sentences = [shown, describe_held_up(held_up)]
    if is_rerun_refused(job.errors):
        suggestions = [Suggestion("open_children", job)] if facts.failed_descendants else []
        text = _(
            "Its failed call can’t run again, because a later call may have undone its work. Check what its calls did. "
            "To continue, change the code to handle the failure, and then unfreeze the job."
        )
        sentences.append(text)
    elif names := get_last_error(job).get(HANDLER_STEP):
        suggestions = [Suggestion("rerun", job, condition=f"If {names} undid nothing")]
        sentences.append(
            _("Fix the cause. If its exception handler undid nothing, run its failed call again.")
        )
    elif is_frozen_by_accident(job):
        suggestions = [Suggestion("unfreeze", job, condition="Once you have fixed the cause")]
        sentences.append(_("Fix the cause, and then unfreeze the job. It resumes with new attempts."))
        if facts.failed_descendants:
            sentences.append(_("It then retries the failed child jobs that it waits for."))
        if get_last_error(job).get(FALLBACK_STEP):
            text = _(
                "It resumes in its exception handler. To run the call that failed again, fork it from there."
            )
            sentences.append(text)
        sentences.append(describe_give_up_on(difference))
    elif difference.startswith(WAITED_AT_CAP):
        suggestions = [Suggestion("unfreeze", job, condition="Once you have checked with the service")]
    elif (other := find_other_path(facts.jobs, job)) and other.has_same_input:
        suggestions = [Suggestion("unfreeze", job, condition="Once the code follows both histories")]
        sentences += [describe_versions(other.job_id), _("Then unfreeze the job.")]
    elif is_early_error(difference):
        suggestions = [Suggestion("unfreeze", job, condition="Once you have fixed the cause")]
        sentences.append(_("Fix the cause, and then unfreeze the job."))
    else:
        suggestions = [Suggestion("unfreeze", job, condition="Once you have rolled back or fixed the code")]
        text = _(
            "Roll back or fix the code, and then unfreeze the job. If it still doesn't match, it is frozen again."
        )
        sentences.append(text)
        if other:
            text = _(
                "Job %(id)s has other arguments, and made other calls at this point. If its arguments don’t explain "
                "that, fix the code with next_call_was(), so that it follows both histories."
            )
            sentences.append(text % {"id": other.job_id})
    if acceptance.find_refusal(job) is None:
        sentences.append(_("If the difference is harmless, you can accept this job’s divergence instead."))
    if facts.compensations:
        sentences.append(_("Cancelling it runs its compensations."))
        if get_last_error(job).keys() & {HANDLER_STEP, FALLBACK_STEP}:
            text = _(
                "If the handler has already done the work of one, such as a refund, cancelling or failing the job "
                "repeats that work. First change that compensation so that it skips work that is done."
            )
            sentences.append(text)
    suggestions.append(Suggestion("cancel", job, condition="If the job must not continue"))
    return Advice(suggestions, list(filter(None, sentences)))
