"""Receive and reply to messages in a running job, and keep its replays from sending them again."""

from asyncio import CancelledError
from collections.abc import Callable
from datetime import datetime
from functools import partial
from threading import Event

from django_belay._compat.cpython import is_logging
from django_belay.contract import envelope
from django_belay.contract.job import JSON, Signal
from django_belay.contract.key_order import in_jsonb_order
from django_belay.contract.outcome import iso
from django_belay.contract.validation import check_payload
from django_belay.engine.contexts.message import Message
from django_belay.engine.durable.calls.refusals import check_refused
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.engine.durable.waits.payloads import protect, unprotect
from django_belay.engine.durable.waits.signal_waits import SignalWait, WaitOutcome
from django_belay.engine.durable.waits.waiting import wait_for_async
from django_belay.exceptions import NoRecipient, SignalTimeout, Snooze
from django_belay.parsing.durations import Duration
from django_belay.records.messages import Inbox
from django_belay.records.reserved import MESSAGE_SIGNAL, RECEIPT_SCOPE, RETURNED
from django_belay.storage.base import NewStep


class MessageWait(SignalWait):
    """One ``ctx.receive()`` call. It is recorded as a signal wait whose payload is the message."""

    is_exclusive = is_internal = True

    def __init__(self, job_run: DurableRun, timeout: Duration | None, cancelled: Event | None = None) -> None:
        self._inbox, self._cancelled = Inbox.of(job_run.run.job), cancelled
        self._message: Signal | None = None
        self._taken: Signal | None = None
        super().__init__(job_run, MESSAGE_SIGNAL, timeout, self._inbox.scope)
        while self._steps.find(RETURNED + self.name):  # An earlier run gave this record's message back.
            self._steps.find(self.name)
            self.name += ":1"

    def find(self) -> WaitOutcome | None:
        services = self._job_run.services
        message = self._message = self._steps.retry(lambda: services.storage.find_message(self._inbox))
        return None if message is None else WaitOutcome(inserted_at=message.inserted_at)

    def _describe(self) -> dict[str, JSON]:
        return self._add_replies(super()._describe())

    def _add_replies(self, value: dict[str, JSON]) -> dict[str, JSON]:
        """Add the replies that have no record yet, so that later runs skip them."""
        effects = self._job_run.effects
        effects.read_records()
        replies = [call for call, is_recorded in list(effects.replies.items()) if not is_recorded]
        return {**value, "replies": replies} if replies else value

    def record(self) -> None:
        message = self._message
        if message is None:
            return super().record()
        services, lease = self._job_run.services, self._job_run.run.lease
        content = in_jsonb_order(unprotect(self._job_run, message.payload["payload"]))
        payload = {"id": message.payload["id"], "payload": content}
        value = {"payload": payload, "inserted_at": iso(self.get_end_time()), "version": 2}
        step = self._steps.encrypt(NewStep(name=self.name, value=envelope.encode(self._add_replies(value))))

        def take(now: datetime) -> bytes | None:
            return step.value if services.storage.take_message(lease, message.name, step, now=now) else None

        with self._steps.write_lock:
            if self._cancelled and (self._cancelled.is_set() or self._job_run.has_returned):
                return None
            if self._steps.record_with(step.name, take) is None:
                self._steps.check_status()
                raise Snooze(services.clock.now())  # Another thread of the job took the message.
            self._taken = message
            return None

    def give_back(self) -> None:
        """Put the message that this run took, if any, back at the front of the queue."""
        job_run, step = self._job_run, NewStep(name=RETURNED + self.name, value=b"null")

        def put_back(record: JSON, now: datetime) -> bytes:
            name = f"{self._inbox.prefix}{0:019}:{record['id']}"
            job_run.services.storage.return_message(job_run.run.lease, name, record, step, now=now)
            return step.value

        with job_run.run.engine(), self._steps.write_lock:
            if self._taken is not None:
                self._steps.record_with(step.name, partial(put_back, self._taken.payload))

    def result(self) -> Message:
        try:
            return Message(**super().result())
        except SignalTimeout:
            raise SignalTimeout(f"Job {self._job_run.run.job.id} timed out waiting for a message.") from None


async def receive(job_run: DurableRun, timeout: Duration | None) -> Message:
    """Wait for a message. A timer can cancel the task while one is being taken, and that must not lose it."""
    waits: list[MessageWait] = []
    cancelled = Event()

    def create() -> MessageWait:
        waits.append(MessageWait(job_run, timeout, cancelled))
        job_run.calls.on_return.update(wait.give_back for wait in waits)
        return waits[0]

    try:
        message: Message = await wait_for_async(job_run, create)
        if job_run.has_returned:
            raise CancelledError
        return message
    except CancelledError:
        cancelled.set()
        if waits and not job_run.has_returned and job_run.calls.stop is None:
            async with job_run.coordinator.in_order():
                await job_run.coordinator.call(waits[0].give_back)
        raise
    finally:
        job_run.calls.on_return.difference_update(wait.give_back for wait in waits)


def reply(job_run: DurableRun, message: Message, value: JSON) -> None:
    """Store the reply to a message, unless an earlier run has."""
    if not isinstance(message, Message):
        raise TypeError(f"ctx.reply() expects a message from ctx.receive(), got {type(message).__name__}.")
    job, services, effects = job_run.job, job_run.services, job_run.effects
    receipt = {"job": job.id, "reply": protect(job_run, check_payload(value, services.options, "the reply"))}
    job_run.calls.check_stop()
    with job_run.run.engine():
        call, _ = effects.find(f"reply-{message.id}")
        if not (effects.replies.get(call) or job_run.steps.is_read_only):
            job_run.write(
                services.storage.write_signal, RECEIPT_SCOPE, Inbox.of(job).prefix + message.id, receipt
            )
            effects.replies[call] = False


def send_once[T](
    job_run: DurableRun,
    description: str,
    contents: list[str],
    send: Callable[[str], T],
    skip: Callable[[str], T],
) -> T:
    """Call ``send``, or ``skip`` if an earlier run has recorded this call. Both receive an idempotency key.

    The first of ``contents`` identifies the call. An earlier run may have recorded it under one of the others.
    """
    job_run.calls.check_suspended()
    check_refused(job_run.calls)
    job_run.calls.check_replaced()
    effects, watch = job_run.effects, job_run.services.hooks.watch_transactions
    [call, *_], found = effects.find_any(contents)
    key = effects.last_snooze + call
    remember = effects.begin(call, is_send=True)
    effects.has_keys = True
    if found and found[0]:
        raise NoRecipient(found[0])
    if found:
        return skip(key)
    transactions = watch() if watch else ()
    in_transaction = bool(transactions) or job_run.services.hooks.is_replay_in_block()
    if not is_logging():
        effects.check_new(description, in_transaction=in_transaction)
    if job_run.steps.is_read_only:
        return skip(key)
    try:
        value = send(key)
    except NoRecipient as error:
        remember([str(error)], error)
        raise
    if not transactions:
        remember([None])
    elif len(transactions) == 1:  # Otherwise, only the key keeps the message from being repeated.
        transactions[0].on_commit(partial(remember, [None]))
    return value
