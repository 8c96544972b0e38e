"""The buttons on the job detail page, led by those that suit the job's state."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from datetime import datetime
from typing import Any, NamedTuple

from django.http import HttpRequest
from django.utils.translation import gettext as _

from django_belay.admin.actions.definitions import ACTIONS
from django_belay.admin.actions.repair import would_wait_again
from django_belay.admin.approval_query import can_answer
from django_belay.admin.base import has_perm
from django_belay.admin.error_display import MISMATCHES, get_last_error, has_error
from django_belay.admin.urls import page_url
from django_belay.contract.actions import Retry
from django_belay.contract.job import RunStatus
from django_belay.contract.names import CHILDREN_SIGNAL, is_reserved, job_scope
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.contract.settlement import DOOMED
from django_belay.models import Job
from django_belay.records.fork import failed_steps
from django_belay.records.shared_budget import get_ancestors, shares_budget

from .queries import HistoryPage


class Button(NamedTuple):
    """A button that starts an action on ``job_id``, or a link to ``url``."""

    label: str
    action: str = ""
    job_id: int = 0
    url: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobButtons:
    """A builder for a job's buttons. ``latest_id`` is the ID of the job's latest continuation, if it has one."""

    request: HttpRequest
    job: Any
    now: datetime
    history: HistoryPage
    latest_id: int | None

    def build(self) -> tuple[list[Button], list[Button]]:
        """Return at most two leading buttons, and the other actions that the user may run."""
        job = self.job
        available = {
            name: Button(str(action.label), name, job.pk)
            for name, action in ACTIONS.items()
            if self.offers(name)
        }
        leading = self._other_pages() or [available.pop(name) for name in self._suited() if name in available]
        if any(button.action == "retry_budget" for button in leading):
            available.pop("retry", None)  # The budget would stop the job again.
        return leading, list(available.values())

    def offers(self, name: str) -> bool:
        """Return whether the user may run an action, and it can have an effect on the job."""
        job, action = self.job, ACTIONS[name]
        if job.state not in action.effects or not action.is_allowed(self.request):
            return False
        if name == "dismiss":
            return not job.is_dismissed
        if name == "cancel_tree":
            return bool(self.history.children.total or job.is_continuation or job.has_continued)
        if job.is_erased:
            return False
        if name == "run_now":
            is_due = job.state == "ready" and (job.ready_at is None or job.ready_at <= self.now)
            return can_answer(self.request) if job.needs_approval else not (is_due or would_wait_again(job))
        can_retry = job.state in Retry.states and not self.history.markers
        if name == "retry_budget":
            has_budget = job.budget_usd_micros is not None or job.budget_tokens is not None
            return has_budget and (can_retry or (_is_over_budget(job) and shares_budget(job)))
        return {
            "retry": can_retry,
            "retry_force": bool(self.history.handled and self.history.handled.can_force),
            "fork": bool(self.history.steps or failed_steps(job)),
            "clear_signal": any(not is_reserved(row["name"]) for row in self.history.signals),
        }.get(name, True)

    def _suited(self) -> Sequence[str]:
        job = self.job
        if job.needs_approval:
            return ()
        if has_error(job, *MISMATCHES):
            return ("retry", "run_now", "fork")
        if job.state in Retry.states:
            if self.history.markers:
                return ("retry_force", "fork") if self.offers("retry_force") else ("fork", "dismiss")
            return ("retry_budget",) if _is_over_budget(job) else ("retry", "dismiss")
        if job.state == "awaiting":
            names = set(self.history.awaited) - self.history.approvals
            is_own = job.await_name == ANY_SIGNAL or job.await_scope == job_scope(job.pk)
            if is_own and not all(map(is_reserved, names)):
                return ("signal", "cancel")
            return (
                ("cancel_tree",) if CHILDREN_SIGNAL in names and self.offers("cancel_tree") else ("cancel",)
            )
        return {"ready": ("run_now", "cancel"), "paused": ("unfreeze", "cancel")}.get(job.state, ("cancel",))

    def _other_pages(self) -> list[Button]:
        """Return a button for a job that needs an approval, or an action on another job or its workflow."""
        job, last_error = self.job, get_last_error(self.job)
        if self.latest_id is not None:
            return [Button(_("Open latest continuation"), url=page_url("job_change", self.latest_id))]
        needs_children = job.state == "cancelled" or has_error(
            job, "ChildrenFailed", "JobFailed", "JobCancelled"
        )
        if needs_children and self.history.children.counts.keys() & Retry.states:
            return [Button(_("Open child jobs"), url=page_url("job_tree", job.pk))]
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
