"""The inbox of approval requests."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from django import forms
from django.contrib import messages
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, gettext_noop

from django_belay import approvals, conf
from django_belay._api import control
from django_belay.contract.state import is_terminal
from django_belay.contract.validation import MAX_TEXT
from django_belay.db import storage_for_client
from django_belay.exceptions import (
    ApprovalNotPending,
    BelayError,
    ConfigurationError,
    InvalidAnswer,
    JobNotFound,
    Unavailable,
)
from django_belay.explanation.requests import quote_prompt
from django_belay.explanation.values import decode
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job
from django_belay.records.approval_record import open_requests
from django_belay.records.reserved import ANSWER
from django_belay.records.step_history import unwrap
from django_belay.storage.base import JobFilter

from .approval_query import can_answer, find_waiting
from .base import has_perm
from .formatting import format_timestamp
from .history import log_changes
from .job_query import ScanResult
from .payload import format_arguments, sanitize
from .urls import link, page_url, parse_digits

if TYPE_CHECKING:
    from django_belay.admin.single_pages import ApprovalAdmin

JOBS_PER_PAGE: Final = 20

_APPROVED: Final = gettext_noop("Approved request %(request)s of job %(job)s.")
_REJECTED: Final = gettext_noop("Rejected request %(request)s of job %(job)s.")


class AnswerForm(forms.Form):
    """The fields of every answer. The prefix separates them from those of the request's own form."""

    prefix = "belay"

    job = forms.IntegerField(min_value=1, max_value=2**63 - 1, widget=forms.HiddenInput)
    request = forms.CharField(strip=False, widget=forms.HiddenInput)
    # After a failover, another job may have this ID and a request with this name.
    requested_at = forms.CharField(required=False, widget=forms.HiddenInput)
    comment = forms.CharField(
        label=gettext_lazy("Comment"),
        required=False,
        max_length=MAX_TEXT,
        widget=forms.TextInput(attrs={"class": "vTextField"}),
    )


def page_view(model_admin: ApprovalAdmin, request: HttpRequest) -> HttpResponse:
    model_admin.require_view_permission(request)
    if request.method == "POST":
        return _answer(model_admin, request)
    if job_id := parse_digits(request.GET.get("job", "")):
        return _render(model_admin, request, ScanResult([job_id]))
    after = parse_digits(request.GET.get("after", "")) or 0
    jobs = find_waiting(after=after, limit=JOBS_PER_PAGE)
    answered = parse_digits(request.GET.get("answered", ""))
    return _render(model_admin, request, jobs, also=[answered] if answered else [])


def _answer(model_admin: ApprovalAdmin, request: HttpRequest) -> HttpResponse:
    if not can_answer(request):
        raise PermissionDenied
    answer, decision = AnswerForm(request.POST), request.POST.get("belay-decision")
    if answer.errors.keys() - {"comment"} or decision not in ("approve", "reject"):
        raise BadRequest("A job, a request and a decision are required.")
    data = answer.cleaned_data
    job_only = ScanResult([data["job"]])
    if answer.errors:
        return _render(model_admin, request, job_only, answer)
    options = {"by": request.user, "comment": data["comment"], "request_id": data["request"]}
    try:
        shown = _find_shown_request(data)
        if decision == "approve":
            approvals.approve(data["job"], data=request.POST, **options)
        else:
            approvals.reject(data["job"], **options)
    except InvalidAnswer:
        return _render(model_admin, request, job_only, answer)
    except ApprovalNotPending, JobNotFound:
        reason = _explain_late_answer(data["job"], data["request"])
        refusal = _("Your answer was not saved.")
        model_admin.message_user(request, f"{refusal} {reason}", messages.ERROR)
    except BelayError as error:
        answer.add_error(None, str(error))
        return _render(model_admin, request, job_only, answer)
    else:
        text = _APPROVED if decision == "approve" else _REJECTED
        # The log names the request by its ID, because reading it needs no permission to view payloads.
        log_changes(request, list(Job.objects.filter(pk=data["job"]).only("kind")), lambda: _(text) % data)
        name = quote_prompt(shown.prompt) if shown and shown.prompt else data["request"]
        model_admin.message_user(request, sanitize(_(text) % {**data, "request": name}), messages.SUCCESS)
        with suppress(BelayError):  # The answer is stored even if the index is behind.
            wait_for_index()
    return HttpResponseRedirect(_get_next_url(request, data["job"]))


def _get_next_url(request: HttpRequest, answered_id: int) -> str:
    """Keep a job's other requests in view. The inbox omits a job from its wake-up until it waits again."""
    has_others = False
    with suppress(BelayError):
        has_others = bool(approvals.pending(answered_id))
    if job_id := parse_digits(request.GET.get("job", "")):
        return page_url("approval_changelist", job=job_id) if has_others else page_url("job_change", job_id)
    after = parse_digits(request.GET.get("after", ""))
    return page_url("approval_changelist", after=after, answered=answered_id if has_others else None)


def _explain_late_answer(job_id: int, request_id: str) -> str:
    """Say what has become of a request since the page showed it."""
    try:
        job, steps = control.get_row(job_id), {step.name: step for step in control.get_steps(job_id)}
    except JobNotFound:
        return _("The job no longer exists.")
    if any(one.id == request_id for one in approvals.pending(job_id)):
        return _("The request has changed since this page was loaded. Review it again.")
    record = steps.get(ANSWER + request_id)
    match record and unwrap(decode(record.value)):
        case {"timed_out": False, "approved": True, "by": str(name)}:
            return _("%(name)s has already approved this request.") % {"name": sanitize(name)}
        case {"timed_out": False, "approved": False, "by": str(name)}:
            return _("%(name)s has already rejected this request.") % {"name": sanitize(name)}
        case {"timed_out": True}:
            return _("The request has timed out.")
    if is_terminal(job.state):
        return _("The job has already finished.")
    if request_id in open_requests(list(steps.values())):
        return _("The request has timed out.")
    return _("The job no longer waits for this request.")


def _render(
    model_admin: ApprovalAdmin,
    request: HttpRequest,
    jobs: ScanResult,
    answer: AnswerForm | None = None,
    *,
    also: Sequence[int] = (),
) -> HttpResponse:
    """Display the requests of ``jobs`` and ``also``. ``answer`` is a submission to show again with its errors."""
    after = jobs.ids[-1] if jobs.has_more else jobs.end
    return model_admin.render_page(
        request,
        "approvals",
        _("Approvals"),
        approvals=list(_build_cards(request, sorted({*jobs.ids, *also}), answer)),
        with_payloads=has_perm(request, "view_job_payload"),
        can_answer=can_answer(request),
        next_url=page_url("approval_changelist", after=after) if after else "",
        first_url=page_url("approval_changelist") if request.GET.keys() - {"answered"} or answer else "",
    )


def _find_shown_request(data: dict[str, Any]) -> approvals.PendingApproval | None:
    """Return the request if it is pending. Raise ``ApprovalNotPending`` if it is not the one that the page showed."""
    approval = next((one for one in approvals.pending(data["job"]) if one.id == data["request"]), None)
    if approval and data["requested_at"] not in ("", str(approval.requested_at)):
        raise ApprovalNotPending(f"Request {approval.id!r} of job {approval.job_id} has changed.")
    return approval


def _build_cards(
    request: HttpRequest, ids: Sequence[int], answer: AnswerForm | None
) -> Iterator[dict[str, Any]]:
    """Yield the template context of each pending request of the jobs."""
    now = conf.clock().now()
    try:
        rows = storage_for_client().storage.list_jobs(JobFilter(ids=ids), limit=len(ids)) if ids else []
        jobs = {row.id: row for row in reversed(rows)}
        pending = approvals.list_pending_of(list(jobs.values()))
    except Unavailable:  # Without a journal owner, jobs can still be read one at a time.
        jobs = {row.id: row for row in map(control.get_latest, ids)}
        pending = [approval for job_id in jobs for approval in approvals.pending(job_id)]
    for number, approval in enumerate(pending):
        job = jobs[approval.job_id]
        times = ((_("Requested"), approval.requested_at), (_("Deadline"), approval.deadline))
        card = {
            "job": link(f"{job.kind} {job.id}", page_url("job_change", job.id)),
            "id": sanitize(approval.id),
            "times": [(label, format_timestamp(at, now)) for label, at in times if at],
        }
        if has_perm(request, "view_job_payload"):
            card |= {"prompt": sanitize(approval.prompt), "arguments": format_arguments(job.kind, job.input)}
        if can_answer(request):
            is_submitted = answer is not None and answer.cleaned_data["request"] == approval.id
            card |= _build_forms(approval, answer if is_submitted else None, f"id_{number}_%s")
        yield card


def _build_forms(
    approval: approvals.PendingApproval, answer: AnswerForm | None, auto_id: str
) -> dict[str, Any]:
    """Return a request's forms. ``auto_id`` keeps their element IDs unique on the page."""
    try:
        shown, problem = [approval.get_form(answer.data if answer else None)], ""
    except ConfigurationError as error:
        shown, problem = [], str(error)
    initial = {"job": approval.job_id, "request": approval.id, "requested_at": str(approval.requested_at)}
    shown.append(answer or AnswerForm(initial=initial))
    for form in shown:
        form.auto_id = auto_id
    return {"forms": shown, "problem": problem}
