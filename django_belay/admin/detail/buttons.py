"""The buttons on the job detail page, led by those that suit the job's state."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.utils.translation import gettext as _

from django_belay.admin.actions.definitions import ACTIONS
from django_belay.admin.approval_query import can_answer
from django_belay.admin.base import has_perm
from django_belay.admin.error_display import get_errors
from django_belay.admin.urls import page_url
from django_belay.contract.actions import Retry
from django_belay.contract.job import RunStatus
from django_belay.contract.names import CHILDREN_SIGNAL
from django_belay.contract.settlement import DOOMED
from django_belay.models import Job
from django_belay.records.reserved import MESSAGE_SIGNAL
from django_belay.records.shared_budget import get_ancestors, shares_budget


class Button(NamedTuple):
    """A button that starts an action on ``job_id``, or a link to ``url``."""

    label: str
    action: str = ""
    job_id: int = 0
    url: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobButtons:
    """A builder for a job's buttons. ``job`` is annotated with ``is_erased`` and ``needs_approval``."""

    request: HttpRequest
    job: Any
    now: datetime
    has_steps: bool

    def build(self) -> tuple[list[Button], list[Button]]:
        """Return at most two leading buttons, and the other actions that the user may run."""
        job = self.job
        available = {
            name: Button(str(action.label), name, job.pk)
            for name, action in ACTIONS.items()
            if self.offers(name)
        }
        leading = [
            *self._other_pages(),
            *(available.pop(name) for name in self._suited() if name in available),
        ]
        return leading, list(available.values())

    def offers(self, name: str) -> bool:
        """Return whether the user may run an action, and it can have an effect on the job."""
        job, action = self.job, ACTIONS[name]
        if job.state not in action.effects or not action.is_allowed(self.request):
            return False
        if name == "dismiss":
            return not job.is_dismissed
        if job.is_erased:
            return name == "cancel_tree"
        if name == "run_now" and job.needs_approval:
            return can_answer(self.request)
        can_retry = job.state in Retry.states
        if name == "retry_budget":
            has_budget = job.budget_usd_micros is not None or job.budget_tokens is not None
            return has_budget and (can_retry or (_is_over_budget(job) and shares_budget(job)))
        return {"retry": can_retry, "fork": self.has_steps}.get(name, True)

    def _suited(self) -> Sequence[str]:
        job = self.job
        if job.needs_approval:
            return ()
        if job.state == "failed" and _is_over_budget(job):
            return ("retry_budget",)
        if job.state in Retry.states:
            return () if self._other_pages() else ("retry", "dismiss")
        if job.state == "awaiting":
            if job.await_name == MESSAGE_SIGNAL:
                return ("cancel",)
            return ("cancel_tree",) if job.await_name == CHILDREN_SIGNAL else ("signal", "cancel")
        if job.state == "ready" and job.ready_at is not None and job.ready_at > self.now:
            return ("run_now", "cancel")
        return ("unfreeze", "cancel") if job.state == "paused" else ("cancel",)

    def _other_pages(self) -> list[Button]:
        """Return a button for a job that needs an approval, or an action on its workflow or ancestor."""
        job = self.job
        last_error: dict[str, Any] = next(reversed(get_errors(job)), {})
        if job.needs_approval and has_perm(self.request, "view_job_payload"):
            return [Button(_("Review approval request"), url=page_url("approval_changelist", job=job.pk))]
        if job.state == "cancelled" and job.workflow_id and last_error.get("reason") == DOOMED:
            return [Button(_("Open workflow"), url=page_url("job_workflow", id=job.workflow_id))]
        is_stopped = job.state == "failed" and last_error.get("error") == "budget_exceeded"
        if is_stopped and not _is_over_budget(job) and ACTIONS["retry_budget"].is_allowed(self.request):
            ancestors = Job.objects.filter(pk__in=get_ancestors(job)).defer(
                "input", "meta", "result", "errors"
            )
            label = _("Retry job %(id)s with a higher budget")
            stopping = [row.pk for row in ancestors.order_by("pk") if _is_over_budget(row)]
            return [Button(label % {"id": pk}, "retry_budget", pk) for pk in stopping[:1]]
        return []


def _is_over_budget(job: Any) -> bool:
    return RunStatus(**{field.name: getattr(job, field.name) for field in fields(RunStatus)}).over_budget
