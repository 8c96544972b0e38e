"""Calculate how many jobs can be claimed under a queue's concurrency and rate limits (§6).

PostgreSQL evaluates the same rules in ``_admit.sql``, so that a queue's lock is never
held across a round trip. A property test compares the two.
"""

import json
import math
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, NamedTuple

from django_belay.contract.job import Job
from django_belay.contract.names import queue_bucket, resource_bucket

# The belay_rate.count column is a 32-bit integer.
MAX_COUNT = 2**31 - 1


@dataclass(slots=True, kw_only=True, frozen=True)
class Rate:
    """A sliding-window rate limit of ``allowed`` units per ``period_s`` seconds.

    Claiming a job uses ``estimate`` units. Queues with the same ``resource`` share one counter. ``strict`` and
    ``per_key`` are outside the contract, and a limit per key is always strict. See ``slices``.
    """

    allowed: int
    period_s: int
    estimate: int = 1
    resource: str | None = None
    strict: bool = False
    per_key: bool = False

    def bucket(self, queue: str) -> str:
        """Return the name of the counter that tracks usage of this rate limit."""
        return resource_bucket(self.resource) if self.resource is not None else queue_bucket(queue)

    def get_room(self, spent: int) -> int:
        """Return how many more jobs the limit admits after ``spent`` units."""
        return max(self.allowed - max(spent, 0), 0) // max(self.estimate, 1)


class Room(NamedTuple):
    """How many more jobs a concurrency limit and a rate limit admit. For one that isn't set, that is ``MAX_COUNT``."""

    concurrency: int
    rate: int

    @property
    def jobs(self) -> int:
        return min(self)


@dataclass(slots=True, kw_only=True, frozen=True)
class Partition:
    """The key in a job's input or metadata that groups jobs for per-group limits."""

    column: Literal["input", "meta"]
    key: str

    def get_key(self, document: object) -> str:
        """Return the key in a job's ``column`` as text, like the result of PostgreSQL's ``->>`` operator."""
        value = document.get(self.key) if isinstance(document, dict) else None
        if value is None or isinstance(value, str):
            return value or ""
        return str(value) if type(value) is int else json.dumps(value, ensure_ascii=False)


@dataclass(slots=True, kw_only=True, frozen=True)
class Limits:
    """The limits on a queue that apply across all workers.

    With a partition, ``global_limit`` applies to each partition key instead of the whole queue, and defaults
    to the claiming worker's local limit. Two options of a partition are outside the contract: ``total_limit``
    caps all keys together, and with ``fair`` the keys take turns and have no default cap. So is ``weight``,
    the queue's share of what it competes for with other queues (``records.turns``).
    """

    global_limit: int | None = None
    rate: Rate | None = None
    partition: Partition | None = None
    total_limit: int | None = None
    fair: bool = False
    weight: int = 1

    @property
    def queue_limit(self) -> int | None:
        """The most jobs that may run in the whole queue."""
        return self.global_limit if self.partition is None else self.total_limit

    def get_key_limit(self, local_limit: int) -> int:
        """Return the most jobs that may run with one partition key."""
        if self.global_limit is not None:
            return self.global_limit
        return MAX_COUNT if self.fair else local_limit

    def get_queue_room(self, *, running: int, spent: int) -> Room:
        """Return the room under the limits on the whole queue, given its leased jobs and its used units."""
        return Room(
            MAX_COUNT if self.queue_limit is None else max(self.queue_limit - running, 0),
            MAX_COUNT if self.rate is None or self.has_key_rates else self.rate.get_room(spent),
        )

    def get_key_room(self, *, running: int, spent: int, local_limit: int) -> Room:
        """Return the room under the limits on one partition key, given its leased jobs and its used units."""
        return Room(
            MAX_COUNT if self.partition is None else max(self.get_key_limit(local_limit) - running, 0),
            self.rate.get_room(spent) if self.rate and self.has_key_rates else MAX_COUNT,
        )

    @property
    def is_limited(self) -> bool:
        """Whether any limit is set, in which case claims must hold the queue's lock (§6)."""
        return self.global_limit is not None or self.rate is not None or self.partition is not None

    @property
    def has_key_rates(self) -> bool:
        """Whether the rate limit applies to each partition key instead of the whole queue."""
        return self.rate is not None and self.rate.per_key and self.partition is not None

    def get_rate_key(self, job: Job) -> str:
        """Return the partition key that a job's usage counts for, which is empty unless the rate is per key."""
        if self.partition is None or not self.has_key_rates:
            return ""
        return self.partition.get_key(getattr(job, self.partition.column))


@dataclass(slots=True, kw_only=True, frozen=True)
class WindowUsage:
    """The units used in the current and previous rate limit windows."""

    current: int = 0
    previous: int = 0


def window_start(now: datetime, period_s: int) -> int:
    """Return the Unix time at which the window containing ``now`` started."""
    return math.floor(now.timestamp()) // period_s * period_s


def units_spent(rate: Rate, used: WindowUsage, *, now: datetime) -> int:
    """Return the units used in the sliding window, weighting the previous window by its overlap."""
    return used.current + round_half_away(used.previous * window_overlap(now, rate.period_s))


def window_overlap(now: datetime, period_s: int) -> float:
    """Return the share of the previous window that lies within the last ``period_s`` seconds."""
    return 1 - (now.timestamp() - window_start(now, period_s)) / period_s


def round_half_away(value: float) -> int:
    """Round a non-negative number half up, as the contract requires. ``round()`` rounds half to even."""
    return math.floor(value + 0.5)


def debit(count: int, amount: int) -> int:
    """Add ``amount``, which may be negative, to a rate counter and clamp the result to 32 bits."""
    return max(-MAX_COUNT, min(MAX_COUNT, count + amount))
