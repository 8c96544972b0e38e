"""The operator's desk in the Django admin (see ``docs/how-to/desk.md``).

Pages read the models; what changes a job, a queue or a schedule goes through the client.
"""

from __future__ import annotations

from django.contrib import admin

from django_belay.models import Cron, Job, Overview, Queue

from .cron import CronAdmin
from .job import JobAdmin
from .overview.views import OverviewAdmin
from .queue import QueueAdmin

admin.site.register(Overview, OverviewAdmin)
admin.site.register(Job, JobAdmin)
admin.site.register(Queue, QueueAdmin)
admin.site.register(Cron, CronAdmin)
