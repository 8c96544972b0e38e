"""The engine's loggers and log fields."""

from collections.abc import Callable
from typing import Any

from django_belay.contract.job import Job
from django_belay.contract.outcome import (
    Awaiting,
    Cancelled,
    Continued,
    Failed,
    Frozen,
    Outcome,
    Retried,
    Snoozed,
    Succeeded,
)
from django_belay.exceptions import StatementTimeout
from django_belay.utils.log import get_logger

worker_log = get_logger("django_belay.worker")
lease_log = get_logger("django_belay.lease")
sweeper_log = get_logger("django_belay.sweeper")
cron_log = get_logger("django_belay.cron")
notify_log = get_logger("django_belay.notify")

_OUTCOME_NAMES: dict[type[Any], str] = {
    Succeeded: "succeeded",
    Continued: "succeeded",
    Retried: "retry",
    Failed: "failed",
    Frozen: "frozen",
    Cancelled: "cancelled",
    Snoozed: "snooze",
    Awaiting: "await",
}


def describe_outage(error: Exception) -> str:
    """Return the start of a log message about a storage call that will be retried."""
    return "A statement timed out" if isinstance(error, StatementTimeout) else "Storage is unavailable"


def format_count(count: int, noun: str) -> str:
    """Format a count with a regular noun, such as "1 job" or "2 jobs"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def outcome_name(outcome: Outcome | None) -> str:
    """Return an outcome's name in the wire contract (§7), or ``lost`` if the run lost its lease."""
    return "lost" if outcome is None else _OUTCOME_NAMES[type(outcome)]


def job_log_fields(
    job: Job, outcome: Outcome | None = None, duration_s: float | None = None
) -> dict[str, Any]:
    """Return the ``extra`` fields for a log record about a job."""
    fields: dict[str, Any] = {
        "belay_job_id": job.id,
        "belay_kind": job.kind,
        "belay_queue": job.queue,
        "belay_attempt": job.attempt,
    }
    if duration_s is not None:
        fields["belay_outcome"] = outcome_name(outcome)
        fields["belay_duration_s"] = duration_s
    return fields


def call_hook(hook: Callable[..., None] | None, *args: Any) -> None:
    """Call a hook if it is set, logging and suppressing any exception."""
    if hook is None:
        return
    try:
        hook(*args)
    except BaseException:  # Even SystemExit from a signal receiver must not change the job's outcome.
        worker_log.exception("Ignoring an exception raised by hook %r.", hook)
