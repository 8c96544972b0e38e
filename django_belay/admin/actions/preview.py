"""The plan of an action, as its confirmation page shows it."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from django.utils.translation import gettext, ngettext, ngettext_lazy

from django_belay import _actions, conf
from django_belay._actions import Item
from django_belay._api.formatting import DisplayCount, format_number
from django_belay.admin.formatting import HTML, get_member_name
from django_belay.admin.payload import sanitize
from django_belay.db import require_owner
from django_belay.explanation.group_skips import describe_risk
from django_belay.explanation.old_keys import describe_old_calls, find_old_calls
from django_belay.models import Job

from .definitions import Action
from .forms import MAX_LISTED_NAMES, ActionForm
from .repair import read_advice
from .runs import ActionRun
from .skips import SkippedJobs, add_skip

_CANCEL_EFFECTS: Final = {
    "stopped": ngettext_lazy(
        "%(count)s unfinished child job will be cancelled too, before its parent’s work is undone.",
        "%(count)s unfinished child jobs will be cancelled too, before their parent’s work is undone.",
        "count",
    ),
    "undos": ngettext_lazy(
        "%(count)s compensation will run, to undo completed work.",
        "%(count)s compensations will run, to undo completed work.",
        "count",
    ),
    "possible_undos": ngettext_lazy(
        "%(count)s compensation may run if a running job stops early. A job that is in its last step succeeds, and "
        "keeps its work.",
        "Up to %(count)s compensations may run if running jobs stop early. A job that is in its last step succeeds, "
        "and keeps its work.",
        "count",
    ),
    "possibly_stopped": ngettext_lazy(
        "%(count)s unfinished child job will be cancelled if its running parent stops early.",
        "%(count)s unfinished child jobs will be cancelled if their running parent stops early.",
        "count",
    ),
    "frozen": ngettext_lazy(
        "%(count)s child job is frozen. Its parent’s compensations wait until you cancel or unfreeze it.",
        "%(count)s child jobs are frozen. Their parent’s compensations wait until you cancel or unfreeze them.",
        "count",
    ),
    "children": ngettext_lazy(
        "%(count)s unfinished child job will continue. To stop it too, choose “Cancel with descendants”.",
        "%(count)s unfinished child jobs will continue. To stop them too, choose “Cancel with descendants”.",
        "count",
    ),
}


class Preview:
    """What an action will do if its form is submitted unchanged. It removes the checkboxes that would add nothing.

    Attributes:
        count: The number of jobs for the title. Those that a checkbox adds are counted beside it.
        by_state: The same jobs, by the state that decides the effect.
        skipped: The jobs that will be skipped.
        warnings: Sentences about what the action will cause.
    """

    def __init__(
        self, action: Action, run: ActionRun, form: ActionForm, ids: Sequence[int], *, is_partial: bool
    ) -> None:
        require_owner()  # Do not wait for the journal to have one.
        self.action, self.run, self.form, self.ids = action, run, form, sorted(ids)
        self.params = {**form.initial, "dependents": "dependents" in form.fields}
        self.warnings: list[str] = []
        run.required = []
        self._offer_children()
        self.items = self._plan()
        self._renewable = self._offer_deadline(is_partial)
        self._offer_confirmation(is_partial)
        self._offer_dependents(is_partial)
        with_others = action.recursive or action.name == "erase"
        changed = [item for item in self.items if item.done and (item.is_selected or with_others)]
        self.count = len(changed)
        # Unless cancellation is only requested, a running job is one that waits in place.
        self.by_state = Counter(
            "awaiting" if item.state == "running" and not item.requested else str(item.state)
            for item in changed
        )
        self.skipped: list[SkippedJobs] = []
        for item in self.items:
            if not item.done and (item.is_selected or item.code != "wrong_state"):
                add_skip(self.skipped, item)
        risks = [item.risk for item in changed if item.risk]
        run.accepted = [risk.code for risk in risks]
        self.warnings += [describe_risk(risk, HTML) for risk in risks]
        self.warnings += self._describe_effects(changed)

    def pin(self) -> None:
        """Limit the run to the jobs that the page says may change, and count the others as skipped."""
        self.run.pinned_ids = []
        for item in self.items:
            if not item.is_selected:
                continue
            is_tree_root = self.action.recursive and item.code == "wrong_state"
            if (
                item.done
                or is_tree_root
                or item.job_id in self._confirmable
                or item.job_id in self._renewable
            ):
                self.run.pinned_ids.append(item.job_id)
            else:
                add_skip(self.run.skipped, item)
        self.run.total = len(self.run.pinned_ids)

    def _plan(self, **params: bool | str) -> list[Item]:
        request = self.action.to_request({**self.params, **params}, self.run)
        return list(_actions.plan(request, self.ids))

    def _offer_children(self) -> None:
        fields = self.form.fields
        if "children" in fields and any(one.with_children for one in read_advice(self.ids).suggestions):
            items = self._plan(children=True, confirm=True, dependents=False, deadline="none")
            self.params["children"] = bool(_list_changed(items))
            if count := sum(item.done and not item.is_selected for item in items):
                fields["children"].help_text = _describe_added(count)
            elif not self.params["children"]:
                self.warnings.append(gettext("A child job cannot be retried, so this job may fail again."))
        if not self.params.get("children"):
            fields.pop("children", None)

    def _offer_deadline(self, is_partial: bool) -> set[int]:
        """Ask for a new deadline if a job is overdue, and return the IDs of the jobs that can then be resumed."""
        fields = self.form.fields
        if not any(item.code == "overdue" for item in self.items):
            if not is_partial:
                fields.pop("deadline", None)
            return set()
        if not _list_changed(self.items):  # Nothing happens without one, so describe what happens with it.
            if not (is_partial or _list_changed(self._plan(confirm=True))):
                fields["deadline"].required = True
                self.run.required.append("deadline")
            self.params["deadline"] = "none"
            self.items = self._plan()
        return set(_list_changed(self._plan(deadline="none", confirm=True)))

    def _offer_confirmation(self, is_partial: bool) -> None:
        """Name the old unanswered calls. A partial plan cannot name them all, so their jobs stay skipped."""
        ids = [item.job_id for item in self.items if item.code == "unconfirmed"]
        confirmed = self._plan(confirm=True) if ids and not is_partial else []
        self._confirmable = set(_list_changed(confirmed))
        if ids:
            found = find_old_calls(Job.objects.all(), ids, conf.clock().now(), children=True)
            self.warnings.append(describe_old_calls(found, HTML))
        if self._confirmable and not _list_changed(self.items):
            self.run.required.append("confirm")
            self.items = confirmed
        elif not self._confirmable:
            self.form.fields.pop("confirm", None)

    def _offer_dependents(self, is_partial: bool) -> None:
        selected = {item.workflow_id for item in self.items if item.is_selected} - {None}
        ids = [
            one.job_id
            for one in self.items
            if one.done and not one.is_selected and one.workflow_id in selected
        ]
        fields = self.form.fields
        if "dependents" not in fields or not (ids or is_partial):
            fields.pop("dependents", None)
            return
        text = gettext(
            "Workflow jobs that were cancelled because these jobs did not succeed stay cancelled unless you "
            "retry them too."
        )
        members = Job.objects.filter(pk__in=ids[:MAX_LISTED_NAMES]).order_by("pk").only("kind", "wf_name")
        names = map(get_member_name, members)
        if listed := ", ".join(map(sanitize, dict.fromkeys(names))):
            text += " " + gettext("They include: %(names)s.") % {"names": listed}
            text += " " + _describe_added(len(ids))
        fields["dependents"].help_text = text

    def _describe_effects(self, changed: Sequence[Item]) -> Iterator[str]:
        count = sum(not item.is_selected for item in changed)
        if count and self.action.name == "erase":
            yield ngettext(
                "This includes %(count)s failure handler, cleanup job or fork that has a copy of the data.",
                "This includes %(count)s failure handlers, cleanup jobs or forks that have copies of the data.",
                count,
            ) % {"count": format_number(count)}
        elif count:
            yield ngettext(
                "The selected jobs have %(count)s unfinished descendant.",
                "The selected jobs have %(count)s unfinished descendants.",
                count,
            ) % {"count": format_number(count)}
        effects = sum((item.effects for item in changed), Counter[str]())
        for name, text in _CANCEL_EFFECTS.items():
            if effects[name]:
                yield text % {"count": DisplayCount(effects[name])}


def _describe_added(count: int) -> str:
    text = ngettext("This retries %(count)s more job.", "This retries %(count)s more jobs.", count)
    return text % {"count": format_number(count)}


def _list_changed(items: Sequence[Item]) -> list[int]:
    return [item.job_id for item in items if item.done and item.is_selected]
