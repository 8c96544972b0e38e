"""Send the Django signals of jobs, from workers, sweepers, ``drain()`` and cancellations."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from django_belay import signals
from django_belay._api.enqueue import send_job_enqueued
from django_belay._api.extension_jobs import find_extension
from django_belay._compat import django_values
from django_belay._compat.django import has_receivers
from django_belay._compat.sensitive_variables import is_sensitive
from django_belay.contract.job import Job
from django_belay.contract.outcome import Succeeded
from django_belay.contract.settlement import is_doomed
from django_belay.contract.state import State
from django_belay.db import storage_for_client
from django_belay.db.instances import describe_instance, load_instance
from django_belay.db.step_callbacks import watch_callbacks
from django_belay.db.step_transactions import connections_need_reset, watch_block, watch_transactions
from django_belay.engine.hooks import Hooks, StoredOutcome, call_hook
from django_belay.engine.telemetry import outcome_name
from django_belay.registry import registry
from django_belay.storage.base import JobFilter, Storage

if TYPE_CHECKING:
    from django_belay.engine.durable.context.sync_context import JobContext

#: The tasks backend's callbacks by kind, called with the job, its stored state and its encoded result.
#: A receiver of ``job_finished`` would make the jobs of every kind wait for their acks.
task_listeners: dict[str, Callable[[Job, State, bytes | None], None]] = {}

_ALL = 2**31 - 1


def signal_hooks() -> Hooks:
    """Return engine hooks that send the signals in ``django_belay.signals``."""
    return Hooks(
        job_started=_started,
        job_finished=_finished,
        wants_start=lambda: has_receivers(signals.job_started),
        wants_outcome=lambda kind: kind in task_listeners or has_receivers(signals.job_finished),
        lease_lost=_lease_lost,
        jobs_enqueued=send_job_enqueued,
        watch_transactions=watch_transactions,
        is_sensitive=is_sensitive,
        django_values=django_values,
        watch_callbacks=watch_callbacks,
        watch_block=watch_block,
        describe_instance=describe_instance,
        load_instance=load_instance,
        connections_need_reset=connections_need_reset,
    )


def _started(context: JobContext) -> None:
    if has_receivers(signals.job_started):
        signals.job_started.send_robust(sender=context.kind, job=context.job)


def _finished(job: Job, stored: StoredOutcome | None, duration_s: float) -> None:
    if stored is None:
        _send_finished(job, "running", "lost", duration_s)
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
            doomed = _find_doomed(storage, [storage.get_job(job.id)])
    finally:
        result = stored.outcome.result if isinstance(stored.outcome, Succeeded) else None
        call_hook(task_listeners.get(job.kind), job, state, result)
        _send_finished(job, state, outcome, duration_s)
    _send_cancelled(doomed)


def has_outcome_receivers() -> bool:
    """Return whether the outcome of any kind is reported in this process."""
    return has_receivers(signals.job_finished) or bool(task_listeners or registry.extensions)


def send_cancellations(job_ids: Sequence[int]) -> None:
    """Report committed cancellations, and the workflow members that they cancelled in turn."""
    storage = storage_for_client().storage
    jobs = storage.list_jobs(JobFilter(ids=job_ids), limit=len(job_ids))[::-1]
    _send_cancelled([*jobs, *_find_doomed(storage, jobs)])


def _send_cancelled(jobs: Sequence[Job]) -> None:
    for job in jobs:
        extension = find_extension(job.kind)
        if extension is not None:
            call_hook(extension.on_cancel, job)
        call_hook(task_listeners.get(job.kind), job, "cancelled", None)
        _send_finished(job, "cancelled", "cancelled", 0.0)


def _send_finished(job: Job, state: State, outcome: str, duration_s: float) -> None:
    signals.job_finished.send_robust(
        sender=job.kind, job=job, state=state, outcome=outcome, duration_s=duration_s
    )


def _lease_lost(job: Job) -> None:
    signals.lease_lost.send_robust(sender=job.kind, job=job)


def _find_doomed(storage: Storage, finished: Sequence[Job]) -> list[Job]:
    """Return the workflow members that were cancelled, directly or not, because these stored rows finished.

    Settlement shares a transaction, and therefore ``finished_at``, with its cause. A member with several
    causes is attributed to the one with the lowest id, so that only one caller finds it.
    """
    dependents: defaultdict[int, list[Job]] = defaultdict(list)
    times = {job.finished_at for job in finished}
    for workflow_id in {job.workflow_id for job in finished if job.workflow_id is not None}:
        cancelled = storage.list_jobs(JobFilter(workflow_id=workflow_id, states=["cancelled"]), limit=_ALL)
        doomed = [job for job in cancelled if job.finished_at in times and is_doomed(job)]
        if not doomed:
            continue
        failed = storage.list_jobs(JobFilter(workflow_id=workflow_id, states=["failed"]), limit=_ALL)
        members = {(job.wf_name, job.finished_at): job for job in (*cancelled, *failed)}
        for job in reversed(doomed):
            deps = (members.get((name, job.finished_at)) for name in job.wf_deps)
            causes = [dep.id for dep in deps if dep is not None and dep.state not in job.wf_ignore]
            if causes:
                dependents[min(causes)].append(job)
    result: list[Job] = []
    while finished:
        finished = [dependent for job in finished for dependent in dependents.pop(job.id, ())]
        result += finished
    return result
