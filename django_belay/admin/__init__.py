"""Django admin pages for jobs, queues and schedules (see ``docs/how-to/admin.md``).

The pages read through the models and make all changes through the client API.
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
