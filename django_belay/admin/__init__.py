"""Django admin pages for jobs, queues and schedules (see ``docs/how-to/admin.md``).

The pages read through the models and make all changes through the client API.
"""

from __future__ import annotations

from django.contrib import admin

from django_belay.models import Approval, Cron, Failure, History, Job, Overview, Queue, WorkflowList

from .approvals import ApprovalAdmin
from .charts import HistoryAdmin
from .cron import CronAdmin
from .failures import FailureAdmin
from .job import JobAdmin
from .overview.views import OverviewAdmin
from .queue import QueueAdmin
from .workflow_list.views import WorkflowListAdmin


def register(site: admin.AdminSite) -> None:
    """Add all pages to an admin site. Models that the site already has keep their ``ModelAdmin``."""
    for model, model_admin in (
        (Overview, OverviewAdmin),
        (Failure, FailureAdmin),
        (Approval, ApprovalAdmin),
        (History, HistoryAdmin),
        (Job, JobAdmin),
        (WorkflowList, WorkflowListAdmin),
        (Queue, QueueAdmin),
        (Cron, CronAdmin),
    ):
        if not site.is_registered(model):
            site.register(model, model_admin)


register(admin.site)
