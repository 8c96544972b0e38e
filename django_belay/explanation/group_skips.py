"""Tell a person who acts on one job why an action on a group would skip it."""

from contextlib import suppress

from django.utils.translation import gettext as _

from django_belay._actions import Risk, find_risks
from django_belay.contract.actions import Unfreeze
from django_belay.exceptions import BelayError

from .facts import JobFacts, get_running_storage
from .style import Style


def find_resuming_risk(facts: JobFacts) -> Risk | None:
    """Return the risk of resuming a job that has stopped or is frozen."""
    job = facts.job
    if job.state in ("failed", "cancelled", "paused") and not job.is_erased:
        with suppress(BelayError):  # Do not wait for the journal to have an owner.
            return find_risks(get_running_storage(), Unfreeze(), [job]).get(job.pk)
    return None


def describe_risk(risk: Risk, style: Style) -> str:
    match risk.code:
        case "ancestor_undone":
            text = _(
                "It belongs to job {id}, whose compensations are due or have started. "
                "Resume it only if it is independent of that job."
            )
        case "handler_step" if risk.job_id is not None:
            text = _(
                "It belongs to job {id}. That job, or one of its child jobs, called step {name} while handling its error. "
                "Resume this job only if that step undid nothing."
            )
        case "handler_step" if risk.way_out == "retry":
            text = _(
                "It, or one of its child jobs, called step {name} while handling its error. Unless its code has "
                "changed, it will freeze again. If that step undid nothing, retry the job by its ID instead."
            )
        case "handler_step" if risk.way_out == "fork":
            text = _(
                "It, or one of its child jobs, called step {name} while handling its error. Unless its code has "
                "changed, it will freeze again. To run the failed work again, fork the job instead."
            )
        case "handler_step":
            text = _(
                "It, or one of its child jobs, called step {name} while handling its error. "
                "Resume it only if that step undid nothing."
            )
        case "replaced":
            text = _("Running it again could overwrite the newer work of job {id}.")
        case "owed_undo":
            text = _(
                "The cleanup of job {id} is unfinished, and needs this job. Its remaining compensations may never run."
            )
        case "undoes_ancestor":
            text = _(
                "It belongs to job {id}, which may fail without it. That job’s work would then be undone."
            )
        case "result_needed":
            text = _("Its parent or its workflow is unfinished. A job that then reads its result fails.")
        case "copy_remains":
            text = _(
                "Job {id} has a copy of its data, and still needs it. Erase this job again once that has finished."
            )
        case "other_tags":
            text = _("The job has continued with other tags, whose data would be erased too.")
        case "waiting":
            text = _(
                "It is waiting. At the new time its wait times out, even if it had no timeout. The job may then "
                "fail and have its work undone, and an approval request counts as unanswered."
            )
    return style.format(text, id=style.name(str(risk.job_id)), name=style.name(str(risk.step)))
