"""Read and control jobs by ID. ``django_belay.client`` exports these functions and describes ``join``."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TypeVar

from django_belay import conf
from django_belay._api.run_signals import has_outcome_receivers, send_cancellations
from django_belay._api.timezones import to_aware
from django_belay._options import MAX_INT4, check_name
from django_belay.contract.job import JSON, Event, Job, Signal, Step
from django_belay.contract.json_value import dump_jsonb
from django_belay.contract.money import Budget
from django_belay.contract.names import STEER_SIGNAL, check_signal_key, is_reserved, job_scope
from django_belay.contract.shared_budget import shares_budget
from django_belay.db import storage_for_client
from django_belay.deferred import Deferred, JoiningDeferred
from django_belay.exceptions import BelayError, ConfigurationError, InvalidInput, JobNotFound, PayloadTooLarge
from django_belay.storage.base import Controlled, Storage
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

T = TypeVar("T")

MAX_TEXT = 1_000


def get_row(job_id: int) -> Job:
    """Return a job's current row, or raise ``JobNotFound``."""
    return storage_for_client().storage.get_job(check_id(job_id))


def get_steps(job_id: int) -> list[Step]:
    """Return a job's recorded steps in order, with encoded values. ``JobHandle.steps()`` decodes them."""
    return storage_for_client().storage.get_steps(check_id(job_id))


def get_events(job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]:
    """Return up to ``limit`` of a job's events with a sequence number greater than ``after``."""
    check_id(job_id)
    check_number("after", after, minimum=-(2**63), maximum=2**63 - 1)
    check_number("limit", limit, minimum=0, maximum=2**31 - 1)
    return storage_for_client().storage.list_events(job_id, after=after, limit=limit)


def cancel(
    job_id: int, reason: str = "", *, tree: bool = False, join: bool = False
) -> Controlled | Deferred[Controlled]:
    """Cancel an unfinished job. A running job stops at its next step.

    Args:
        job_id: The job's ID.
        reason: Up to 1,000 characters to record in the job's ``errors``.
        tree: Whether to cancel the job's unfinished descendants too.
        join: Inside ``atomic()``, cancel as part of the transaction instead of after the commit.
    """
    check_text("reason", reason)

    def operation(storage: Storage, now: datetime) -> Controlled:
        results = storage.request_cancel(job_id, reason=reason or "cancelled", tree=tree, now=now)
        return report_cancelled(results)[0]

    return _control(job_id, "cancelling", join, operation)


def report_cancelled(results: list[Controlled]) -> list[Controlled]:
    """Send the outcome signals of a cancellation once it has committed, and return its results."""
    ids = [result.job_id for result in results if result.done and result.state == "cancelled"]
    if ids and has_outcome_receivers():
        try:
            after_commit(lambda: send_cancellations(ids), description="sending job_finished")
        except BelayError:
            logger.exception("Could not send job_finished for cancelled jobs (%d affected).", len(ids))
    return results


def retry(
    job_id: int, *, budget: Budget | None = None, join: bool = False
) -> Controlled | Deferred[Controlled]:
    """Retry a failed or cancelled job, allowing it at least one more attempt.

    The job is left unchanged if another job now has its unique key.

    Args:
        job_id: The job's ID.
        budget: New limits, which include what the job has already spent. An omitted limit is unchanged. If
            the job's budget includes its children, the descendants that it stopped are retried too.
        join: Inside ``atomic()``, retry as part of the transaction instead of after the commit.
    """
    if budget is None:
        return _control(job_id, "retrying", join, lambda storage, now: storage.retry(job_id, now=now))
    check_budget(budget)
    return _control(
        job_id, "retrying", join, lambda storage, now: retry_with_budget(storage, job_id, budget, now)
    )


def check_budget(budget: Budget) -> None:
    """Raise ``InvalidInput`` unless ``budget`` is a ``Budget`` with at least one limit."""
    if not isinstance(budget, Budget) or budget == Budget():
        raise InvalidInput(f"must be a Budget with usd or tokens, got {budget!r:.60}.", path="budget")


def retry_with_budget(storage: Storage, job_id: int, budget: Budget, now: datetime) -> Controlled:
    """Retry a job with new limits, unless that would extend its budget to children that it does not track."""
    try:
        if budget.include_children and not shares_budget(job := storage.get_job(job_id)):
            return Controlled(job_id=job_id, state=job.state, reason="enqueued without include_children")
    except JobNotFound:
        return Controlled.missing(job_id)
    return storage.retry_with_budget(job_id, usd_micros=budget.usd_micros, tokens=budget.tokens, now=now)


def reschedule(
    job_id: int, at: datetime | timedelta, *, join: bool = False
) -> Controlled | Deferred[Controlled]:
    """Change when a ready job runs, or when an awaiting job times out.

    ``at`` is an aware ``datetime`` or a ``timedelta`` from now. A time in the past means immediately.
    """
    ready_at = resolve_timestamp(at)
    return _control(
        job_id,
        "rescheduling",
        join,
        lambda storage, now: storage.reschedule(job_id, ready_at=ready_at, now=now),
    )


def move(
    job_id: int, *, queue: str | None = None, priority: int | None = None, join: bool = False
) -> Controlled | Deferred[Controlled]:
    """Change the queue, the priority or both of an unfinished job that is not running."""
    check_move(queue, priority)
    return _control(
        job_id,
        "moving",
        join,
        lambda storage, now: storage.move(job_id, queue=queue, priority=priority, now=now),
    )


def freeze(job_id: int, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Prevent a ready or awaiting job from running until ``unfreeze()``. It keeps its queue position."""
    return _control(job_id, "freezing", join, lambda storage, now: storage.freeze(job_id, now=now))


def unfreeze(job_id: int, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Allow a frozen job to run again. An awaiting job resumes its wait unless its signal has arrived."""
    return _control(job_id, "unfreezing", join, lambda storage, now: storage.unfreeze(job_id, now=now))


def erase_payload(job_id: int, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Erase a finished job's input, meta, result, step values, events, error messages and signals.

    Use this for data deletion requests. The job's structure, counters and timestamps are kept. Backups
    and server logs are not affected.
    """
    return _control(job_id, "erasing", join, lambda storage, now: storage.erase_payload(job_id, now=now))


def _control(
    job_id: int, verb: str, join: bool, operation: Callable[[Storage, datetime], Controlled]
) -> Controlled | Deferred[Controlled]:
    """Run ``operation`` now or after the commit, and raise ``JobNotFound`` if the job does not exist."""
    check_id(job_id)

    def work() -> Controlled:
        result = operation(storage_for_client().storage, _now())
        if result.state is None:
            raise JobNotFound(job_id)
        return result

    return after_commit(work, description=f"{verb} job {job_id}", join=join)


def signal(
    target: int | str, name: str, payload: JSON = None, *, join: bool = False
) -> list[int] | Deferred[list[int]]:
    """Send a signal, wake the jobs that are waiting for it, and return their IDs.

    Inside ``atomic()``, the jobs are woken after the commit and a ``Deferred`` is returned. PostgreSQL
    stores the signal as part of the transaction, while the journal backend stores it after the commit.

    Args:
        target: A job ID or a scope, which is ``wf:<workflow id>`` or a string of your choice.
        name: The signal's name. It cannot start with ``$``.
        payload: A JSON value for the waiting job. It replaces an earlier payload with the same name.
        join: Inside ``atomic()``, wake the jobs as part of the transaction.

    Raises:
        JobNotFound: ``target`` is the ID of a job that does not exist.
        PayloadTooLarge: The payload exceeds ``MAX_SIGNAL_BYTES``.
    """
    if isinstance(name, str) and is_reserved(name):
        raise InvalidInput("signal names that start with '$' are reserved.", path="name")
    return _deliver(target, name, payload, join=join)


def steer(job_id: int, payload: JSON, *, join: bool = False) -> list[int] | Deferred[list[int]]:
    """Send a payload that the job can read with ``ctx.steering()``. Otherwise the same as ``signal()``."""
    return _deliver(check_id(job_id), STEER_SIGNAL, payload, join=join)


def clear_signal(target: int | str, name: str) -> bool | Deferred[bool]:
    """Delete a signal from a job or scope, and return whether it existed.

    Use the name ``$steer`` to withdraw a ``steer()`` payload. Inside ``atomic()``, PostgreSQL deletes the
    signal in the transaction. The journal backend deletes it after the commit and returns a ``Deferred``.
    """
    scope = _resolve_scope(target)
    _check_key("name", name)
    if storage_for_client().storage.capabilities.transactional_enqueue:
        return storage_for_client().storage.clear_signal(scope, name)
    return after_commit(
        lambda: storage_for_client().storage.clear_signal(scope, name),
        description=f"clearing signal {name!r}",
        run_first=True,
    )


def signals(target: int | str) -> list[Signal]:
    """Return the signals that were sent to a job ID or scope, ordered by name."""
    return storage_for_client().storage.list_signals(_resolve_scope(target))


def _resolve_scope(target: int | str) -> str:
    return _check_key("scope", target) if isinstance(target, str) else job_scope(check_id(target))


def _check_key(label: str, value: str) -> str:
    if not check_signal_key(label, value):
        raise InvalidInput("must not be empty.", path=label)
    return value


def _deliver(target: int | str, name: str, payload: JSON, *, join: bool) -> list[int] | Deferred[list[int]]:
    scope = _resolve_scope(target)
    _check_key("name", name)
    check_payload(payload)
    to_job = not isinstance(target, str)

    def put() -> list[int]:
        return storage_for_client().storage.put_signal(scope, name, payload, to_job=to_job, now=_now())

    client = storage_for_client()
    if not client.storage.capabilities.transactional_enqueue:
        return after_commit(put, description=f"sending signal {name!r}", join=join, run_first=True)
    if join or not client.session.is_in_callers_transaction():
        return put()
    client.storage.write_signal(scope, name, payload, to_job=to_job, now=_now())
    return Deferred.until_commit(
        lambda: storage_for_client().storage.wake_awaiting(scope, name, now=_now()),
        using=client.session.alias,
        description=f"waking the jobs that wait for signal {name!r}",
    )


def check_payload(payload: JSON) -> None:
    config = conf.get()
    data = dump_jsonb(payload, path="payload", max_depth=config.max_depth)
    if len(data) > config.max_signal_bytes:
        raise PayloadTooLarge(
            "payload", size=len(data), limit=config.max_signal_bytes, setting='BELAY["MAX_SIGNAL_BYTES"]'
        )


def after_commit(
    work: Callable[[], T], *, description: str, join: bool = False, run_first: bool = False
) -> T | Deferred[T]:
    """Run ``work`` now, or defer it until commit if the caller has an open transaction.

    ``join`` runs it inside that transaction instead. ``run_first`` defers it with a ``JoiningDeferred``.
    """
    client = storage_for_client()
    if not client.session.is_in_callers_transaction():
        return work()
    if join and client.storage.capabilities.transactional_enqueue:
        return work()
    if join:
        raise ConfigurationError(
            f"Cannot use join=True when {description} because the journal backend cannot join a database "
            "transaction. Omit join to run the operation after the commit."
        )
    deferred = JoiningDeferred if run_first else Deferred
    return deferred.until_commit(work, using=client.session.alias, description=description)


def check_id(job_id: int) -> int:
    """Return ``job_id`` if it is a positive ``bigint``. Otherwise raise ``InvalidInput``."""
    if type(job_id) is not int or not 0 < job_id < 2**63:
        raise InvalidInput(f"must be an integer from 1 to 2**63 - 1, got {job_id!r:.60}.", path="job id")
    return job_id


def check_text(label: str, value: str) -> str:
    """Return ``value`` if it is a short string that PostgreSQL can store."""
    if not isinstance(value, str):
        raise InvalidInput(f"must be a string, got {type(value).__name__}.", path=label)
    if len(value) > MAX_TEXT:
        raise InvalidInput(f"must be at most {MAX_TEXT:,} characters, got {len(value):,}.", path=label)
    dump_jsonb(value, path=label)
    return value


def check_number(label: str, value: int, *, minimum: int, maximum: int) -> int:
    """Validate an integer's range. Leaving this to PostgreSQL would abort the caller's transaction."""
    if type(value) is not int or not minimum <= value <= maximum:
        raise InvalidInput(
            f"must be an integer from {minimum:,} to {maximum:,}, got {value!r:.60}.", path=label
        )
    return value


def _now() -> datetime:
    return conf.clock().now()


def resolve_timestamp(at: datetime | timedelta) -> datetime:
    """Convert a datetime, or a duration from now, to a UTC datetime."""
    try:
        value = conf.clock().now() + at if isinstance(at, timedelta) else at
        if isinstance(value, datetime) and (timestamp := to_aware(value)) is not None:
            return timestamp.astimezone(UTC)
    except OverflowError:
        pass
    raise InvalidInput(
        f"must be an aware datetime or a timedelta within the calendar's range, got {at!r:.60}.", path="at"
    )


def check_move(queue: str | None, priority: int | None) -> None:
    """Raise ``InvalidInput`` if the queue or priority is invalid, or if both are missing."""
    if queue is None and priority is None:
        raise InvalidInput("a queue or a priority is required.", path="move")
    if queue is not None:
        check_name("the name", queue, partial(InvalidInput, path="queue"))
    if priority is not None:
        check_number("priority", priority, minimum=-MAX_INT4 - 1, maximum=MAX_INT4)
