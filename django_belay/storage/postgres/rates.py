"""Take units of a rate limit for a running job, in one round trip."""

from __future__ import annotations

from datetime import datetime

from django_belay.contract.admission import Limits, Rate
from django_belay.contract.names import resource_lock
from django_belay.records.slices import to_ms
from django_belay.records.step_limits import Refusal, StepLimit, get_first_ticket_key, get_ticket_key
from django_belay.storage.postgres.claims import MAX_WAIT_MS, lock_queue, rate_params
from django_belay.storage.postgres.session import Reply, StoreMixin, Transaction, atomically


class RateMixin(StoreMixin):
    def take_queue_units(self, queue: str, rate: Rate, key: str, *, now: datetime) -> bool:
        params = rate_params(queue, rate, now) | {"is_per_key": rate.per_key, "key": key}
        wait_ms = None if self.session.is_joined() else MAX_WAIT_MS

        def operation(transaction: Transaction) -> Reply:
            lock_queue(transaction, queue, Limits(rate=rate), wait_ms=wait_ms)
            return transaction.send("take_queue_units", params)

        return bool(atomically(self.session, operation, retry_lock_timeout=False)())

    def take_step_unit(
        self, limit: StepLimit, ticket: int, *, lifetime_s: int, replaces: int = 0, now: datetime
    ) -> Refusal | None:
        slices, ranges = limit.list_slices(now), [quota.get_slice_range(now) for quota in limit.quotas]
        params = {
            "resource_locks": sorted(resource_lock(bucket) for bucket, _ in slices),
            "allowances": [quota.allowed for quota in limit.quotas],
            "buckets": [bucket for bucket, _ in slices],
            "slices": [current for _, current in slices],
            "first_slices": [first for first, _ in ranges],
            "last_slices": [last for _, last in ranges],
            "pause_bucket": limit.pause_bucket,
            "ticket_bucket": limit.ticket_bucket,
            "ticket": ticket,
            "replaces": replaces,
            "ticket_key": get_ticket_key(ticket, lifetime_s),
            "first_ticket_key": get_first_ticket_key(now),
            "lifetime_s": lifetime_s,
            "now_ms": to_ms(now),
        }
        _, rows = self.session.run_together(["lock_quotas", "take_step_unit"], params)
        if not rows:
            return None
        first, *others = (list(zip(expiries, counts, strict=True)) for expiries, counts, _, _ in rows)
        return Refusal(slices=first, ahead=rows[0][2], paused_until=rows[0][3], others=tuple(others))

    def drop_step_ticket(self, limit: StepLimit, ticket: int, *, now: datetime) -> None:
        params = {"ticket_bucket": limit.ticket_bucket, "first_ticket_key": get_first_ticket_key(now)}
        self.session.run("drop_step_ticket", {**params, "ticket": ticket})

    def lift_step_pauses(self, prefix: str, *, now: datetime) -> int:
        return len(set(self.session.run("lift_step_pauses", {"prefix": prefix, "now_ms": to_ms(now)})))
