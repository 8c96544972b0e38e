"""Views that confirm a job action, run it in batches and report the result."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from django.contrib import messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import IncorrectLookupParameters
from django.core.exceptions import BadRequest, PermissionDenied
from django.core.signing import BadSignature
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay import conf
from django_belay._actions import Item
from django_belay._api.formatting import DisplayCount, format_number
from django_belay.admin.base import has_perm
from django_belay.admin.error_display import get_error_message
from django_belay.admin.formatting import state_badge
from django_belay.admin.history import log_changes
from django_belay.admin.job_query import JobListQuerySet
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import page_url
from django_belay.contract.state import STATES
from django_belay.db import require_owner
from django_belay.exceptions import BelayError
from django_belay.explanation.states import with_display_state
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job

from . import scope, selection
from .definitions import ACTIONS, Action, Text
from .forms import MAX_SCANNED_JOBS, ActionForm
from .preview import Preview
from .progress import advance
from .runs import ActionRun
from .skips import SkippedJobs

if TYPE_CHECKING:
    from django_belay.admin.job import JobAdmin

#: Maximum number of jobs listed on the confirmation page.
MAX_LISTED_JOBS = 10
#: Only this many of the newest selected jobs are planned. Executing checks every job.
MAX_PLANNED = 5_000


def confirm_selected(model_admin: JobAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Display the confirmation page for the jobs that are selected in the changelist."""
    action, is_all = ACTIONS[name], request.POST.get("select_across") == "1"
    ids = None if is_all else parse_ids(request.POST.getlist(ACTION_CHECKBOX_NAME))
    return model_admin.confirm(
        request, action, scope.create_run(action, ids=ids, query=request.GET.urlencode())
    )


def action_view(model_admin: JobAdmin, request: HttpRequest, name: str) -> HttpResponse:
    """Handle the POST requests that confirm, start and continue an action."""
    if name not in ACTIONS:
        raise Http404
    action = ACTIONS[name]
    if not (action.is_allowed(request) and model_admin.has_view_permission(request)):
        raise PermissionDenied
    if request.method != "POST":
        return HttpResponseRedirect(page_url("job_changelist"))
    if "run" in request.POST:
        return _continue_run(model_admin, request, action)
    ids = parse_ids(request.POST.getlist("ids")) or None
    query, back = request.POST.get("query"), _origin_url(request.POST)
    groups = [] if ids else request.POST.getlist("group")
    if groups:
        query = request.POST.get("from_query", "")
    elif ids is None and query is None:
        if request.POST.get("from") != "failures":
            raise BadRequest("Either 'ids' or 'query' is required.")
        model_admin.message_user(request, _("Select at least one group first."), messages.WARNING)
        return HttpResponseRedirect(back)
    if action.is_single and len(ids or ()) != 1:
        raise BadRequest("This action takes exactly one job ID.")
    run = scope.create_run(action, ids=ids, query=query, back=back)
    filters = QueryDict(request.POST.get("from_query", "")).get("_changelist_filters", "")
    return model_admin.confirm(request, action, replace(run, groups=groups, filters=filters))


def confirm(
    model_admin: JobAdmin,
    request: HttpRequest,
    action: Action,
    run: ActionRun,
    form: ActionForm | None = None,
) -> HttpResponse:
    """Display the confirmation page, with the jobs that the action will change and those that it will skip."""
    jobs = _selected_jobs(model_admin, request, run)
    run.tags = jobs.plan.tags
    # The plan checks the states of jobs that were selected by ID. A failure group has only jobs in the right states.
    plan_checks_states = run.ids is not None and action.perform is None
    to_change = jobs if plan_checks_states else scope.to_change(action, jobs)
    limit = scope.MAX_COUNTED_IN_GROUPS if run.groups else scope.MAX_COUNTED
    found = scope.count_by_state(to_change, run, limit=limit)
    to_skip = scope.select_by_ids([]) if plan_checks_states or run.groups else scope.to_skip(action, jobs)
    unsuited = scope.count_by_state(to_skip, run, limit=scope.MAX_COUNTED_SKIPS)
    is_truncated = found.has_more and jobs.requires_scan and not run.groups
    # Scanning the whole table could be slow, so limit the action to the jobs that were counted.
    run.cursor = found.oldest - 1 if is_truncated else 0
    run.total, run.has_more = found.total, found.has_more and not is_truncated
    run.skipped = [
        SkippedJobs(code="wrong_state", detail=state, count=count, has_more=unsuited.has_more)
        for state, count in unsuited.by_state.items()
    ]
    ids = found.newest[: MAX_PLANNED if action.build else scope.MAX_PINNED_IDS]
    is_partial = run.has_more or len(ids) < run.total
    run.pinned_ids = None if is_partial else list(ids)
    if run.groups:  # The form reads only the newest jobs, so it need not search for them again.
        to_change = scope.select_by_ids(found.newest[: MAX_SCANNED_JOBS + 1])
    form = form or action.form(request=request, jobs=to_change, is_group=run.is_group)
    count, by_state = DisplayCount(run.total, has_more=run.has_more), found.by_state
    skipped, warnings = list(run.skipped), list(getattr(form, "warnings", ()))
    if action.build:
        preview = Preview(action, run, form, ids, is_partial=is_partial)
        count, by_state = DisplayCount(preview.count, has_more=is_partial), preview.by_state
        skipped, warnings = skipped + preview.skipped, warnings + preview.warnings
        if is_partial:
            text = _(
                "The action applies to %(total)s jobs, but this page describes only the newest %(count)s. Each of "
                "the others is checked when its turn comes, and may be skipped."
            )
            total = DisplayCount(run.total, has_more=run.has_more)
            warnings.insert(0, text % {"total": total, "count": format_number(len(ids))})
        else:
            preview.pin()
    context: dict[str, Any] = {
        "title": action.title % {"count": count},
        "action": action,
        "form": form,
        "run": run.to_token(request.user.pk),
        "can_start": bool(by_state) or count.has_more,
        "searched_from": found.oldest if is_truncated else None,
        "impact": action.describe_impact(to_change) if action.describe_impact is not None else "",
        "warnings": warnings,
        "skipped": [one.describe(is_planned=True) for one in skipped if one.code != "wrong_state"],
        "effects": list(_effect_rows(action, by_state, skipped, has_more=count.has_more)),
        "heading": _("Selected jobs") if found.total <= MAX_LISTED_JOBS else _("Most recent selected jobs"),
        "criteria": _describe_selection(model_admin, request, run),
        "is_grouped": bool(run.groups),
        "preview": list(_preview_rows(request, found.newest[:MAX_LISTED_JOBS])),
        "back": _return_url(run),
    }
    return model_admin.render_page(request, "confirm", **context)


def _continue_run(model_admin: JobAdmin, request: HttpRequest, action: Action) -> HttpResponse:
    try:
        run = ActionRun.from_token(request.POST["run"], request.user.pk)
    except BadSignature:
        model_admin.message_user(request, _("The page has expired. Select the jobs again."), messages.ERROR)
        return HttpResponseRedirect(page_url("job_changelist"))
    if run.action != action.name:
        raise PermissionDenied
    if run.pinned_ids is None:
        jobs = scope.to_change(action, _selected_jobs(model_admin, request, run))
    else:
        jobs = scope.select_by_ids(run.pinned_ids)
        jobs = scope.to_change(action, jobs) if action.build is None else jobs
    if run.params is None:
        form = action.form(request.POST, request=request, jobs=jobs, is_group=run.is_group)
        for name in run.required:
            form.fields[name].required = True
        if not form.is_valid():
            return model_admin.confirm(request, action, run, form)
        run.start(dict(form.cleaned_data))
    run = run.catch_up(request.session, request.user.pk)
    if action.page is not None and run.ids is not None and len(run.ids) == 1:
        return _render_result(model_admin, request, action, run)
    problem = ""
    try:
        require_owner()  # Otherwise the outbox would apply the action without a result to report or log.
        has_remaining = advance(run, action, jobs, partial(_save, request, action, run, conf.clock().now()))
    except BelayError as error:
        has_remaining, problem = True, str(error)
    if has_remaining:
        return _render_progress(model_admin, request, action, run, problem)
    return _report(model_admin, request, action, run)


def _render_result(
    model_admin: JobAdmin, request: HttpRequest, action: Action, run: ActionRun
) -> HttpResponse:
    """Run the action on a single job and display its result page."""
    assert action.page is not None
    assert run.ids is not None
    require_owner()  # A subprocess would wait for one.
    result = action.page(run.ids[0], has_perm(request, "view_job_payload"))
    _log(request, run.ids, lambda: action.log_message({}), conf.clock().now())
    return model_admin.render_page(request, action.name, str(action.label), back=_return_url(run), **result)


def _render_progress(
    model_admin: JobAdmin, request: HttpRequest, action: Action, run: ActionRun, problem: str
) -> HttpResponse:
    context: dict[str, Any] = {
        "title": action.title % {"count": DisplayCount(run.total, has_more=run.has_more)},
        "action": action,
        "run": run.to_token(request.user.pk),
        "progress": _progress_message(run),
        "processed": run.processed,
        "total": None if run.has_more else max(run.total, run.processed),
        "results": _build_messages(run, action),
        "problem": problem,
        "back": _return_url(run),
    }
    return model_admin.render_page(request, "run", **context)


def _report(model_admin: JobAdmin, request: HttpRequest, action: Action, run: ActionRun) -> HttpResponse:
    # Unless they are pinned, selected descendants stop matching when their ancestor is processed.
    if not run.has_more and run.processed < run.total and (run.pinned_ids or not action.recursive):
        run.skipped.append(SkippedJobs(code="state_changed", count=run.total - run.processed))
    with suppress(BelayError):  # The action succeeded even if the index is behind.
        wait_for_index()
    summary, *skipped = _build_messages(run, action)
    model_admin.message_user(
        request, summary, messages.SUCCESS if run.done or run.requested else messages.WARNING
    )
    if skipped:
        model_admin.message_user(request, " ".join(skipped), messages.WARNING)
    if "X-Belay-Run" in request.headers:
        return HttpResponse(status=204)
    return HttpResponseRedirect(_return_url(run))


def _selected_jobs(model_admin: JobAdmin, request: HttpRequest, run: ActionRun) -> JobListQuerySet:
    """Return the jobs that currently match the run's IDs or query string."""
    if run.ids is not None:
        return scope.select_by_ids(run.ids)
    if run.groups:
        return selection.select_groups(request, run)
    try:
        return model_admin.get_selection(request, run.query or "").queryset
    except IncorrectLookupParameters as error:
        raise BadRequest("'query' is not a valid changelist query string.") from error


def _describe_selection(model_admin: JobAdmin, request: HttpRequest, run: ActionRun) -> list[str]:
    """Return the errors and filters that select the run's jobs, unless they were selected by ID."""
    if run.ids is not None:
        return []
    if run.groups:
        return list(selection.describe_groups(run))
    filters = selection.describe_filters(model_admin.get_selection(request, run.query or ""))
    return list(filters) or [_("No filter is set, so every job is selected.")]


def _preview_rows(request: HttpRequest, ids: Sequence[int]) -> Iterator[tuple[int, str, str, str]]:
    """Yield each job's ID, name, state badge and, if the user may view it, last error."""
    errors = selection.load_last_errors(ids) if has_perm(request, "view_job_payload") else {}
    for job in with_display_state(Job.objects.filter(pk__in=ids).only("pk", "kind", "state")).order_by("-pk"):
        message = get_error_message(errors.get(job.pk, {})) if job.state in ("failed", "ready") else None
        yield job.pk, sanitize(str(job)), state_badge(job.display_state), message.line if message else ""


def parse_ids(texts: Sequence[str]) -> list[int]:
    if not all(text.isascii() and text.isdigit() and len(text) < 20 and int(text) < 2**63 for text in texts):
        raise BadRequest("Job IDs must be non-negative integers below 2**63.")
    return [int(text) for text in texts]


def _origin_url(data: QueryDict) -> str:
    """Return the URL of the page that ``from`` and ``from_query`` name, or an empty string."""
    page = {"failures": "failure_changelist", "workflow": "job_workflow"}.get(data.get("from", ""))
    query = QueryDict(data.get("from_query", "")).urlencode()
    return "" if page is None else page_url(page) + (f"?{query}" if query else "")


def _return_url(run: ActionRun) -> str:
    """Return the URL of the job that the action created, or of the page from which it was started."""
    if run.created or not (run.back or run.is_group):
        assert run.ids
        return page_url("job_change", run.created or run.ids[0], _changelist_filters=run.filters or None)
    return run.back or page_url("job_changelist") + (f"?{run.query}" if run.query else "")


def _effect_rows(
    action: Action, by_state: Mapping[str, int], skipped: Sequence[SkippedJobs], *, has_more: bool
) -> Iterator[tuple[str, DisplayCount, Text]]:
    """Yield a (state badge, count, effect) row for each state."""
    for state in filter(by_state.__contains__, STATES):
        count = DisplayCount(by_state[state], has_more=has_more)
        yield state_badge(state), count, action.effects.get(state, "")
    for one in skipped:
        if one.code == "wrong_state":
            effect = action.effects.get(one.detail) if action.recursive else None  # type: ignore[call-overload]
            effect = effect or _("Skipped. The action does not apply to this state.")
            yield state_badge(one.detail), DisplayCount(one.count, has_more=one.has_more), effect


def _progress_message(run: ActionRun) -> str:
    processed = DisplayCount(run.processed)
    if run.has_more:
        return ngettext(
            "Processed %(processed)s job so far.", "Processed %(processed)s jobs so far.", run.processed
        ) % {"processed": processed}
    return _("Jobs processed: %(processed)s of %(total)s.") % {
        "processed": processed,
        "total": DisplayCount(max(run.total, run.processed)),
    }


def _build_messages(run: ActionRun, action: Action) -> list[str]:
    """Return one message about the changed jobs, followed by one for each skip reason."""
    changed = []
    if run.done or not run.requested:
        changed.append(action.success_message % {"count": DisplayCount(run.done)})
    if run.requested:
        message = ngettext(
            "Cancellation was requested for %(count)s running job.",
            "Cancellation was requested for %(count)s running jobs.",
            run.requested,
        )
        changed.append(message % {"count": DisplayCount(run.requested)})
    return [" ".join(changed), *(one.describe() for one in run.skipped)]


def _save(request: HttpRequest, action: Action, run: ActionRun, at: datetime, changed: list[Item]) -> None:
    """Add a batch's changes to the jobs' history, and keep the run's progress."""
    done, requested = ([one.job_id for one in changed if one.requested == wanted] for wanted in (False, True))
    _log(request, done, lambda: action.log_message(run.params or {}), at)
    _log(request, requested, lambda: _("Cancellation requested."), at)
    run.save(request.session, request.user.pk)


def _log(request: HttpRequest, ids: Sequence[int], get_message: Callable[[], str], at: datetime) -> None:
    # The admin log needs each job's kind for str(job).
    kinds = dict(Job.objects.filter(pk__in=ids).values_list("pk", "kind"))
    log_changes(request, [Job(pk=pk, kind=kinds.get(pk, "")) for pk in ids], get_message, at=at)
