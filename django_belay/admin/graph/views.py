"""The pages of what hangs together: a workflow's jobs, and the children of a job."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Any, Final

from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import URLPattern, path
from django.utils.http import urlencode
from django.utils.translation import gettext as _

from django_belay.admin.base import DeskAdmin
from django_belay.admin.detail.fields import tally
from django_belay.admin.formatting import badge, current, number, spent
from django_belay.admin.payload import legible
from django_belay.admin.urls import link, page_url
from django_belay.models import Job

from .members import Family, attention, condensed, read_tree, read_workflow
from .svg import Picture, draw, took

#: Nodes of a picture in which each job stands by itself, unless the reader asks for each.
EACH: Final = 60
#: Jobs that are named above the picture.
NAMED: Final = 10
#: Rows of the table where the picture is left out.
LISTED: Final = 200
#: Names of what a job needs, in its row.
NEEDED: Final = 5
#: Rows of jobs that stand in one box.
ALIKE: Final = 10
#: How often a page asks for news; one of hundreds of jobs is work for the server, too.
FOLLOW_S: Final = 5
FOLLOW_LARGE_S: Final = 30

#: By the key of a node.
Needs = dict[str, list[str]]


class JobGraphs(DeskAdmin):
    """Jobs that hang together, as a picture and as a table."""

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view
        return [
            path("workflow/", view(self.workflow_view), name="belay_job_workflow"),
            path("<int:job_id>/tree/", view(self.tree_view), name="belay_job_tree"),
            *super().get_urls(),
        ]

    def workflow_view(self, request: HttpRequest) -> HttpResponse:
        """The jobs of a workflow and what each of them needs."""
        self._require_sight(request)
        workflow_id = request.GET.get("id", "")
        family = read_workflow(workflow_id) if workflow_id and "\0" not in workflow_id else None
        if family is None or not family.total:
            raise Http404(_("There is no job of this workflow."))
        title = _("Workflow %(id)s") % {"id": legible(workflow_id)}
        return self._answer(request, family, title, is_tree=False)

    def tree_view(self, request: HttpRequest, job_id: int) -> HttpResponse:
        """A job, its children and theirs."""
        self._require_sight(request)
        job = Job.objects.filter(pk=job_id).first() if job_id < 2**63 else None
        if job is None:
            raise Http404(_("There is no such job."))
        title = _("%(job)s and its children") % {"job": f"{legible(job.kind)} {job.pk}"}
        return self._answer(request, read_tree(job), title, is_tree=True)

    def _require_sight(self, request: HttpRequest) -> None:
        if not self.has_view_permission(request):
            raise PermissionDenied

    def _answer(self, request: HttpRequest, family: Family, title: str, *, is_tree: bool) -> HttpResponse:
        now = current()
        shown = family if "each" in request.GET else condensed(family, most=EACH)
        # What was not read whole would be a wrong picture.
        picture = None if family.is_cut else draw(shown, now)
        worst = attention(job for node in family.nodes for job in node.jobs)
        needs = _needs(family)
        if picture is None:
            rows = [self._row(job, needs, now, is_tree) for job in worst[:LISTED]]
        else:
            rows = list(self._rows_by_box(shown, picture, needs, now, is_tree))
        failed = [job for job in worst if job.state == "failed"]
        left_out = sum(len(node.jobs) for node in family.nodes) - sum(len(node.jobs) for node in shown.nodes)
        is_large = len(shown.nodes) > EACH
        context = self.framed(
            request,
            title,
            tally=tally(family.counts),
            failed=[_job_link(job, is_tree) for job in failed[:NAMED]],
            failed_more=_more(family.counts.get("failed", 0), NAMED),
            gone=[legible(node.name) for node in family.nodes if not node.jobs],
            picture=picture,
            is_tree=is_tree,
            shown=number(len(rows)),
            total=number(family.total),
            left_out=number(left_out) if left_out and picture else "",
            is_folded=picture is not None and any(box.is_stack for box in picture.boxes),
            each_url=f"?{urlencode({**request.GET.dict(), 'each': '1'})}",
            rows=rows,
            follow_s=None
            if all(job.is_finished for job in worst)
            else FOLLOW_LARGE_S
            if is_large
            else FOLLOW_S,
        )
        return TemplateResponse(request, "django_belay/admin/graph_page.html", context)

    def _rows_by_box(
        self, shown: Family, picture: Picture, needs: Needs, now: datetime, is_tree: bool
    ) -> Iterator[dict[str, Any]]:
        """The jobs in the order of the picture; of those in one box the first few."""
        nodes = {node.key: node for node in shown.nodes}
        for box in picture.boxes:
            alike = nodes[box.key].jobs
            yield from (self._row(job, needs, now, is_tree) for job in alike[:ALIKE])
            if more := _more(len(alike), ALIKE):
                yield {"alike": more}

    def _row(self, job: Job, needs: Needs, now: datetime, is_tree: bool) -> dict[str, Any]:
        needed = needs.get(str(job.pk), [])
        return {
            "id": job.pk,
            "job": _job_link(job, is_tree),
            "state": badge(job.state),
            "kind": legible(job.kind),
            "needs": needed[:NEEDED],
            "more": _more(len(needed), NEEDED),
            "attempts": f"{job.attempt}/{job.max_attempts}",
            "took": took(job, now),
            "cost": spent(job.spent_usd_micros),
        }


def _job_link(job: Job, is_tree: bool) -> str:
    name = str(job.pk) if is_tree or not job.wf_name else job.wf_name
    return link(name, page_url("job_change", job.pk))


def _more(count: int, shown: int) -> str:
    """How many there are beyond those that are shown; empty without any."""
    return number(count - shown) if count > shown else ""


def _needs(family: Family) -> Needs:
    """The names of what each node needs, by its key."""
    names = {node.key: legible(node.name) for node in family.nodes}
    found: Needs = {}
    for one, other in family.edges:
        found.setdefault(other, []).append(names[one])
    return found
