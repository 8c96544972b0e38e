"""Read, control and signal jobs by ID. ``django_belay.client`` describes ``join``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import TypeVar

from django_belay import conf
from django_belay._api import legacy
from django_belay._api.run_signals import has_outcome_receivers, send_cancellations
from django_belay._api.timezones import to_aware
from django_belay.contract import payloads
from django_belay.contract.actions import Action, Cancel, Erase, Retry
from django_belay.contract.error_entry import storable_entry
from django_belay.contract.job import JSON, Event, Job, Signal, Step
from django_belay.contract.names import STEER_SIGNAL, check_signal_key, is_reserved, job_scope
from django_belay.contract.validation import check_number
from django_belay.db import storage_for_client
from django_belay.deferred import Deferred, JoiningDeferred
from django_belay.engine.durable.attempt import current_attempt
from django_belay.engine.durable.cleanup.interrupts import is_handling_interrupt
from django_belay.engine.durable.concurrency.pools import join_submitter
from django_belay.engine.durable.history.fingerprints import fingerprint
from django_belay.engine.durable.waits.messages import send_once
from django_belay.exceptions import BelayError, ConfigurationError, InvalidInput, JobNotFound
from django_belay.records.messages import Inbox, has_continued, read_inherited_value
from django_belay.records.reserved import (
    CANCEL_SIGNAL,
    HIDDEN_SIGNALS,
    INBOX_SCOPE,
    RECEIPT_SCOPE,
    STATE_SIGNAL,
)
from django_belay.records.shared_budget import shares_budget
from django_belay.storage.base import Controlled, Storage
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")

T = TypeVar("T")


def get_row(job_id: int) -> Job:
    """Return a job's current row, or raise ``JobNotFound``."""
    return storage_for_client().storage.get_job(check_id(job_id))


def follow(job: Job) -> Job:
    """Return a job's latest continuation, or the job itself if it has not continued."""
    if not has_continued(job):
        return job
    latest = storage_for_client().storage.find_last_job(Inbox.of(job))
    if latest is None or has_continued(latest):  # The last job was pruned or erased.
        raise JobNotFound(job.id)
    return latest


def find_latest(job_id: int) -> Job | None:
    """Like ``follow()``, but take an ID, and return ``None`` if the job or its continuation is gone."""
    try:
        return follow(get_row(job_id))
    except JobNotFound:
        return None


def get_published(job_id: int) -> JSON:
    """Return the latest value that a job or its continuations published, or ``None``."""
    if (job := find_latest(job_id)) is None:
        return None
    storage = storage_for_client().storage
    signal = storage.find_signal([job_scope(job.id)], STATE_SIGNAL) or read_inherited_value(job)
    return None if signal is None else signal.payload


def get_steps(job_id: int) -> list[Step]:
    """Return a job's recorded steps in order, with encoded values. ``JobHandle.steps()`` decodes them."""
    return storage_for_client().storage.get_steps(check_id(job_id))


def get_events(job_id: int, *, after: int = 0, limit: int = 1000) -> list[Event]:
    """Return up to ``limit`` of a job's events with a sequence number greater than ``after``."""
    check_id(job_id)
    check_number("after", after, minimum=-(2**63), maximum=2**63 - 1)
    check_number("limit", limit, minimum=0, maximum=2**31 - 1)
    return storage_for_client().storage.list_events(job_id, after=after, limit=limit)


def apply(action: Action, job_id: int, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Validate an action and apply it to a job, now or after the commit. Raise ``JobNotFound`` if it is gone."""
    action = action.clean()
    check_id(job_id)

    def work() -> Controlled:
        result = run(action, [job_id])[0]
        if result.state is None:
            raise JobNotFound(job_id)
        while isinstance(action, Cancel) and result.state == "succeeded":
            if (latest := follow(get_row(result.job_id))).id == result.job_id:
                break
            result = run(action, [latest.id])[0]
        return result

    return after_commit(work, description=f"{action.verb} job {job_id}", join=join)


def run(action: Action, job_ids: Sequence[int]) -> list[Controlled]:
    """Apply a validated action immediately. Outcome signals are sent once a cancellation has committed."""
    storage, now = storage_for_client().storage, _now()
    if isinstance(action, Retry) and action.include_children:
        return [_reject_unshared(storage, pk) or storage.control(action, [pk], now=now)[0] for pk in job_ids]
    results = storage.control(action, job_ids, now=now)
    if isinstance(action, Erase):
        legacy.erase_reasons(result.job_id for result in results if result.done)
    if isinstance(action, Cancel) and action.reason != Cancel().clean().reason:
        reason = storable_entry({"reason": action.reason})
        for job_id in (result.job_id for result in results if result.requested):
            storage.write_signal(job_scope(job_id), CANCEL_SIGNAL, reason, now=now)
    ids = [result.job_id for result in results if result.done and result.state == "cancelled"]
    if isinstance(action, Cancel) and ids and has_outcome_receivers():
        try:
            after_commit(lambda: send_cancellations(ids), description="sending job_finished")
        except BelayError:
            logger.exception("Could not send job_finished for cancelled jobs (%d affected).", len(ids))
    return results


def _reject_unshared(storage: Storage, job_id: int) -> Controlled | None:
    """Return a result that rejects extending a job's budget to children that it does not track."""
    try:
        job = storage.get_job(job_id)
    except JobNotFound:
        return Controlled.missing(job_id)
    reason = "enqueued without include_children"
    return None if shares_budget(job) else Controlled(job_id=job_id, state=job.state, reason=reason)


def signal(
    target: int | str, name: str, payload: JSON = None, *, join: bool = False
) -> list[int] | Deferred[list[int]]:
    """Send a signal, wake the jobs that are waiting for it, and return their IDs.

    Inside ``atomic()``, the jobs are woken after the commit and a ``Deferred`` is returned. PostgreSQL
    stores the signal as part of the transaction, while the journal backend stores it after the commit.

    Args:
        target: A job ID, which leads to the job's latest continuation, or a scope, which is
            ``wf:<workflow id>`` or a string of your choice.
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

    def clear() -> bool:
        latest = None if isinstance(target, str) else find_latest(target)
        return storage_for_client().storage.clear_signal(job_scope(latest.id) if latest else scope, name)

    if storage_for_client().storage.capabilities.transactional_enqueue:
        return clear()
    return after_commit(clear, description=f"clearing signal {name!r}", run_first=True)


def signals(target: int | str) -> list[Signal]:
    """Return the signals that were sent to a job ID or scope, ordered by name."""
    stored = storage_for_client().storage.list_signals(_resolve_scope(target))
    return [signal for signal in stored if signal.name not in HIDDEN_SIGNALS]


def _resolve_scope(target: int | str) -> str:
    return _check_key("scope", target) if isinstance(target, str) else job_scope(check_id(target))


def _check_key(label: str, value: str) -> str:
    if not check_signal_key(label, value):
        raise InvalidInput("must not be empty.", path=label)
    return value


def _deliver(target: int | str, name: str, payload: JSON, *, join: bool) -> list[int] | Deferred[list[int]]:
    scope = _resolve_scope(target)
    if scope in (INBOX_SCOPE, RECEIPT_SCOPE):
        raise InvalidInput(f"{scope!r} is reserved for messages.", path="scope")
    _check_key("name", name)
    check_payload(payload)
    attempt = current_attempt.get() or join_submitter()
    if attempt is None or not attempt.accepts_calls or is_handling_interrupt():
        return _write_signal(target, name, payload, join=join)
    return send_once(
        attempt,
        f"a call of signal() for {name!r}",
        f"signal-{fingerprint([scope, name, payload])[:12]}",
        lambda _key: _write_signal(target, name, payload, join=join),
        lambda _key: [] if join else after_commit(list[int], description=f"skipping signal {name!r}"),
    )


def _write_signal(
    target: int | str, name: str, payload: JSON, *, join: bool
) -> list[int] | Deferred[list[int]]:
    def write(operation: Callable[..., T]) -> T:
        nonlocal target
        while True:
            try:
                to_job = not isinstance(target, str)
                return operation(_resolve_scope(target), name, payload, to_job=to_job, now=_now())
            except JobNotFound:  # The job may have continued.
                if isinstance(target, str) or (latest := follow(get_row(target))).id == target:
                    raise
                target = latest.id

    def put() -> list[int]:
        return write(storage_for_client().storage.put_signal)

    client = storage_for_client()
    if not client.storage.capabilities.transactional_enqueue:
        return after_commit(put, description=f"sending signal {name!r}", join=join, run_first=True)
    if join or not client.session.is_in_callers_transaction():
        return put()
    write(client.storage.write_signal)
    return Deferred.until_commit(
        lambda: storage_for_client().storage.wake_awaiting(_resolve_scope(target), name, now=_now()),
        using=client.session.alias,
        description=f"waking the jobs that wait for signal {name!r}",
    )


def check_payload(payload: JSON) -> None:
    payloads.check_payload(payload, conf.get())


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
