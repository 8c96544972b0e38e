"""The admin actions on jobs, with their permissions, applicable states and messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from typing import Any, Final, Literal, TypeAlias

from django.db.models import Q
from django.http import HttpRequest
from django.utils.functional import Promise
from django.utils.translation import gettext, ngettext, ngettext_lazy
from django.utils.translation import gettext_lazy as _

from django_belay import bulk, client, conf
from django_belay._api import control
from django_belay._api.formatting import DisplayCount
from django_belay.admin.base import has_perm
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.contract import actions
from django_belay.contract.state import INCOMPLETE, STATES, TERMINAL, State
from django_belay.db import storage_for_client
from django_belay.exceptions import JobNotFound
from django_belay.models import Job, retrying_condition
from django_belay.records.messages import CONTINUED
from django_belay.records.reserved import FIRST_KEY
from django_belay.storage.base import Controlled

from . import divergences, fork, repair, replay
from .forms import ActionForm, ActionParams, CancelForm, ClearSignalForm, MoveForm, PayloadForm, SignalForm
from .group_skips import ResumeForm
from .menu import MENU

Text: TypeAlias = str | Promise
Perform: TypeAlias = Callable[[Sequence[int], ActionParams], Iterable[Controlled]]
#: The order in which the jobs of a workflow are processed, regardless of batch boundaries.
Order: TypeAlias = Literal["dependencies first", "dependents first"]

#: The reason that is reported for a job that does not have the signal to clear.
NO_SIGNAL: Final = "no such signal"
#: Limits on the depth and on the number of jobs per level when descendants are counted.
MAX_DEPTH: Final = 20
MAX_PER_LEVEL: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Action:
    """An admin action on one or more jobs.

    Attributes:
        name: The identifier used in URLs and in the changelist's action menu.
        label: The button label.
        permission: The codename of the required permission.
        effects: A description of the effect for each state. Jobs in other states are skipped.
        conditions: For some of those states, returns a condition that a job must also meet.
        title: The confirmation page's title and submit label. It includes the job ``count``, because a
            plain "Cancel" button would be ambiguous.
        success_message: The message shown afterward, pluralized by ``count``.
        perform: Applies the action to job IDs and returns a result per job. If it creates a job, it adds
            that job's ID to the parameters as ``created``.
        log_message: Returns the message for the admin log.
        form: The form on the confirmation page.
        note: Additional text for the confirmation page.
        describe_impact: Returns confirmation page text computed from the affected jobs.
        resumes: Whether the jobs continue their work. The page then warns about old idempotency keys, and the jobs
            of a group are skipped if their work may have been undone.
        retry: The retry that it applies to a group, if any, which decides the jobs to skip.
        order: The order for jobs in a workflow, if it matters.
        recursive: Whether the action also applies to the jobs' descendants.
        batch_size: Jobs processed between deadline checks. Keep it small if each job needs a transaction.
        setting: The lowercase ``BELAY`` key that enables the action, if any.
        page: Applies the action to a single job and returns the context for a result page. Its second
            argument is whether to include payloads.
    """

    name: str
    label: Text
    permission: str
    effects: Mapping[State, Text]
    conditions: Mapping[State, Callable[[], Q]] = field(default_factory=dict)
    title: Any
    success_message: Any
    perform: Perform
    log_message: Callable[[ActionParams], str]
    form: type[ActionForm] = ActionForm
    note: Text = ""
    describe_impact: Callable[[JobListQuerySet], str] | None = None
    resumes: bool = False
    retry: actions.Retry | None = None
    order: Order | None = None
    recursive: bool = False
    batch_size: int = 10
    setting: str = ""
    page: Callable[[int, bool], dict[str, Any]] | None = None

    @property
    def is_single(self) -> bool:
        """Whether the action takes exactly one job, as those outside the changelist's menu do."""
        return self.name not in MENU

    def is_allowed(self, request: HttpRequest) -> bool:
        """Return whether the action is enabled and the user has permission to run it."""
        is_enabled = not self.setting or getattr(conf.get(), self.setting)
        return is_enabled and has_perm(request, self.permission)


def _effects(states: Iterable[State], effect: Text) -> dict[State, Text]:
    """Map each of ``states`` to ``effect``, in the order of ``STATES``."""
    wanted = frozenset(states)
    return {state: effect for state in STATES if state in wanted}


def _for_each(ids: Sequence[int], change: Callable[[int], Any]) -> Iterator[Controlled]:
    """Call ``change`` for each job ID and yield the results, continuing past missing jobs."""
    for job_id in ids:
        try:
            result = change(job_id)
        except JobNotFound:
            result = Controlled.missing(job_id)
        yield result if isinstance(result, Controlled) else Controlled(job_id=job_id, state=None)


def _apply(action: type[actions.Action]) -> Perform:
    """Return a function that applies an action, taking each parameter from the form field of that name."""

    def perform(ids: Sequence[int], params: ActionParams) -> Iterator[Controlled]:
        values = {parameter.name: params[parameter.name] for parameter in fields(action)}
        return _for_each(ids, partial(control.apply, action(**values)))

    return perform


def _clear(job_id: int, name: str) -> Controlled:
    return Controlled(
        job_id=job_id, state=None, reason=None if client.clear_signal(job_id, name) else NO_SIGNAL
    )


def _move_log_message(params: ActionParams) -> str:
    if params["priority"] is None:
        return gettext("Moved to queue %(queue)s.") % params
    if not params["queue"]:
        return gettext("Changed priority to %(priority)s.") % params
    return gettext("Moved to queue %(queue)s with priority %(priority)s.") % params


def with_links(ids: Sequence[int]) -> list[int]:
    """Return the IDs together with those of the jobs' other links, whose children are also theirs."""
    links: set[int] = set()
    continued = Job.objects.filter(Q(result=CONTINUED) | Q(meta__has_key=FIRST_KEY), pk__in=ids)
    for pk in continued.values_list("pk", flat=True):
        links.update(() if pk in links else storage_for_client().storage.list_links(pk))
    return sorted(links.union(ids))


def _describe_descendants(jobs: JobListQuerySet) -> str:
    """Return a message with the number of unfinished descendants of ``jobs``."""
    level = with_links(jobs.scan(IdRange(), MAX_PER_LEVEL + 1).ids)
    seen, count = set(level), 0
    for _generation in range(MAX_DEPTH):
        if not level:
            return ngettext(
                "The selected jobs have %(count)s unfinished descendant.",
                "The selected jobs have %(count)s unfinished descendants.",
                count,
            ) % {"count": DisplayCount(count)}
        if len(level) > MAX_PER_LEVEL:
            break
        children = Job.objects.filter(parent_id__in=level).order_by().values_list("pk", "state")
        unseen = {pk: state for pk, state in children[: MAX_PER_LEVEL + 1] if pk not in seen}
        count += sum(state in INCOMPLETE for state in unseen.values())
        seen.update(unseen)
        level = list(unseen)
    return gettext(
        "These job trees contain more than %(count)s jobs. All unfinished jobs in them will be cancelled."
    ) % {"count": DisplayCount(MAX_PER_LEVEL)}


_CANCEL: Final = Action(
    name="cancel",
    label=MENU["cancel"],
    permission=actions.Cancel.permission,
    effects={
        **_effects(actions.Cancel.states, _("Cancelled immediately.")),
        "running": _("Stops at its next step."),
    },
    title=ngettext_lazy("Cancel %(count)s job", "Cancel %(count)s jobs", "count"),
    success_message=ngettext_lazy("%(count)s job was cancelled.", "%(count)s jobs were cancelled.", "count"),
    perform=lambda ids, params: bulk.cancel(
        bulk.where(ids=ids), reason=params["reason"], interrupt=params.get("interrupt", False)
    ),
    log_message=lambda params: gettext("Cancelled."),
    form=CancelForm,
    note=_("Workflow jobs that depend on a cancelled job are also cancelled."),
    order="dependents first",
    batch_size=100,
)
_ALL: Final = (
    Action(
        name="retry",
        resumes=True,
        retry=actions.Retry(),
        label=MENU["retry"],
        permission=actions.Retry.permission,
        effects={
            "ready": _("Is backing off after an error. Its next attempt becomes due immediately."),
            **_effects(
                actions.Retry.states,
                _("Runs again with at least one more attempt. Completed steps are kept."),
            ),
        },
        conditions={"ready": retrying_condition},
        title=ngettext_lazy("Retry %(count)s job", "Retry %(count)s jobs", "count"),
        success_message=ngettext_lazy("%(count)s job was retried.", "%(count)s jobs were retried.", "count"),
        perform=repair.retry,
        log_message=lambda params: gettext("Retried."),
        form=repair.RetryForm,
        note=_("Jobs in a workflow will wait for their dependencies again."),
        order="dependencies first",
        batch_size=100,
    ),
    Action(
        name="rerun",
        resumes=True,
        label=_("Run the failed call again"),
        permission=actions.Retry.permission,
        effects=_effects(
            actions.Retry.states | actions.Unfreeze.states,
            _("Runs its failed call again, and passes over the calls of its exception handler."),
        ),
        title=ngettext_lazy("Retry %(count)s job", "Retry %(count)s jobs", "count"),
        success_message=ngettext_lazy("%(count)s job was retried.", "%(count)s jobs were retried.", "count"),
        perform=partial(repair.retry, force=True),
        log_message=lambda params: gettext("Ran its failed call again."),
        form=repair.RetryForm,
        note=_(
            "Check what the handler did first. If it reversed an earlier step, as a refund reverses a charge, "
            "that step will not run again. In that case, fork the job instead."
        ),
        describe_impact=repair.describe_handler,
        order="dependencies first",
        batch_size=100,
    ),
    Action(
        name="retry_compensated",
        resumes=True,
        label=_("Continue after compensations"),
        permission=actions.Retry.permission,
        effects=_effects(
            actions.Retry.states, _("Runs again with at least one more attempt. Completed steps are kept.")
        ),
        title=ngettext_lazy("Retry %(count)s job", "Retry %(count)s jobs", "count"),
        success_message=ngettext_lazy("%(count)s job was retried.", "%(count)s jobs were retried.", "count"),
        # The confirmation page also names the calls of an exception handler.
        perform=partial(repair.retry, force=True, after_compensations=True),
        log_message=lambda params: gettext("Continued after its compensations."),
        form=repair.RetryCompensatedForm,
        note=_(
            "Continue only if its compensations undid nothing. They run again if the job fails or is cancelled again."
        ),
        describe_impact=repair.describe_advice,
    ),
    Action(
        name="retry_budget",
        resumes=True,
        label=_("Retry with a higher budget"),
        permission=actions.Retry.permission,
        effects={
            **_effects(STATES, _("The descendants that its budget stopped run again.")),
            **_effects(
                actions.Retry.states,
                _("Continues from its recorded steps, along with any descendants that its budget stopped."),
            ),
        },
        title=ngettext_lazy(
            "Retry %(count)s job with a higher budget", "Retry %(count)s jobs with a higher budget", "count"
        ),
        success_message=ngettext_lazy("%(count)s job was retried.", "%(count)s jobs were retried.", "count"),
        perform=repair.retry,
        log_message=repair.describe_retry,
        form=repair.RetryBudgetForm,
    ),
    Action(
        name="dismiss",
        label=MENU["dismiss"],
        permission=actions.Dismiss.permission,
        effects=_effects(
            actions.Dismiss.states, _("Stays failed, but is no longer reported. It can still be retried.")
        ),
        title=ngettext_lazy("Dismiss %(count)s job", "Dismiss %(count)s jobs", "count"),
        success_message=ngettext_lazy(
            "%(count)s job was dismissed.", "%(count)s jobs were dismissed.", "count"
        ),
        perform=lambda ids, params: bulk.dismiss(bulk.where(ids=ids)),
        log_message=lambda params: gettext("Dismissed."),
        batch_size=bulk.BATCH,
    ),
    Action(
        name="fork",
        label=_("Fork"),
        permission="retry_job",
        effects=_effects(
            STATES,
            _("A new job keeps its earlier steps and runs the rest again."),
        ),
        title=ngettext_lazy("Fork %(count)s job", "Fork %(count)s jobs", "count"),
        success_message=ngettext_lazy("%(count)s job was forked.", "%(count)s jobs were forked.", "count"),
        perform=fork.fork,
        log_message=fork.describe_fork,
        form=fork.ForkForm,
        note=_("Steps that run again repeat their side effects."),
    ),
    Action(
        name="run_now",
        label=MENU["run_now"],
        permission=actions.Reschedule.permission,
        effects={
            "ready": _("Becomes due immediately, regardless of its scheduled time."),
            "awaiting": _("Stops waiting and continues as if the wait had timed out."),
        },
        title=ngettext_lazy("Run %(count)s job now", "Run %(count)s jobs now", "count"),
        success_message=ngettext_lazy("%(count)s job is due now.", "%(count)s jobs are due now.", "count"),
        perform=lambda ids, params: _for_each(ids, lambda job_id: repair.run_now(job_id, params)),
        log_message=lambda params: gettext("Rescheduled to run now."),
        form=repair.RunNowForm,
        note=_(
            "Jobs that are sleeping or waiting for child jobs are skipped. Jobs with a "
            "pending approval are also skipped, unless you have permission to answer approvals."
        ),
    ),
    _CANCEL,
    replace(
        _CANCEL,
        name="cancel_tree",
        label=MENU["cancel_tree"],
        effects={
            **_effects(actions.Cancel.states, _("Cancelled immediately, along with its descendants.")),
            "running": _("Stops at its next step. Its descendants are also cancelled."),
            **_effects(TERMINAL, _("Already finished. Its descendants are cancelled.")),
        },
        title=ngettext_lazy(
            "Cancel %(count)s job and its descendants", "Cancel %(count)s jobs and their descendants", "count"
        ),
        note=_(
            "If this action is interrupted, run it again on the same jobs, even if they are already "
            "cancelled."
        ),
        describe_impact=_describe_descendants,
        recursive=True,
        batch_size=10,
    ),
    Action(
        name="signal",
        label=MENU["signal"],
        permission="signal_job",
        effects={
            **_effects(INCOMPLETE, _("Receives the signal when it next checks for it.")),
            "awaiting": _(
                "Resumes immediately if it is waiting for this signal. Otherwise, the signal is stored for "
                "later."
            ),
        },
        title=ngettext_lazy("Send a signal to %(count)s job", "Send a signal to %(count)s jobs", "count"),
        success_message=ngettext_lazy(
            "The signal was sent to %(count)s job.", "The signal was sent to %(count)s jobs.", "count"
        ),
        perform=lambda ids, params: _for_each(
            ids, lambda job_id: client.signal(job_id, params["name"], params["payload"])
        ),
        log_message=lambda params: gettext("Signal %(name)s sent.") % params,
        form=SignalForm,
        note=_("If a signal with this name already exists, its payload is replaced."),
    ),
    Action(
        name="clear_signal",
        label=MENU["clear_signal"],
        permission="signal_job",
        effects=_effects(
            INCOMPLETE, _("The signal is removed. Steps that have already read it are not affected.")
        ),
        title=ngettext_lazy("Clear a signal for %(count)s job", "Clear a signal for %(count)s jobs", "count"),
        success_message=ngettext_lazy(
            "The signal was cleared for %(count)s job.", "The signal was cleared for %(count)s jobs.", "count"
        ),
        perform=lambda ids, params: _for_each(ids, lambda job_id: _clear(job_id, params["name"])),
        log_message=lambda params: gettext("Signal %(name)s cleared.") % params,
        form=ClearSignalForm,
    ),
    Action(
        name="steer",
        label=MENU["steer"],
        permission="steer_job",
        effects=_effects(INCOMPLETE, _("Receives the steering payload when it next checks for one.")),
        title=ngettext_lazy("Steer %(count)s job", "Steer %(count)s jobs", "count"),
        success_message=ngettext_lazy("%(count)s job was steered.", "%(count)s jobs were steered.", "count"),
        perform=lambda ids, params: _for_each(ids, lambda job_id: client.steer(job_id, params["payload"])),
        log_message=lambda params: gettext("Steered."),
        form=PayloadForm,
        note=_("Only jobs that call ctx.steering() are affected. Any previous steering payload is replaced."),
    ),
    Action(
        name="move",
        label=MENU["move"],
        permission=actions.Move.permission,
        effects=_effects(actions.Move.states, _("Only the queue or priority changes.")),
        title=ngettext_lazy("Move %(count)s job", "Move %(count)s jobs", "count"),
        success_message=ngettext_lazy("%(count)s job was moved.", "%(count)s jobs were moved.", "count"),
        perform=_apply(actions.Move),
        log_message=_move_log_message,
        form=MoveForm,
    ),
    Action(
        name="freeze",
        label=MENU["freeze"],
        permission=actions.Freeze.permission,
        effects={
            "ready": _("Does not run until it is unfrozen."),
            "awaiting": _("Does not resume until it is unfrozen, even if a signal arrives."),
        },
        title=ngettext_lazy("Freeze %(count)s job", "Freeze %(count)s jobs", "count"),
        success_message=ngettext_lazy("%(count)s job was frozen.", "%(count)s jobs were frozen.", "count"),
        perform=_apply(actions.Freeze),
        log_message=lambda params: gettext("Frozen."),
    ),
    Action(
        name="unfreeze",
        resumes=True,
        label=MENU["unfreeze"],
        permission=actions.Unfreeze.permission,
        effects=_effects(
            actions.Unfreeze.states, _("Becomes ready again, or continues waiting for its signal.")
        ),
        title=ngettext_lazy("Unfreeze %(count)s job", "Unfreeze %(count)s jobs", "count"),
        success_message=ngettext_lazy(
            "%(count)s job was unfrozen.", "%(count)s jobs were unfrozen.", "count"
        ),
        perform=_apply(actions.Unfreeze),
        log_message=lambda params: gettext("Unfrozen."),
        form=ResumeForm,
    ),
    Action(
        name="accept_divergence",
        resumes=True,
        label=_("Accept divergence"),
        permission=actions.Unfreeze.permission,
        effects=_effects(
            actions.Unfreeze.states, _("Continues past this divergence. Completed steps are kept.")
        ),
        title=ngettext_lazy(
            "Accept the divergence of %(count)s job", "Accept the divergences of %(count)s jobs", "count"
        ),
        success_message=ngettext_lazy(
            "%(count)s job was unfrozen.", "%(count)s jobs were unfrozen.", "count"
        ),
        perform=divergences.accept,
        log_message=lambda params: gettext("Divergence accepted."),
        form=divergences.AcceptDivergenceForm,
        note=_("Accept it only if it is harmless. The job freezes again at any other difference."),
    ),
    Action(
        name="replay",
        label=MENU["replay"],
        permission="replay_job",
        effects=_effects(STATES, _("The current code runs against the recorded steps. Nothing is saved.")),
        title=ngettext_lazy("Replay %(count)s job", "Replay %(count)s jobs", "count"),
        success_message=ngettext_lazy(
            "%(count)s job was replayed and matched its step history.",
            "%(count)s jobs were replayed and matched their step history.",
            "count",
        ),
        perform=lambda ids, params: _for_each(ids, replay.compare),
        log_message=lambda params: gettext("Replayed."),
        note=_(
            "The replay runs in a separate process, and its database transactions are rolled back. Other "
            "side effects outside of steps, such as HTTP requests, will happen again."
        ),
        batch_size=1,
        setting="admin_replay",
        page=replay.describe,
    ),
    Action(
        name="erase",
        label=MENU["erase"],
        permission=actions.Erase.permission,
        effects=_effects(
            actions.Erase.states,
            _(
                "The input, meta, result, step values, events, signals, error messages and cancel reasons "
                "are overwritten."
            ),
        ),
        title=ngettext_lazy(
            "Erase the payload of %(count)s job", "Erase the payloads of %(count)s jobs", "count"
        ),
        success_message=ngettext_lazy(
            "The payload of %(count)s job was erased.", "The payloads of %(count)s jobs were erased.", "count"
        ),
        perform=lambda ids, params: bulk.erase_payload(bulk.where(ids=ids)),
        log_message=lambda params: gettext("Payload erased."),
        note=_("This cannot be undone. Backups and server logs are not affected."),
        batch_size=100,
    ),
)

#: All actions by name.
ACTIONS: Final[Mapping[str, Action]] = {action.name: action for action in _ALL}
