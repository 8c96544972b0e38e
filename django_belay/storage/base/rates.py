"""The operations with which a running job takes units of a rate limit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Protocol

from django_belay.contract.admission import Rate
from django_belay.contract.job import JSON
from django_belay.records.step_limits import Refusal, StepLimit
from django_belay.storage.base.marks import local, read, write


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

    @read()
    def has_step_ticket(self, limit: StepLimit, ticket: int) -> bool:
        """Return whether a ticket is stored, even if it has expired."""

    @write(repeatable=True)
    def drop_step_ticket(self, limit: StepLimit, ticket: int, *, now: datetime) -> None:
        """Delete a ticket, if it is stored."""

    @write(repeatable=True)
    def lift_step_pauses(self, prefix: str, *, now: datetime) -> int:
        """End the pauses whose buckets start with ``prefix``, and return the number of those buckets."""

    @local
    def book_without_line(
        self,
        limit: StepLimit,
        ticket: int,
        job_id: int,
        *,
        earliest: datetime,
        length: timedelta,
        now: datetime,
    ) -> datetime | None:
        """Return ``None`` if parked jobs can be woken. A journal owner of 1.2 books a time for the job instead."""

    @write(repeatable=True)
    def join_step_line(
        self, limit: StepLimit, name: str, waiter: JSON, *, ticket: int, now: datetime
    ) -> None:
        """Exchange a ticket for a place in the limit's line, and make the line due."""

    @read()
    def list_first_waiters(self, limit: StepLimit) -> list[str]:
        """Return the name of each queue's first waiter that could use a unit of the limit."""

    @read()
    def list_step_lines(
        self, quotas: Mapping[str, str], *, due_at: datetime | None
    ) -> list[tuple[str, str, str]]:
        """Return the limit's name, the key's hash and the stored quota of each line.

        With ``due_at``, return only the lines that are due then or whose quota differs from that in ``quotas``.
        """

    @write(repeatable=True)
    def wake_step_waiters(
        self, limit: StepLimit, *, skipped: Sequence[str], lead: timedelta, now: datetime
    ) -> datetime | None:
        """Wake a job for each unit that is free within ``lead``, except in the ``skipped`` queues.

        Return when to call this again: ``now`` to finish the search, or when a full limit will have room.
        """
