"""Hold a fork back until its original has stopped and has undone its work. See ``records.replacement``."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from functools import partial

from django_belay.contract.job import Job
from django_belay.contract.names import job_scope
from django_belay.contract.outcome import Awaiting
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.compensations.pending_cleanups import iter_cleanups
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.run import Halt
from django_belay.exceptions import Cancel, JobNotFound
from django_belay.records.cleanup import (
    is_unfinished_cleanup,
)
from django_belay.records.final_work import advise_fork
from django_belay.records.lines import get_serial_key
from django_belay.records.replacement import BLOCKED, CANCEL, WAITED, Original, list_originals
from django_belay.records.reserved import CHILD, STOPPED
from django_belay.records.shared_compensations import list_heirs

#: How often a fork looks again at a job that may end without a signal, and at one that needs a person.
_POLL = timedelta(seconds=5)
_FAILED_POLL = timedelta(seconds=60)


def find_wait(job_run: DurableRun) -> Awaiting | None:
    """Return the wait of a fork that cannot start yet, or raise the reason why it never can. This blocks."""
    steps = job_run.steps
    originals = list_originals(steps.history.steps.values())
    if not originals or job_run.calls.cleanup.is_cleanup_job:
        return None
    obstacle = steps.retry(partial(_find_obstacle, job_run, originals))
    if obstacle is None:
        steps.record(WAITED, None)
        return None
    has_failed = is_unfinished_cleanup(obstacle.kind, obstacle.state, obstacle.errors)
    key = get_serial_key(job_run.job.meta)
    if key and key == get_serial_key(obstacle.meta) and (has_failed or obstacle.state == "held"):
        raise Halt(
            f"The fork cannot wait for the cleanup job {obstacle.id}, which needs its serial key. "
            "Let that job finish, and then fork this one.",
            "It is a fork, and a cleanup job that it must wait for needs its serial key.",
        )
    if has_failed:
        steps.record(f"{BLOCKED}{obstacle.id}", None)
    scope = job_scope(obstacle.id)
    deadline = job_run.services.clock.now() + (_FAILED_POLL if has_failed else _POLL)
    return Awaiting(scope=scope, name=STOPPED, read_scopes=(scope,), deadline=deadline)


def _find_obstacle(job_run: DurableRun, originals: Sequence[Original]) -> Job | None:
    """Return a job that the fork must wait for."""
    records = job_run.steps.history.steps
    for job_id in [int(name.removeprefix(BLOCKED)) for name in records if name.startswith(BLOCKED)]:
        if _find_job(job_run, job_id) is None:
            raise Halt(
                f"The cleanup job {job_id} failed and has been deleted. "
                "Check what is left to undo, and then fork this job.",
                "It is a fork, and a cleanup job that it must wait for failed and has been deleted.",
            )
    obstacles = (job for original in originals for job in _iter_obstacles(job_run, original))
    return next(obstacles, None)


def _iter_obstacles(job_run: DurableRun, original: Original) -> Iterator[Job]:
    job = _find_job(job_run, original.job_id)
    if job is None:
        return
    if not original.is_replaced:
        yield from iter_cleanups(job_run.services, job)
        yield from _iter_shared_cleanups(job_run, job)
        return
    if job.state == "succeeded":
        raise Cancel(original.success_reason)
    for member in _stop_tree(job_run, job):
        if not is_terminal(member.state):
            yield member
        yield from iter_cleanups(job_run.services, member)
    yield from _iter_shared_cleanups(job_run, job)
    if original.may_have_undone(job_run.services.storage.get_steps(job.id), job_run.steps.history.steps):
        advice = "Fork this job from the first step that was undone."
        advice = advise_fork(job_run.job.id, job_run.steps.history.steps.values(), advice)
        raise Halt(
            f"Job {job.id} reached a cleanup or a call of ctx.on_abort() while it was being replaced, so it may "
            f"have undone work that this fork has kept. {advice}",
            "It is a fork, and its original may have undone work that it has kept.",
        )


def _stop_tree(job_run: DurableRun, job: Job) -> list[Job]:
    """Cancel the descendants that the fork has not kept, because it starts its own. Return them after ``job``."""
    storage, records = job_run.services.storage, job_run.steps.history.steps
    tree = [job]
    for parent in tree:
        if parent.state == "succeeded" or parent.started_at is None:
            continue
        children = storage.children(parent.id)
        unfinished = [child.id for child in children if not is_terminal(child.state)]
        if unfinished:
            job_run.write(storage.control, CANCEL, unfinished)
            children = storage.children(parent.id)
        tree += [child for child in children if f"{CHILD}{child.id}" not in records]
    return tree


def _iter_shared_cleanups(job_run: DurableRun, job: Job) -> Iterator[Job]:
    """Yield the cleanup jobs of the other jobs to which ``job`` may have left the undo of work that runs again."""
    steps = job_run.services.storage.get_steps(job.id)
    for job_id in list_heirs(steps, job_run.steps.history.steps.values()):
        heir = None if job_id == job.id else _find_job(job_run, job_id)
        if heir:
            yield from iter_cleanups(job_run.services, heir)


def _find_job(job_run: DurableRun, job_id: int) -> Job | None:
    try:
        return job_run.services.storage.get_job(job_id)
    except JobNotFound:
        return None
