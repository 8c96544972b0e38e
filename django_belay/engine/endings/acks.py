"""Build the ack of a claimed job, whether or not its code has run.

``build_ack()`` makes the ack of a job that has returned, raised, parked, slept or been throttled, of a parent
that parks again without running, and of a job that is released or cannot start. A rule about every claim belongs there.
docs/internals/durable.md lists the three outcomes that bypass it.
"""

from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from typing import NamedTuple

from django_belay.contract import envelope
from django_belay.contract.encryption import ENCRYPTED_MARKER
from django_belay.contract.error_entry import named_entry
from django_belay.contract.fence import is_lease_expired
from django_belay.contract.job import Job, Lease, NewJob
from django_belay.contract.outcome import (
    ACCIDENT,
    DECISION,
    DIFFERENCE,
    Failed,
    Frozen,
    Outcome,
    Retried,
    Snoozed,
    reclaim_outcome,
)
from django_belay.engine.endings import periods
from django_belay.engine.endings.accidents import Records, may_apply
from django_belay.engine.endings.decision import Ending, Rules, decide
from django_belay.engine.endings.on_failure import build_follow_ups, find_job
from django_belay.engine.endings.outcomes import (
    build_error_entry,
    find_requested_delay,
    is_timed,
    primary_exception,
)
from django_belay.engine.run import Run, has_secrets
from django_belay.engine.services import Services
from django_belay.engine.telemetry import job_log_fields, worker_log
from django_belay.exceptions import Interrupt, StorageError, Timeout
from django_belay.records.compensations import DECLARED, FREEZES_KEY
from django_belay.records.encrypted_errors import encrypt_entry
from django_belay.records.lines import holds_turn
from django_belay.records.messages import link_to
from django_belay.records.reserved import CLEANUP
from django_belay.registry import JobDefinition, JobOptions
from django_belay.storage.base import Ack

MISMATCH_DELAY = timedelta(minutes=1)
_FAILURES = frozenset({Failed, Frozen, Retried})


class Claim(NamedTuple):
    """A claimed job that has no ``Run``. It has no definition if this process doesn't know its kind."""

    job: Job
    definition: JobDefinition | None
    lease: Lease


def build_ack(
    claim: Run | Claim, outcome: Outcome, services: Services, successor: NewJob | None = None
) -> Ack:
    """Return the ack that stores an outcome, with the jobs that follow from it. Only an encryption key may block.

    Args:
        successor: The job that continues this one, if the outcome is ``Continued``.
    """
    if type(outcome) in _FAILURES:
        return _build_failure_ack(claim, outcome, services)  # type: ignore[arg-type]
    return Ack(claim.lease, outcome, (link_to(claim.job, successor),) if successor else ())


def _build_failure_ack(claim: Run | Claim, outcome: Failed | Frozen | Retried, services: Services) -> Ack:
    job, original = claim.job, outcome.error
    if has_secrets(job, claim.definition):
        outcome = replace(outcome, error=encrypt_entry(original, services.options.encryption_keys))
    if type(outcome) is not Failed:
        return Ack(claim.lease, outcome, ())
    is_secret = ENCRYPTED_MARKER in outcome.error
    error = str((original if is_secret else outcome.error).get("error", ""))
    follow_ups = build_follow_ups(services, job.id, job.kind, job.meta, error=error, is_secret=is_secret)
    return Ack(claim.lease, outcome, follow_ups)


def conclude(claim: Run | Claim, ending: Ending, services: Services) -> Ack | None:
    """Gather what ``decide()`` needs, and return its ack, or ``None`` if the lease is lost. This may block."""
    job, definition, settings = claim.job, claim.definition, services.options
    options = definition.options if definition else JobOptions()
    if options.retry_for and job.kind.startswith(CLEANUP):  # It keeps the attempts that every cleanup gets.
        options = replace(options, retry_for=None)
    if options.retry_for:
        ending = _add_period(ending, job, options, services)
    holds = holds_turn(job.meta)
    may_freeze = holds or job.parent_id is not None
    finds_accidents = ending.is_final(job, options) and may_apply(job.kind, definition, may_freeze=may_freeze)
    if finds_accidents:
        ending = ending._replace(records=_read_records(services, job, options, ending.records))
    freezes = options.freeze_on_error if definition else _read_freeze_on_error(ending.records or {})
    rules = Rules(
        options=options,
        now=services.clock.now(),
        backoff=options.backoff or settings.backoff,
        max_attempts=options.max_attempts or settings.max_attempts,
        skips_backoffs=services.skips_backoffs,
        finds_accidents=finds_accidents,
        freezes_accidents=freezes,
        holds_turn=holds,
    )
    outcome = decide(ending, job, rules)
    return None if outcome is None else build_ack(claim, outcome, services)


def _add_period(ending: Ending, job: Job, options: JobOptions, services: Services) -> Ending:
    """Return an ending with the period of ``retry_for``, if that decides whether its error is retried."""
    error = ending.error and primary_exception(ending.error)
    is_failure = isinstance(error, Timeout) or not isinstance(error, Interrupt)
    if error is None or not is_failure or not is_timed(error, options) or ending.is_final(job, options):
        return ending
    since, now = None, services.clock.now()
    if failure := periods.find_failure(job):
        records = _read_records(services, job, options, ending.records) or {}
        since = periods.find_start(failure, records.values())
    period = periods.Period.measure(options.retry_for or 0, since, now)
    has_room = period.has_room(find_requested_delay(error, job, now))
    return ending._replace(period=period, is_out_of_time=not has_room)


def _read_records(services: Services, job: Job, options: JobOptions, known: Records | None) -> Records | None:
    """Return a job's records, or ``None`` if the storage fails."""
    if options.chunk is not None:
        return {}
    # A job with compensations needs the stored records, because a rollback may have removed some of the known ones.
    if known is not None and DECLARED not in known:
        return dict(known)
    try:
        return {step.name: step for step in services.storage.pinned_to([job]).get_steps(job.id)}
    except StorageError as error:
        message = "Could not read the step history of job %s to decide how its attempt ends: %s"
        worker_log.warning(message, job.id, error, extra=job_log_fields(job))
        return None


def _read_freeze_on_error(records: Records) -> bool:
    """Return ``freeze_on_error`` as a job's history states it, for a process that doesn't know its kind."""
    value = envelope.decode_or_opaque(records[DECLARED].value) if DECLARED in records else None
    return not isinstance(value, dict) or bool(value.get(FREEZES_KEY, True))


def build_release(run: Run, services: Services) -> Ack:
    """Return the ack that puts a job back at its place in the queue, without using an attempt."""
    return build_ack(run, Snoozed(until=run.job.ready_at or run.claimed_at), services)


def build_engine_failure(run: Run, error: BaseException, services: Services) -> Ack:
    """Return the ack for an error inside the engine. It is an accident, whatever the job's options say of its class."""
    reason = f"the engine failed: {type(error).__name__}"
    entry = named_entry(reason, attempt=run.job.attempt, at=services.clock.now())
    ack = conclude(run, Ending(failure=entry, is_engine_error=True), services)
    assert ack is not None
    return ack


def build_start_failure(services: Services, job: Job, error: BaseException, *, now: datetime) -> Ack:
    """Return the ack for a claimed job that could not be prepared to run, which fails or freezes it."""
    entry = named_entry(f"the job could not be started: {type(error).__name__}", attempt=job.attempt, at=now)
    definition = None
    with suppress(Exception):  # This may be what failed.
        definition = services.registry.find(job.kind)
    ending = Ending(failure={**entry, **build_error_entry(error, job, now=now)})
    ack = conclude(Claim(job, definition, Lease.from_job(job)), ending, services)
    assert ack is not None
    return ack


def rescue_expired_lease(services: Services, job_id: int, kind: str, *, now: datetime) -> Ack | None:
    """Return what to store instead of failing a job whose lease has expired, if anything. This may block."""
    definition = services.registry.find(kind)
    if not may_apply(kind, definition, may_freeze=True):
        return None
    job = services.storage.get_job(job_id)
    outcome = reclaim_outcome(attempt=job.attempt, max_attempts=job.max_attempts, now=now, ready_at=now)
    if not (job.state == "running" and is_lease_expired(job.lease_until, now) and type(outcome) is Failed):
        return None
    lease = Lease(job.id, job.attempt, job.leased_by or "", job.workflow_id, job.parent_id)
    ack = conclude(Claim(job, definition, lease), Ending(failure=outcome.error), services)
    return None if ack is None or type(ack.outcome) is Failed else ack


def build_fallback_ack(services: Services, ack: Ack, error: Exception) -> Ack:
    """Return an ack that fails or freezes a job whose outcome the storage rejected, such as an oversized result.

    If the outcome was already a failure, omit its ``on_failure`` job, which may have caused the rejection.
    An error that must not fail the job snoozes it.
    """
    if type(ack.outcome) is Frozen or (type(ack.outcome) is Retried and ack.outcome.adds_attempt):
        cause = (
            "mismatch" if DIFFERENCE in ack.outcome.error and ACCIDENT not in ack.outcome.error else "error"
        )
        worker_log.error("Could not store the %s of job %s; snoozing it: %s", cause, ack.lease.job_id, error)
        return replace(ack, outcome=Snoozed(until=services.clock.now() + MISMATCH_DELAY))
    reason = named_entry(
        "the end of the job could not be stored",
        attempt=ack.lease.attempt,
        at=services.clock.now(),
        detail=f"{type(ack.outcome).__name__}: {type(error).__name__}: {error}",
    )
    if type(ack.outcome) is Failed:
        decision = {DECISION: True} if DECISION in ack.outcome.error else {}
        return replace(ack, outcome=Failed(error=reason | decision), enqueue=())
    job = find_job(services, ack.lease.job_id)
    claim = job and Claim(job, services.registry.find(job.kind), ack.lease)
    fallback = claim and conclude(claim, Ending(failure=reason), services)
    return fallback or replace(ack, outcome=Failed(error=reason), enqueue=())
