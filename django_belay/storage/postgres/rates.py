"""Take units of a rate limit for a running job, in one round trip."""

import sys
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from django_belay.contract.admission import MAX_COUNT, Limits, Rate
from django_belay.contract.names import resource_lock
from django_belay.records.reserved import LINE_SCOPE
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import (
    PLAIN_CALL,
    LimitedCall,
    Refusal,
    StepLimit,
    count_needed_tokens,
    get_first_ticket_key,
    get_ticket_key,
)
from django_belay.records.step_lines import get_scope
from django_belay.storage.postgres.claims import MAX_WAIT_MS, lock_queue, rate_params
from django_belay.storage.postgres.rows import json_text
from django_belay.storage.postgres.session import Reply, Rows, StoreMixin, Transaction, atomically


class RateMixin(StoreMixin):
    def take_queue_units(self, queue: str, rate: Rate, key: str, *, now: datetime) -> bool:
        params = rate_params(queue, rate, now) | {"is_per_key": rate.per_key, "key": key}
        wait_ms = None if self.session.is_joined() else MAX_WAIT_MS

        def operation(transaction: Transaction) -> Reply:
            lock_queue(transaction, queue, Limits(rate=rate), wait_ms=wait_ms)
            return transaction.send("take_queue_units", params)

        return bool(atomically(self.session, operation, retry_lock_timeout=False)())

    def take_step_unit(
        self,
        limits: Sequence[StepLimit],
        ticket: int,
        *,
        lifetime_s: int,
        replaces: int = 0,
        call: LimitedCall = PLAIN_CALL,
        now: datetime,
    ) -> Refusal | None:
        locks = [limit.get_slice(quota, now)[0] for limit in limits for quota in limit.windows]
        locks += [limit.hold_scope for limit in limits if limit.has_holds]
        params = _get_state_params(limits, call, now) | {
            "resource_locks": sorted(map(resource_lock, locks)),
            "ticket": ticket,
            "replaces": replaces,
            "ticket_key": get_ticket_key(ticket, lifetime_s),
            "lifetime_s": lifetime_s,
            "hold": call.hold,
            "now": now,
        }
        _, rows = self.session.run_together(["lock_quotas", "take_step_unit"], params)
        return to_refusal(rows) if rows else None

    def read_step_limit(self, limit: StepLimit, *, now: datetime) -> Refusal:
        return to_refusal(self.session.run("read_step_limit", get_read_params(limit, now)))

    def settle_step_units(
        self, limits: Sequence[StepLimit], hold: str, debits: Sequence[tuple[str, int, int]], *, now: datetime
    ) -> list[str]:
        params = {
            "buckets": [bucket for bucket, _, _ in debits],
            "windows": [window for _, window, _ in debits],
            "amounts": [amount for _, _, amount in debits],
            "scopes": [limit.hold_scope for limit in limits if limit.has_holds],
            "hold": hold,
            "line_scope": LINE_SCOPE,
            "lines": [limit.identity for limit in limits],
        }
        return [line for (line,) in self.session.run("settle_step_units", params)]

    def drop_step_ticket(self, limit: StepLimit, ticket: int, *, now: datetime) -> None:
        params = {"ticket_bucket": limit.ticket_bucket, "first_ticket_key": get_first_ticket_key(now)}
        self.session.run("drop_step_ticket", {**params, "ticket": ticket})

    def lift_step_pauses(self, prefix: str, *, now: datetime) -> int:
        return len(set(self.session.run("lift_step_pauses", {"prefix": prefix, "now_ms": to_ms(now)})))


def get_read_params(limit: StepLimit, now: datetime) -> dict[str, Any]:
    return _get_state_params([limit], PLAIN_CALL, now) | {"ticket": sys.maxsize, "replaces": 0}


def to_refusal(rows: Rows) -> Refusal:
    [(name, slices, ahead, ahead_amount, paused_until, running, running_amount, spent, own_cap)] = rows
    return Refusal(
        name=name,
        slices={signature: list(map(tuple, pairs)) for signature, pairs in (slices or {}).items()},
        ahead=ahead,
        ahead_amount=int(ahead_amount),
        paused_until=paused_until,
        running=running,
        running_amount=int(running_amount),
        spent=spent,
        own_cap=own_cap,
    )


def _get_state_params(limits: Sequence[StepLimit], call: LimitedCall, now: datetime) -> dict[str, Any]:
    """Return the parameters of ``_limit_states.sql``."""
    rows, windows = [], []
    for position, limit in enumerate(limits):
        rows.append({"position": position, **_describe_limit(limit, call, now)})
        for quota in limit.windows:
            is_tokens = quota.unit == "tokens"
            (bucket, current), (first, last) = limit.get_slice(quota, now), limit.get_slice_range(quota, now)
            windows.append({
                "position": position, "signature": quota.signature, "allowed": quota.allowed, "is_tokens": is_tokens,
                "needed": count_needed_tokens(quota, call.tokens) if is_tokens else 1,
                "amount": call.tokens if is_tokens else 1,
                "bucket": bucket, "slice": current, "first_slice": first, "last_slice": last,
            })  # fmt: skip
    return {
        "limits": json_text(rows),
        "windows": json_text(windows),
        "line_scope": LINE_SCOPE,
        "first_ticket_key": get_first_ticket_key(now),
        "now_ms": to_ms(now),
    }


def _describe_limit(limit: StepLimit, call: LimitedCall, now: datetime) -> dict[str, Any]:
    row: dict[str, Any] = {
        "name": limit.name,
        "pause_bucket": limit.pause_bucket,
        "ticket_bucket": limit.ticket_bucket,
    }
    if limit.has_amounts:
        row |= {"amount_bucket": limit.amount_bucket, "amount": min(limit.get_amount(call), MAX_COUNT)}
    if call.leaves_room(limit):
        row |= {"line": limit.identity, "waiter_scope": get_scope(limit.name)}
    if limit.has_holds:
        row |= {"hold_scope": limit.hold_scope, "hold": call.build_hold(limit)}
        row |= {"uncounted": call.list_uncounted(limit), "max_running": limit.max_running}
    if cap := limit.cap:
        row |= {"cap": cap.allowed, "is_usd": cap.unit == "usd"}
        row |= {"key_hash": limit.key_hash, "period": cap.get_period(now)}
    return row
