"""What an operator does to jobs, in one table: who may, to which jobs, what it says and what it calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, Literal, TypeAlias

from django.http import HttpRequest
from django.utils.functional import Promise
from django.utils.translation import gettext, ngettext_lazy
from django.utils.translation import gettext_lazy as _

from django_belay import bulk, client, conf
from django_belay.admin.base import may
from django_belay.admin.job_query import ListedJobs
from django_belay.contract.state import INCOMPLETE, MOVABLE, STATES, TERMINAL, State, sources
from django_belay.exceptions import JobNotFound
from django_belay.storage.base import Controlled

from . import replay
from .forms import CancelForm, ClearForm, Given, MoveForm, NoForm, PayloadForm, SignalForm
from .tree import count_tree

Text: TypeAlias = "str | Promise"
#: How members of one workflow follow each other, wherever the batches are cut.
Order: TypeAlias = Literal["dependencies first", "dependents first"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Action:
    """Something that is done to jobs.

    Attributes:
        name: In addresses and in the list's menu.
        label: On its button.
        permission: Who may, as a codename of the app ``belay``.
        effects: What it does to a job by the job's state; those in other states are left alone.
        title: What the page before it and its button say, for a ``count`` of jobs: "Cancel" alone may mean either.
        did: The report after it, for a ``count`` of jobs.
        do: Does it to jobs by their ids, and says of each what came of it.
        logged: What the history of a job says.
        form: Asks for what it needs.
        note: What else there is to know before.
        tells: What the note leaves to be counted, of the jobs that will be changed.
        order: Where it matters which member of a workflow comes first.
        is_deep: Whether it is done to the children of the jobs, too, and to theirs.
        piece: How many jobs are done before the clock is looked at: few, where each has a transaction.
        setting: Where it has to be switched on: the key of ``BELAY``, in small letters.
        page: Does it to a single job, for a page that shows what came of it; with payloads or without.
    """

    name: str
    label: Text
    permission: str
    effects: Mapping[State, Text]
    title: Any
    did: Any
    do: Callable[[Sequence[int], Given], Iterable[Controlled]]
    logged: Callable[[Given], str]
    form: type[NoForm] = NoForm
    note: Text = ""
    tells: Callable[[ListedJobs], str] | None = None
    order: Order | None = None
    is_deep: bool = False
    piece: int = 10
    setting: str = ""
    page: Callable[[int, bool], dict[str, Any]] | None = None

    def is_allowed(self, request: HttpRequest) -> bool:
        """Whether the user may do it, and whether it is there at all."""
        is_on = not self.setting or getattr(conf.get(), self.setting)
        return is_on and may(request, self.permission)


def _effects(states: Iterable[State], effect: Text) -> dict[State, Text]:
    """The same for each of these states, in the order in which states are named everywhere."""
    wanted = frozenset(states)
    return {state: effect for state in STATES if state in wanted}


def _each(ids: Sequence[int], change: Callable[[int], Any]) -> Iterator[Controlled]:
    """Do it to one job after the other; one that is gone stops no other."""
    for job_id in ids:
        try:
            answer = change(job_id)
        except JobNotFound:
            answer = Controlled.missing(job_id)
        yield answer if isinstance(answer, Controlled) else Controlled(job_id=job_id, state=None)


def _clear(job_id: int, name: str) -> Controlled:
    is_cleared = client.clear_signal(job_id, name)
    return Controlled(job_id=job_id, state=None, reason=None if is_cleared else "no signal")


def _cancelled(given: Given) -> str:
    return gettext("Cancelled. Reason: %(reason)s") % given if given["reason"] else gettext("Cancelled.")


def _moved(given: Given) -> str:
    if given["priority"] is None:
        return gettext("Moved to queue %(queue)s.") % given
    if not given["queue"]:
        return gettext("Given priority %(priority)s.") % given
    return gettext("Moved to queue %(queue)s with priority %(priority)s.") % given


_ALL: Final = (
    Action(
        name="retry",
        label=_("Retry"),
        permission="retry_job",
        effects=_effects(
            sources("retry"), _("run again, with at least one more attempt; finished steps are kept")
        ),
        title=ngettext_lazy("Retry %(count)s job", "Retry %(count)s jobs", "count"),
        did=ngettext_lazy("%(count)s job was retried.", "%(count)s jobs were retried.", "count"),
        do=lambda ids, given: bulk.retry(bulk.where(ids=ids)),
        logged=lambda given: gettext("Retried."),
        note=_("A member of a workflow waits again for the members that it depends on."),
        order="dependencies first",
        piece=100,
    ),
    Action(
        name="run_now",
        label=_("Run now"),
        permission="reschedule_job",
        effects={
            "ready": _("due at once, whatever time it was scheduled for"),
            "awaiting": _("its wait is timed out: it goes on as if nobody had answered"),
        },
        title=ngettext_lazy("Run %(count)s job now", "Run %(count)s jobs now", "count"),
        did=ngettext_lazy("%(count)s job is due now.", "%(count)s jobs are due now.", "count"),
        do=lambda ids, given: _each(ids, lambda job_id: client.reschedule(job_id, timedelta(0))),
        logged=lambda given: gettext("Made due at once."),
    ),
    Action(
        name="cancel",
        label=_("Cancel"),
        permission="cancel_job",
        effects={
            **_effects(sources("cancel"), _("cancelled at once")),
            "running": _("asked to stop, which it does at its next step"),
        },
        title=ngettext_lazy("Cancel %(count)s job", "Cancel %(count)s jobs", "count"),
        did=ngettext_lazy("%(count)s job was cancelled.", "%(count)s jobs were cancelled.", "count"),
        do=lambda ids, given: bulk.cancel(bulk.where(ids=ids), reason=given["reason"]),
        logged=_cancelled,
        form=CancelForm,
        note=_("Members of a workflow that depend on a cancelled one are cancelled with it."),
        order="dependents first",
        piece=100,
    ),
    Action(
        name="cancel_tree",
        label=_("Cancel with all that it started"),
        permission="cancel_job",
        effects={
            **_effects(sources("cancel"), _("cancelled at once, with its children and theirs")),
            "running": _("asked to stop at its next step, with its children and theirs"),
            **_effects(TERMINAL, _("has ended; its children and theirs are cancelled")),
        },
        title=ngettext_lazy(
            "Cancel %(count)s job and all that it started",
            "Cancel %(count)s jobs and all that they started",
            "count",
        ),
        did=ngettext_lazy("%(count)s job was cancelled.", "%(count)s jobs were cancelled.", "count"),
        do=lambda ids, given: bulk.cancel(bulk.where(ids=ids), reason=given["reason"]),
        logged=_cancelled,
        form=CancelForm,
        note=_("If it is interrupted, begin it again at the same jobs, though they have ended by then."),
        tells=count_tree,
        order="dependents first",
        is_deep=True,
    ),
    Action(
        name="signal",
        label=_("Send a signal"),
        permission="signal_job",
        effects={
            **_effects(INCOMPLETE, _("finds the signal when it asks for it")),
            "awaiting": _("goes on with it at once if it waits for this name, else finds it later"),
        },
        title=ngettext_lazy("Send a signal to %(count)s job", "Send a signal to %(count)s jobs", "count"),
        did=ngettext_lazy(
            "The signal was sent to %(count)s job.", "The signal was sent to %(count)s jobs.", "count"
        ),
        do=lambda ids, given: _each(
            ids, lambda job_id: client.signal(job_id, given["name"], given["payload"])
        ),
        logged=lambda given: gettext("Signal %(name)s sent.") % given,
        form=SignalForm,
        note=_("Where a signal of this name is there already, its payload is replaced."),
    ),
    Action(
        name="clear_signal",
        label=_("Clear a signal"),
        permission="signal_job",
        effects=_effects(INCOMPLETE, _("no longer finds the signal; what it has read already stays read")),
        title=ngettext_lazy("Clear a signal of %(count)s job", "Clear a signal of %(count)s jobs", "count"),
        did=ngettext_lazy(
            "The signal of %(count)s job was cleared.", "The signals of %(count)s jobs were cleared.", "count"
        ),
        do=lambda ids, given: _each(ids, lambda job_id: _clear(job_id, given["name"])),
        logged=lambda given: gettext("Signal %(name)s cleared.") % given,
        form=ClearForm,
    ),
    Action(
        name="steer",
        label=_("Steer"),
        permission="steer_job",
        effects=_effects(INCOMPLETE, _("finds the guidance when its code next asks for it")),
        title=ngettext_lazy("Steer %(count)s job", "Steer %(count)s jobs", "count"),
        did=ngettext_lazy("%(count)s job was steered.", "%(count)s jobs were steered.", "count"),
        do=lambda ids, given: _each(ids, lambda job_id: client.steer(job_id, given["payload"])),
        logged=lambda given: gettext("Steered."),
        form=PayloadForm,
        note=_("Only a job whose code calls ctx.steering() takes notice. Earlier guidance is replaced."),
    ),
    Action(
        name="move",
        label=_("Move"),
        permission="move_job",
        effects=_effects(MOVABLE, _("gets another queue or priority, and keeps the rest")),
        title=ngettext_lazy("Move %(count)s job", "Move %(count)s jobs", "count"),
        did=ngettext_lazy("%(count)s job was moved.", "%(count)s jobs were moved.", "count"),
        do=lambda ids, given: _each(
            ids, lambda job_id: client.move(job_id, queue=given["queue"] or None, priority=given["priority"])
        ),
        logged=_moved,
        form=MoveForm,
    ),
    Action(
        name="freeze",
        label=_("Freeze"),
        permission="freeze_job",
        effects={
            "ready": _("does not run until it is unfrozen"),
            "awaiting": _("does not go on until it is unfrozen, whatever signal comes"),
        },
        title=ngettext_lazy("Freeze %(count)s job", "Freeze %(count)s jobs", "count"),
        did=ngettext_lazy("%(count)s job was frozen.", "%(count)s jobs were frozen.", "count"),
        do=lambda ids, given: _each(ids, client.freeze),
        logged=lambda given: gettext("Frozen."),
    ),
    Action(
        name="unfreeze",
        label=_("Unfreeze"),
        permission="freeze_job",
        effects=_effects(sources("unfreeze"), _("goes on where it was: ready, or waiting for its signal")),
        title=ngettext_lazy("Unfreeze %(count)s job", "Unfreeze %(count)s jobs", "count"),
        did=ngettext_lazy("%(count)s job was unfrozen.", "%(count)s jobs were unfrozen.", "count"),
        do=lambda ids, given: _each(ids, client.unfreeze),
        logged=lambda given: gettext("Unfrozen."),
    ),
    Action(
        name="replay",
        label=_("Replay"),
        permission="replay_job",
        effects=_effects(STATES, _("its code of today runs against its record; nothing is written")),
        title=ngettext_lazy("Replay %(count)s job", "Replay %(count)s jobs", "count"),
        did=ngettext_lazy(
            "%(count)s job was replayed, and its code agrees with its record.",
            "%(count)s jobs were replayed, and their code agrees with their records.",
            "count",
        ),
        do=lambda ids, given: _each(ids, replay.compare),
        logged=lambda given: gettext("Replayed."),
        note=_(
            "It runs in a process of its own, in transactions that are rolled back. What the code does "
            "elsewhere between its steps, such as a request to another service, it does now, too."
        ),
        piece=1,
        setting="admin_replay",
        page=replay.describe,
    ),
    Action(
        name="erase",
        label=_("Erase payload"),
        permission="erase_payload",
        effects=_effects(
            TERMINAL, _("input, meta, result, step values, events, signals and error texts are overwritten")
        ),
        title=ngettext_lazy(
            "Erase the payload of %(count)s job", "Erase the payloads of %(count)s jobs", "count"
        ),
        did=ngettext_lazy(
            "The payload of %(count)s job was erased.", "The payloads of %(count)s jobs were erased.", "count"
        ),
        do=lambda ids, given: _each(ids, client.erase_payload),
        logged=lambda given: gettext("Payload erased."),
        note=_("This cannot be taken back. Backups and the server's logs keep what they have."),
    ),
)

#: By name, in the order of menus.
ACTIONS: Final[Mapping[str, Action]] = {action.name: action for action in _ALL}
