"""The stages before a job's function is called, which single jobs and chunks share."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from django_belay.contract.backoff import unknown_kind_delay
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import Job
from django_belay.engine import deadlines
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.endings.mismatches import note_difference
from django_belay.engine.limits.debits import confirm_start
from django_belay.engine.run import Decline, Run
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import (
    Cancel,
    InvalidInput,
    Snooze,
    StorageError,
)
from django_belay.records.arguments import read_arguments
from django_belay.records.deadlines import DEADLINE
from django_belay.records.erasure import check_input_not_erased
from django_belay.records.reserved import ATTEMPT_STEP, RULES, UNFROZEN


def check_deadline(run: Run, services: Services) -> Cancel | Snooze | None:
    """Return the outcome of a job that is too late to run. This may block."""
    now = services.clock.now()
    try:
        return None if deadlines.admit(services.storage, run, now) else Cancel(DEADLINE)
    except StorageError:
        return Snooze(now + timedelta(seconds=services.options.sweep_interval_s))


def confirm_late_start(run: Run, members: Sequence[Run], services: Services) -> None:
    """Move the rate limit units of jobs that start long after their claim to the present. This may block."""
    for write in confirm_start(members, services):
        with run.engine():
            write()


def decode_arguments(job_run: DurableRun, services: Services) -> dict[str, Any]:
    """Like ``decode_input()``, for a job that may have a step history."""
    try:
        return decode_input(job_run.run, services)
    except InvalidInput as error:
        note_rejected_input(job_run, error)
        raise


def decode_input(run: Run, services: Services) -> dict[str, Any]:
    """Decrypt a job's input and convert it to keyword arguments."""
    check_input_not_erased(run.job.id, run.job.input)
    try:
        return read_arguments(run.definition.codec, run.job, services.options.encryption_keys)
    except InvalidInput as error:
        if error.has_unknown_name:
            snooze_for_newer_code(services, run.job, error)
        raise


def snooze_for_newer_code(services: Services, job: Job, error: Exception) -> None:
    """Snooze a recent job that has an unknown argument, because a deployment may be in progress."""
    now = services.clock.now()
    age = max(now - job.inserted_at, timedelta(0))
    if age >= services.options.new_argument_wait:
        return
    delay = unknown_kind_delay(age)
    worker_log.warning(
        "Job %s (%s) has an argument that this worker's code does not accept; snoozing it for %.0f s: %s",
        job.id,
        job.kind,
        delay.total_seconds(),
        "details omitted because the input is encrypted" if is_encrypted(job.input) else error,
        extra=job_log_fields(job),
    )
    raise Decline(now + delay)


def note_rejected_input(job_run: DurableRun, error: Exception) -> None:
    """Treat invalid arguments as a mismatch if the job has a step history, because earlier code accepted them."""
    if job_run.has_calls and isinstance(job_run.calls.stop, InvalidInput):
        note_difference(error, "Its step history is encrypted with a key that is not in ENCRYPTION_KEYS.")
    names = job_run.steps.names() if job_run.has_calls and job_run.steps.has_history else ()
    if not all(name.startswith((ATTEMPT_STEP, RULES, UNFROZEN)) for name in names):
        job_run.calls.mismatch(error, "It no longer accepts the arguments that an earlier run accepted.")
