"""The pages of jobs: a list, a job, and what hangs together with it."""

from __future__ import annotations

from .actions.views import JobActing
from .base import DeskAdmin
from .changelist.views import JobList
from .detail.views import JobPage
from .graph.views import JobGraphs


class JobAdmin(JobActing, JobPage, JobGraphs, JobList, DeskAdmin):
    """Jobs, newest first. Each part of it stands in a module of its own."""
