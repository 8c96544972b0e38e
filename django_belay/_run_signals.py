"""Django's signals of a run, as hooks of the engine: the worker and ``drain()`` send the same ones."""

from __future__ import annotations

from django_belay import signals
from django_belay._enqueue import announce
from django_belay.contract.job import Job
from django_belay.db.transactions import find_callers_transaction
from django_belay.engine.acks import Stored
from django_belay.engine.context import JobContext
from django_belay.engine.telemetry import Hooks, outcome_name


def signal_hooks() -> Hooks:
    """Hooks that send ``job_started``, ``job_finished``, ``lease_lost``, and ``job_enqueued`` of children."""
    return Hooks(
        job_started=_started,
        job_finished=_finished,
        wants_outcome=lambda kind: bool(signals.job_finished.receivers),
        lease_lost=_lease_lost,
        jobs_enqueued=announce,
        find_transaction=find_callers_transaction,
    )


def _started(context: JobContext) -> None:
    if signals.job_started.receivers:
        signals.job_started.send_robust(sender=context.kind, job=context.job)


def _finished(job: Job, stored: Stored | None, duration_s: float) -> None:
    if stored is None:
        state, outcome = "running", "lost"
    else:
        state = stored.result.state
        # A pending cancellation overrides a retry, a snooze or a wait.
        outcome = "cancelled" if state == "cancelled" else outcome_name(stored.outcome)
    signals.job_finished.send_robust(
        sender=job.kind, job=job, state=state, outcome=outcome, duration_s=duration_s
    )


def _lease_lost(job: Job) -> None:
    signals.lease_lost.send_robust(sender=job.kind, job=job)
