"""The buttons on the job detail page, led by those that suit the job's state."""

from dataclasses import dataclass
from typing import NamedTuple
from urllib.parse import quote

from django.http import HttpRequest
from django.utils.translation import gettext as _

from django_belay.admin.actions.definitions import ACTIONS
from django_belay.admin.approval_query import can_answer
from django_belay.admin.base import has_perm
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import page_url
from django_belay.contract.names import is_reserved
from django_belay.explanation.advice import Advice, Suggestion
from django_belay.explanation.facts import JobFacts
from django_belay.explanation.requests import label_point
from django_belay.explanation.suggestions import has_effect

from .queries import HistoryPage


class Button(NamedTuple):
    """A button that starts an action on ``job_id``, or a link to ``url``. ``step`` is a quoted fork point."""

    label: str
    action: str = ""
    job_id: int = 0
    url: str = ""
    step: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobButtons:
    """A builder for a job's buttons. ``latest_id`` is the ID of the job's latest continuation, if it has one."""

    request: HttpRequest
    facts: JobFacts
    advice: Advice
    history: HistoryPage
    latest_id: int | None

    def build(self) -> tuple[list[Button], list[Button]]:
        """Return at most two leading buttons, and the other actions that the user may run."""
        job = self.facts.job
        if self.latest_id is not None:
            leading = [Button(_("Open latest continuation"), url=page_url("job_change", self.latest_id))]
        elif self.advice.needs_change:
            leading = []
        else:
            leading = [self._to_button(one) for one in self.advice.suggestions if self._is_allowed(one.name)]
        omitted = {button.action for button in leading if button.job_id == job.pk}
        if any(button.action == "retry_budget" for button in leading):
            omitted.add("retry")  # The budget would stop the job again.
        names = [name for name in ACTIONS if name not in omitted and self._offers(name)]
        return leading, [self._to_button(Suggestion(name, job)) for name in names]

    def _offers(self, name: str) -> bool:
        """Return whether the user may run an action, and it can have an effect on the job."""
        if self.facts.job.state not in ACTIONS[name].effects or not self._is_allowed(name):
            return False
        if name == "clear_signal" and all(is_reserved(row["name"]) for row in self.history.signals):
            return False
        return has_effect(self.facts, name)

    def _is_allowed(self, name: str) -> bool:
        if name == "review_approval":
            return has_perm(self.request, "view_job_payload")
        if name == "run_now" and self.facts.needs_approval and not can_answer(self.request):
            return False  # The request would time out.
        return name not in ACTIONS or ACTIONS[name].is_allowed(self.request)

    def _to_button(self, suggestion: Suggestion) -> Button:
        name, job = suggestion.name, suggestion.job
        match name:
            case "open_job":
                return Button(_("Open job %(id)s") % {"id": job.pk}, url=page_url("job_change", job.pk))
            case "retry" if suggestion.with_children:
                return Button(_("Retry with child jobs"), name, job.pk)
            case "fork" if suggestion.point:
                label = _("Fork from {name}").format(name=sanitize(label_point(suggestion.point)))
                return Button(label, name, job.pk, step=quote(suggestion.point))
            case "open_children":
                return Button(_("Open child jobs"), url=page_url("job_tree", job.pk))
            case "review_approval":
                return Button(_("Review approval request"), url=page_url("approval_changelist", job=job.pk))
            case "open_workflow":
                return Button(_("Open workflow"), url=page_url("job_workflow", id=job.workflow_id))
            case "retry_budget" if job.pk != self.facts.job.pk:
                return Button(_("Retry job %(id)s with a higher budget") % {"id": job.pk}, name, job.pk)
        return Button(str(ACTIONS[name].label), name, job.pk)
