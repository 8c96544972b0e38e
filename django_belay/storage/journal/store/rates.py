"""Take units of a rate limit for a running job. See ``records.step_limits``."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

from django_belay.contract.admission import Rate
from django_belay.records.reserved import BOOKING_SCOPE
from django_belay.records.slices import Slices
from django_belay.records.step_limits import JointRefusal, Refusal, StepLimit, read_refusal
from django_belay.storage.base import Demand
from django_belay.storage.base.marks import write

from . import transitions
from .claims import add_to_counter, build_rate_admission
from .memory import rate_key
from .operations import Operations, atomic, locked
from .timestamps import floor_ms, to_datetime
from .transaction import Transaction


class RateOperations(Operations):
    def take_queue_units(self, queue: str, rate: Rate, key: str, *, now: datetime) -> bool:
        return self.debit_if_room(queue, rate, key, strict=rate.strict, per_key=rate.per_key, now=now)

    @write(repeatable=True)
    @atomic("debit_rate")
    def debit_if_room(
        self,
        txn: Transaction,
        queue: str,
        rate: Rate,
        key: str,
        *,
        strict: bool,
        per_key: bool,
        now: datetime,
    ) -> bool:
        """The RPC form of :meth:`take_queue_units`. An encoded ``Rate`` has no flags."""
        rate = replace(rate, strict=strict, per_key=per_key)
        get_room = build_rate_admission(txn, Demand(queue=queue, take=1), rate)
        if not get_room(key):
            return False
        for bucket, window in Slices(rate, queue, now).list_counters(key):
            add_to_counter(txn, bucket, window, rate.estimate)
        return True

    @atomic("debit_rate")
    def take_step_unit(
        self, txn: Transaction, limit: StepLimit, ticket: int, *, lifetime_s: int, now: datetime
    ) -> Refusal | None:
        refusal = read_refusal(limit, txn.memory.read_counts, ticket, now)
        if not refusal.count_room(limit):
            put_ticket(txn, limit, ticket, lifetime_s)
            return refusal
        for bucket, current_slice in limit.list_slices(now):
            add_to_counter(txn, bucket, current_slice, 1)
        delete_ticket(txn, limit, ticket)
        return None

    @atomic("debit_rate")
    def lift_step_pauses(self, txn: Transaction, prefix: str, *, now: datetime) -> int:
        pauses = {
            key: row["bucket"]
            for key, row in txn.table("rate")
            if row["bucket"].startswith(prefix) and row["window_start"] > txn.now_ms
        }
        for key in pauses:
            txn.drop("rate", key)
        return len(set(pauses.values()))

    @write(repeatable=True)
    def take_step_units(
        self, limit: StepLimit, ticket: int, *, lifetime_s: int, now: datetime
    ) -> list[Refusal]:
        """The RPC form of :meth:`take_step_unit` for several quotas. An encoded ``Refusal`` describes only one."""
        refusal = self.take_step_unit(limit, ticket, lifetime_s=lifetime_s, now=now)
        return list(refusal.parts) if isinstance(refusal, JointRefusal) else [refusal] if refusal else []

    @locked
    def has_step_ticket(self, txn: Transaction, limit: StepLimit, ticket: int) -> bool:
        return txn.table_row("rate", rate_key(limit.ticket_bucket, ticket)) is not None

    @atomic("debit_rate")
    def drop_step_ticket(self, txn: Transaction, limit: StepLimit, ticket: int, *, now: datetime) -> None:
        delete_ticket(txn, limit, ticket)

    @write(repeatable=True)
    @atomic("debit_rate")
    def book_turn(
        self,
        txn: Transaction,
        limit: StepLimit,
        ticket: int,
        job_id: int,
        *,
        earliest: datetime,
        length: timedelta,
        now: datetime,
    ) -> datetime:
        """Exchange a ticket for a turn after all that are booked. This serves the workers of 1.2."""
        delete_ticket(txn, limit, ticket)
        name = f"{limit.identity}:{limit.quota}"
        start = to_datetime(floor_ms(earliest))
        last = txn.table_row("signals", transitions.signal_key(BOOKING_SCOPE, name))
        if last and last["payload"]["job"] in txn.indexes.open:
            start = max(start, to_datetime(int(last["payload"]["until"])))
        booking = {"job": job_id, "until": floor_ms(start + length)}
        transitions.write_signal(txn, BOOKING_SCOPE, name, booking)
        return start


def put_ticket(txn: Transaction, limit: StepLimit, ticket: int, lifetime_s: int) -> None:
    row = {"bucket": limit.ticket_bucket, "window_start": ticket, "count": lifetime_s}
    txn.put("rate", rate_key(limit.ticket_bucket, ticket), row)


def delete_ticket(txn: Transaction, limit: StepLimit, ticket: int) -> None:
    key = rate_key(limit.ticket_bucket, ticket)
    if txn.table_row("rate", key):
        txn.drop("rate", key)
