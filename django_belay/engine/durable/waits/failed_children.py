"""Retry the failed child jobs that a job needs once it is unfrozen. See ``records.unfreezing``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile

from django_belay.contract import envelope, names
from django_belay.contract.actions import Retry
from django_belay.contract.error_entry import job_error
from django_belay.engine.accidents import has_ended_by_decision
from django_belay.engine.durable.attempt import Attempt
from django_belay.engine.durable.calls.child_jobs import read_ids
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import JobNotFound
from django_belay.records import unfreezing
from django_belay.records.reserved import CHILD_FAILURES, CHILDREN_RETRIED
from django_belay.records.step_history import read_value
from django_belay.storage.base import ChildOutcome, NewStep, writes
from django_belay.storage.base.continuations import get_latest


def retry_failed(attempt: Attempt, spawns: Sequence[str], outcomes: Mapping[int, ChildOutcome]) -> bool:
    """Retry the children that failed by accident, once per spawn and unfreeze. Return whether there were any."""
    steps, cleanup = attempt.steps, attempt.calls.cleanup
    failed = {pk for pk, outcome in outcomes.items() if outcome.state == "failed"}
    record = unfreezing.find_record(steps.names()) if failed else None
    if record is None or steps.is_read_only or cleanup.is_cleanup_job or cleanup.is_requested:
        return False
    records = steps.history.steps
    earlier = set(takewhile(lambda name: name != record, steps.names()))
    # The job has acted on these failures, perhaps by doing the same work in another way.
    handled = [records[name] for name in steps.names() if name.startswith(CHILD_FAILURES)]
    failed -= {fields["job_id"] for step in handled for fields in read_value(step)}
    has_retried = False
    for spawn in spawns:
        step, marker = names.spawn_step(spawn), f"{CHILDREN_RETRIED}{unfreezing.get_number(record)}:{spawn}"
        if step not in earlier or marker in records:
            continue
        ids = [pk for pk in read_ids(records[step]) if pk in failed and _is_accident(outcomes[pk])]
        for job_id in ids:
            steps.retry(partial(_retry, attempt, job_id))
        if ids:
            steps.record(marker, None)
            has_retried = True
    return has_retried


def _is_accident(child: ChildOutcome) -> bool:
    counts = {"attempt": child.attempt, "max_attempts": child.max_attempts}
    return not has_ended_by_decision(job_error(child.job_id, child.kind, child.state, child.errors, **counts))


def _retry(attempt: Attempt, job_id: int) -> None:
    services, parent = attempt.services, attempt.run.job
    storage, now = services.storage, services.clock.now()
    with suppress(JobNotFound), services.gate:
        child = get_latest(storage, job_id)
        if child.state != "failed":
            return
        record = NewStep(name=unfreezing.name_record(child), value=envelope.encode(None))
        storage.put_step(child.id, record, now=now)
        [result] = writes.control(storage, Retry(), [child.id], now)
        if result.state == "failed":
            message = "Job %s (%s) was unfrozen, but could not retry its child job %s: %s"
            worker_log.warning(
                message, parent.id, parent.kind, child.id, result.reason, extra=job_log_fields(parent)
            )
