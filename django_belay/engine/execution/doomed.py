"""Find the workflow members that were cancelled because a dependency failed or was cancelled."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from django_belay.contract.job import Job
from django_belay.contract.settlement import DOOMED
from django_belay.storage.base import JobFilter, Storage

_ALL = 2**31 - 1


def find_doomed(storage: Storage, finished: Sequence[Job]) -> list[Job]:
    """Return the direct and indirect dependents that were cancelled with these stored rows.

    Settlement shares a transaction, and therefore ``finished_at``, with its cause. A member with several
    causes is attributed to the one with the lowest id, so that only one caller finds it.
    """
    dependents: defaultdict[int, list[Job]] = defaultdict(list)
    times = {job.finished_at for job in finished}
    for workflow_id in {job.workflow_id for job in finished if job.workflow_id is not None}:
        cancelled = storage.list_jobs(JobFilter(workflow_id=workflow_id, states=["cancelled"]), limit=_ALL)
        doomed = [job for job in cancelled if job.finished_at in times and _is_doomed(job)]
        if not doomed:
            continue
        failed = storage.list_jobs(JobFilter(workflow_id=workflow_id, states=["failed"]), limit=_ALL)
        members = {(job.wf_name, job.finished_at): job for job in (*cancelled, *failed)}
        for job in reversed(doomed):
            deps = (members.get((name, job.finished_at)) for name in job.wf_deps)
            if causes := [dep.id for dep in deps if dep is not None and dep.state not in job.wf_ignore]:
                dependents[min(causes)].append(job)
    result: list[Job] = []
    while finished:
        finished = [dependent for job in finished for dependent in dependents.pop(job.id, ())]
        result += finished
    return result


def _is_doomed(job: Job) -> bool:
    match job.errors:
        case [*_, {"reason": str(reason)}]:
            return reason == DOOMED
    return False
