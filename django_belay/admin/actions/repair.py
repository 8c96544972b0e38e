"""The actions that run a job early or again: run now, retry, and retry with a higher budget."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

from django import forms
from django.http import Http404
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay import approvals, client
from django_belay._api.formatting import format_number
from django_belay.admin.approval_query import can_answer
from django_belay.admin.formatting import HTML, format_dollars, format_tokens
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.admin.payload import sanitize
from django_belay.admin.typed_fields import ParsedField
from django_belay.contract.actions import Retry
from django_belay.contract.job import Job as JobRow
from django_belay.contract.money import Budget, format_amount, to_dollars, to_micros
from django_belay.exceptions import BelayError, JobNotFound
from django_belay.explanation.advice import Advice
from django_belay.explanation.facts import JobFacts, get_running_storage, is_over_budget
from django_belay.explanation.handled_errors import explain, read_handled_error, read_steps
from django_belay.explanation.suggestions import advise, suggest_limit
from django_belay.explanation.timers import would_wait_again
from django_belay.failures import (
    find_cancelled_dependents,
    find_workflows,
    report_cancelled_again,
    retry_now,
    retry_with_children,
)
from django_belay.models import Job
from django_belay.parsing import parse_integer, parse_money
from django_belay.records.final_work import list_withdrawn
from django_belay.storage.base import Controlled
from django_belay.workflows._handle import find_doomed_dependents

from .forms import MAX_LISTED_NAMES, ActionForm, ActionParams
from .group_skips import ResumeForm

#: Maximum number of workflows that the confirmation page searches for cancelled dependents.
MAX_WORKFLOWS: Final = 20


class RunNowForm(ActionForm):
    def clean(self) -> dict[str, Any]:
        return {"can_answer": can_answer(self.request)}


def _read_advice(ids: Sequence[int]) -> Advice:
    """Return the advice about the selected job, or none if there are several."""
    if len(ids) == 1:
        with suppress(BelayError):  # The job is gone, or the journal has no owner.
            return advise(JobFacts.of_row(get_running_storage().get_job(ids[0]), with_payloads=False), HTML)
    return Advice()


class RetryForm(ResumeForm):
    """A form that offers to retry the jobs' cancelled dependents and a single job's children, if there are any."""

    dependents = forms.BooleanField(label=_("Also retry dependents"), required=False, initial=True)
    children = forms.BooleanField(
        label=_("Also retry failed and cancelled child jobs"), required=False, initial=True
    )

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        selected = self.selected
        if not any(one.with_children for one in _read_advice(selected.ids).suggestions):
            del self.fields["children"]
        workflow_ids = [] if selected.has_more else find_workflows(selected.ids)
        names = [
            sanitize(row.wf_name)
            for workflow_id in workflow_ids[:MAX_WORKFLOWS]
            for row in find_doomed_dependents(workflow_id, selected.ids)
        ]
        if not (names or selected.has_more or len(workflow_ids) > MAX_WORKFLOWS):
            del self.fields["dependents"]
            return
        text = gettext(
            "Workflow jobs that were cancelled because these jobs did not succeed stay cancelled unless you "
            "retry them too."
        )
        if listed := ", ".join(list(dict.fromkeys(names))[:MAX_LISTED_NAMES]):
            text += " " + gettext("They include: %(names)s.") % {"names": listed}
        self.fields["dependents"].help_text = text


class BudgetForm(ActionForm):
    """A base form for one job, with a field for each limit that the job has."""

    usd = ParsedField(parse_money, label=_("Budget in dollars"))
    tokens = ParsedField(partial(parse_integer, minimum=0), label=_("Budget in tokens"))

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        try:
            [job_id] = self.jobs.scan(IdRange(), 1).ids
            self.job = client.get_row(job_id)
        except (ValueError, JobNotFound) as error:
            raise Http404(gettext("Job not found.")) from error
        for name, limit in (("usd", self.job.budget_usd_micros), ("tokens", self.job.budget_tokens)):
            if limit is None and not self.offers_all_limits(self.job):
                del self.fields[name]

    def offers_all_limits(self, job: JobRow) -> bool:
        """Return whether to offer limits that the job does not have."""
        raise NotImplementedError

    def clean_usd(self) -> str | None:
        return None if self.cleaned_data["usd"] is None else str(self.cleaned_data["usd"])


class RetryBudgetForm(BudgetForm, RetryForm):
    """A form for new limits. It suggests twice the amount spent, unless the current limit is higher."""

    field_order = ("usd", "tokens", "dependents")

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        job = self.job
        text = gettext("Spent so far: %(spent)s of %(limit)s. The new budget includes this amount.")
        if job.budget_usd_micros is not None:
            spent, limit = job.spent_usd_micros, job.budget_usd_micros
            self.initial["usd"] = format_amount(to_dollars(suggest_limit(limit, spent)))
            self.fields["usd"].help_text = text % {
                "spent": format_dollars(spent),
                "limit": format_dollars(limit),
            }
        if job.budget_tokens is not None:
            spent, limit = job.spent_tokens, job.budget_tokens
            self.initial["tokens"] = str(suggest_limit(limit, spent))
            self.fields["tokens"].help_text = text % {
                "spent": format_number(spent),
                "limit": format_number(limit),
            }

    def offers_all_limits(self, job: JobRow) -> bool:
        return job.budget_usd_micros is None and job.budget_tokens is None

    def clean(self) -> dict[str, Any]:
        data = self.cleaned_data
        text = gettext("Enter more than the job has already spent (%(spent)s), or it will stop again.")
        if data.get("usd") and 0 < self.job.spent_usd_micros >= to_micros(data["usd"]):
            self.add_error("usd", text % {"spent": format_dollars(self.job.spent_usd_micros)})
        if "tokens" in data and 0 < self.job.spent_tokens >= data["tokens"]:
            self.add_error("tokens", text % {"spent": format_number(self.job.spent_tokens)})
        return data


class RetryCompensatedForm(RetryBudgetForm):
    """A form that asks for new limits only if the job has exceeded its budget."""

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        if not is_over_budget(self.job):
            self.fields.pop("usd", None)
            self.fields.pop("tokens", None)


def to_budget(params: ActionParams) -> Budget | None:
    budget = Budget(usd=params.get("usd"), tokens=params.get("tokens"))
    return None if budget == Budget() else budget


def run_now(job_id: int, params: ActionParams) -> object:
    """Make a job due. That would decide a pending approval, by making it time out."""
    if not params.get("can_answer") and approvals.pending(job_id):
        reason = gettext("Making an approval request time out requires permission to answer approvals.")
        return Controlled(job_id=job_id, state=None, reason=reason)
    job = Job.objects.filter(pk=job_id).only("state", "ready_at", "started_at", "await_name").first()
    if job is not None and would_wait_again(job):
        reason = gettext("A sleep and a wait for child jobs cannot be skipped.")
        return Controlled(job_id=job_id, state=None, reason=reason)
    return client.reschedule(job_id, timedelta(0))


def retry(
    ids: Sequence[int], params: ActionParams, *, force: bool = False, after_compensations: bool = False
) -> list[Controlled]:
    """Retry the jobs and, if requested, their children and the dependents that were cancelled because of them."""
    action = Retry.with_budget(to_budget(params), force=force, after_compensations=after_compensations)
    if params.get("children"):
        results = [result for job_id in ids for result in retry_with_children(action, job_id)]
    else:
        results = retry_now(action, ids)
    if params.get("dependents"):
        dependents = find_cancelled_dependents([result.job_id for result in results if result.done])
        results += retry_now(Retry(), [row.id for row in dependents])
    return list(map(report_cancelled_again, results))


def describe_handler(jobs: JobListQuerySet) -> str:
    """Name the step that the exception handler called, if a single job is selected."""
    ids = jobs.scan(IdRange(), 2).ids
    job = Job.objects.filter(pk=ids[0]).first() if len(ids) == 1 else None
    handled = read_handled_error(job) if job else None
    if handled and list_withdrawn(read_steps(job)):  # The explanation would lead to a fork.
        return describe_advice(jobs)
    return explain(handled, HTML) if handled else ""


def describe_advice(jobs: JobListQuerySet) -> str:
    return HTML.join(" ", _read_advice(jobs.scan(IdRange(), 2).ids).sentences)


def describe_retry(params: ActionParams) -> str:
    """Return the admin log message for a retry with a new budget."""
    limits = []
    if "usd" in params:
        limits.append(format_dollars(to_micros(params["usd"])))
    if "tokens" in params:
        limits.append(format_tokens(params["tokens"]) or format_number(0))
    return gettext("Retried with a budget of %(limits)s.") % {"limits": ", ".join(limits)}
