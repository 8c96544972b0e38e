"""The ``ModelAdmin`` for jobs."""

from __future__ import annotations

from .actions.views import JobActionsAdmin
from .base import BelayModelAdmin
from .changelist.views import JobListAdmin
from .detail.views import JobDetailAdmin
from .graph.views import JobGraphAdmin


class JobAdmin(JobActionsAdmin, JobDetailAdmin, JobGraphAdmin, JobListAdmin, BelayModelAdmin):
    """Admin for jobs, combining the actions, detail page, graphs and changelist."""
