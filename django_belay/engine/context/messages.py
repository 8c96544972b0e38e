"""Receive and reply to messages in a running job, and keep its replays from sending them again."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from threading import Event
from typing import TypeVar

import orjson

from django_belay.contract import envelope
from django_belay.contract.job import JSON, Signal
from django_belay.contract.json_value import dump_jsonb
from django_belay.contract.messages import MESSAGE_SIGNAL, RECEIPT_SCOPE, Inbox
from django_belay.contract.outcome import iso
from django_belay.contract.step_history import EMITTED, Header, read_value
from django_belay.engine.context.attempt import Attempt
from django_belay.engine.context.signal_waits import SignalWait, WaitOutcome
from django_belay.exceptions import NoRecipient, PayloadTooLarge, SignalTimeout, Snooze
from django_belay.storage.base import NewStep

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Message:
    """A message that ``ctx.receive()`` returned.

    Attributes:
        id: Identifies the message to ``ctx.reply()``.
        payload: The JSON value that was sent.
    """

    id: str
    payload: JSON


class MessageWait(SignalWait):
    """One ``ctx.receive()`` call. It is recorded as a signal wait whose payload is the message."""

    is_exclusive = is_internal = True

    def __init__(
        self, attempt: Attempt, timeout: float | timedelta | None, cancelled: Event | None = None
    ) -> None:
        self._inbox, self._cancelled = Inbox.of(attempt.run.job), cancelled
        self._message: Signal | None = None
        self._taken: Signal | None = None
        super().__init__(attempt, MESSAGE_SIGNAL, timeout, self._inbox.scope)
        while self._steps.find(EMITTED + self.name):  # An earlier run gave this record's message back.
            self._steps.find(self.name)
            self.name += ":1"

    def find(self) -> WaitOutcome | None:
        services = self._attempt.services
        message = self._message = self._steps.retry(lambda: services.storage.find_message(self._inbox))
        return None if message is None else WaitOutcome(inserted_at=message.inserted_at)

    def record(self) -> None:
        if (message := self._message) is None:
            return super().record()
        services, lease = self._attempt.services, self._attempt.run.lease
        payload = {"id": message.payload["id"], "payload": message.payload["payload"]}
        value = {"payload": payload, "inserted_at": iso(self.get_end_time()), "version": 2}
        step = NewStep(name=self.name, value=envelope.encode(value))

        def take() -> bytes | None:
            with services.gate:
                if services.storage.take_message(lease, message.name, step, now=services.clock.now()):
                    return step.value
            recorded = services.storage.find_step(lease.job_id, step.name)  # The response may have been lost.
            return None if recorded is None else recorded.value

        with self._steps.write_lock:
            if self._cancelled and self._cancelled.is_set():
                return None
            if (stored := self._steps.retry(take)) is None:
                self._steps.check_status()
                raise Snooze(services.clock.now())  # Another thread of the job took the message.
            self._taken = message
            return self._steps.remember(step.name, stored)

    def give_back(self) -> None:
        """Put the message that this run took, if any, back at the front of the queue."""
        services, step = self._attempt.services, NewStep(name=EMITTED + self.name, value=b"null")

        def put(record: JSON) -> None:
            name = f"{self._inbox.prefix}{0:019}:{record['id']}"
            with services.gate:
                services.storage.return_message(
                    self._attempt.run.lease, name, record, step, now=services.clock.now()
                )

        with self._attempt.run.engine(), self._steps.write_lock:
            if self._taken is not None:
                self._steps.retry(partial(put, self._taken.payload))
                self._steps.remember(step.name, b"null")

    def result(self) -> Message:
        try:
            return Message(**super().result())
        except SignalTimeout:
            raise SignalTimeout(f"Job {self._attempt.run.job.id} timed out waiting for a message.") from None


async def receive(attempt: Attempt, timeout: float | timedelta | None) -> Message:
    """Wait for a message. A timer can cancel the task while one is being taken, and that must not lose it."""
    waits: list[MessageWait] = []
    cancelled = Event()

    def create() -> MessageWait:
        waits.append(MessageWait(attempt, timeout, cancelled))
        return waits[0]

    def give_back() -> None:
        cancelled.set()
        for wait in waits:
            wait.give_back()

    attempt.calls.on_return.append(give_back)
    try:
        message: Message = await attempt.wait_async(create)
        if attempt.has_returned:
            raise CancelledError
        return message
    except CancelledError:
        cancelled.set()
        if waits and not attempt.has_returned and attempt.calls.stop is None:
            async with attempt.coordinator.in_order():
                await attempt.coordinator.call(give_back)
        raise
    finally:
        attempt.calls.on_return.remove(give_back)


def reply(attempt: Attempt, message: Message, value: JSON) -> None:
    """Store the reply to a message, unless an earlier run has."""
    if not isinstance(message, Message):
        raise TypeError(f"ctx.reply() expects a message from ctx.receive(), got {type(message).__name__}.")
    job, services = attempt.job, attempt.services
    data, limit = dump_jsonb(value, path="reply"), services.options.max_signal_bytes
    if len(data) > limit:
        raise PayloadTooLarge("the reply", size=len(data), limit=limit, setting="MAX_SIGNAL_BYTES")
    name, receipt = Inbox.of(job).prefix + message.id, {"job": job.id, "reply": orjson.loads(data)}

    def write() -> None:
        with services.gate:
            services.storage.write_signal(RECEIPT_SCOPE, name, receipt, now=services.clock.now())

    def write_with_retries(_call: str) -> None:
        with attempt.run.engine():
            attempt.steps.retry(write)

    send_once(attempt, "reply", write_with_retries, lambda _call: None)


def send_once(attempt: Attempt, kind: str, send: Callable[[str], T], skip: Callable[[str], T]) -> T:
    """Call ``send``, or ``skip`` if an earlier run got past this point. Both receive the name of the call.

    A run that was interrupted just after sending calls ``send`` again, so it must be safe to repeat.
    """
    calls, steps = attempt.calls, attempt.steps
    calls.check_stop()
    with attempt.run.engine():
        call, header = calls.local_name(kind), Header(parents=calls.frame.parents)
        # The later records of other tasks do not show that this one got here.
        needs_record = bool(attempt.root.live_tasks) and not header.parents
        recorded = steps.find(EMITTED + call)
        is_sent = recorded or steps.is_read_only or (not needs_record and attempt.is_replaying())
    if recorded and (reason := read_value(recorded)):
        raise NoRecipient(reason)
    if is_sent:
        return skip(call)
    try:
        value = send(call)
    except NoRecipient as error:
        calls.defer_record(EMITTED + call, header, str(error), error)
        raise
    if needs_record:
        with attempt.run.engine():
            steps.record(EMITTED + call, None)
    return value
