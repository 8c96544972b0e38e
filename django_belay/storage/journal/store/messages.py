"""Queue messages for jobs. A message and its wake-up signal are written together, so none is ever lost."""

from datetime import datetime

from django_belay.contract.job import JSON, Job, Lease, NewJob, Signal
from django_belay.records.messages import Inbox, message_record
from django_belay.records.reserved import INBOX_SCOPE, MESSAGE_SIGNAL, RECEIPT_SCOPE
from django_belay.storage.base import Inserted, NewStep

from .inboxes import find_last_job, list_records
from .insert import Inserter
from .operations import atomic, locked
from .signals import SignalOperations, is_running
from .steps import add_steps
from .transaction import Transaction
from .transitions import delete_signal, deliver, signal_key, write_signal


class MessageOperations(SignalOperations):
    @atomic("put_message")
    def put_message(
        self,
        txn: Transaction,
        inbox: Inbox,
        message_id: str,
        payload: JSON,
        *,
        is_keyed: bool = False,
        start: NewJob | None = None,
        wake: bool = True,
        now: datetime,
    ) -> list[Inserted] | None:
        if is_keyed:
            if self.find_signal([RECEIPT_SCOPE], inbox.prefix + message_id) is not None:
                return None
            write_signal(txn, RECEIPT_SCOPE, inbox.prefix + message_id, {})
        inserted = Inserter(txn).insert([start] if start else [])
        self.capacity.check_inserts(txn)
        record = message_record(
            inbox, message_id, payload, start if start and inserted[0].duplicate else None
        )
        first = signal_key(INBOX_SCOPE, inbox.prefix)
        newest = txn.memory.state.projection.query("last_signal", first, f"{first}z")
        number = int(newest[0][0].split(":")[1]) + 1 if newest else 1
        write_signal(txn, INBOX_SCOPE, f"{inbox.prefix}{number:019}:{message_id}", record)
        deliver(txn, inbox.scope, MESSAGE_SIGNAL, None)
        return inserted

    @atomic("clear_signal")
    def find_message(self, txn: Transaction, inbox: Inbox) -> Signal | None:
        for name, record in list_records(txn, INBOX_SCOPE, inbox.prefix):
            if inbox.may_receive(record):
                return self.find_signal([INBOX_SCOPE], name)
        delete_signal(txn, inbox.scope, MESSAGE_SIGNAL)
        return None

    @locked
    def has_message(self, txn: Transaction, inbox: Inbox, message_id: str) -> bool:
        first = signal_key(INBOX_SCOPE, inbox.prefix)
        return any(
            key.endswith(f":{message_id}") for key in txn.memory.state.signals.scan(first, f"{first}z")
        )

    @atomic("take_message")
    def take_message(
        self, txn: Transaction, lease: Lease, name: str, step: NewStep, *, now: datetime
    ) -> bool:
        if is_taken := self._may_record(txn, lease, step) and delete_signal(txn, INBOX_SCOPE, name):
            add_steps(txn, lease.job_id, [step])
        return is_taken

    @atomic("put_message")
    def return_message(
        self, txn: Transaction, lease: Lease, name: str, record: JSON, step: NewStep, *, now: datetime
    ) -> None:
        if self._may_record(txn, lease, step):
            write_signal(txn, INBOX_SCOPE, name, record)
            add_steps(txn, lease.job_id, [step])

    def _may_record(self, txn: Transaction, lease: Lease, step: NewStep) -> bool:
        return is_running(txn, lease) and not self.find_step(lease.job_id, step.name)

    @locked
    def find_last_job(self, txn: Transaction, inbox: Inbox) -> Job | None:
        return find_last_job(txn, inbox)

    @atomic("resettle")
    def resettle_messages(self, txn: Transaction, *, address: str | None = None, now: datetime) -> int:
        addresses = set(txn.memory.sweep_index.starting.values()) if address is None else {address}
        started = 0
        for inbox in map(Inbox, sorted(addresses)):
            job = None if inbox.address in txn.indexes.open_keys else find_last_job(txn, inbox)
            if job is None or job.state != "succeeded":
                continue
            for name, record in list_records(txn, INBOX_SCOPE, inbox.prefix):
                if start := record.pop("start", None):
                    Inserter(txn).insert([NewJob(**start)])
                    write_signal(txn, INBOX_SCOPE, name, record)
                    started += 1
                    break
        return started
