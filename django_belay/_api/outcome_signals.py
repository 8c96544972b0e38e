"""Send ``job_finished``. Any process does that for the jobs that it cancels."""

from collections import defaultdict
from collections.abc import Callable, Sequence

from django_belay import signals
from django_belay._api.extension_jobs import find_extension
from django_belay._compat.django import has_receivers
from django_belay.contract.doom import is_doomed
from django_belay.contract.job import Job
from django_belay.contract.state import State
from django_belay.db import storage_for_client
from django_belay.engine.telemetry import call_hook
from django_belay.registry import registry
from django_belay.storage import base
from django_belay.storage.base import JobFilter

#: The tasks backend's callbacks by kind, called with the job, its stored state and its encoded result.
#: A receiver of ``job_finished`` would make the jobs of every kind wait for their acks.
task_listeners: dict[str, Callable[[Job, State, bytes | None], None]] = {}
_ALL = 2**31 - 1


def has_outcome_receivers() -> bool:
    """Return whether the outcome of any kind is reported in this process."""
    return has_receivers(signals.job_finished) or bool(task_listeners or registry.extensions)


def send_cancellations(job_ids: Sequence[int]) -> None:
    """Report committed cancellations, and the workflow members that they cancelled in turn."""
    storage = storage_for_client().storage
    jobs = storage.list_jobs(JobFilter(ids=job_ids), limit=len(job_ids))[::-1]
    send_cancelled([*jobs, *find_doomed(storage, jobs)])


def send_cancelled(jobs: Sequence[Job]) -> None:
    for job in jobs:
        extension = find_extension(job.kind)
        if extension is not None:
            call_hook(extension.on_cancel, job)
        call_hook(task_listeners.get(job.kind), job, "cancelled", None)
        send_finished(job, "cancelled", "cancelled", 0.0)


def send_finished(job: Job, state: State, outcome: str, duration_s: float) -> None:
    signals.job_finished.send_robust(
        sender=job.kind, job=job, state=state, outcome=outcome, duration_s=duration_s
    )


def find_doomed(storage: base.Storage, finished: Sequence[Job]) -> list[Job]:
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
