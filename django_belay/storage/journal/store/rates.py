"""Take units of a rate limit for a running job. See ``records.step_limits``."""

import sys
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from django_belay.contract.admission import MAX_COUNT, Rate
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.slices import Slices, to_ms
from django_belay.records.step_limits import (
    PLAIN_CALL,
    LimitedCall,
    Refusal,
    StepLimit,
    get_first_ticket_key,
    get_ticket_key,
    read_tickets,
)
from django_belay.records.step_lines import get_scope

from . import caps
from .claims import add_to_counter, build_rate_usage
from .memory import rate_key
from .operations import Operations, atomic, locked
from .transaction import Transaction
from .transitions import delete_signal, signal_key, write_signal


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
        limits: Sequence[StepLimit],
        ticket: int,
        *,
        lifetime_s: int,
        replaces: int = 0,
        call: LimitedCall = PLAIN_CALL,
        now: datetime,
    ) -> Refusal | None:
        refusal = None
        for limit in limits:
            delete_ticket(txn, limit, ticket, replaces)
            for key, hold in _list_holds(txn, limit):
                if not _is_leased(txn, hold):
                    txn.drop("signals", key)
            state, amount = read_limit(txn, limit, call, ticket, replaces), limit.get_amount(call)
            if refusal is None and not state.has_room(limit, amount):
                refusal = state
                put_ticket(txn, limit, ticket, lifetime_s, amount)
        for limit in () if refusal else limits:
            for quota in limit.windows:
                if amount := call.tokens if quota.unit == "tokens" else 1:
                    add_to_counter(txn, *limit.get_slice(quota, now), amount)
            if limit.has_holds:
                write_signal(txn, limit.hold_scope, call.hold, call.build_hold(limit))
        return refusal

    @locked
    def read_step_limit(self, txn: Transaction, limit: StepLimit, *, now: datetime) -> Refusal:
        return read_limit(Transaction(txn.memory, txn.name, now), limit)

    @atomic("debit_rate")
    def settle_step_units(
        self,
        txn: Transaction,
        limits: Sequence[StepLimit],
        hold: str,
        debits: Sequence[tuple[str, int, int]],
        *,
        now: datetime,
    ) -> list[str]:
        for debit in debits:
            add_to_counter(txn, *debit)
        for limit in limits:
            if limit.has_holds:
                delete_signal(txn, limit.hold_scope, hold)
        return [limit.identity for limit in limits if _find_payload(txn, LINE_SCOPE, limit.identity)]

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


def read_limit(
    txn: Transaction,
    limit: StepLimit,
    call: LimitedCall = PLAIN_CALL,
    ticket: int = sys.maxsize,
    replaces: int = 0,
) -> Refusal:
    """Return the committed state that the holder of a ticket finds, whether or not there is room."""
    read, now = txn.memory.read_counts, txn.now
    slices = {}
    for quota in limit.windows:
        counts = read(limit.get_slice(quota, now)[0], *limit.get_slice_range(quota, now))
        if used := sorted((end, count) for end, count in counts.items() if count > 0):
            slices[quota.signature] = used
    ahead = [key for key, other in read_tickets(limit, read, now).items() if ticket > other != replaces]
    amounts = read(limit.amount_bucket, get_first_ticket_key(now), sys.maxsize)
    line = _find_payload(txn, LINE_SCOPE, limit.identity) if call.leaves_room(limit) else {}
    front = [
        _find_payload(txn, get_scope(limit.name), name).get("amount", 0) for name in line.get("front", ())
    ]
    uncounted = {signal_key(limit.hold_scope, name) for name in call.list_uncounted(limit)}
    holds = [hold for key, hold in _list_holds(txn, limit) if key not in uncounted and _is_leased(txn, hold)]
    usage = caps.read_usage(txn, limit, limit.cap.get_period(now), limit.key_hash) if limit.cap else None
    own_cap = usage.allowed if usage else None
    unknown = caps.get_unknown_cost(txn, limit, own_cap) if limit.cap else 0
    return Refusal(
        name=limit.name,
        slices=slices,
        ahead=len(ahead),
        ahead_amount=sum(amounts.get(key, 0) for key in ahead) + max(front, default=0),
        paused_until=max(read(limit.pause_bucket, to_ms(now) + 1, sys.maxsize), default=0),
        running=len(holds),
        running_amount=sum(unknown if hold["amount"] is None else hold["amount"] for hold in holds),
        spent=limit.get_amount(usage) if usage else 0,
        own_cap=own_cap,
    )


def _find_payload(txn: Transaction, scope: str, name: str) -> dict[str, Any]:
    row = txn.table_row("signals", signal_key(scope, name))
    return row["payload"] if row else {}


def _list_holds(txn: Transaction, limit: StepLimit) -> list[tuple[str, dict[str, Any]]]:
    signals = txn.memory.state.signals
    keys = signals.list_keys(limit.hold_scope) if limit.has_holds else ()
    return [(key, signals[key]["payload"]) for key in keys]


def _is_leased(txn: Transaction, hold: dict[str, Any]) -> bool:
    """Return whether a hold counts. A new owner doesn't know the holder of a core job, which is claimed only once."""
    row = txn.indexes.open.get(hold["job"])
    return row is not None and row["state"] == "running" and row["leased_by"] in (None, hold["run"])


def put_ticket(txn: Transaction, limit: StepLimit, ticket: int, lifetime_s: int, amount: int) -> None:
    key, counts = get_ticket_key(ticket, lifetime_s), {limit.ticket_bucket: lifetime_s}
    if limit.has_amounts:
        counts[limit.amount_bucket] = min(amount, MAX_COUNT)
    for bucket, count in counts.items():
        txn.put("rate", rate_key(bucket, key), {"bucket": bucket, "window_start": key, "count": count})


def delete_ticket(txn: Transaction, limit: StepLimit, *numbers: int) -> None:
    """Delete a caller's tickets. Their amounts no longer count, and are left to expire."""
    for key, ticket in read_tickets(limit, txn.memory.read_counts, txn.now).items():
        if ticket in numbers:
            txn.drop("rate", rate_key(limit.ticket_bucket, key))
