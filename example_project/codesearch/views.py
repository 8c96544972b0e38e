from __future__ import annotations

from django.contrib import messages
from django.contrib.auth.decorators import login_required, permission_required
from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest
from django.shortcuts import get_object_or_404, redirect, render
from django.views.decorators.http import require_GET, require_POST

from django_belay import approvals
from django_belay.exceptions import ApprovalNotPending, JobNotFound

from .models import IndexVersion
from .search import find, get_statuses, published_version, recent_versions

DECISIONS = {"approve": approvals.approve, "discard": approvals.reject}


@require_GET
def search(request: HttpRequest) -> HttpResponse:
    """Show search results and the most recent index versions."""
    term = request.GET.get("q", "").strip()
    context = {
        "term": term,
        "hits": find(term) if term else [],
        "version": published_version(),
        "versions": recent_versions(),
        "can_approve": request.user.has_perm("codesearch.approve_index"),
    }
    return render(request, "codesearch/search.html", context)


@require_POST
@login_required
@permission_required("codesearch.approve_index", raise_exception=True)
def decide(request: HttpRequest, version_id: int) -> HttpResponse:
    """Answer the build job's request to publish its version."""
    version = get_object_or_404(IndexVersion, pk=version_id)
    decision = request.POST.get("decision", "")
    if decision not in DECISIONS:
        return HttpResponseBadRequest("decision must be 'approve' or 'discard'.", content_type="text/plain")
    try:
        DECISIONS[decision](version.job_id, by=request.user)
    except ApprovalNotPending, JobNotFound:
        [build] = get_statuses([version])
        messages.error(request, f"Index {version.pk} is not waiting for approval ({build.status}).")
    else:
        messages.success(request, f"Decision sent. A worker will {decision} index {version.pk}.")
    return redirect("search")
