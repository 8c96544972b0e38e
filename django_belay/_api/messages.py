"""Send messages to jobs and wait for their replies."""

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeAlias, cast

from django_belay import conf
from django_belay._api import control, reach, results
from django_belay._api.addresses import KEY_READER, choose_address, qualify_address
from django_belay._api.boundary import find_running_job, writes
from django_belay._api.enqueue import add_callers_tags, send_job_enqueued
from django_belay._api.recipients import protect_message
from django_belay.contract.encryption import find_key, is_encrypted, keyed_digest
from django_belay.contract.job import JSON, Job, NewJob, Signal
from django_belay.contract.json_value import check_json
from django_belay.contract.lazy import resolve_lazy
from django_belay.contract.state import is_terminal
from django_belay.contract.validation import check_text
from django_belay.db import after_insert_hooks, storage_for_client
from django_belay.db.pooling import releasing_connections
from django_belay.engine.enqueueing.former_keys import keep_former_keys, list_versions
from django_belay.engine.enqueueing.refusals import check_new_keys
from django_belay.engine.run import active_run
from django_belay.exceptions import ConfigurationError, NoRecipient
from django_belay.parsing.durations import Duration
from django_belay.records.encrypted_data import decrypt_value
from django_belay.records.messages import Inbox, digest
from django_belay.records.reserved import MESSAGE_SIGNAL, RECEIPT_SCOPE
from django_belay.records.retention import add_enqueuer
from django_belay.storage.base.continuations import find_job

#: A job to start if necessary, or a function that returns an address. A deferred enqueue can change a job's ID.
Recipient: TypeAlias = NewJob | Callable[[], int | str]
#: How often a wait for a reply checks that the job can still send it.
CHECK_JOB_S = 0.1


class Receipt:
    """The result of sending a message."""

    def __init__(self, get_sent: Callable[[], writes.Sent]) -> None:
        self._get_sent = get_sent
        self._check_job_at = 0.0

    @property
    def duplicate(self) -> bool:
        """Whether the message was dropped because its idempotency key had been used.

        Raises:
            StillDeferred: On the journal backend, the sending transaction has not committed.
        """
        storage_for_client()  # In a TestCase, this runs the deferred writes.
        return self._get_sent().inserted is None

    def confirm(self, timeout: Duration | None = None) -> None:
        """Wait until the job has received the message.

        Args:
            timeout: The longest duration to wait, or ``None`` to wait indefinitely.

        Raises:
            JobError: The job failed, was cancelled, or did not receive the message in time.
            NoRecipient: The job succeeded without receiving it.
            ConfigurationError: A transaction is open.
        """
        results.poll_until("receive the message", self._poll_for_reading, timeout, is_notified=False)

    async def aconfirm(self, timeout: Duration | None = None) -> None:
        """Async variant of ``confirm()``. It does not occupy a thread while waiting."""
        await results.apoll_until("receive the message", self._poll_for_reading, timeout, is_notified=False)

    def reply(self, timeout: Duration | None = None) -> JSON:
        """Wait until the job calls ``ctx.reply()`` for the message, and return the value.

        Args:
            timeout: The longest duration to wait, or ``None`` to wait indefinitely.

        Raises:
            JobError: The job failed, was cancelled, or did not reply in time.
            NoRecipient: The job succeeded without replying.
            ConfigurationError: A transaction is open.
        """
        reply = results.poll_until("reply", self._poll_for_reply, timeout, is_notified=False)
        return cast(Signal, reply).payload["reply"]

    async def areply(self, timeout: Duration | None = None) -> JSON:
        """Async variant of ``reply()``. It does not occupy a thread while waiting."""
        reply = await results.apoll_until("reply", self._poll_for_reply, timeout, is_notified=False)
        return cast(Signal, reply).payload["reply"]

    def _poll_for_reading(self, previous: Job | None) -> object:
        return self._poll(_is_received, "receiving", previous)

    def _poll_for_reply(self, previous: Job | None) -> object:
        return self._poll(_find_reply, "replying to", previous)

    @releasing_connections()
    def _poll(self, find: Callable[[writes.Sent], object], action: str, previous: Job | None) -> object:
        """Return the result of ``find`` if it is true, or else the unfinished job that may still act."""
        client = storage_for_client()
        if client.session.is_in_callers_transaction():
            raise ConfigurationError(
                "Cannot wait for the job inside a transaction, because the job cannot see an uncommitted "
                "message. Wait after the atomic() block."
            )
        sent = self._get_sent()
        found = find(sent)
        if found:
            return found
        if previous is not None and time.monotonic() < self._check_job_at:
            return previous
        job, self._check_job_at = _find_recipient(sent.inbox), time.monotonic() + CHECK_JOB_S
        if sent.inbox.first_id is None and job is not None and job.state == "succeeded":
            client.storage.resettle_messages(address=sent.inbox.address, now=conf.clock().now())
            job = _find_recipient(sent.inbox)
        if job is not None and not is_terminal(job.state):
            return job
        found = find(sent)
        if found:  # It may have acted just before it finished.
            return found
        if job is None or job.state == "succeeded":
            raise NoRecipient(f"The job finished without {action} the message.")
        raise results.read_error(job)


def _is_received(sent: writes.Sent) -> bool:
    return not storage_for_client().storage.has_message(sent.inbox, sent.message_id)


def _find_reply(sent: writes.Sent) -> Signal | None:
    receipt = storage_for_client().storage.find_signal([RECEIPT_SCOPE], sent.inbox.prefix + sent.message_id)
    if receipt is None or "reply" not in receipt.payload:
        return None
    return replace(
        receipt, payload={"reply": decrypt_value(receipt.payload["reply"], conf.get().encryption_keys)}
    )


def _find_recipient(inbox: Inbox) -> Job | None:
    storage = storage_for_client().storage
    return storage.find_last_job(inbox) if inbox.job_id is None else find_job(storage, inbox.job_id)


def check_address(address: int | str) -> int | str:
    resolved: int | str = resolve_lazy(address)
    if isinstance(resolved, str):
        check_json(resolved, path="unique key")
    else:
        control.check_id(resolved)
    return resolved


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
    address = qualify_address(check_address(to))
    return send_message(lambda: address, payload, key)


def send_message(to: Recipient, payload: JSON, key: str | None) -> Receipt:
    """Send a message. In a job, derive an idempotency key from the call unless there is one."""
    payload = control.check_payload(payload)
    if key is not None:
        key = check_text("key", key)
    sender = find_running_job()
    if sender is None or not sender.accepts_calls:
        return _send(to, payload, key)
    job = sender.row
    to = add_enqueuer(to, job.id) if isinstance(to, NewJob) else to
    target = (to.unique_key or "") if isinstance(to, NewJob) else to()
    addresses = list(map(str, list_versions(target))) if isinstance(target, str) else [target]

    def get_key(call: str) -> str:
        if key is not None:
            return key
        derived = f"{job.id}:{job.inserted_at.timestamp()}:{call}"
        return _hide_key(job, to, derived) if is_encrypted(job.input) else derived

    return sender.send_once(
        "send",
        "a call of send()",
        [[address, payload, key] for address in addresses],
        lambda call: _send(to, payload, get_key(call)),
        lambda call: _skip(_build(to, payload, get_key(call))),
    )


def _hide_key(sender: Job, to: Recipient, key: str) -> str:
    """Return a message's key in a form that confirms no guess of its payload, unless 2.0 has sent it as it is."""
    run, storage = active_run(), storage_for_client().storage
    if not (run and run.is_first):
        with suppress(NoRecipient):
            inbox, _ = _build(to, None, key).find_inbox(storage, was_sent=True)
            if storage.find_signal([RECEIPT_SCOPE], inbox.prefix + digest(key)):
                return key
    return keyed_digest(key.encode(), [find_key(sender.input, conf.get().encryption_keys)])


def _build(to: Recipient, payload: JSON, key: str | None) -> writes.Send:
    if isinstance(to, NewJob):
        [to] = add_callers_tags(keep_former_keys([to], KEY_READER))
    target, start = (str(to.unique_key), to) if isinstance(to, NewJob) else (choose_address(to()), None)
    message_id = secrets.token_hex(16) if key is None else digest(key)
    return writes.Send(target, start, message_id, payload, is_keyed=key is not None)


def _skip(write: writes.Send) -> Receipt:
    storage = storage_for_client().storage
    return Receipt(lambda: writes.Sent(write.find_inbox(storage, was_sent=True)[0], write.message_id, None))


def _is_out_of_reach(address: int | str) -> bool:
    if isinstance(address, int):
        return reach.hides(address)
    holder = find_job(storage_for_client().storage, str(address)) if reach.get_tenant() else None
    return holder is not None and not reach.allows(holder)


def _send(to: Recipient, payload: JSON, key: str | None) -> Receipt:
    if isinstance(to, NewJob):
        check_new_keys([to], conf.get())
    client, write = storage_for_client(), _build(to, payload, key)
    if _is_out_of_reach(write.target):
        raise NoRecipient(f"No job has the ID or unique key {write.target!r:.120}.")
    write = replace(write, payload=protect_message(write.target, payload, write.start))

    def follow_up(sent: writes.Sent) -> writes.Sent:
        if write.start and sent.inserted:
            send_job_enqueued([write.start], sent.inserted)
        for hook in after_insert_hooks:
            hook()
        return sent

    if control.can_join():
        sent = write.run(client.storage, conf.clock().now(), wake=False)
        control.after_commit(
            lambda: client.storage.put_signal(sent.inbox.scope, MESSAGE_SIGNAL, None, now=conf.clock().now()),
            description="waking the recipient of a message",
        )
        follow_up(sent)
        return Receipt(lambda: sent)
    result: Any = control.submit(write, follow_up)
    if not client.session.is_in_callers_transaction():
        return Receipt(lambda: result)
    if callable(to):
        result.replace(lambda: control.submit(replace(write, target=choose_address(to())), follow_up))
    return Receipt(result.get)
