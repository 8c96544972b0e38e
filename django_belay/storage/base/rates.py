"""The operations with which a running job takes units of a rate limit."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Protocol

from django_belay.contract.admission import Rate
from django_belay.records.step_limits import Refusal, StepLimit
from django_belay.storage.base.marks import local, write


class RateStorage(Protocol):
    """A call that is repeated after a lost response may count twice, which cannot exceed a limit."""

    @local
    def take_queue_units(self, queue: str, rate: Rate, key: str, *, now: datetime) -> bool:
        """Debit what a claim of one job with this partition key would. Return false if there is no room."""

    @write(repeatable=True)
    def take_step_unit(
        self, limit: StepLimit, ticket: int, *, lifetime_s: int, now: datetime
    ) -> Refusal | None:
        """Debit a unit of each quota and delete the ticket, or else store the ticket and return the reason."""

    @write(repeatable=True)
    def book_turn(
        self,
        limit: StepLimit,
        ticket: int,
        job_id: int,
        *,
        earliest: datetime,
        length: timedelta,
        now: datetime,
    ) -> datetime:
        """Exchange a ticket for a turn after all that are booked, and return when the turn starts."""
