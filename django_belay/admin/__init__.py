"""Django admin pages for jobs, queues and schedules (see ``docs/how-to/admin.md``).

The pages read through the models and make all changes through the client API.
"""

from django.contrib import admin

from django_belay.models import Approval, Cron, Failure, History, Job, Overview, Queue, WorkflowList

from .job import JobAdmin
from .named_objects import CronAdmin, QueueAdmin
from .single_pages import ApprovalAdmin, FailureAdmin, HistoryAdmin, OverviewAdmin, WorkflowListAdmin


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
