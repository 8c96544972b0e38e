"""What the engine tells others: log records with facts, and hooks for the edge.

The engine knows no Django, so connection hygiene and Django's signals come in as
:class:`Hooks`. A hook that raises is logged and changes nothing else.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django_belay.contract.job import Job, NewJob
from django_belay.contract.outcome import (
    Awaiting,
    Cancelled,
    Failed,
    Outcome,
    Retried,
    Snoozed,
    Succeeded,
)
from django_belay.logs import get_logger

if TYPE_CHECKING:
    from django_belay.engine.context.sync_context import JobContext
    from django_belay.engine.run import Run
    from django_belay.engine.worker.acks import Stored
    from django_belay.storage.base import Inserted


worker_log = get_logger("django_belay.worker")
lease_log = get_logger("django_belay.lease")
sweeper_log = get_logger("django_belay.sweeper")
cron_log = get_logger("django_belay.cron")
notify_log = get_logger("django_belay.notify")

_OUTCOME_NAMES: dict[type[Any], str] = {
    Succeeded: "succeeded",
    Retried: "retry",
    Failed: "failed",
    Cancelled: "cancelled",
    Snoozed: "snooze",
    Awaiting: "await",
}


@dataclass(slots=True, kw_only=True, frozen=True)
class Hooks:
    """Callbacks that connect the engine to Django and to integrations.

    Attributes:
        before_job: Called in a job's thread before the job starts.
        after_job: Called in a thread after it has run job code or signal receivers.
        thread_ended: Closes the calling thread's connections.
        job_finished: Called after the ack, with the stored outcome (``None`` if nothing was stored) and the
            duration. ``sys.exception()`` is the exception that ended the attempt.
        wants_outcome: Whether to call ``job_finished`` for a kind. If so, the job's thread waits for the ack.
        attempt_failed: Called with the outcome and the exception before a failed attempt is logged.
        jobs_enqueued: Called with the child jobs of a spawn and their insert results.
        around_attempt: Entered around an attempt, including its log records and signals.
        around_async: Entered in the task of an async job, around its code.
        around_process: Entered around an isolated job's process, with a timeout. Yields whether it may start.
        find_transaction: Returns the alias of a database on which the caller has a transaction open.
    """

    before_job: Callable[[], None] | None = None
    after_job: Callable[[], None] | None = None
    thread_ended: Callable[[], None] | None = None
    job_started: Callable[[JobContext], None] | None = None
    job_finished: Callable[[Job, Stored | None, float], None] | None = None
    wants_outcome: Callable[[str], bool] = lambda kind: False
    attempt_failed: Callable[[Job, Retried | Failed, BaseException], None] | None = None
    around_attempt: Callable[[Job], AbstractContextManager[object]] = nullcontext
    lease_lost: Callable[[Job], None] | None = None
    jobs_enqueued: Callable[[Sequence[NewJob], Sequence[Inserted]], None] | None = None
    around_async: Callable[[], AbstractAsyncContextManager[None]] | None = None
    around_process: Callable[[Run, float], AbstractContextManager[bool]] = lambda *_: nullcontext(True)
    find_transaction: Callable[[], str | None] | None = None


def call_hook(hook: Callable[..., None] | None, *args: Any) -> None:
    """Run a hook; what it raises is logged once and goes no further."""
    if hook is None:
        return
    try:
        hook(*args)
    except BaseException:  # a receiver may exit; the job it looked at has its own end
        worker_log.exception("a hook failed: %r", hook)


def outcome_name(outcome: Outcome | None) -> str:
    """The contract's word for an outcome (§7), ``lost`` for a run that writes none."""
    return "lost" if outcome is None else _OUTCOME_NAMES[type(outcome)]


def job_facts(job: Job, outcome: Outcome | None = None, duration_s: float | None = None) -> dict[str, Any]:
    """The ``extra`` of a job's log records."""
    facts: dict[str, Any] = {
        "belay_job_id": job.id,
        "belay_kind": job.kind,
        "belay_queue": job.queue,
        "belay_attempt": job.attempt,
    }
    if duration_s is not None:
        facts["belay_outcome"] = outcome_name(outcome)
        facts["belay_duration_s"] = duration_s
    return facts
