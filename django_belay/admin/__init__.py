"""Django admin pages for jobs, queues and schedules (see ``docs/how-to/admin.md``).

The pages read through the models and make all changes through the client API.
"""

from __future__ import annotations

from django.contrib import admin

from django_belay.models import Approval, Cron, Failure, History, Job, Overview, Queue

from .approvals import ApprovalAdmin
from .charts.views import HistoryAdmin
from .cron import CronAdmin
from .failures import FailureAdmin
from .job import JobAdmin
from .overview.views import OverviewAdmin
from .queue import QueueAdmin

admin.site.register(Overview, OverviewAdmin)
admin.site.register(Failure, FailureAdmin)
admin.site.register(Approval, ApprovalAdmin)
admin.site.register(History, HistoryAdmin)
admin.site.register(Job, JobAdmin)
admin.site.register(Queue, QueueAdmin)
admin.site.register(Cron, CronAdmin)
