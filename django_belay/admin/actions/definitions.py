"""The admin actions on jobs, with their permissions, applicable states and messages."""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal, TypeAlias

from django.db.models import Q
from django.http import HttpRequest
from django.utils.functional import Promise
from django.utils.translation import gettext, ngettext_lazy
from django.utils.translation import gettext_lazy as _

from django_belay import _actions, client, conf
from django_belay._actions import Item
from django_belay.admin.base import has_perm
from django_belay.admin.job_query import JobListQuerySet
from django_belay.contract import actions
from django_belay.contract.state import INCOMPLETE, STATES, TERMINAL, State
from django_belay.exceptions import Conflict, JobNotFound
from django_belay.models import CANCELLED_CLEANUP, GAVE_UP, retrying_condition
from django_belay.storage.base import Controlled

from . import divergences, fork, repair, replay
from .forms import ActionForm, ActionParams, CancelForm, ClearSignalForm, MoveForm, PayloadForm, SignalForm
from .menu import MENU
from .runs import ActionRun

Text: TypeAlias = str | Promise
#: The order in which the jobs of a workflow are processed, regardless of batch boundaries.
Order: TypeAlias = Literal["dependencies first", "dependents first"]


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
        build: Returns the action to pass to ``_actions``, given the form's data. A plan uses its initial data.
        perform: Applies the action to one job, in place of ``_actions.execute()``. It returns a ``Controlled`` if it
            may skip the job. If it creates a job, it adds that job's ID to the form data as ``created``.
        log_message: Returns the message for the admin log.
        form: The form on the confirmation page.
        note: Additional text for the confirmation page.
        describe_impact: Returns confirmation page text computed from the affected jobs.
        order: The order for jobs in a workflow, if it matters.
        recursive: Whether the action also applies to the jobs' descendants.
        batch_size: Jobs processed between deadline checks.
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
    build: Callable[[ActionParams], actions.Action] | None = None
    perform: Callable[[int, ActionParams], object] | None = None
    log_message: Callable[[ActionParams], str]
    form: type[ActionForm] = ActionForm
    note: Text = ""
    describe_impact: Callable[[JobListQuerySet], str] | None = None
    order: Order | None = None
    recursive: bool = False
    batch_size: int = 100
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

    def to_request(self, params: ActionParams, run: ActionRun) -> _actions.Request:
        assert self.build is not None
        options = {name: params.get(name, False) for name in ("children", "dependents")}
        return _actions.Request(
            self.build(params), run.is_group, accepted=run.accepted, tags=run.tags, **options
        )

    def execute(self, run: ActionRun, ids: Sequence[int], group: Container[int]) -> Iterator[Item]:
        """Apply the confirmed action to ``ids``, which are some of the selected jobs in ``group``."""
        assert run.params is not None
        if self.perform is None:
            yield from _actions.execute(self.to_request(run.params, run), ids, group)
            return
        for job_id in ids:
            try:
                result = self.perform(job_id, run.params)
            except JobNotFound:
                result = Controlled.missing(job_id)
            except Conflict as error:
                result = Controlled(job_id=job_id, state=None, reason=str(error))
            run.created = run.params.get("created")
            yield Item(
                result=result if isinstance(result, Controlled) else Controlled(job_id=job_id, state=None)
            )


def _effects(states: Iterable[State], effect: Text) -> dict[State, Text]:
    return dict.fromkeys(states, effect)


def _clear(job_id: int, params: ActionParams) -> Controlled:
    reason = None if client.clear_signal(job_id, params["name"]) else gettext("There is no such signal.")
    return Controlled(job_id=job_id, state=None, reason=reason)


def _to_cancel(params: ActionParams, *, tree: bool = False) -> actions.Cancel:
    return actions.Cancel(
        reason=params.get("reason", ""), interrupt=params.get("interrupt", False), tree=tree
    )


def _move_log_message(params: ActionParams) -> str:
    if params["priority"] is None:
        return gettext("Moved to queue %(queue)s.") % params
    if not params["queue"]:
        return gettext("Changed priority to %(priority)s.") % params
    return gettext("Moved to queue %(queue)s with priority %(priority)s.") % params


_CANCEL: Final = Action(
    name="cancel",
    label=MENU["cancel"],
    permission=actions.Cancel.permission,
    effects={
        **_effects(actions.Cancel.states, _("Cancelled immediately.")),
        "running": _("Stops at its next step. If it has none, it runs to its end."),
    },
    title=ngettext_lazy("Cancel %(count)s job", "Cancel %(count)s jobs", "count"),
    success_message=ngettext_lazy("%(count)s job was cancelled.", "%(count)s jobs were cancelled.", "count"),
    build=_to_cancel,
    log_message=lambda params: gettext("Cancelled."),
    form=CancelForm,
    note=_("Workflow jobs that depend on a cancelled job are also cancelled."),
    order="dependents first",
)
_RETRY_ONE: Final = Action(
    name="retry",
    label=MENU["retry"],
    permission=actions.Retry.permission,
    effects=_effects(
        actions.Retry.states, _("Runs again with at least one more attempt. Completed steps are kept.")
    ),
    title=ngettext_lazy("Retry %(count)s job", "Retry %(count)s jobs", "count"),
    success_message=ngettext_lazy("%(count)s job was retried.", "%(count)s jobs were retried.", "count"),
    build=repair.to_retry,
    log_message=lambda params: gettext("Retried."),
    form=repair.RetryForm,
)
_RETRY: Final = replace(
    _RETRY_ONE,
    effects={
        "ready": _("Is backing off after an error. Its next attempt becomes due immediately."),
        **_RETRY_ONE.effects,
    },
    conditions={"ready": retrying_condition},
    note=_("Jobs in a workflow will wait for their dependencies again."),
    order="dependencies first",
)
_UNFREEZE: Final = Action(
    name="unfreeze",
    label=MENU["unfreeze"],
    permission=actions.Unfreeze.permission,
    effects=_effects(actions.Unfreeze.states, _("Becomes ready again, or continues waiting for its signal.")),
    title=ngettext_lazy("Unfreeze %(count)s job", "Unfreeze %(count)s jobs", "count"),
    success_message=ngettext_lazy("%(count)s job was unfrozen.", "%(count)s jobs were unfrozen.", "count"),
    build=repair.to_unfreeze,
    log_message=lambda params: gettext("Unfrozen."),
    form=repair.ResumeForm,
)
_ALL: Final = (
    _RETRY,
    replace(
        _RETRY_ONE,
        name="rerun",
        label=_("Run the failed call again"),
        effects=_effects(
            actions.Retry.states | actions.Unfreeze.states,
            _("Runs its failed call again, and passes over the calls of its exception handler."),
        ),
        log_message=lambda params: gettext("Ran its failed call again."),
        note=_(
            "Check what the handler did first. If it reversed an earlier step, as a refund reverses a charge, "
            "that step will not run again. In that case, fork the job instead."
        ),
        describe_impact=repair.describe_handler,
    ),
    replace(
        _RETRY_ONE,
        name="retry_compensated",
        label=_("Continue after compensations"),
        build=partial(repair.to_retry, after_compensations=True),
        log_message=lambda params: gettext("Continued after its compensations."),
        form=repair.RetryCompensatedForm,
        note=_(
            "Continue only if its compensations undid nothing. They run again if the job fails or is cancelled again."
        ),
        describe_impact=repair.describe_advice,
    ),
    replace(
        _RETRY_ONE,
        name="retry_budget",
        label=_("Retry with a higher budget"),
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
        log_message=repair.describe_retry,
        form=repair.RetryBudgetForm,
    ),
    Action(
        name="dismiss",
        label=MENU["dismiss"],
        permission=actions.Dismiss.permission,
        effects=_effects(actions.Retry.states, _("Is no longer reported. It can still be retried.")),
        conditions={"cancelled": lambda: CANCELLED_CLEANUP | GAVE_UP},
        title=ngettext_lazy("Dismiss %(count)s job", "Dismiss %(count)s jobs", "count"),
        success_message=ngettext_lazy(
            "%(count)s job was dismissed.", "%(count)s jobs were dismissed.", "count"
        ),
        build=lambda params: actions.Dismiss(),
        log_message=lambda params: gettext("Dismissed."),
    ),
    Action(
        name="fork",
        label=_("Fork"),
        permission="retry_job",
        effects=_effects(STATES, _("A new job keeps its earlier steps and runs the rest again.")),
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
        build=lambda params: actions.Reschedule(ready_at=conf.clock().now()),
        log_message=lambda params: gettext("Rescheduled to run now."),
        form=repair.RunNowForm,
    ),
    _CANCEL,
    replace(
        _CANCEL,
        name="cancel_tree",
        label=MENU["cancel_tree"],
        effects={
            **_CANCEL.effects,
            **_effects(TERMINAL, _("Already finished. Its descendants are cancelled.")),
        },
        title=ngettext_lazy(
            "Cancel %(count)s job, including descendants",
            "Cancel %(count)s jobs, including descendants",
            "count",
        ),
        build=partial(_to_cancel, tree=True),
        note=_(
            "If this action is interrupted, run it again on the same jobs, even if they are already "
            "cancelled."
        ),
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
        perform=lambda job_id, params: client.signal(job_id, params["name"], params["payload"]),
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
        perform=_clear,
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
        perform=lambda job_id, params: client.steer(job_id, params["payload"]),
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
        build=lambda params: actions.Move(queue=params.get("queue"), priority=params.get("priority", 0)),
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
        build=lambda params: actions.Freeze(),
        log_message=lambda params: gettext("Frozen."),
    ),
    _UNFREEZE,
    replace(
        _UNFREEZE,
        name="accept_divergence",
        label=_("Accept divergence"),
        effects=_effects(
            actions.Unfreeze.states, _("Continues past this divergence. Completed steps are kept.")
        ),
        title=ngettext_lazy(
            "Accept the divergence of %(count)s job", "Accept the divergences of %(count)s jobs", "count"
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
        perform=lambda job_id, params: replay.compare(job_id),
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
        build=lambda params: actions.Erase(),
        log_message=lambda params: gettext("Payload erased."),
        note=_("This cannot be undone. Backups and server logs are not affected."),
    ),
)

#: All actions by name.
ACTIONS: Final[Mapping[str, Action]] = {action.name: action for action in _ALL}
