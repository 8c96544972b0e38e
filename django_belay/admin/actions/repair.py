"""The forms of the actions that run a job early or again: run now, unfreeze and the retries."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from django import forms
from django.http import Http404
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_belay import approvals, client
from django_belay._api.due_times import parse_new_deadline
from django_belay._api.formatting import format_dollars, format_number
from django_belay.admin.approval_query import can_answer
from django_belay.admin.formatting import HTML, format_tokens
from django_belay.admin.job_query import IdRange, JobListQuerySet
from django_belay.admin.typed_fields import ParsedField
from django_belay.contract.actions import NewDeadline, Retry, Unfreeze
from django_belay.contract.job import Job as JobRow
from django_belay.contract.money import Budget, format_amount, to_dollars, to_micros
from django_belay.db import require_owner
from django_belay.exceptions import BelayError, JobNotFound
from django_belay.explanation.advice import Advice
from django_belay.explanation.facts import JobFacts, get_running_storage, is_over_budget
from django_belay.explanation.handled_errors import explain, read_handled_error, read_steps
from django_belay.explanation.suggestions import advise, suggest_limit
from django_belay.models import Job
from django_belay.parsing import ParseError, parse_integer, parse_money
from django_belay.records.final_work import list_withdrawn

from .forms import ActionForm, ActionParams


class RunNowForm(ActionForm):
    """A form that refuses to decide a pending approval, by making it time out, for a user who may not answer it."""

    def __init__(self, data: Any = None, **options: Any) -> None:
        super().__init__(data, **options)
        self.refusal = ""
        if not (self.is_group or can_answer(self.request)):  # A group skips every waiting job.
            require_owner()
            if any(map(approvals.pending, self.jobs.scan(IdRange(), 1).ids)):
                self.refusal = gettext(
                    "Making an approval request time out requires permission to answer approvals."
                )

    def clean(self) -> None:
        if self.refusal:
            raise forms.ValidationError(self.refusal)


def read_advice(ids: Sequence[int]) -> Advice:
    """Return the advice about the selected job, or none if there are several."""
    if len(ids) == 1:
        with suppress(BelayError):  # The job is gone, or the journal has no owner.
            return advise(JobFacts.of_row(get_running_storage().get_job(ids[0]), with_payloads=False), HTML)
    return Advice()


class ResumeForm(ActionForm):
    """A form for jobs that continue their work. ``Preview`` removes the checkboxes that would add nothing."""

    confirm = forms.BooleanField(
        label=_("Repeat the calls that have no result"),
        help_text=_(
            "Select this only if you have checked them with the service. Otherwise their jobs are skipped."
        ),
        required=False,
    )
    deadline = forms.CharField(
        label=_("New deadline"),
        help_text=_(
            "For the jobs whose deadline has passed: a delay such as 2h, a date and time, or “none”."
        ),
        required=False,
    )

    def clean_deadline(self) -> str:
        text: str = self.cleaned_data["deadline"]
        ParsedField(parse_new_deadline).to_python(text)
        return text


class RetryForm(ResumeForm):
    dependents = forms.BooleanField(label=_("Also retry dependents"), required=False, initial=True)
    children = forms.BooleanField(
        label=_("Also retry failed and cancelled child jobs"), required=False, initial=True
    )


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
    tokens = params.get("tokens")
    budget = Budget(usd=params.get("usd"), tokens=None if tokens is None else int(tokens))
    return None if budget == Budget() else budget


def to_deadline(params: ActionParams) -> NewDeadline | None:
    try:
        return parse_new_deadline(params.get("deadline"))
    except ParseError:  # The time has passed since the form was submitted, so the overdue jobs are skipped.
        return None


def to_unfreeze(params: ActionParams) -> Unfreeze:
    return Unfreeze(confirm=params.get("confirm", False), deadline=to_deadline(params))


def to_retry(params: ActionParams, *, after_compensations: bool = False) -> Retry:
    confirm = params.get("confirm", False)
    return Retry.with_budget(
        to_budget(params),
        after_compensations=after_compensations,
        confirm=confirm,
        deadline=to_deadline(params),
    )


def describe_handler(jobs: JobListQuerySet) -> str:
    """Name the step that the exception handler called, if a single job is selected."""
    ids = jobs.scan(IdRange(), 2).ids
    job = Job.objects.filter(pk=ids[0]).first() if len(ids) == 1 else None
    handled = read_handled_error(job) if job else None
    if handled and list_withdrawn(read_steps(job)):  # The explanation would lead to a fork.
        return describe_advice(jobs)
    return explain(handled, HTML) if handled else ""


def describe_advice(jobs: JobListQuerySet) -> str:
    return HTML.join(" ", read_advice(jobs.scan(IdRange(), 2).ids).sentences)


def describe_retry(params: ActionParams) -> str:
    """Return the admin log message for a retry with a new budget."""
    limits = []
    if "usd" in params:
        limits.append(format_dollars(to_micros(params["usd"])))
    if "tokens" in params:
        limits.append(format_tokens(params["tokens"]) or format_number(0))
    return gettext("Retried with a budget of %(limits)s.") % {"limits": ", ".join(limits)}
