"""The overview page, showing problems, workers, queues, schedules, costs and storage statistics."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from django.db.models import Q
from django.http import HttpRequest, HttpResponse
from django.middleware.csrf import get_token
from django.template.defaultfilters import filesizeformat
from django.template.loader import render_to_string
from django.template.response import TemplateResponse
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay import conf
from django_belay._api.formatting import format_duration, format_number, format_seconds
from django_belay.admin.base import has_perm
from django_belay.admin.formatting import (
    job_badge,
    schedule_badge,
    schedule_expression,
    time_tag,
    tone_badge,
)
from django_belay.admin.urls import link, page_url
from django_belay.contract.job import JSON
from django_belay.explanation.states import with_display_state
from django_belay.explanation.times import format_relative
from django_belay.models import Job
from django_belay.problems.base import Link, Problem
from django_belay.problems.metrics import Metrics, count_free_slots
from django_belay.problems.rules import examine, running_jobs_link
from django_belay.problems.snapshots import describe_snapshot, has_transaction_stats
from django_belay.queries.recent import RecentOutcomes, recent_outcomes
from django_belay.registry import registry
from django_belay.schedules import Schedule

from .costs import get_cost_context
from .queues import LEVEL_TONES, QueueTable
from .step_rates import get_rate_rows

if TYPE_CHECKING:
    from django_belay.admin.single_pages import OverviewAdmin

HOUR: Final = timedelta(hours=1)
#: Maximum number of schedules in the overview. The schedule list shows all of them.
MAX_SCHEDULES: Final = 100
#: Further problems are collapsed, so that the workers stay in view.
VISIBLE_PROBLEMS: Final = 5
#: Further queues are shown on request, because rendering a row takes about a millisecond.
VISIBLE_QUEUES: Final = 50

Context = dict[str, Any]


def overview_view(model_admin: OverviewAdmin, request: HttpRequest) -> HttpResponse:
    return model_admin.render_page(request, "overview", _("Overview"), **_context(model_admin, request))


def fragment_view(model_admin: OverviewAdmin, request: HttpRequest) -> HttpResponse:
    """Return the fragment of the page that follow.js refreshes."""
    context = {
        **_context(model_admin, request),
        "is_fragment": True,
        "navigation": model_admin.get_navigation(request),
    }
    return TemplateResponse(request, "django_belay/admin/overview_part.html", context)


def _render_buttons(
    model_admin: OverviewAdmin, request: HttpRequest, name: str, action_names: Sequence[str]
) -> str:
    buttons = model_admin.get_action_buttons(request, name, action_names)
    context = {"action_buttons": buttons, "csrf_token": get_token(request)} if buttons else {}
    return render_to_string("django_belay/admin/offers.html", context)


def _context(model_admin: OverviewAdmin, request: HttpRequest) -> dict[str, Any]:
    model_admin.require_view_permission(request)
    metrics, problems = examine()
    alerts = [_describe_problem(request, problem) for problem in problems]
    if metrics is None:
        return {"heading": _heading(problems), "alerts": alerts, "metrics": None}
    outcomes = recent_outcomes(now=metrics.now, within=_reporting_window())
    table = QueueTable(
        metrics,
        outcomes,
        problems,
        can_view_queues=has_perm(request, "view_queue"),
        with_keys=has_perm(request, "view_job_payload"),
    )
    return {
        "heading": _heading(problems),
        "alerts": alerts[:VISIBLE_PROBLEMS],
        "more_alerts": alerts[VISIBLE_PROBLEMS:],
        "metrics": metrics,
        "queues": table.get_rows(None if request.GET.get("queues") == "all" else VISIBLE_QUEUES),
        "queue_count": len(table.queues),
        "queue_numbers": table.numeric_columns,
        "legend": _legend(outcomes) if outcomes.queues else "",
        "rates": list(get_rate_rows(request, metrics, partial(_render_buttons, model_admin, request))),
        "workers": list(_workers(metrics)),
        "worker_numbers": (_("Running"), _("Free slots"), _("Processed")),
        "schedules": list(_schedules(request, metrics)),
        "can_view_schedules": has_perm(request, "view_cron"),
        **get_cost_context(metrics.now),
        "storage": list(_storage(metrics)),
    }


def _describe_problem(request: HttpRequest, problem: Problem) -> Context:
    """Describe a problem with the links that the user has permission to follow."""
    links = [
        link(item.label, _link_url(item)) for item in problem.links if has_perm(request, item.permission)
    ]
    text = problem.get_text(with_payloads=has_perm(request, "view_job_payload"))
    return {"tone": LEVEL_TONES[problem.level], "text": text, "links": links}


def _link_url(item: Link) -> str:
    return page_url(item.page, *item.args, **item.query)


def _reporting_window() -> timedelta:
    """Return the reporting window, which is one hour or the shortest retention period if that is less."""
    policy = registry.add_retention(conf.get().retention_policy)
    periods = policy.get_shortest_period("succeeded"), policy.get_shortest_period("failed")
    return min([HOUR, *(period for period in periods if period is not None)])


def _heading(problems: Sequence[Problem]) -> str:
    if not problems:
        return _("No problems detected")
    text = ngettext("%(count)s problem needs attention", "%(count)s problems need attention", len(problems))
    return text % {"count": len(problems)}


def _legend(outcomes: RecentOutcomes) -> str:
    covered = timedelta(seconds=round(outcomes.covered.total_seconds()))
    if covered == HOUR:
        return _("Upper bars show jobs finished in the last hour. Lower bars show the failure rate.")
    text = _("Upper bars show jobs finished in the last %(duration)s. Lower bars show the failure rate.")
    return text % {"duration": format_duration(covered)}


def _workers(metrics: Metrics) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield a table row for each live worker process, stuck ones first."""
    badges = {
        "stuck": tone_badge("bad", _("stuck")),
        "draining": tone_badge("wait", _("draining")),
        "working": tone_badge("good", _("active")),
    }
    live = [worker for worker in metrics.workers if worker.status in badges]
    free = count_free_slots(live, metrics.queues)
    for worker in sorted(live, key=lambda worker: list(badges).index(worker.status)):
        # A stuck worker's statistics date from before it took the job that blocks it.
        node, stats = worker.node, {} if worker.status == "stuck" else worker.stats
        cells = {
            _("State"): badges[worker.status],
            _("Last claim"): format_relative(node.claimed_at, metrics.now) or _("never"),
            _("Running"): _format_count(stats.get("running")),
            _("Free slots"): _format_count(free[node.incarnation] if "free" in stats else None),
            _("Processed"): _format_count(stats.get("ran")),
            _("Started"): format_relative(node.started_at, metrics.now),
        }
        yield link(node.incarnation, _link_url(running_jobs_link(worker))), cells


def _format_count(value: JSON) -> str:
    return format_number(value) if type(value) is int else _("unknown")


def _schedules(request: HttpRequest, metrics: Metrics) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield a table row for each schedule."""
    can_view = has_perm(request, "view_cron")
    listed = metrics.schedules[:MAX_SCHEDULES]
    jobs = _find_last_jobs(listed)
    for schedule in listed:
        name = schedule.name
        cells = {
            _("Expression"): schedule_expression(schedule),
            _("Next run"): _next_run(schedule, metrics),
            _("Last run"): _last_run(schedule, jobs.get(name), metrics.now),
        }
        yield link(name, page_url("cron_change", name) if can_view else ""), cells


def _find_last_jobs(schedules: Sequence[Schedule]) -> dict[str | None, Job]:
    """Return the job of each schedule's last run, unless it has been pruned."""
    last = Q()
    for schedule in schedules:
        if (at := schedule.last_run) is not None:
            # Earlier releases recorded when they fired the last slot, which is a little after it.
            is_manual_or_old = Q(cron_slot=None) | Q(cron_slot=schedule.last_slot)
            last |= Q(cron_name=schedule.name) & (Q(cron_slot=at) | is_manual_or_old & Q(inserted_at__gte=at))
    if not last:
        return {}
    jobs = Job.objects.filter(last).only("state", "kind", "cron_name").order_by("pk")
    return {job.cron_name: job for job in with_display_state(jobs)}


def _next_run(schedule: Schedule, metrics: Metrics) -> str:
    if schedule.problem is not None or schedule.paused:
        return schedule_badge(schedule)
    at = schedule.next_run
    text = "" if at is None else time_tag(format_relative(at, metrics.now), at)
    return (
        text
        if schedule.name not in metrics.missed_runs
        else format_html("{} {}", text, tone_badge("bad", _("missed")))
    )


def _last_run(schedule: Schedule, last: Job | None, now: datetime) -> str:
    at = schedule.last_run
    if at is None:
        return _("never")
    job = link(job_badge(last), page_url("job_change", last.pk)) if last else ""
    return format_html("{} {}", time_tag(format_relative(at, now), at), job)


def _storage(metrics: Metrics) -> Iterator[tuple[str, str]]:
    """Yield the storage statistics as (label, value) pairs."""
    lag = metrics.now - metrics.oldest_expired_lease if metrics.oldest_expired_lease else None
    oldest = _("oldest expired %(duration)s ago") % {"duration": format_duration(lag)}
    yield _("Expired leases"), oldest if lag else _("none")
    stats: dict[str, Any] = dict(metrics.storage)
    yield from _journal(stats) if "generation" in stats else _postgres(stats)


def _postgres(stats: dict[str, Any]) -> Iterator[tuple[str, str]]:
    if stats["rows"] is not None:
        counts = {"rows": format_number(stats["rows"]), "dead": format_number(stats["dead_rows"])}
        yield _("Rows in belay_jobs"), _("about %(rows)s live, %(dead)s dead") % counts
        age = format_seconds(stats["vacuumed_s"])
        yield _("Last vacuum"), _("%(duration)s ago") % {"duration": age} if age else _("never")
    if has_transaction_stats(stats):
        yield _("Oldest open transaction"), format_seconds(stats["transaction_s"]) or _("none")
    if snapshot := describe_snapshot(stats):
        yield _("Oldest snapshot"), snapshot
    if views := stats["unreadable_views"]:
        yield _("Views that the database role may not read"), ", ".join(views)


def _journal(stats: dict[str, Any]) -> Iterator[tuple[str, str]]:
    yield _("Generation"), stats["generation"]
    sizes = {"base": filesizeformat(stats["base_bytes"]), "tail": filesizeformat(stats["bytes"])}
    yield _("Size"), _("%(base)s base, %(tail)s appended") % sizes
    yield _("Records since the last compaction"), format_number(stats["last_sequence"])
    yield _("Last write duration"), format_seconds(stats["last_write_s"]) or _("no writes yet")
    yield _("Index lag"), format_seconds(stats["index_lag_s"]) or _("index is not being updated")
    yield _("Available space"), filesizeformat(stats["room_bytes"])
