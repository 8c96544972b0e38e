"""The ``ModelAdmin`` for jobs."""

from __future__ import annotations

from .actions.views import JobActionsAdmin
from .base import BelayModelAdmin
from .changelist.views import JobListAdmin
from .detail.views import JobDetailAdmin
from .enqueue import JobEnqueueAdmin
from .graph.views import JobGraphAdmin


class JobAdmin(
    JobActionsAdmin, JobDetailAdmin, JobEnqueueAdmin, JobGraphAdmin, JobListAdmin, BelayModelAdmin
):
    """Admin for jobs, combining the actions, detail page, add page, graphs and changelist."""
