"""Queue messages for jobs. Senders share no row or lock, so open transactions block nobody."""

from contextlib import suppress
from datetime import datetime
from functools import partial

from django_belay.contract.job import JSON, Job, Lease, NewJob, Signal
from django_belay.contract.state import is_terminal
from django_belay.exceptions import Contended
from django_belay.records.key_conflicts import check_holder
from django_belay.records.messages import Inbox, get_first_id, message_record
from django_belay.records.reserved import MESSAGE_SIGNAL
from django_belay.storage.base import Inserted, NewStep
from django_belay.storage.postgres.insert import insert_follow_ups
from django_belay.storage.postgres.lines import LineMixin, list_lines
from django_belay.storage.postgres.locks import lock
from django_belay.storage.postgres.rows import from_row, holder_params, json_text
from django_belay.storage.postgres.session import Transaction, atomically
from django_belay.storage.postgres.signals import SignalMixin, notify_woken, signal_params

# How long to wait for an open transaction that is inserting a job with the same unique key.
RESTART_WAIT_MS = 50


class MessageMixin(SignalMixin, LineMixin):
    def put_message(
        self,
        inbox: Inbox,
        message_id: str,
        payload: JSON,
        *,
        is_keyed: bool = False,
        start: NewJob | None = None,
        wake: bool = True,
        now: datetime,
    ) -> list[Inserted] | None:
        record = json_text(message_record(inbox, message_id, payload, start))
        params = {
            "prefix": inbox.prefix,
            "id": message_id,
            "record": record,
            "is_keyed": is_keyed,
            "now": now,
        }

        def put_and_start(job: NewJob, transaction: Transaction) -> list[Inserted] | None:
            rows = transaction.run("put_message", params)
            return [self._start(transaction, rows[0][0], job, now)] if rows else None

        # If the holder finishes without reading the message, resettle_messages() starts the next job.
        holder = start and self.find_last_job(inbox)
        if start and (holder is None or is_terminal(holder.state)):
            inserted = atomically(self.session, partial(put_and_start, start))
            self._advance_after_commit(list_lines([start]), now)
            if wake:
                self.put_signal(inbox.scope, MESSAGE_SIGNAL, None, now=now)
            return inserted
        if start and holder:
            check_holder(start, get_first_id(holder), holder.kind, now=now)
        if wake:
            params |= signal_params(inbox.scope, MESSAGE_SIGNAL, None, poke=self.poke, now=now)
            rows, _, woken = self.session.run_together(["put_message", "lock_scope", "put_signal"], params)
            notify_woken(self.session.run, woken, poke=self.poke, now=now)
        else:
            rows = self.session.run("put_message", params)
        if not rows:
            return None
        return [Inserted(job_id=get_first_id(holder), state=holder.state, duplicate=True)] if holder else []

    def find_message(self, inbox: Inbox) -> Signal | None:
        params = {"prefix": inbox.prefix, "scope": inbox.scope, "first_id": inbox.first_id}
        rows = self.session.run("find_message", params)
        return from_row(Signal, rows[0]) if rows else None

    def has_message(self, inbox: Inbox, message_id: str) -> bool:
        return bool(self.session.run("has_message", {"prefix": inbox.prefix, "message_id": message_id}))

    def take_message(self, lease: Lease, name: str, step: NewStep, *, now: datetime) -> bool:
        params = {**holder_params(lease), "name": name, "now": now}
        return bool(self.session.run("take_message", {**params, "step": step.name, "value": step.value}))

    def return_message(self, lease: Lease, name: str, record: JSON, step: NewStep, *, now: datetime) -> None:
        params = {**holder_params(lease), "step": step.name, "value": step.value}
        self.session.run("return_message", {**params, "name": name, "record": json_text(record), "now": now})

    def find_last_job(self, inbox: Inbox) -> Job | None:
        rows = self.session.run("find_last_job", {"address": inbox.address, "first_id": inbox.first_id})
        return from_row(Job, rows[0]) if rows else None

    def resettle_messages(self, *, address: str | None = None, now: datetime) -> int:
        def reconcile(inbox: Inbox, name: str, start: JSON, transaction: Transaction) -> None:
            lock(transaction, scopes=[inbox.scope], wait_ms=RESTART_WAIT_MS)
            if start is not None and transaction.run("lock_message", {"name": name}):
                self._start(transaction, name, NewJob(**start), now)

        stranded = {
            found: (name, start)
            for prefixes in (self.sweep.inboxes() if address is None else [[Inbox(address).prefix]])
            for found, name, start in self.session.run("find_stranded_messages", {"prefixes": list(prefixes)})
        }
        self.sweep.check_again("inboxes", (Inbox(found).prefix for found in stranded))
        for found, (name, start) in stranded.items():
            inbox = Inbox(found)
            with suppress(Contended):  # The next sweep tries again.
                atomically(self.session, partial(reconcile, inbox, name, start), retry_lock_timeout=False)
                self.put_signal(inbox.scope, MESSAGE_SIGNAL, None, now=now)
        return len(stranded)

    def _start(self, transaction: Transaction, name: str, job: NewJob, now: datetime) -> Inserted:
        [inserted] = insert_follow_ups(transaction, [job], poke=self.poke, now=now, blind=self.blind)
        if not inserted.duplicate:
            transaction.run("mark_message_started", {"name": name})
        return inserted
