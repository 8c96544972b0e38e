"""Send messages to jobs and wait for their replies."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias, cast

from django_belay import conf
from django_belay._api import control, results
from django_belay._api.enqueue import send_job_enqueued
from django_belay.contract.error_entry import job_error
from django_belay.contract.job import JSON, Job, NewJob, Signal
from django_belay.contract.json_value import check_json
from django_belay.contract.state import is_terminal
from django_belay.contract.validation import check_text
from django_belay.db import after_insert_hooks, storage_for_client
from django_belay.db.pooling import releasing_connections
from django_belay.deferred import Deferred
from django_belay.engine.durable.attempt import current_attempt
from django_belay.engine.durable.concurrency.pools import join_submitter
from django_belay.engine.durable.history.fingerprints import fingerprint
from django_belay.engine.durable.waits.messages import send_once
from django_belay.exceptions import ConfigurationError, NoRecipient
from django_belay.records.messages import Inbox, digest
from django_belay.records.reserved import MESSAGE_SIGNAL, RECEIPT_SCOPE

#: A job to start if necessary, or a function that returns an address. A deferred enqueue can change a job's ID.
Recipient: TypeAlias = NewJob | Callable[[], int | str]


@dataclass(frozen=True, slots=True)
class _Sent:
    inbox: Inbox
    message_id: str
    is_duplicate: bool


class Receipt:
    """The result of sending a message."""

    def __init__(self, get_sent: Callable[[], _Sent]) -> None:
        self._get_sent = get_sent

    @property
    def duplicate(self) -> bool:
        """Whether the message was dropped because its idempotency key had been used.

        Raises:
            StillDeferred: On the journal backend, the sending transaction has not committed.
        """
        storage_for_client()  # In a TestCase, this runs the deferred writes.
        return self._get_sent().is_duplicate

    def reply(self, timeout: float | None = None) -> JSON:
        """Wait until the job calls ``ctx.reply()`` for the message, and return the value.

        Args:
            timeout: The maximum number of seconds to wait, or ``None`` to wait indefinitely.

        Raises:
            JobError: The job failed, was cancelled, or did not reply in time.
            NoRecipient: The job succeeded without replying.
            ConfigurationError: A transaction is open.
        """
        return cast(Signal, results.poll_until("reply", self._poll, timeout)).payload["reply"]

    async def areply(self, timeout: float | None = None) -> JSON:
        """Async variant of ``reply()``. It does not occupy a thread while waiting."""
        return cast(Signal, await results.apoll_until("reply", self._poll, timeout)).payload["reply"]

    @releasing_connections()
    def _poll(self, _previous: Job | None) -> Signal | Job:
        """Return the reply, or else the unfinished job that may still send it."""
        client = storage_for_client()
        if client.session.is_in_callers_transaction():
            raise ConfigurationError(
                "Cannot wait for a reply inside a transaction, because the job cannot see an uncommitted "
                "message. Wait after the atomic() block."
            )
        sent = self._get_sent()
        if reply := _find_reply(sent):
            return reply
        job = _find_recipient(sent.inbox)
        if sent.inbox.first_id is None and job is not None and job.state == "succeeded":
            client.storage.resettle_messages(address=sent.inbox.address, now=conf.clock().now())
            job = _find_recipient(sent.inbox)
        if job is not None and not is_terminal(job.state):
            return job
        if reply := _find_reply(sent):  # The job may have replied just before it finished.
            return reply
        if job is None or job.state == "succeeded":
            raise NoRecipient("The job finished without replying to the message.")
        raise job_error(
            job.id, job.kind, job.state, job.errors, attempt=job.attempt, max_attempts=job.max_attempts
        )


def _find_reply(sent: _Sent) -> Signal | None:
    receipt = storage_for_client().storage.find_signal([RECEIPT_SCOPE], sent.inbox.prefix + sent.message_id)
    return receipt if receipt is not None and "reply" in receipt.payload else None


def _find_recipient(inbox: Inbox) -> Job | None:
    return (
        storage_for_client().storage.find_last_job(inbox) if inbox.job_id is None else find_job(inbox.job_id)
    )


def find_job(address: int | str) -> Job | None:
    """Return the latest job that has a unique key, or that is or continues the job with an ID."""
    storage = storage_for_client().storage
    if isinstance(address, str):
        return storage.find_last_job(Inbox(address)) or storage.find_by_unique_key(address)
    return control.find_latest(address) or storage.find_last_job(Inbox.of_id(address))


def check_address(address: int | str) -> None:
    if isinstance(address, str):
        check_json(address, path="unique key")
    else:
        control.check_id(address)


def send(to: int | str, payload: JSON = None, *, key: str | None = None) -> Receipt:
    """Queue a message for an unfinished job, which reads it with ``ctx.receive()``.

    Inside ``atomic()``, the message is sent only if the transaction commits.

    Args:
        to: The job's ID or unique key.
        payload: A JSON value.
        key: An idempotency key. The message is dropped if the address has had one with this key.

    Raises:
        NoRecipient: The job has finished, or there is no such job.
        PayloadTooLarge: The payload exceeds ``MAX_SIGNAL_BYTES``.
    """
    check_address(to)
    return send_message(lambda: to, payload, key)


def send_message(to: Recipient, payload: JSON, key: str | None) -> Receipt:
    """Send a message. In a job, derive an idempotency key from the call unless there is one."""
    control.check_payload(payload)
    if key is not None:
        check_text("key", key)
    attempt = current_attempt.get() or join_submitter()
    if attempt is None or not attempt.accepts_calls:
        return _send(to, payload, key)
    job, address = attempt.job, to.unique_key if isinstance(to, NewJob) else to()

    def get_key(call: str) -> str:
        return f"{job.id}:{job.inserted_at.timestamp()}:{call}" if key is None else key

    return send_once(
        attempt,
        "a call of send()",
        f"send-{fingerprint([address, payload, key])[:12]}",
        lambda call: _send(to, payload, get_key(call)),
        lambda call: Receipt(lambda: _Sent(_resolve(to)[0], digest(get_key(call)), is_duplicate=True)),
    )


def _send(to: Recipient, payload: JSON, key: str | None) -> Receipt:
    work = partial(_put, to, payload, key)
    if storage_for_client().storage.capabilities.transactional_enqueue:
        sent: _Sent | Deferred[_Sent] = work()
    else:
        sent = control.after_commit(work, description="sending a message", run_first=True)
    return Receipt(lambda: sent.get() if isinstance(sent, Deferred) else sent)


def _resolve(to: Recipient) -> tuple[Inbox, Job | None]:
    if isinstance(to, NewJob):
        return Inbox(str(to.unique_key)), None
    if (job := find_job(to())) is None:
        raise NoRecipient(f"No job has the ID or unique key {to()!r:.120}.")
    return Inbox.of(job), job


def _put(to: Recipient, payload: JSON, key: str | None) -> _Sent:
    client, now = storage_for_client(), conf.clock().now()
    storage, message_id = client.storage, secrets.token_hex(16) if key is None else digest(key)
    inbox, job = _resolve(to)
    if job is not None and is_terminal(job.state):
        if storage.find_signal([RECEIPT_SCOPE], inbox.prefix + message_id) is None:
            raise NoRecipient(f"Job {job.id} cannot receive a message because it has finished.")
        return _Sent(inbox, message_id, is_duplicate=True)
    start = to if isinstance(to, NewJob) else None
    wake = not (storage.capabilities.transactional_enqueue and client.session.is_in_callers_transaction())
    inserted = storage.put_message(
        inbox, message_id, payload, is_keyed=key is not None, start=start, wake=wake, now=now
    )
    if not wake:
        control.after_commit(
            lambda: storage.put_signal(inbox.scope, MESSAGE_SIGNAL, None, now=conf.clock().now()),
            description="waking the recipient of a message",
        )
    if start and inserted:
        send_job_enqueued([start], inserted)
    for hook in after_insert_hooks:
        hook()
    return _Sent(inbox, message_id, is_duplicate=inserted is None)
