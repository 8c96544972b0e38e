"""Hold a parent or a workflow's member back until the work of the jobs that it follows has been undone.

A parent catches the failure of ``book("4A")`` and books the seat with another card. If it went on at once, the first
child's undo would release the seat that the second has paid for. The next holder of a unique key waits in the storage
instead (see ``records.succession``), unless it is a workflow's member or was enqueued in a serializable transaction.
"""

from collections.abc import Iterable
from datetime import timedelta

from django_belay.contract.actions import Retry
from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import Awaiting
from django_belay.engine.durable.children.deadlocks import list_blocked
from django_belay.engine.durable.compensations.pending_cleanups import list_cleanups
from django_belay.engine.services import Services
from django_belay.records.lines import may_have_turn
from django_belay.records.reserved import STOPPED, UNCHECKED_KEY
from django_belay.storage.base import JobFilter, Storage
from django_belay.storage.base.continuations import get_latest
from django_belay.storage.base.reads import iter_jobs, read_jobs

#: How often to look for a cleanup job that has been dismissed, and for one that needs the waiter's serial key.
_POLL, _SERIAL_POLL = timedelta(seconds=60), timedelta(seconds=5)


def wait_for_children(services: Services, parent: Job, failed_ids: Iterable[int]) -> Awaiting | None:
    """Return the wait for a cleanup job of these failed or cancelled children, if one is unsettled. This blocks."""
    rows = read_jobs(services.storage, failed_ids)
    last_links = (get_latest(services.storage, row.id) if row.state == "succeeded" else row for row in rows)
    return _find_wait(services, parent, last_links)


def follows_unchecked(job: Job) -> bool:
    """Return whether a job has taken its unique key without waiting for the cleanups of the key's earlier holders."""
    is_marked = isinstance(job.meta, dict) and UNCHECKED_KEY in job.meta
    return job.unique_mode == "incomplete" and (is_marked or job.workflow_id is not None)


def wait_for_predecessors(services: Services, job: Job) -> Awaiting | None:
    """Like ``wait_for_children()``, for those holders, and for the dependencies whose failures a member ignores."""
    storage, followed = services.storage, [job]
    if job.wf_ignore and job.wf_deps:
        found = iter_jobs(storage, JobFilter(workflow_id=job.workflow_id, states=Retry.states))
        aborted = {member.wf_name: member for member in found}
        for member in followed:  # A dependency may have been cancelled because its own one failed.
            followed += [aborted.pop(name) for name in member.wf_deps if name in aborted]
    if follows_unchecked(job):
        followed += read_jobs(storage, storage.list_earlier_holders(str(job.unique_key)))
    return _find_wait(services, job, followed[1:])


def _find_wait(services: Services, waiter: Job, jobs: Iterable[Job]) -> Awaiting | None:
    cleanups = list_cleanups(services, jobs)
    if may_have_turn(waiter):
        cleanups = [one for one in cleanups if not _may_need_turn(services.storage, waiter, one)]
    if not cleanups:
        return None
    failed = [one for one in cleanups if one.state in Retry.states]
    scope = job_scope((failed or cleanups)[0].id)  # The job's page names this one.
    poll = _SERIAL_POLL if may_have_turn(waiter) and failed != cleanups else _POLL
    return Awaiting(scope=scope, name=STOPPED, read_scopes=(scope,), deadline=services.clock.now() + poll)


def _may_need_turn(storage: Storage, waiter: Job, cleanup: Job) -> bool:
    """Return whether a cleanup job waits for the waiter's serial turn, or for other cleanups, which can't be followed."""
    waits_elsewhere = cleanup.state == "awaiting" and cleanup.await_scope != job_scope(cleanup.id)
    return waits_elsewhere or bool(list_blocked(storage, waiter.id, [cleanup]))
