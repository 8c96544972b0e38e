"""Retry the failed child jobs that a job needs once it is unfrozen. See ``records.unfreezing``."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from django_belay.contract import envelope, names
from django_belay.contract.actions import Retry
from django_belay.contract.error_entry import job_error
from django_belay.contract.job import Job
from django_belay.contract.state import is_terminal
from django_belay.engine.durable.calls.legacy import record_handler
from django_belay.engine.durable.children.child_jobs import read_ids
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.endings.accidents import has_ended_by_decision
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import JobNotFound, Snooze
from django_belay.records import legacy, unfreezing
from django_belay.records.cleanup import UNDONE
from django_belay.records.reserved import CHILD_FAILURES, CHILDREN_RETRIED
from django_belay.records.step_history import read_value
from django_belay.storage.base import ChildOutcome, NewStep, writes
from django_belay.storage.base.continuations import get_latest


def note_unfreeze(job_run: DurableRun) -> None:
    """If a person has just resumed the job, record that. After an unfreeze, so do its ancestors. This blocks."""
    job, steps = job_run.run.job, job_run.steps
    freezes = job_run.run.definition.options.freeze_on_error
    is_unfrozen = unfreezing.has_accident(job) or (freezes and unfreezing.has_mismatch(job))
    if is_unfrozen and not steps.is_read_only and record_handler(steps, job):
        raise Snooze(job_run.services.clock.now())  # Only a new run loads that record.
    if is_unfrozen or (unfreezing.get_handler_step(job.errors) and not steps.is_read_only):
        record = unfreezing.name_record(job)
        if not steps.find(record):
            if is_unfrozen:
                steps.retry(partial(_note_in_ancestors, job_run))
            steps.record(record, None)


def _note_in_ancestors(job_run: DurableRun) -> None:
    job, services = job_run.run.job, job_run.services
    with suppress(JobNotFound), services.gate:
        while job.parent_id is not None:
            job = services.storage.get_job(job.parent_id)
            if is_terminal(job.state):
                return
            _put_record(job_run, job)


def _put_record(job_run: DurableRun, job: Job) -> None:
    record = NewStep(name=unfreezing.name_record(job), value=envelope.encode(None))
    job_run.services.storage.put_step(job.id, record, now=job_run.services.clock.now())


def retry_failed(job_run: DurableRun, spawns: Sequence[str], outcomes: Mapping[int, ChildOutcome]) -> bool:
    """Retry the children that failed by accident, once per spawn and unfreeze. Return whether there were any."""
    steps, cleanup = job_run.steps, job_run.calls.cleanup
    failed = {pk for pk, outcome in outcomes.items() if outcome.state == "failed"}
    record = unfreezing.find_record(steps.names()) if failed else None
    if record is None or steps.is_read_only or cleanup.is_cleanup_job or cleanup.is_requested:
        return False
    records = steps.history.steps
    earlier = unfreezing.list_earlier(steps.names())
    # The job has acted on these failures, perhaps by doing the same work in another way.
    handled = [records[name] for name in steps.names() if name.startswith(CHILD_FAILURES)]
    failed -= {fields["job_id"] for step in handled for fields in read_value(step)}
    # A handler's step may have undone the child's work, so only a retry by ID runs its failed call again.
    if not unfreezing.is_rerun(job_run.run.job, records):
        failed = {pk for pk in failed if unfreezing.get_handler_step(outcomes[pk].errors) is None}
    has_retried = False
    for spawn in spawns:
        step, marker = names.spawn_step(spawn), f"{CHILDREN_RETRIED}{unfreezing.get_number(record)}:{spawn}"
        if step not in earlier or marker in records:
            continue
        ids = [pk for pk in read_ids(records[step]) if pk in failed and _is_accident(outcomes[pk])]
        for job_id in ids:
            steps.retry(partial(_retry, job_run, job_id))
        if ids:
            steps.record(marker, None)
            has_retried = True
    return has_retried


def resume_cancelled(job_run: DurableRun, ids: Sequence[int]) -> bool:
    """Retry children that were cancelled with a job that has been retried since. Return whether any is unfinished.

    The retry itself misses those that were still running, or that a cleanup job cancelled at the same moment.
    """
    storage = job_run.services.storage
    results = job_run.write(partial(writes.control, storage, Retry(confirm=True), list(ids)))
    return any(result.state is not None and result.state not in Retry.states for result in results)


def _is_accident(child: ChildOutcome) -> bool:
    counts = {"attempt": child.attempt, "max_attempts": child.max_attempts}
    return not has_ended_by_decision(job_error(child.job_id, child.kind, child.state, child.errors, **counts))


def _retry(job_run: DurableRun, job_id: int) -> None:
    services, parent = job_run.services, job_run.run.job
    storage, now = services.storage, services.clock.now()
    with suppress(JobNotFound), services.gate:
        child = get_latest(storage, job_id)
        if child.state != "failed":
            return
        _put_record(job_run, child)
        force = unfreezing.get_handler_step(child.errors) is not None or legacy.may_force_child(
            storage.find_step(child.id, UNDONE)
        )
        [result] = writes.control(storage, Retry(force=force, confirm=True), [child.id], now)
        if result.state == "failed":
            message = "Job %s (%s) was unfrozen, but could not retry its child job %s: %s"
            worker_log.warning(
                message, parent.id, parent.kind, child.id, result.reason, extra=job_log_fields(parent)
            )
