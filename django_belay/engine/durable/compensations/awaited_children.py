"""Hold a job's compensations back until the children that it has waited for have stopped and undone their work.

An order has charged a card and waits for ``ship``, which has printed a label. When the order is cancelled, its cleanup
job cancels ``ship`` and parks until the cleanup job of ``ship`` has voided the label. Only then does it record
``COMPENSATING`` and refund the card. Until then the order can be retried, which resumes ``ship`` if that is possible.

A frozen job is never cancelled. The cleanup job waits for it, and says so. Once a person has unfrozen it, it is left to
run until it finishes or has to wait, because the rest of its work may be all that keeps it from being undone.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from django_belay.contract.actions import Cancel
from django_belay.contract.job import Job, Step
from django_belay.contract.names import CHILDREN_SIGNAL, job_scope
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.compensations.pending_cleanups import list_cleanups
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.history.missed_undos import replace_missed_undos
from django_belay.engine.telemetry import call_hook
from django_belay.exceptions import Park
from django_belay.records.child_work import SPARED, list_spawns, report_stuck_jobs
from django_belay.records.cleanup import Cancellation
from django_belay.records.lines import get_serial_key
from django_belay.records.messages import get_first_id
from django_belay.records.missed_undos import describe_missed_undos
from django_belay.records.reserved import STOPPED
from django_belay.records.succession import may_be_replaced
from django_belay.storage.base import Storage, trees, writes
from django_belay.storage.base.child_work import iter_descendants, sort_awaited
from django_belay.storage.base.reads import read_jobs, read_outlines

#: How often to look again at a job that may end without a signal, and at one that needs a person.
_POLL = timedelta(seconds=10)
_STUCK_POLL = timedelta(seconds=60)


def stop_children(job_run: DurableRun, job: Job, steps: Sequence[Step]) -> None:
    """Cancel an aborted job's awaited children, and raise ``Park`` until they and their cleanups have ended."""
    storage, now = job_run.services.storage, job_run.services.clock.now()
    while obstacles := _find_unfrozen(job_run, now) or _find_obstacles(job_run, job, steps, now):
        stuck = [one for one in obstacles if one.state == "paused" or is_terminal(one.state)]
        for one in stuck:
            if not job_run.steps.find(f"{SPARED}{one.id}"):
                job_run.steps.record(f"{SPARED}{one.id}", None)
        if _list_spared(job_run):
            reports = report_stuck_jobs(stuck, may_be_replaced=may_be_replaced(job))
            replace_missed_undos(storage, job, reports + describe_missed_undos(job, steps), now)
        moving = [one for one in obstacles if one not in stuck]
        if wait := _wait_for(storage, (moving or stuck)[-1], now + (_POLL if moving else _STUCK_POLL)):
            raise wait
    end_report(job_run, job, steps)


def end_report(job_run: DurableRun, job: Job, steps: Sequence[Step]) -> None:
    """Remove the warning that the job's compensations wait, if this cleanup job has given one."""
    if _list_spared(job_run):
        services = job_run.services
        missed = [] if job.state == "succeeded" else describe_missed_undos(job, steps)
        replace_missed_undos(services.storage, job, missed, services.clock.now())


def _list_spared(job_run: DurableRun) -> list[int]:
    return [int(name.removeprefix(SPARED)) for name in job_run.steps.names() if name.startswith(SPARED)]


def _find_unfrozen(job_run: DurableRun, now: datetime) -> list[Job]:
    """Return the jobs that needed a person, and that are now running or due."""
    return [
        job
        for job in read_jobs(job_run.services.storage, _list_spared(job_run))
        if job.state == "running" or (job.state == "ready" and (job.ready_at or now) <= now)
    ]


def _find_obstacles(job_run: DurableRun, job: Job, steps: Sequence[Step], now: datetime) -> list[Job]:
    """Cancel what can be cancelled. Return the jobs that have not stopped, or else their unsettled cleanup jobs."""
    storage = job_run.services.storage
    roots, aborted = sort_awaited(storage, job.id, steps)
    unfinished = _cancel(job_run, job, roots, now)
    stopping = read_jobs(storage, unfinished)
    roots = read_jobs(storage, [root.id for root in roots])
    members = {one.id: one for one in (*aborted, *roots, *iter_descendants(storage, roots), *stopping)}
    cleanups = list_cleanups(job_run.services, members.values())
    # A cleanup job that needs this job's serial key could only start after it.
    key = get_serial_key(job.meta)
    cleanups = [one for one in cleanups if key is None or key != get_serial_key(one.meta)]
    return [*(one for one in stopping if not is_terminal(one.state)), *cleanups]


def _cancel(job_run: DurableRun, job: Job, roots: Sequence[Job], now: datetime) -> list[int]:
    """Cancel the jobs with their descendants, and return the IDs of those that are running or frozen."""
    services, storage = job_run.services, job_run.services.storage
    action = Cancel.automatically(f"job {job.id} is being undone").for_descendants()
    # Most children have none of their own, and can be cancelled in groups.
    unfinished = [root.id for root in roots if not is_terminal(root.state)]
    root_ids = {root.id for root in roots}
    with services.gate:
        results = writes.control(storage, replace(action, tree=False), unfinished, now) if unfinished else []
        ids = root_ids | {result.job_id for result in results}
        parents = {pk for pk, outline in read_outlines(storage, sorted(ids)) if list_spawns(outline)}
        # An earlier link of a job that has continued, before or since it was read, may have children too.
        parents |= {root.id for root in roots if get_first_id(root) != root.id} | (ids - root_ids)
        results += storage.control(action, sorted(parents), now=now) if parents else []
    if cancelled := [result.job_id for result in results if result.done and result.state == "cancelled"]:
        call_hook(services.hooks.jobs_cancelled, cancelled)
    return sorted({result.job_id for result in results if result.requested or trees.is_frozen(result)})


def _wait_for(storage: Storage, job: Job, deadline: datetime) -> Park | None:
    """Return the wait for a descendant or a cleanup job, unless it has changed meanwhile."""
    scope, name = job_scope(job.id), STOPPED
    if job.parent_id is not None and not _has_waiting_handlers(storage, job.parent_id):
        scope, name = job_scope(job.parent_id), CHILDREN_SIGNAL
        storage.clear_signal(scope, name)  # Read the state second, so that no signal is lost (§8.4).
        if [one.state for one in read_jobs(storage, [job.id])] != [job.state]:
            return None
    return Park(scope=scope, name=name, read_scopes=(scope,), deadline=deadline)


def _has_waiting_handlers(storage: Storage, job_id: int) -> bool:
    """Return whether a cleanup job runs a job's handlers, and so may need the signals of its children."""
    keys = (Cancellation.latest(job.id, job.errors).key for job in read_jobs(storage, [job_id]))
    return any(one and not is_terminal(one.state) for one in map(storage.find_by_unique_key, keys))
