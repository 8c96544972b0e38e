"""The names that the reference describes, which are therefore public.

A module contributes the names in its ``__all__``, and a class its own members that have a docstring.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Page:
    name: str
    title: str
    introduction: str
    #: Modules, classes and functions, by their paths below ``django_belay``.
    entries: tuple[str, ...]


PAGES = (
    Page(
        "jobs",
        "Defining jobs",
        "For an introduction, see [Jobs](../../how-to/jobs.md). In all signatures, a `Duration` is a number of seconds, a `timedelta`\n"
        'or text such as `"5m"`. `JSON` is any value that JSON can represent, and `State` is the name of a job\'s state.',
        ("job", "JobFunction", "Unique", "Serial", "Shared", "Debounce", "Budget", "Cost", "Chunk", "Isolation"),
    ),
    Page(
        "steps",
        "Steps",
        "For an introduction, see [Steps](../../how-to/steps.md).",
        (
            "step", "current_step", "steps.StepInfo", "current_context", "current_async_context", "patched",
            "next_call_was",
        ),
    ),
    Page(
        "context",
        "The job context",
        "A job whose first parameter is named `ctx` receives one of these objects.",
        ("JobContext", "AsyncJobContext", "Compensation", "Message", "ChunkContext"),
    ),
    Page(
        "handles",
        "Handles and records",
        "Enqueueing returns a handle, which reads and controls one job.",
        (
            "JobHandle", "Deferred", "client.EnqueueReport", "client.Receipt", "client.Duplicate",
            "client.Controlled", "client.StepRecord", "client.Replay", "client.QueueStats", "client.JobFilter",
            "handles.Job", "handles.Event", "handles.Signal",
        ),
    ),
    Page(
        "client",
        "Client, bulk operations and streams",
        "These modules work with jobs by ID or by filter. They return [handles and records](handles.md).\n\n"
        "`enqueue_job`, `list_jobs`, `replay`, `stats` and `get` (as `get_job`) can also be imported from `django_belay`.",
        ("client", "bulk", "streams", "approvals"),
    ),
    Page(
        "workflows",
        "Workflows and batches",
        "For an introduction, see [Workflows](../../how-to/workflows.md).",
        ("workflows", "batches"),
    ),
    Page(
        "management",
        "Queues, schedules and problems",
        "These modules change [queues](../../how-to/queues.md), [caps](../../how-to/budgets.md#cap-a-tenants-spending) and [schedules](../../how-to/schedules.md) while workers run, find\n"
        "[problems](../../how-to/troubleshooting.md), and [group failures](../../how-to/admin.md) by their cause.",
        ("queues", "rates", "schedules", "failures", "problems"),
    ),
    Page(
        "testing",
        "Test helpers",
        "For an introduction and the pytest fixtures, see [Testing](../../how-to/testing.md).",
        ("testing", "testing.postgres.find_postgres"),
    ),
    Page(
        "integrations",
        "Models and integrations",
        "See also [Monitoring](../../how-to/monitoring.md), [Pydantic AI agents](../../how-to/pydantic-ai.md) and\n"
        "[`django.tasks`](../../how-to/django-tasks.md).",
        (
            "models", "inspection.waiting.wait_for_index", "databases.with_belay_index", "routers.BelayRouter",
            "admin.register", "logs.JobIdFilter", "tasks_backend", "contrib.health.health",
            "contrib.prometheus.metrics", "contrib.pydantic_ai.DurableAgent", "contrib.sse.event_stream",
            "contrib.sse.job_status", "contrib.opentelemetry.carry", "contrib.opentelemetry.trace",
        ),
    ),
)  # fmt: skip

#: The public names of the modules that have no ``__all__``.
EXPORTS = {
    "django_belay.models": (
        "JobState", "JobQuerySet", "Job", "Failure", "Approval", "History", "WorkflowList", "Step", "Event",
        "Signal", "RateWindow", "Queue", "Cron", "SchemaVersion",
    ),
}  # fmt: skip

#: The members that only the package or a framework calls, as patterns for ``Class.member``.
HIDDEN = (
    "*.of", "*.of_*", "*.row", "*.with_argument", "*.Meta",
    "*Context.__init__", "*Handle.__init__", "Compensation.__init__", "Deferred.__init__",
    "EnqueueReport.__init__", "JobFunction.__init__", "Receipt.__init__",
    "BelayRouter.*", "BelayTestMixin.run", "BelayTestMixin.setUpClass", "ChunkContext.endings*", "ChunkContext.refund",
    "ChunkContext.forget_outcomes",
    "Controlled.blocked", "Controlled.missing", "Controlled.not_updated", "Controlled.refused", "Deferred.replace",
    "Deferred.run", "Deferred.until_commit", "DurableAgent.[!_]*", "JobIdFilter.*",
)  # fmt: skip

#: The async counterparts of classes. They show only the methods that differ.
ASYNC_CLASSES = {"AsyncJobContext": "django_belay.JobContext"}
