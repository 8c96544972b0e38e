"""Take units of a rate limit for a running job. See ``records.step_limits``."""

from __future__ import annotations

from datetime import datetime

from django_belay.contract.admission import Rate
from django_belay.records.slices import Slices
from django_belay.records.step_limits import Refusal, StepLimit, get_ticket_key, read_refusal, read_tickets

from .claims import add_to_counter, build_rate_usage
from .memory import rate_key
from .operations import Operations, atomic
from .transaction import Transaction


class RateOperations(Operations):
    @atomic("debit_rate")
    def take_queue_units(self, txn: Transaction, queue: str, rate: Rate, key: str, *, now: datetime) -> bool:
        if not rate.get_room(build_rate_usage(txn, queue, rate)(key)):
            return False
        for bucket, window in Slices(rate, queue, now).list_counters(key):
            add_to_counter(txn, bucket, window, rate.estimate)
        return True

    @atomic("debit_rate")
    def take_step_unit(
        self,
        txn: Transaction,
        limit: StepLimit,
        ticket: int,
        *,
        lifetime_s: int,
        replaces: int = 0,
        now: datetime,
    ) -> Refusal | None:
        refusal = read_refusal(limit, txn.memory.read_counts, ticket, now, replaces)
        if not refusal.has_room(limit):
            delete_ticket(txn, limit, ticket, replaces, keep=get_ticket_key(ticket, lifetime_s))
            put_ticket(txn, limit, ticket, lifetime_s)
            return refusal
        for bucket, current_slice in limit.list_slices(now):
            add_to_counter(txn, bucket, current_slice, 1)
        delete_ticket(txn, limit, ticket, replaces)
        return None

    @atomic("debit_rate")
    def drop_step_ticket(self, txn: Transaction, limit: StepLimit, ticket: int, *, now: datetime) -> None:
        delete_ticket(txn, limit, ticket)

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


def put_ticket(txn: Transaction, limit: StepLimit, ticket: int, lifetime_s: int) -> None:
    key = get_ticket_key(ticket, lifetime_s)
    row = {"bucket": limit.ticket_bucket, "window_start": key, "count": lifetime_s}
    txn.put("rate", rate_key(limit.ticket_bucket, key), row)


def delete_ticket(txn: Transaction, limit: StepLimit, *numbers: int, keep: int = 0) -> None:
    """Delete the rows of a caller's ticket, except the one whose key is ``keep``."""
    for key, ticket in read_tickets(limit, txn.memory.read_counts, txn.now).items():
        if ticket in numbers and key != keep:
            txn.drop("rate", rate_key(limit.ticket_bucket, key))
