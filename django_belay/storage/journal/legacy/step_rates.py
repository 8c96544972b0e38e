"""The RPC operations with which 1.2 takes units of a step's rate limit, and books a time for each job that waits."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta

from django_belay.records.reserved import BOOKING_SCOPE
from django_belay.records.step_limits import StepLimit
from django_belay.storage.base.declarations import read, write
from django_belay.storage.journal.store import transitions
from django_belay.storage.journal.store.operations import atomic
from django_belay.storage.journal.store.rates import RateOperations, delete_ticket
from django_belay.storage.journal.store.timestamps import floor_ms, to_datetime
from django_belay.storage.journal.store.transaction import Transaction


@dataclass(slots=True, kw_only=True, frozen=True)
class SingleRefusal:
    """A ``Refusal`` for a limit with one quota."""

    slices: list[tuple[int, int]]
    ahead: int
    paused_until: int


class ReleasedStepRates(RateOperations):
    @write(repeatable=True, wire_name="take_step_unit")
    def take_single_unit(
        self, limit: StepLimit, ticket: int, *, lifetime_s: int, now: datetime
    ) -> SingleRefusal | None:
        found = self.take_step_unit(limit, ticket, lifetime_s=lifetime_s, now=now)
        if found is None:
            return None
        return SingleRefusal(slices=found.slices, ahead=found.ahead, paused_until=found.paused_until)

    @read()
    def has_step_lines(self) -> bool:
        """Answer a client that asks whether the owner is newer than 1.2."""
        return True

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
        """Exchange a ticket for a time after all that are booked."""
        delete_ticket(txn, limit, ticket)
        name = f"{limit.identity}:{limit.signature}"
        start = to_datetime(floor_ms(earliest))
        last = txn.table_row("signals", transitions.signal_key(BOOKING_SCOPE, name))
        if last and last["payload"]["job"] in txn.indexes.open:
            start = max(start, to_datetime(int(last["payload"]["until"])))
        booking = {"job": job_id, "until": floor_ms(start + length)}
        transitions.write_signal(txn, BOOKING_SCOPE, name, booking)
        return start
