"""The stored state of the rate limits of steps, and the arithmetic that says when one has room.

Each limit has three kinds of records, and a limit per key has them for each key:

- *Slices* count the calls, as for a queue's strict limit. They alone keep the calls within the limit. A limit
  with several *quotas* has slices for each period, and a call is added to all of them or to none.
- A *pause* is the end of a delay that ``RetryAfter`` requested. No call starts before it.
- A *ticket* gives a waiting caller its place. A call may start only if that leaves a unit for each earlier ticket.
  The ticket's number is its ``window_start``, and ``count`` is the number of seconds after which it expires.

A job that parks gives up its ticket for a place in the limit's line (``records.step_lines``).

PostgreSQL evaluates the same rules in ``take_step_unit.sql``.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from django_belay.contract.admission import Rate
from django_belay.records.reserved import PAUSE, TICKET
from django_belay.records.slices import ReadCounts, Slices, from_ms, get_margin, to_ms


@dataclass(slots=True, kw_only=True, frozen=True)
class StepLimit:
    """An entry of ``RATES``, for one key. With an empty ``key_hash``, its names are the prefixes of all keys'.

    Attributes:
        others: The ``allowed`` and ``period_s`` of any further quotas. The limit's own are those of the slowest.
    """

    name: str
    allowed: int
    period_s: int
    key_hash: str
    others: tuple[tuple[int, int], ...] = ()

    @classmethod
    def from_rates(cls, name: str, rates: Sequence[Rate], key_hash: str) -> StepLimit:
        slowest, *rest = sorted(rates, key=lambda rate: (rate.allowed / rate.period_s, rate.period_s))
        others = tuple((rate.allowed, rate.period_s) for rate in rest)
        return cls(
            name=name, allowed=slowest.allowed, period_s=slowest.period_s, key_hash=key_hash, others=others
        )

    @classmethod
    def from_quota(cls, name: str, quota: str, key_hash: str) -> StepLimit:
        """Return the limit that has this ``quota``."""
        pairs = (part.split("/") for part in quota.split(","))
        return cls.from_rates(name, [Rate(allowed=int(a), period_s=int(p)) for a, p in pairs], key_hash)

    @property
    def quotas(self) -> list[StepLimit]:
        """A limit for each quota, starting with the slowest. They share their tickets and pauses."""
        pairs = ((self.allowed, self.period_s), *self.others)
        return [replace(self, allowed=allowed, period_s=period_s, others=()) for allowed, period_s in pairs]

    @property
    def identity(self) -> str:
        return f"{json.dumps(self.name)}:{self.key_hash}"

    @property
    def quota(self) -> str:
        """A text that changes with any of the quotas."""
        return ",".join(f"{quota.allowed}/{quota.period_s}" for quota in self.quotas)

    @property
    def pause_bucket(self) -> str:
        return PAUSE + self.identity

    @property
    def ticket_bucket(self) -> str:
        return TICKET + self.identity

    @property
    def rate(self) -> Rate:
        return Rate(allowed=self.allowed, period_s=self.period_s, resource=f"step:{self.name}", strict=True)

    @property
    def max_start_delay(self) -> timedelta:
        """How long after taking a unit the step may start. The rest of the margin is left for its request."""
        return min(get_margin(quota.rate) for quota in self.quotas) / 2

    @property
    def cycle(self) -> timedelta:
        """The longest time for which a unit counts: the period, the width of a slice and the margins."""
        return timedelta(seconds=self.period_s * 1.01) + get_margin(self.rate) * 1.5

    def get_slice(self, taken_at: datetime) -> tuple[str, int]:
        """Return the ``bucket`` and ``window_start`` of the row that counts a unit of the slowest quota."""
        slices = Slices(self.rate, "", taken_at + get_margin(self.rate) / 2)
        return slices.slice_prefix + self.key_hash, slices.slice

    def list_slices(self, taken_at: datetime) -> list[tuple[str, int]]:
        """Return the same for each quota."""
        return [quota.get_slice(taken_at) for quota in self.quotas]

    def get_slice_range(self, now: datetime) -> tuple[int, int]:
        return Slices(self.rate, "", now).slice_range

    def list_ranges(self, now: datetime) -> list[tuple[str, int, int]]:
        """Return the ``bucket`` and the first and last ``window_start`` of the rows that ``read_refusal()`` needs."""
        slices = [(quota.get_slice(now)[0], *quota.get_slice_range(now)) for quota in self.quotas]
        return [
            (self.ticket_bucket, 0, sys.maxsize),
            (self.pause_bucket, to_ms(now) + 1, sys.maxsize),
            *slices,
        ]


@dataclass(slots=True, kw_only=True, frozen=True)
class Refusal:
    """The state of a limit that has no unit for a caller. Times are Unix times in milliseconds.

    Attributes:
        slices: When each slice stops counting, and its units, in that order of time.
        ahead: The number of earlier tickets.
        paused_until: The end of the pause, or 0.
    """

    slices: list[tuple[int, int]]
    ahead: int
    paused_until: int

    def without_tickets(self) -> Refusal:
        return replace(self, ahead=0)

    def count_room(self, limit: StepLimit) -> int:
        """Return how many calls could start now, after one for each earlier ticket."""
        free = limit.allowed - sum(count for _, count in self.slices) - self.ahead
        return 0 if self.paused_until else max(free, 0)

    def find_room(self, limit: StepLimit, units: int, now: datetime) -> datetime:
        """Return when the limit will have room for ``units`` calls, after one for each earlier ticket."""
        cycles, position = divmod(self.ahead + units - 1, limit.allowed)
        free = limit.allowed - sum(count for _, count in self.slices)
        free_at = 0
        for expires_at, count in self.slices:
            if free > position:
                break
            free += count
            free_at = expires_at
        return max(now, from_ms(max(free_at, self.paused_until))) + cycles * limit.cycle


@dataclass(slots=True, kw_only=True, frozen=True)
class JointRefusal(Refusal):
    """The state of a limit with several quotas. ``parts`` has that of each, in the order of ``limit.quotas``."""

    parts: Sequence[Refusal]

    def without_tickets(self) -> Refusal:
        return replace(self, ahead=0, parts=[part.without_tickets() for part in self.parts])

    def count_room(self, limit: StepLimit) -> int:
        return min(part.count_room(quota) for part, quota in zip(self.parts, limit.quotas, strict=True))

    def find_room(self, limit: StepLimit, units: int, now: datetime) -> datetime:
        return max(
            part.find_room(quota, units, now) for part, quota in zip(self.parts, limit.quotas, strict=True)
        )


def join_refusals(parts: Sequence[Refusal]) -> Refusal | None:
    """Return the state of a limit, given that of each quota, or ``None`` if none is given."""
    if len(parts) <= 1:
        return parts[0] if parts else None
    return JointRefusal(
        slices=parts[0].slices, ahead=parts[0].ahead, paused_until=parts[0].paused_until, parts=parts
    )


def read_refusal(limit: StepLimit, read: ReadCounts, ticket: int, now: datetime) -> Refusal:
    """Return the state that the holder of a ticket finds, whether or not there is room."""
    now_ms, parts = to_ms(now), []
    tickets = read(limit.ticket_bucket, 0, ticket - 1)
    ahead = sum(get_ticket_expiry_ms(*earlier) > now_ms for earlier in tickets.items())
    paused_until = max(read(limit.pause_bucket, now_ms + 1, sys.maxsize), default=0)
    for quota in limit.quotas:
        counts = read(quota.get_slice(now)[0], *quota.get_slice_range(now))
        slices = sorted((expires_at, count) for expires_at, count in counts.items() if count > 0)
        parts.append(Refusal(slices=slices, ahead=ahead, paused_until=paused_until))
    return join_refusals(parts) or parts[0]


def make_ticket(job_id: int, now: datetime) -> int:
    """Return a ticket's number. Callers that happen to get the same one share a place."""
    return to_ms(now) * 1000 + job_id % 1000


def get_ticket_time(ticket: int) -> datetime:
    return from_ms(ticket // 1000)


def get_ticket_lifetime_s(ticket: int, expires_at: datetime) -> int:
    return math.ceil((expires_at - get_ticket_time(ticket)).total_seconds())


def get_ticket_expiry_ms(ticket: int, lifetime_s: int) -> int:
    return ticket // 1000 + lifetime_s * 1000
