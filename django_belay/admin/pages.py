"""The modules that build the pages, and the types in annotations. ``ModelAdmin`` classes use ``boundary.py``."""

from django_belay.queues import QueueInfo
from django_belay.schedules import Schedule

from . import (
    approvals,
    charts,
    cron,
    enqueue,
    error_display,
    failures,
    history,
    job_query,
    object_actions,
    payload,
    queue,
    tabs,
)
from .actions import definitions
from .actions import views as actions
from .actions.forms import ActionForm
from .actions.runs import ActionRun
from .changelist import views as changelist
from .detail import views as detail
from .graph import views as graph
from .overview import caps, step_rates
from .overview import views as overview
from .workflow_list import views as workflow_list
