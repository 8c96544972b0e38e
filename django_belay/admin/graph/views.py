"""The workflow and job tree pages."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from django.http import Http404, HttpRequest, HttpResponse
from django.utils.http import urlencode
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api.extension_jobs import format_attempts
from django_belay._api.formatting import DisplayCount, format_number
from django_belay.admin.actions.definitions import ACTIONS
from django_belay.admin.detail.summary import format_state_counts
from django_belay.admin.formatting import format_cost, get_member_name, job_badge
from django_belay.admin.payload import sanitize
from django_belay.admin.urls import link, page_url
from django_belay.explanation.states import (
    count_unfinished,
    get_urgency,
    with_display_state,
)
from django_belay.explanation.times import format_elapsed
from django_belay.models import Job, WorkflowList

from .members import JobGraph, condense, read_tree, read_workflow
from .svg import Diagram, draw

if TYPE_CHECKING:
    from django_belay.admin.job import JobAdmin

#: Graphs with more nodes are condensed, unless the user chooses to show all jobs.
CONDENSE_ABOVE: Final = 60
#: Maximum number of failed jobs listed above the diagram.
MAX_FAILED: Final = 10
#: Maximum number of table rows when there is no diagram.
MAX_ROWS: Final = 200
#: Maximum number of dependencies listed per row.
MAX_DEPENDENCIES: Final = 5
#: Maximum number of table rows per group of similar jobs.
MAX_GROUP_ROWS: Final = 10
#: Refresh intervals. Large graphs refresh less often because they are expensive to render.
REFRESH_S: Final = 5
REFRESH_LARGE_S: Final = 30

#: Dependency names by node key.
DependencyNames = dict[str, list[str]]


def workflow_view(model_admin: JobAdmin, request: HttpRequest) -> HttpResponse:
    model_admin.require_view_permission(request)
    workflow_id = request.GET.get("id", "")
    graph = read_workflow(workflow_id) if workflow_id and "\0" not in workflow_id else None
    if graph is None or not graph.total:
        raise Http404(_("Workflow not found."))
    title = _("Workflow %(id)s") % {"id": sanitize(workflow_id)}
    return _render_graph(model_admin, request, graph, title, is_tree=False)


def tree_view(model_admin: JobAdmin, request: HttpRequest, job_id: int) -> HttpResponse:
    model_admin.require_view_permission(request)
    job = with_display_state(Job.objects.filter(pk=job_id)).first() if job_id < 2**63 else None
    if job is None:
        raise Http404(_("Job not found."))
    title = _("Job tree of %(job)s") % {"job": f"{sanitize(job.kind)} {job.pk}"}
    return _render_graph(model_admin, request, read_tree(job), title, is_tree=True)


def _render_graph(
    model_admin: JobAdmin, request: HttpRequest, graph: JobGraph, title: str, *, is_tree: bool
) -> HttpResponse:
    now = conf.clock().now()
    visible = graph if "each" in request.GET else condense(graph, limit=CONDENSE_ABOVE)
    # A diagram of a partially loaded graph would be misleading.
    diagram = None if graph.is_truncated else draw(visible, now)
    jobs = [job for node in graph.nodes for job in node.jobs]
    jobs.sort(key=lambda job: (get_urgency(job.state), job.pk))
    dependencies = _dependency_names(graph)
    if diagram is None:
        rows = [_row(job, dependencies, now, is_tree) for job in jobs[:MAX_ROWS]]
    else:
        rows = list(_rows_by_box(visible, diagram, dependencies, now, is_tree))
    failed = [job for job in jobs if job.state == "failed"]
    hidden = len(jobs) - sum(len(node.jobs) for node in visible.nodes)
    has_tab = model_admin.admin_site.is_registered(WorkflowList)
    refresh_s = REFRESH_LARGE_S if len(visible.nodes) > CONDENSE_ABOVE else REFRESH_S
    return model_admin.render_page(
        request,
        "graph_page",
        title,
        tab_path=page_url("workflowlist_changelist") if has_tab and not is_tree else "",
        state_counts=format_state_counts(graph.counts),
        buttons=() if is_tree else list(_workflow_buttons(request, graph)),
        failed=[_job_link(job, is_tree) for job in failed[:MAX_FAILED]],
        failed_more=_format_overflow(graph.counts.get("failed", 0), MAX_FAILED),
        missing=[sanitize(node.name) for node in graph.nodes if not node.jobs],
        diagram=diagram,
        is_tree=is_tree,
        shown=format_number(len(rows)),
        total=str(DisplayCount(graph.total, has_more=graph.has_uncounted)),
        has_uncounted=graph.has_uncounted,
        hidden=format_number(hidden) if hidden and diagram else "",
        has_groups=diagram is not None and any(box.is_stack for box in diagram.boxes),
        show_all_url=f"?{urlencode({**request.GET.dict(), 'each': '1'})}",
        rows=rows,
        follow_s=None if all(job.is_finished for job in jobs) else refresh_s,
    )


def _rows_by_box(
    visible: JobGraph, diagram: Diagram, dependencies: DependencyNames, now: datetime, is_tree: bool
) -> Iterator[dict[str, Any]]:
    """Yield table rows in diagram order, limiting the rows for each group of similar jobs."""
    nodes = {node.key: node for node in visible.nodes}
    for box in diagram.boxes:
        similar = nodes[box.key].jobs
        yield from (_row(job, dependencies, now, is_tree) for job in similar[:MAX_GROUP_ROWS])
        if more := _format_overflow(len(similar), MAX_GROUP_ROWS):
            yield {"similar": more}


def _row(job: Job, dependencies: DependencyNames, now: datetime, is_tree: bool) -> dict[str, Any]:
    # A workflow's graph lacks the edges from the members that were not loaded.
    names = dependencies.get(str(job.pk), [])
    if not is_tree and len(names) != len(job.wf_deps):
        names = job.wf_deps
    return {
        "id": job.pk,
        "job": _job_link(job, is_tree),
        "state": job_badge(job),
        "kind": sanitize(job.kind),
        "dependencies": [sanitize(name) for name in names[:MAX_DEPENDENCIES]],
        "more": _format_overflow(len(names), MAX_DEPENDENCIES),
        "attempts": format_attempts(job.kind, job.attempt, job.max_attempts),
        "duration": format_elapsed(job, now),
        "cost": format_cost(job.spent_usd_micros),
    }


def _workflow_buttons(request: HttpRequest, graph: JobGraph) -> Iterator[dict[str, str]]:
    """Yield the buttons that apply an action to the workflow's jobs in one state.

    A retry starts with the failed jobs, so that jobs which a person cancelled do not run as a side effect.
    """
    workflow_id, counts = request.GET["id"], graph.counts
    buttons = []
    if counts.get("failed") or counts.get("cancelled"):
        buttons.append(("retry", "failed" if counts.get("failed") else "cancelled", _("Retry workflow")))
    if count_unfinished(counts):
        buttons.append(("cancel", "unfinished", _("Cancel workflow")))
    for action, state, label in buttons:
        if ACTIONS[action].is_allowed(request):
            query = urlencode({"workflow": workflow_id, "state": state})
            origin = urlencode({"id": workflow_id})
            yield {"action": action, "label": label, "query": query, "from_query": origin}


def _job_link(job: Job, is_tree: bool) -> str:
    name = str(job.pk) if is_tree or not job.wf_name else get_member_name(job)
    return link(name, page_url("job_change", job.pk))


def _format_overflow(count: int, limit: int) -> str:
    """Format the number of items beyond ``limit``, or return an empty string if there are none."""
    return format_number(count - limit) if count > limit else ""


def _dependency_names(graph: JobGraph) -> DependencyNames:
    names = {node.key: node.name for node in graph.nodes}
    by_key: DependencyNames = {}
    for source, target in graph.edges:
        by_key.setdefault(target, []).append(names[source])
    return by_key
