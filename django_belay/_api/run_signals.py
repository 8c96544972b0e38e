"""The hooks that connect the engine to a project, and send the Django signals of its jobs."""

from dataclasses import replace

from django_belay import signals
from django_belay._api import site_urls
from django_belay._api.enqueue import send_job_enqueued
from django_belay._api.extension_jobs import find_extension
from django_belay._api.outcome_signals import (
    find_doomed,
    has_outcome_receivers,
    send_cancellations,
    send_cancelled,
    send_finished,
    task_listeners,
)
from django_belay._api.privacy import is_sensitive_in_step
from django_belay._compat import django_values
from django_belay._compat.django import has_receivers
from django_belay.conf import tenants
from django_belay.contract.job import Job
from django_belay.contract.outcome import Succeeded
from django_belay.db import storage_for_client
from django_belay.db.instances import describe_instance, load_instance
from django_belay.db.step_callbacks import watch_callbacks
from django_belay.db.step_transactions import connections_need_reset, find_block, watch_transactions
from django_belay.db.transactions import close_own_connections
from django_belay.engine.contexts.sync_context import JobContext
from django_belay.engine.hooks import Hooks, StoredOutcome
from django_belay.engine.telemetry import call_hook, outcome_name
from django_belay.records.run_rules import SITE_URLS


def project_hooks() -> Hooks:
    """Return the hooks from which workers, sweepers, ``drain()`` and replays derive their own."""
    hooks = Hooks(
        user_thread_ended=close_own_connections,
        job_started=_started,
        job_finished=_finished,
        wants_start=lambda: has_receivers(signals.job_started),
        wants_outcome=lambda kind: kind in task_listeners or has_receivers(signals.job_finished),
        follow_url_rule=site_urls.install(),
        lease_lost=_lease_lost,
        jobs_enqueued=send_job_enqueued,
        jobs_cancelled=lambda ids: send_cancellations(ids) if has_outcome_receivers() else None,
        watch_transactions=watch_transactions,
        is_sensitive=is_sensitive_in_step,
        django_values=django_values,
        watch_callbacks=watch_callbacks,
        find_block=find_block,
        describe_instance=describe_instance,
        load_instance=load_instance,
        connections_need_reset=connections_need_reset,
    )
    if not tenants.has_schemas():
        return hooks
    from django_belay.conf.job_schemas import bind_schema, enter_schema, get_callers_schema

    return replace(hooks, bind_schema=bind_schema, get_schema=get_callers_schema, enter_schema=enter_schema)


def _started(context: JobContext) -> None:
    if has_receivers(signals.job_started):
        signals.job_started.send_robust(sender=context.kind, job=context.job)


def _finished(job: Job, stored: StoredOutcome | None, duration_s: float) -> None:
    site_urls.follow_rule(SITE_URLS)
    if stored is None:
        send_finished(job, "running", "lost", duration_s)
        return
    state = stored.result.state
    # A pending cancellation overrides a retry, a snooze or a wait.
    outcome = "cancelled" if state == "cancelled" else outcome_name(stored.outcome)
    doomed: list[Job] = []
    try:  # Read first: a receiver may retry the job.
        if state == "cancelled" and (extension := find_extension(job.kind)) is not None:
            row = storage_for_client().storage.pinned_to([job]).get_job(job.id)
            if row.cancel_requested:  # Otherwise the framework has stopped the task itself.
                call_hook(extension.on_cancel, row)
        if job.workflow_id is not None and state in ("failed", "cancelled"):
            storage = storage_for_client().storage.pinned_to([job])
            doomed = find_doomed(storage, [storage.get_job(job.id)])
    finally:
        result = stored.outcome.result if isinstance(stored.outcome, Succeeded) else None
        call_hook(task_listeners.get(job.kind), job, state, result)
        send_finished(job, state, outcome, duration_s)
    send_cancelled(doomed)


def _lease_lost(job: Job) -> None:
    signals.lease_lost.send_robust(sender=job.kind, job=job)
