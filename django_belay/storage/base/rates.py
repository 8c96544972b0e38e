"""The operations with which a running job takes units of a rate limit."""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Protocol

from django_belay.contract.admission import Rate
from django_belay.contract.job import JSON
from django_belay.records.step_limits import PLAIN_CALL, LimitedCall, Refusal, StepLimit
from django_belay.storage.base.declarations import read, write


class RateStorage(Protocol):
    """A call that is repeated after a lost response may count twice, which cannot exceed a limit."""

    @write(repeatable=True)
    def take_queue_units(self, queue: str, rate: Rate, key: str, *, now: datetime) -> bool:
        """Debit what a claim of one job with this partition key would. Return false if there is no room."""

    @write(repeatable=True)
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
        """Take what a call needs of each limit, or else store its ticket at the first that refuses and return why.

        The caller's other tickets are deleted in either case. ``replaces`` is its previous one.
        """

    @read()
    def read_step_limit(self, limit: StepLimit, *, now: datetime) -> Refusal:
        """Return the state that a caller would find behind all tickets, whether or not there is room."""

    @write(repeatable=True)
    def settle_step_units(
        self, limits: Sequence[StepLimit], hold: str, debits: Sequence[tuple[str, int, int]], *, now: datetime
    ) -> list[str]:
        """Delete a call's holds and add to counters. Return the identities of the limits that have a line."""

    @write(repeatable=True)
    def drop_step_ticket(self, limit: StepLimit, ticket: int, *, now: datetime) -> None:
        """Delete the ticket of a caller that has stopped waiting, but may not join the line soon."""

    @write(repeatable=True)
    def lift_step_pauses(self, prefix: str, *, now: datetime) -> int:
        """End the pauses whose buckets start with ``prefix``, and return the number of those buckets."""

    @write(repeatable=True)
    def join_step_line(
        self, limit: StepLimit, name: str, waiter: dict[str, JSON], *, ticket: int, now: datetime
    ) -> None:
        """Exchange a ticket for a place in the limit's line, and make the line due."""

    @write(repeatable=True)
    def make_step_line_due(self, limit: StepLimit, *, now: datetime) -> None:
        """Have a line searched again. A search that is in progress cannot undo this."""

    @write(repeatable=True)
    def advance_unwoken_job(self, queue: str, *, now: datetime) -> None:
        """Move the first due job that no line has woken to just before the woken jobs of its queue and priority.

        Nothing changes if it is already first, or if the move would exceed ``step_lines.MAX_ADVANCE_MS``.
        """

    @read()
    def list_first_waiters(self, limit: StepLimit) -> list[str]:
        """Return the names of the waiters that the last search would have woken next, if they still wait."""

    @read()
    def list_step_lines(
        self, signatures: Mapping[str, str], *, due_at: datetime | None, since: datetime | None = None
    ) -> list[tuple[str, str, str]]:
        """Return the limit's name, the key's hash and the stored signature of each line.

        With ``due_at``, return only the lines that are due then or whose signature is not that in ``signatures``.
        With ``since`` too, a backend may return only those that became due between the two times.
        """

    @write(repeatable=True)
    def wake_step_waiters(
        self,
        limit: StepLimit,
        *,
        skipped: Sequence[str],
        weights: Mapping[str, int],
        lead: timedelta,
        now: datetime,
    ) -> datetime | None:
        """Wake a job for each unit that is free within ``lead``, except in the ``skipped`` queues.

        The others take turns in proportion to their ``weights``, which default to 1.
        Return when to call this again: ``now`` to finish the search, or when a full limit will have room.
        """

    @read()
    def count_unwoken_jobs(
        self, signatures: Mapping[str, str], *, now: datetime
    ) -> list[tuple[str, str, int, datetime]]:
        """Count the parked jobs that their limits have room for, but that no worker is waking.

        Each item has a queue, a state, the number of such jobs in one line, and since when they could have run.
        """
