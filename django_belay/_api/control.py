"""Read, control and signal jobs by ID. ``django_belay.client`` describes ``join``."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from operator import attrgetter
from typing import cast

from django.utils.functional import SimpleLazyObject

from django_belay import conf
from django_belay._api import parking, reach
from django_belay._api.boundary import find_running_job, writes
from django_belay._api.outcome_signals import has_outcome_receivers, send_cancellations
from django_belay._api.recipients import protect_signal
from django_belay.contract import validation
from django_belay.contract.actions import Action, Cancel, Erase, Reschedule, Retry, Unfreeze
from django_belay.contract.encryption import remember_keys
from django_belay.contract.job import JSON, Event, Job, Signal, Step
from django_belay.contract.names import STEER_SIGNAL, check_signal_key, is_reserved, job_scope
from django_belay.contract.validation import check_number
from django_belay.db import storage_for_client, testcase_commits
from django_belay.deferred import Deferred, DeferredOperation, JoiningDeferred, note_cancellation
from django_belay.exceptions import BelayError, ConfigurationError, InvalidInput
from django_belay.parsing import ParseError, parse_id
from django_belay.records.encrypted_data import decrypt_value, reveal_value
from django_belay.records.messages import read_inherited_value
from django_belay.records.reserved import (
    HIDDEN_SIGNALS,
    INBOX_SCOPE,
    RECEIPT_SCOPE,
    STATE_SIGNAL,
)
from django_belay.records.tenancy import add_tenant_scopes
from django_belay.registry import registry
from django_belay.storage.base import Controlled, continuations
from django_belay.utils.log import get_logger

logger = get_logger("django_belay.client")


def get_row(job_id: int | str) -> Job:
    """Return the row with an ID, even if it has continued, or raise ``JobNotFound``."""
    job_id = check_id(job_id)
    return reach.check(storage_for_client().storage.get_job(job_id), job_id)


def get_latest(job_id: int | str) -> Job:
    """Return the row of a job's latest continuation, if any, or else its own. Raise ``JobNotFound`` if it is gone."""
    job_id = check_id(job_id)
    return reach.check(continuations.get_latest(storage_for_client().storage, job_id), job_id)


def resolve_id(job_id: int | str) -> int:
    """Return the ID of a job's latest continuation, or ``job_id`` if there is none."""
    job_id = check_id(job_id)
    job = continuations.find_job(storage_for_client().storage, job_id)
    return job.id if job and reach.allows(job) else job_id


def get_published(job_id: int | str) -> JSON:
    """Return the latest value that a job or its continuations published, or ``None``."""
    storage = storage_for_client().storage
    if (job := continuations.find_job(storage, check_id(job_id))) is None or not reach.allows(job):
        return None
    signal = storage.find_signal([job_scope(job.id)], STATE_SIGNAL) or read_inherited_value(job)
    return None if signal is None else decrypt_value(signal.payload, conf.get().encryption_keys)


def get_steps(job_id: int | str) -> list[Step]:
    """Return one row's recorded steps in order, with encoded values. ``JobHandle.steps()`` decodes them."""
    job_id = check_id(job_id)
    return [] if reach.hides(job_id) else storage_for_client().storage.get_steps(job_id)


def get_events(job_id: int | str, *, after: int = 0, limit: int = 1000) -> list[Event]:
    """Return up to ``limit`` of one row's events with a sequence number greater than ``after``."""
    job_id = check_id(job_id)
    check_number("after", after, minimum=-(2**63), maximum=2**63 - 1)
    check_number("limit", limit, minimum=0, maximum=2**31 - 1)
    if reach.hides(job_id):
        return []
    events = storage_for_client().storage.list_events(job_id, after=after, limit=limit)
    keys = remember_keys(conf.get().encryption_keys)
    return [replace(event, payload=decrypt_value(event.payload, keys)) for event in events]


def apply(action: Action, job_id: int | str, *, join: bool = False) -> Controlled | Deferred[Controlled]:
    """Validate an action and apply it to a job, now or after the commit. Raise ``JobNotFound`` if it is gone."""
    action = action.clean()
    write = writes.Control(check_id(job_id), action)
    reach.require_job(write.target)
    if refusal := reach.find_refusal(action, write.target):
        raise InvalidInput(f"{refusal}.", path="tree")
    _erase_extension_copies(action, [write.target])
    if isinstance(action, Unfreeze):
        _warn_about_handler(write.target)
    result = submit(write, lambda results: follow_up(action, results)[0], join=join)
    # An enqueue that follows in the same transaction must not be a duplicate of this job.
    if isinstance(action, Cancel) and issubclass(type(result), Deferred):  # It may be a lazy object.
        note_cancellation(
            storage_for_client().session.connection, cast(Deferred[Controlled], result), write.target
        )
    return result


def _warn_about_handler(job_id: int) -> None:
    """Warn that unfreezing doesn't help a job that a handler's step has stopped, unless its code has changed."""
    from django_belay.records import unfreezing  # A project's start doesn't load it.

    client = storage_for_client()
    with suppress(BelayError):  # Do not wait for the journal to have an owner.
        job = continuations.get_latest(
            client.outbox.running_owner if client.outbox else client.storage, job_id
        )
        if unfreezing.is_frozen_by_handler(job):
            logger.warning(
                "Job %s, or one of its child jobs, called step %r while handling its error. Unless its code has "
                "changed, it will freeze again. %s instead.",
                job.id,
                unfreezing.get_handler_step(job.errors),
                "To run the failed work again, fork the job"
                if unfreezing.is_rerun_refused(job.errors)
                else "If that step undid nothing, retry the job by its ID",
            )


def run(action: Action, job_ids: Sequence[int]) -> list[Controlled]:
    """Apply a validated action immediately."""
    _erase_extension_copies(action, job_ids)
    return follow_up(action, writes.control(storage_for_client().storage, action, job_ids, _now()))


def _erase_extension_copies(action: Action, job_ids: Sequence[int]) -> None:
    """Erase an extension's copies of some jobs first, because only the jobs' inputs lead to them."""
    if isinstance(action, Erase) and registry.extensions:
        links = continuations.read_last_links(storage_for_client().storage, job_ids)
        jobs = [job for job in links.values() if job.state in Erase.states]
        for extension in registry.extensions:
            after_commit(partial(extension.on_erase, jobs), description="erasing the copies of errors")


def follow_up(action: Action, results: list[Controlled]) -> list[Controlled]:
    """Do the part of an action that needs Django. Outcome signals are sent once a cancellation has committed."""
    if isinstance(action, Erase):
        from django_belay._api.erasure import erase_traces  # A process that only enqueues doesn't need it.

        erase_traces([result.job_id for result in results if result.done])
    ids = [result.job_id for result in results if result.done and result.state == "cancelled"]
    if isinstance(action, Cancel) and ids and has_outcome_receivers():
        try:
            after_commit(lambda: send_cancellations(ids), description="sending job_finished")
        except BelayError:
            logger.exception("Could not send job_finished for cancelled jobs (%d affected).", len(ids))
    return parking.complete(action, results)  # Last, because workers report the jobs that this cancels.


def signal(
    target: int | str, name: str, payload: JSON = None, *, join: bool = False
) -> list[int] | Deferred[list[int]]:
    """Send a signal, wake the jobs that are waiting for it, and return their IDs.

    Inside ``atomic()``, the signal is part of the transaction. The jobs are woken after the commit, and a
    ``Deferred`` is returned.

    Args:
        target: A job ID, which leads to the job's latest continuation, or a scope, which is
            ``wf:<workflow id>`` or a string of your choice. A string is always a scope, even ``"123"``.
            With django-tenants, a tenant's signal to a scope of your choice reaches only its own jobs.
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


def steer(job_id: int | str, payload: JSON, *, join: bool = False) -> list[int] | Deferred[list[int]]:
    """Send a payload that the job can read with ``ctx.steering()``. Otherwise the same as ``signal()``."""
    return _deliver(check_id(job_id), STEER_SIGNAL, payload, join=join)


def clear_signal(target: int | str, name: str) -> bool | Deferred[bool]:
    """Delete a signal from a job or scope, and return whether it existed.

    Use the name ``$steer`` to withdraw a ``steer()`` payload. Inside ``atomic()``, PostgreSQL deletes the
    signal in the transaction. The journal backend deletes it after the commit and returns a ``Deferred``.
    """
    scope, name = reach.find_scope(_resolve_scope(target)), _check_key("name", name)
    if scope is None:
        return False
    return submit(writes.ClearSignal(scope if isinstance(target, str) else target, name), bool)


def signals(target: int | str) -> list[Signal]:
    """Return the signals that were sent to a job ID or scope, ordered by name."""
    scope = _resolve_scope(target if isinstance(target, str) else resolve_id(target))
    if (own := reach.find_scope(scope)) is None:
        return []
    storage = storage_for_client().storage
    stored = storage.list_signals(scope)
    if own != scope:  # As in a wait, the later of the tenant's signal and the public one counts.
        both = sorted(stored + storage.list_signals(own), key=attrgetter("name", "inserted_at"))
        stored = list({one.name: replace(one, scope=scope) for one in both}.values())
    keys = remember_keys(conf.get().encryption_keys)
    visible = (signal for signal in stored if signal.name not in HIDDEN_SIGNALS)
    return [replace(signal, payload=reveal_value(signal.payload, keys)) for signal in visible]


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
    payload = check_payload(payload)
    write = writes.PutSignal(target, name, payload)
    job = find_running_job()
    if job is None or not job.accepts_calls or job.is_handling_interrupt():
        return _write_signal(write, join=join)
    return job.send_once(
        "signal",
        f"a call of signal() for {name!r}",
        [[one, name, payload] for one in add_tenant_scopes([scope], reach.get_tenant())],
        lambda _key: _write_signal(write, join=join),
        lambda _key: [] if join else after_commit(list[int], description=f"skipping signal {name!r}"),
    )


def _write_signal(write: writes.PutSignal, *, join: bool) -> list[int] | Deferred[list[int]]:
    client, scope = storage_for_client(), reach.require_scope(_resolve_scope(write.target))
    if isinstance(write.target, str):
        write = replace(write, target=scope)
    else:
        write = replace(write, payload=protect_signal(write.target, write.name, write.payload))
    if join or not can_join():
        woken = submit(write, list, join=join)
        # A stored signal has woken no job yet.
        return [] if type(woken) is cast(type, SimpleLazyObject) else woken
    scope, _ = write.store(client.storage, client.storage.write_signal, _now())
    return after_commit(
        lambda: storage_for_client().storage.wake_awaiting(scope, write.name, now=_now()),
        description=f"waking the jobs that wait for signal {write.name!r}",
    )


def can_join() -> bool:
    """Return whether the caller has a transaction open on the database that stores the jobs."""
    client = storage_for_client()
    return client.storage.capabilities.transactional_enqueue and client.session.is_in_callers_transaction()


def check_payload(payload: JSON) -> JSON:
    return validation.check_payload(payload, conf.get())


def submit[R, T](
    write: writes.BaseWrite[R], then: Callable[[R], T], *, join: bool = False
) -> T | Deferred[T]:
    """Make a write, and return what ``then`` returns for its result.

    Inside ``atomic()``, a write that does not join the transaction returns a ``Deferred``. Outside it, a write
    that is left in the journal's outbox returns a lazy object, which waits for the result when it is used.
    """
    client = storage_for_client()
    in_transaction = client.session.is_in_callers_transaction()

    def work() -> T:
        return then(write.run(storage_for_client().storage, _now()))

    if (join or write.joins) and can_join():
        return work()
    if join and in_transaction:
        raise ConfigurationError(
            f"Cannot use join=True when {write} because the journal backend cannot join a database "
            "transaction. Omit join to run the operation after the commit."
        )
    if not (client.outbox and (posted := client.outbox.post(write, then, now=_now()))):
        return after_commit(
            work, description=str(write), run_first=write.joins, starts_work=_starts_work(write)
        )
    if in_transaction:
        return posted
    return posted.get() if posted.is_done else cast(T, SimpleLazyObject(posted.get))


def _starts_work[R](write: writes.BaseWrite[R]) -> bool:
    """Return whether a write makes a job run, which may need the work of earlier ``on_commit()`` callbacks."""
    if not isinstance(write, writes.Control):
        return isinstance(write, writes.RetryWorkflow)
    if isinstance(write.action, Reschedule):
        return write.action.ready_at <= _now()
    return isinstance(write.action, Retry | Unfreeze)


def after_commit[T](
    work: Callable[[], T], *, description: str, run_first: bool = False, starts_work: bool = False
) -> T | Deferred[T]:
    """Run ``work`` now, or after the commit if the caller has an open transaction.

    ``run_first`` defers it with a ``JoiningDeferred``. ``starts_work`` skips it if an earlier callback raises.
    """
    session = storage_for_client().session
    if not session.is_in_callers_transaction():
        return work()
    deferred = JoiningDeferred if run_first else DeferredOperation
    testcase_commits.watch(session.connection)
    return deferred.until_commit(work, using=session.alias, description=description, starts_work=starts_work)


def check_id(job_id: int | str) -> int:
    """Return a job ID, given as an integer or as text. Raise ``InvalidInput`` unless it is a positive ``bigint``."""
    number = job_id
    if isinstance(job_id, str):
        with suppress(ParseError):
            number = parse_id(job_id)
    if type(number) is not int or not 0 < number < 2**63:
        raise InvalidInput(f"must be an integer from 1 to 2**63 - 1, got {job_id!r:.60}.", path="job id")
    return number


def _now() -> datetime:
    return conf.clock().now()
