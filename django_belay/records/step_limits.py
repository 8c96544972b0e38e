"""The stored state of the rate limits of steps, and the arithmetic that says when one has room.

Each limit has three kinds of records, and a limit per key has them for each key:

- *Slices* count the calls, as for a queue's strict limit. They alone keep the calls within the limit. A limit
  with several *quotas* has slices for each period, and a call is added to all of them or to none.
- A *pause* is the end of a delay that ``RetryAfter`` requested. No call starts before it.
- A *ticket* gives a waiting caller its place. A call may start only if that leaves a unit for each earlier ticket.
  A ticket's number is a time in microseconds. Its ``count`` is the number of seconds after that time at which it
  expires, and its *key*, the ``window_start``, is the time at which it does. A reader can therefore skip old rows.

A job that parks gives up its ticket for a place in the limit's line (``records.step_lines``).

PostgreSQL evaluates the same rules in ``take_step_unit.sql``.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from django_belay.contract.admission import Rate
from django_belay.records.reserved import PAUSE, TICKET
from django_belay.records.slices import ReadCounts, Slices, from_ms, get_margin, hash_key, to_ms

#: A step that waits in place renews its ticket this often. A ticket that misses two renewals expires.
RENEWAL: Final = timedelta(seconds=1)
_NO_KEY: Final = hash_key("")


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
    def from_signature(cls, name: str, signature: str, key_hash: str) -> StepLimit:
        """Return the limit that has this ``signature``."""
        pairs = (part.split("/") for part in signature.split(","))
        return cls.from_rates(name, [Rate(allowed=int(a), period_s=int(p)) for a, p in pairs], key_hash)

    @property
    def quotas(self) -> list[StepLimit]:
        """A limit for each quota, starting with the slowest. They share their tickets and pauses."""
        if not self.others:
            return [self]
        pairs = ((self.allowed, self.period_s), *self.others)
        return [replace(self, allowed=allowed, period_s=period_s, others=()) for allowed, period_s in pairs]

    @property
    def is_per_key(self) -> bool:
        return self.key_hash != _NO_KEY

    @property
    def identity(self) -> str:
        return f"{json.dumps(self.name)}:{self.key_hash}"

    @property
    def signature(self) -> str:
        """A text that changes with any of the quotas."""
        return ",".join(f"{quota.allowed}/{quota.period_s}" for quota in self.quotas)

    @property
    def pause_bucket(self) -> str:
        return get_pause_prefix(self.name) + self.key_hash

    @property
    def ticket_bucket(self) -> str:
        """It differs from that of 1.2, whose rows have the number as their key."""
        return f"{TICKET}2:{self.identity}"

    @property
    def rate(self) -> Rate:
        return Rate(allowed=self.allowed, period_s=self.period_s, resource=f"step:{self.name}", strict=True)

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
            (self.ticket_bucket, get_first_ticket_key(now), sys.maxsize),
            (self.pause_bucket, to_ms(now) + 1, sys.maxsize),
            *slices,
        ]


@dataclass(slots=True, kw_only=True, frozen=True)
class Refusal:
    """The state of a limit that has no unit for a caller. Times are Unix times in milliseconds.

    Attributes:
        slices: When each slice of the slowest quota stops counting, and its units, in that order of time.
        ahead: The number of earlier tickets.
        paused_until: The end of the pause, or 0.
        others: The slices of any further quotas.
    """

    slices: list[tuple[int, int]]
    ahead: int
    paused_until: int
    others: tuple[list[tuple[int, int]], ...] = ()

    def without_tickets(self) -> Refusal:
        return replace(self, ahead=0)

    def has_room(self, limit: StepLimit) -> bool:
        """Return whether a call could start now, after one for each earlier ticket."""
        return not self.paused_until and all(
            sum(count for _, count in slices) + self.ahead < quota.allowed
            for quota, slices in self._pair(limit)
        )

    def find_room(self, limit: StepLimit, units: int, now: datetime) -> datetime:
        """Return when the limit will have room for ``units`` calls, after one for each earlier ticket."""
        times = []
        for quota, slices in self._pair(limit):
            cycles, position = divmod(self.ahead + units - 1, quota.allowed)
            free = quota.allowed - sum(count for _, count in slices)
            free_at = 0
            for expires_at, count in slices:
                if free > position:
                    break
                free += count
                free_at = expires_at
            times.append(max(now, from_ms(max(free_at, self.paused_until))) + cycles * quota.cycle)
        return max(times)

    def _pair(self, limit: StepLimit) -> Iterator[tuple[StepLimit, list[tuple[int, int]]]]:
        return zip(limit.quotas, (self.slices, *self.others), strict=True)


def get_signatures(rates: Mapping[str, Sequence[Rate]]) -> dict[str, str]:
    """Return the signature of each limit in ``RATES``."""
    return {name: StepLimit.from_rates(name, quotas, "").signature for name, quotas in rates.items()}


def get_pause_prefix(name: str) -> str:
    return f"{PAUSE}{json.dumps(name)}:"


def read_refusal(
    limit: StepLimit, read: ReadCounts, ticket: int, now: datetime, replaces: int = 0
) -> Refusal:
    """Return the state that the holder of a ticket finds, whether or not there is room."""
    ahead = sum(other < ticket and other != replaces for other in read_tickets(limit, read, now).values())
    paused_until = max(read(limit.pause_bucket, to_ms(now) + 1, sys.maxsize), default=0)
    counts = (read(quota.get_slice(now)[0], *quota.get_slice_range(now)) for quota in limit.quotas)
    slices, *others = (sorted((end, count) for end, count in one.items() if count > 0) for one in counts)
    return Refusal(slices=slices, ahead=ahead, paused_until=paused_until, others=tuple(others))


def read_tickets(limit: StepLimit, read: ReadCounts, now: datetime) -> dict[int, int]:
    """Return the numbers of the tickets that have not expired, by their keys."""
    rows = read(limit.ticket_bucket, get_first_ticket_key(now), sys.maxsize)
    return {key: key - lifetime_s * 1_000_000 for key, lifetime_s in rows.items()}


def make_ticket(job_id: int, now: datetime) -> int:
    """Return a ticket's number. Callers that happen to get the same one share a place."""
    return to_ms(now) * 1000 + job_id % 1000


def get_ticket_time(ticket: int) -> datetime:
    return from_ms(ticket // 1000)


def get_ticket_lifetime_s(ticket: int, expires_at: datetime) -> int:
    return math.ceil((expires_at - get_ticket_time(ticket)).total_seconds())


def get_ticket_key(ticket: int, lifetime_s: int) -> int:
    return ticket + lifetime_s * 1_000_000


def get_first_ticket_key(now: datetime) -> int:
    """Return the lowest key that a ticket can have if it has not expired."""
    return (to_ms(now) + 1) * 1000


def get_ticket_expiry_ms(key: int) -> int:
    return key // 1000
