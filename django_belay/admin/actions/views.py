"""Views that confirm a job action, run it in batches and report the result."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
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
from django.utils.translation import ngettext, ngettext_lazy

from django_belay import conf
from django_belay._api.formatting import DisplayCount, format_number
from django_belay.admin.base import has_perm
from django_belay.admin.error_display import get_error_message
from django_belay.admin.formatting import HTML, state_badge
from django_belay.admin.history import log_changes
from django_belay.admin.job_query import JobListQuerySet
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import page_url
from django_belay.contract.state import State
from django_belay.db import require_owner
from django_belay.exceptions import BelayError
from django_belay.explanation.old_keys import KEY_LIFETIME, describe_old_calls, find_old_calls
from django_belay.explanation.states import with_display_state
from django_belay.inspection.waiting import wait_for_index
from django_belay.models import Job, JobState

from . import scope, selection
from .definitions import ACTIONS, Action, Text
from .forms import MAX_SCANNED_JOBS, ActionForm
from .progress import ActionRun, SkippedJobs, advance

if TYPE_CHECKING:
    from django_belay.admin.job import JobAdmin

#: Maximum number of jobs listed on the confirmation page.
MAX_LISTED_JOBS = 10

_SKIP_MESSAGES = {
    "key_held": ngettext_lazy(
        "%(count)s job was skipped because another job holds its unique key: %(ids)s.",
        "%(count)s jobs were skipped because other jobs hold their unique keys: %(ids)s.",
        "count",
    ),
    "undone": ngettext_lazy(
        "%(count)s job was skipped because its work may have been undone: %(ids)s. Its page shows how to finish it.",
        "%(count)s jobs were skipped because their work may have been undone: %(ids)s. Each job’s page shows how to finish it.",
        "count",
    ),
    "handled": ngettext_lazy(
        "%(count)s job was skipped because its exception handler called a step: %(ids)s. Its page shows how to finish it.",
        "%(count)s jobs were skipped because their exception handlers called steps: %(ids)s. Each job’s page shows "
        "how to finish it.",
        "count",
    ),
    "ancestor_undone": ngettext_lazy(
        "%(count)s job was skipped because an ancestor’s compensations are due or have started: %(ids)s. "
        "If it is independent, resume it from its own page.",
        "%(count)s jobs were skipped because an ancestor’s compensations are due or have started: %(ids)s. "
        "If one is independent, resume it from its own page.",
        "count",
    ),
    "handler_step": ngettext_lazy(
        "%(count)s job was skipped because an exception handler called step “%(step)s”: %(ids)s.",
        "%(count)s jobs were skipped because an exception handler called step “%(step)s”: %(ids)s.",
        "count",
    ),
    "not_found": ngettext_lazy(
        "%(count)s job was skipped because it no longer exists.",
        "%(count)s jobs were skipped because they no longer exist.",
        "count",
    ),
    "dependency_failed": ngettext_lazy(
        "%(count)s job was cancelled again because a dependency failed or was cancelled: %(ids)s.",
        "%(count)s jobs were cancelled again because a dependency failed or was cancelled: %(ids)s.",
        "count",
    ),
    "erased": ngettext_lazy(
        "%(count)s job was skipped because its payload was erased: %(ids)s.",
        "%(count)s jobs were skipped because their payloads were erased: %(ids)s.",
        "count",
    ),
    "unconfirmed": ngettext_lazy(
        "%(count)s job was skipped because a call has had no result for over a day: %(ids)s.",
        "%(count)s jobs were skipped because calls have had no result for over a day: %(ids)s.",
        "count",
    ),
    "no_signal": ngettext_lazy(
        "%(count)s job was skipped because it has no such signal.",
        "%(count)s jobs were skipped because they have no such signal.",
        "count",
    ),
    "replay_diverged": ngettext_lazy(
        "%(count)s job diverged from its step history: %(ids)s. Replay it from its own page for details.",
        "%(count)s jobs diverged from their step history: %(ids)s. Replay a job from its own page for "
        "details.",
        "count",
    ),
    "state_changed": ngettext_lazy(
        "%(count)s job was skipped because its state changed in the meantime.",
        "%(count)s jobs were skipped because their state changed in the meantime.",
        "count",
    ),
    "wrong_state": ngettext_lazy(
        "%(count)s job was skipped because its state is “%(state)s”.",
        "%(count)s jobs were skipped because their state is “%(state)s”.",
        "count",
    ),
    "other": ngettext_lazy(
        "%(count)s job was skipped: %(reason)s (%(ids)s).",
        "%(count)s jobs were skipped: %(reason)s (%(ids)s).",
        "count",
    ),
}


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
    return model_admin.confirm(request, action, replace(run, groups=groups))


def confirm(
    model_admin: JobAdmin,
    request: HttpRequest,
    action: Action,
    run: ActionRun,
    form: ActionForm | None = None,
) -> HttpResponse:
    """Display the confirmation page, with the job count and the action's effect for each state."""
    jobs = _selected_jobs(model_admin, request, run)
    to_change = scope.to_change(action, jobs)
    limit = scope.MAX_COUNTED_IN_GROUPS if run.groups else scope.MAX_COUNTED
    changed = scope.count_by_state(to_change, run, limit=limit)
    # A group holds only jobs that the action applies to.
    to_skip = scope.select_by_ids([]) if run.groups else scope.to_skip(action, jobs)
    skipped = scope.count_by_state(to_skip, run, limit=scope.MAX_COUNTED_SKIPS)
    is_truncated = changed.has_more and jobs.requires_scan and not run.groups
    # Scanning the whole table could be slow, so limit the action to the jobs that were counted.
    run.cursor = changed.oldest - 1 if is_truncated else 0
    changed = replace(changed, has_more=changed.has_more and not is_truncated)
    run.total, run.has_more, run.skipped = changed.total, changed.has_more, []
    can_pin = run.ids is None and not changed.has_more and changed.total <= scope.MAX_PINNED_IDS
    run.pinned_ids = list(changed.newest) if can_pin else None
    for state, count in skipped.by_state.items():
        run.skip("wrong_state", state, count=count, has_more=skipped.has_more)
    if run.groups:  # The form reads only the newest jobs, so it need not search for them again.
        to_change = scope.select_by_ids(changed.newest[: MAX_SCANNED_JOBS + 1])
    context: dict[str, Any] = {
        "title": _title(action, run),
        "action": action,
        "form": form or action.form(request=request, jobs=to_change, is_group=run.is_group),
        "run": run.to_token(request.user.pk),
        "can_start": run.total or run.has_more,
        "searched_from": changed.oldest if is_truncated else None,
        "impact": action.describe_impact(to_change) if action.describe_impact is not None else "",
        "key_warning": _warn_about_keys(changed) if action.resumes else "",
        "effects": [*_effect_rows(changed, action.effects), *_effect_rows(skipped, {})],
        "heading": _("Selected jobs") if run.total <= MAX_LISTED_JOBS else _("Most recent selected jobs"),
        "criteria": _describe_selection(model_admin, request, run),
        "is_grouped": bool(run.groups),
        "preview": list(_preview_rows(request, changed.newest[:MAX_LISTED_JOBS])),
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
    selected = (
        _selected_jobs(model_admin, request, run)
        if run.pinned_ids is None
        else scope.select_by_ids(run.pinned_ids)
    )
    jobs = scope.to_change(action, selected)
    if run.params is None:
        form = action.form(request.POST, request=request, jobs=jobs, is_group=run.is_group)
        if not form.is_valid():
            return model_admin.confirm(request, action, run, form)
        run.params = {"confirm": False, **form.cleaned_data}
    if action.page is not None and run.ids is not None and len(run.ids) == 1:
        return _render_result(model_admin, request, action, run)
    problem = ""
    try:
        require_owner()  # Otherwise the outbox would apply the action without a result to report or log.
        has_remaining = advance(run, action, jobs, partial(_log, request, action, run, conf.clock().now()))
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
    _log(request, action, run, conf.clock().now(), [Job(pk=run.ids[0])])
    return model_admin.render_page(request, action.name, str(action.label), back=_return_url(run), **result)


def _render_progress(
    model_admin: JobAdmin, request: HttpRequest, action: Action, run: ActionRun, problem: str
) -> HttpResponse:
    context: dict[str, Any] = {
        "title": _title(action, run),
        "action": action,
        "run": run.to_token(request.user.pk),
        "progress": _progress_message(run),
        "processed": run.processed,
        "total": None if run.has_more or run.tree_stack else max(run.total, run.processed),
        "results": _build_messages(run, action),
        "problem": problem,
        "back": _return_url(run),
    }
    return model_admin.render_page(request, "run", **context)


def _report(model_admin: JobAdmin, request: HttpRequest, action: Action, run: ActionRun) -> HttpResponse:
    if not run.has_more and run.processed < run.total:
        run.skip("state_changed", count=run.total - run.processed)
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


def _warn_about_keys(counts: scope.StateCounts) -> str:
    """Name the jobs' unanswered calls that have old idempotency keys, and say if some jobs were not examined."""
    now = conf.clock().now()
    has_old_jobs = counts.since is not None and now - counts.since > KEY_LIFETIME
    found = find_old_calls(Job.objects.all(), counts.newest if has_old_jobs else (), now, children=True)
    sentences = [describe_old_calls(found, HTML)]
    if counts.has_more or (has_old_jobs and counts.total > len(counts.newest)):
        text = _(
            "Only the newest {count} jobs were examined for calls without a result. If an older job made such a call "
            "more than a day ago, check with the service first."
        )
        sentences.append(HTML.format(text, count=format_number(len(counts.newest))))
    return HTML.join(" ", filter(None, sentences))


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
    if created := (run.params or {}).get("created"):
        return page_url("job_change", created)
    if run.back:
        return run.back
    if run.query is not None:
        return page_url("job_changelist") + (f"?{run.query}" if run.query else "")
    assert run.ids
    if len(run.ids) == 1:
        return page_url("job_change", *run.ids)
    return page_url("job_changelist")


def _title(action: Action, run: ActionRun) -> str:
    return str(action.title % {"count": DisplayCount(run.total, has_more=run.has_more)})


def _effect_rows(counts: scope.StateCounts, effects: Mapping[State, Text]) -> Iterator[tuple[str, str, Text]]:
    """Yield a (state badge, count, effect) row for each state."""
    default = _("Skipped. The action does not apply to this state.")
    for state, count in counts.by_state.items():
        effect = effects.get(state, default)  # type: ignore[call-overload]
        yield state_badge(state), str(DisplayCount(count, has_more=counts.has_more)), effect


def _progress_message(run: ActionRun) -> str:
    processed = DisplayCount(run.processed)
    if run.tree_stack:
        return ngettext(
            "Processed %(processed)s job. Now processing descendants.",
            "Processed %(processed)s jobs. Now processing descendants.",
            run.processed,
        ) % {"processed": processed}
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
    return [" ".join(changed), *map(_describe_skipped, run.skipped)]


def _describe_skipped(skipped: SkippedJobs) -> str:
    ids = ", ".join(map(str, skipped.ids))
    return _SKIP_MESSAGES[skipped.code] % {
        "count": DisplayCount(skipped.count, has_more=skipped.has_more),
        "ids": ids if skipped.count <= len(skipped.ids) else _("%(ids)s and others") % {"ids": ids},
        "step": sanitize(skipped.detail),
        "reason": skipped.detail.removesuffix("."),
        "state": dict(JobState.choices).get(skipped.detail, skipped.detail),
    }


def _log(request: HttpRequest, action: Action, run: ActionRun, at: datetime, done: list[Job]) -> None:
    # The admin log needs each job's kind for str(job).
    kinds = dict(
        Job.objects.filter(pk__in=[job.pk for job in done if not job.kind]).values_list("pk", "kind")
    )
    for job in done:
        job.kind = job.kind or kinds.get(job.pk, "")
    log_changes(request, done, lambda: action.log_message(run.params or {}), at=at)
