"""The stored state of the limits of steps, and the arithmetic that says when one has room.

A limit has these records, and a limit per key has them for each key:

- *Slices* count the calls or tokens of each quota that has a period, as for a queue's strict limit.
- A *hold* stands for a running call, under a quota of running calls or a cap. It has the call's estimate, and counts
  only while its job has the lease under which it was taken. If a call's cost is unknown, its hold at a cap has no
  amount. It counts as the key's highest cost in the period or, until there is one, as the whole cap.
- A cap has a row for its usage and highest cost in each period, and one for any amount that replaces the setting.
- A *pause* is the end of a delay that ``RetryAfter`` requested. No call starts before it.
- A *ticket* gives a waiting caller its place. A call may start only if that leaves room for each earlier ticket.
  A ticket's number is a time in microseconds. Its ``count`` is the number of seconds after that time at which it
  expires, and its *key*, the ``window_start``, is the time at which it does. A reader can therefore skip old rows.
  A row with the same key in ``amount_bucket`` has the caller's estimate.

A call's *amount* is its estimate in the limit's unit: dollars under a cap of dollars, and otherwise tokens.
A job that parks gives up its ticket for a place in the limit's line (``records.step_lines``).

PostgreSQL reads a ``Refusal`` in ``_limit_states.sql``, and repeats ``has_room()`` in ``take_step_unit.sql``.
"""

import json
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Final

from django_belay.contract.admission import MAX_COUNT, Rate
from django_belay.records.quotas import CapUsage, Quota
from django_belay.records.reserved import HOLD_SCOPE, PAUSE, TICKET
from django_belay.records.slices import ReadCounts, Slices, from_ms, get_margin, hash_key, to_ms

#: A step that waits in place renews its ticket this often. A ticket that misses two renewals expires.
RENEWAL: Final = timedelta(seconds=1)
#: The time that is allowed for a running call to end, since nothing says when it will.
CALL_TIME: Final = timedelta(minutes=1)
_NO_KEY: Final = hash_key("")


@dataclass(slots=True, kw_only=True, frozen=True)
class StepLimit:
    """An entry of ``RATES``, for one key. With an empty ``key_hash``, its names are the prefixes of all keys'."""

    name: str
    key_hash: str
    quotas: tuple[Quota, ...]

    @classmethod
    def from_rates(cls, name: str, quotas: Sequence[Quota], key_hash: str) -> StepLimit:
        """Return a limit whose first quota is the slowest one of calls, or else that of running calls."""

        def get_order(quota: Quota) -> tuple[str, float, int]:
            return quota.unit, quota.allowed / (quota.period_s or 1), quota.period_s

        ordered = (replace(quota, per_key=False) for quota in sorted(quotas, key=get_order))
        return cls(name=name, key_hash=key_hash, quotas=tuple(ordered))

    @classmethod
    def from_signature(cls, name: str, signature: str, key_hash: str) -> StepLimit:
        """Return the limit that has this ``signature``."""
        return cls.from_rates(name, [Quota.parse(part) for part in signature.split(",")], key_hash)

    @property
    def windows(self) -> list[Quota]:
        """The quotas that slices count."""
        return [quota for quota in self.quotas if quota.period_s]

    @property
    def cap(self) -> Quota | None:
        return next((quota for quota in self.quotas if quota.is_cap), None)

    @property
    def max_running(self) -> int | None:
        return next((quota.allowed for quota in self.quotas if quota.unit == "running"), None)

    @property
    def has_holds(self) -> bool:
        return any(not quota.period_s for quota in self.quotas)

    @property
    def has_amounts(self) -> bool:
        return any(quota.unit in ("tokens", "usd") for quota in self.quotas)

    @property
    def allowed(self) -> int:
        """The most calls that can start together, as far as the first quota says."""
        return self.quotas[0].allowed if self.quotas[0].unit in ("calls", "running") else MAX_COUNT

    @property
    def cycle(self) -> timedelta:
        """The longest time until that many more can start."""
        return self.get_cycle(self.quotas[0])

    @property
    def is_per_key(self) -> bool:
        return self.key_hash != _NO_KEY

    @property
    def identity(self) -> str:
        return f"{json.dumps(self.name)}:{self.key_hash}"

    @property
    def signature(self) -> str:
        """A text that changes with any of the quotas."""
        return ",".join(quota.signature for quota in self.quotas)

    @property
    def pause_bucket(self) -> str:
        return get_pause_prefix(self.name) + self.key_hash

    @property
    def ticket_bucket(self) -> str:
        """It differs from that of 1.2, whose rows have the number as their key."""
        return f"{TICKET}2:{self.identity}"

    @property
    def amount_bucket(self) -> str:
        return f"{TICKET}amount:{self.identity}"

    @property
    def hold_scope(self) -> str:
        return HOLD_SCOPE + self.identity

    def get_amount(self, cost: LimitedCall | CapUsage) -> int:
        if not self.has_amounts:
            return 0
        return cost.usd_micros if self.quotas[0].unit == "usd" else cost.tokens

    def get_rate(self, quota: Quota) -> Rate:
        resource = f"{'step' if quota.unit == 'calls' else 'step-tokens'}:{self.name}"
        return Rate(allowed=quota.allowed, period_s=quota.period_s, resource=resource, strict=True)

    def get_cycle(self, quota: Quota) -> timedelta:
        """Return the longest time for which a unit counts: the period, the width of a slice and the margins."""
        if not quota.period_s:
            return CALL_TIME
        return timedelta(seconds=quota.period_s * 1.01) + get_margin(self.get_rate(quota)) * 1.5

    def get_slice(self, quota: Quota, taken_at: datetime) -> tuple[str, int]:
        """Return the ``bucket`` and ``window_start`` of the row that counts a unit."""
        rate = self.get_rate(quota)
        slices = Slices(rate, "", taken_at + get_margin(rate) / 2)
        return slices.slice_prefix + self.key_hash, slices.slice

    def get_slice_range(self, quota: Quota, now: datetime) -> tuple[int, int]:
        return Slices(self.get_rate(quota), "", now).slice_range

    def list_slices(self, unit: str, taken_at: datetime) -> list[tuple[str, int]]:
        """Return the result of ``get_slice()`` for each quota of calls, or of tokens."""
        return [self.get_slice(quota, taken_at) for quota in self.windows if quota.unit == unit]


@dataclass(slots=True, kw_only=True, frozen=True)
class LimitedCall:
    """What a call asks of its limits.

    Attributes:
        run: The ``leased_by`` of its job.
        hold: The name of its holds.
        has_cost_function: Whether its cost is computed from its result.
        enclosing: The holds of the steps around it, whose estimates don't count against it.
        has_turn: Whether it need not leave room for the estimates at the front of a line.
    """

    job_id: int = 0
    run: str = ""
    hold: str = ""
    usd_micros: int = 0
    tokens: int = 0
    has_cost_function: bool = False
    enclosing: tuple[str, ...] = ()
    has_turn: bool = True

    def leaves_room(self, limit: StepLimit) -> bool:
        """Return whether the estimates at the front of a line count. Under a cap, no estimate needs any room."""
        return limit.has_amounts and not (self.has_turn or limit.cap)

    def list_uncounted(self, limit: StepLimit) -> list[str]:
        """Return the holds to ignore. They include its own, in case the response to an earlier try was lost."""
        return [self.hold, *self.enclosing] if limit.cap else [self.hold]

    def build_hold(self, limit: StepLimit) -> dict[str, int | str | None]:
        amount = limit.get_amount(self)
        is_unknown = limit.cap is not None and self.has_cost_function and not amount
        return {"job": self.job_id, "run": self.run, "amount": None if is_unknown else amount}


#: A call that has no estimate, and whose limits have no holds.
PLAIN_CALL: Final = LimitedCall()


@dataclass(slots=True, kw_only=True, frozen=True)
class Refusal:
    """The state in which a caller finds a limit. Times are Unix times in milliseconds.

    Attributes:
        name: The name of the limit.
        slices: For each quota's signature, when each slice stops counting and its units, in that order of time.
        ahead: The number of earlier tickets.
        ahead_amount: Their amounts, and that at the front of the line unless the caller has its turn.
        paused_until: The end of the pause, or 0.
        running: The number of holds.
        running_amount: Their amounts.
        spent: A cap's usage in the current period.
        own_cap: The amount that replaces a cap's for this key, if any.
    """

    name: str
    slices: Mapping[str, list[tuple[int, int]]] = field(default_factory=dict)
    ahead: int = 0
    ahead_amount: int = 0
    paused_until: int = 0
    running: int = 0
    running_amount: int = 0
    spent: int = 0
    own_cap: int | None = None

    def without_tickets(self) -> Refusal:
        return replace(self, ahead=0, ahead_amount=0)

    def get_allowed(self, quota: Quota) -> int:
        return quota.allowed if self.own_cap is None else self.own_cap

    def get_used(self, quota: Quota) -> int:
        """Return the units that count against a quota, including the estimates of running calls."""
        if quota.is_cap:
            return self.spent + self.running_amount
        if quota.unit == "running":
            return self.running
        return sum(count for _, count in self.slices.get(quota.signature, ()))

    def find_blocking(self, limit: StepLimit, amount: int = 0) -> Quota | None:
        """Return the first quota that has no room for a call, after the earlier tickets."""
        return next((quota for quota in limit.quotas if self._count_missing(quota, 1, amount) > 0), None)

    def has_room(self, limit: StepLimit, amount: int = 0) -> bool:
        return not self.paused_until and self.find_blocking(limit, amount) is None

    def is_held(self, limit: StepLimit) -> bool:
        """Return whether a call must wait for other calls to end, which they can do at any time."""
        return any(
            not quota.period_s and not self.is_spent(quota) and self._count_missing(quota, 1, 0) > 0
            for quota in limit.quotas
        )

    def find_room(self, limit: StepLimit, units: int, now: datetime, amount: int = 0) -> datetime:
        """Return when the limit will have room for ``units`` calls with this total amount, after the earlier tickets.

        If other calls must end first, this is only a time to look again.
        """
        start = max(now, from_ms(self.paused_until))
        times = [start]
        for quota in limit.quotas:
            if self._count_missing(quota, units, amount) <= 0:
                continue
            if quota.is_cap:
                times.append(quota.get_period_end(now) if self.is_spent(quota) else now + RENEWAL)
                continue
            cycles, position = divmod(self._count_needed(quota, units, amount) - 1, quota.allowed)
            free, free_at = quota.allowed - self.get_used(quota), start if quota.period_s else now + RENEWAL
            for expires_at, count in self.slices.get(quota.signature, ()):
                if free > position:
                    break
                free += count
                free_at = from_ms(expires_at)
            times.append(max(start, free_at) + cycles * limit.get_cycle(quota))
        return max(times)

    def is_spent(self, quota: Quota) -> bool:
        return quota.is_cap and self.spent >= self.get_allowed(quota)

    def _count_needed(self, quota: Quota, units: int, amount: int) -> int:
        if quota.unit in ("calls", "running"):
            return self.ahead + units
        return self.ahead_amount + (1 if quota.is_cap else count_needed_tokens(quota, amount))

    def _count_missing(self, quota: Quota, units: int, amount: int) -> int:
        return self.get_used(quota) + self._count_needed(quota, units, amount) - self.get_allowed(quota)


def count_needed_tokens(quota: Quota, amount: int) -> int:
    """Return the room that an estimate needs. An oversized one needs the whole quota, and none needs a token."""
    return min(max(amount, 1), quota.allowed)


def get_signatures(rates: Mapping[str, Sequence[Quota]]) -> dict[str, str]:
    """Return the signature of each limit in ``RATES``."""
    return {name: StepLimit.from_rates(name, quotas, "").signature for name, quotas in rates.items()}


def get_pause_prefix(name: str) -> str:
    return f"{PAUSE}{json.dumps(name)}:"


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
