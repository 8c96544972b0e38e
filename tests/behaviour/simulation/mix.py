"""The queues, limit, jobs and events that a seed stands for."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field
from typing import Any

from django_belay.contract.admission import Limits, Partition, Rate
from django_belay.engine.options import QueueOptions
from django_belay.records.quotas import Quota

#: The number of periods for which the backlog lasts.
PERIODS = 18


@dataclass(kw_only=True)
class Queue:
    """A queue, which has a worker of its own.

    Attributes:
        shape: How its backlog calls the limit: ``single`` calls, a ``loop`` or a ``gather``.
        calls_per_job: If set, its backlog has as many loops or gathers of this size as it needs, not one per tenant.
        standing: The number of other jobs that it always has.
        outage: What happens to it for a part of the time: ``pause``, ``stop``, ``crash`` or nothing.
    """

    name: str
    slots: int
    is_fair: bool
    rate: Rate | None
    shape: str
    tenants: int
    priority: int
    standing: int
    connections: int | None
    outage: str | None
    calls_per_job: int | None = None
    weight: int = 1

    @property
    def usable_slots(self) -> int:
        return self.connections or self.slots

    @property
    def options(self) -> QueueOptions:
        partition = Partition(column="input", key="tenant") if self.is_fair else None
        limits = Limits(partition=partition, fair=self.is_fair, rate=self.rate, weight=self.weight)
        return QueueOptions(limit=self.slots, limits=limits)


@dataclass(kw_only=True)
class Mix:
    """Times are in seconds from the start.

    Attributes:
        keys: The number of keys of the limit, which belong to the tenants in turn.
        step_s: The time that a limited call takes. That of a gather can be longer than the period.
        other_s: The time in which the standing work lets the first job of its queue get a slot and a connection.
        retry_after_at: When the service pauses the limit, if it does.
        is_crowded: Whether the limit lets more jobs be woken at once than the first queue has slots.
        is_spread: Whether earlier calls make its units become free at even intervals, instead of all at once.
    """

    rate: Quota
    keys: int
    step_s: float
    gathered_step_s: float
    other_s: float
    outage: tuple[float, float]
    urgent_at: float
    newcomer_at: float
    retry_after_at: float | None
    queues: list[Queue] = field(default_factory=list)
    is_crowded: bool = False
    is_spread: bool = False

    @property
    def duration_s(self) -> float:
        return PERIODS * self.rate.period_s


def make_mix(seed: int) -> Mix:
    rng = random.Random(seed)
    period, keys = rng.choice([1, 1, 1, 1, 2, 5]), rng.choice([1, 1, 1, 2])
    duration = PERIODS * period
    mix = Mix(
        rate=Quota(allowed=rng.choice([1, 2, 3]), period_s=period, per_key=keys > 1),
        keys=keys,
        step_s=rng.choice([0, 0.01, 0.04]),
        gathered_step_s=rng.choice([0.01, 0.01, 2.5]),
        other_s=0.12 + 0.05 * period,
        outage=(rng.uniform(0.1, 0.2) * duration, rng.choice([0.5, 2]) * duration),
        urgent_at=rng.uniform(0.2, 0.5) * duration,
        newcomer_at=rng.uniform(0.2, 0.3) * duration,
        retry_after_at=rng.choice([None, None, None, rng.uniform(0.6, 0.8) * duration]),
    )
    for name in ("a", "b")[: rng.choice([1, 1, 2, 2])]:
        slots, shape = rng.choice([1, 1, 2, 3, 4]), rng.choice(["single", "single", "loop", "gather"])
        is_fair = rng.random() < 0.4
        many = [1, 3, 75] if is_fair and name == "b" else [1, 3]
        queue = Queue(
            name=name,
            slots=slots,
            is_fair=is_fair,
            rate=Rate(allowed=40, period_s=1, strict=True) if rng.random() < 0.15 else None,
            shape=shape,
            tenants=rng.choice(many if shape == "single" else [1, 2, 3]),
            priority=rng.choice([0, 0, 0, -1]),
            standing=rng.choice([0, 24, 24]) if name == "a" else 0,
            connections=slots - 1 if slots > 2 and rng.random() < 0.3 else None,
            outage=rng.choice([None, "pause", "stop", "crash"] + [None] * 8 * (name == "a")),
        )
        mix.queues.append(queue)
    if seed % 4 == 3:
        _crowd(mix, rng)
    return mix


def make_tiers(shapes: list[tuple[str, int | None]]) -> Mix:
    """Return a mix without events, whose queues have the weights 1, 3 and 10 and these shapes and calls per job."""
    plain: dict[str, Any] = {
        "is_fair": False,
        "rate": None,
        "priority": 0,
        "standing": 0,
        "connections": None,
        "outage": None,
    }
    return Mix(
        rate=Quota(allowed=20, period_s=2),
        keys=1,
        step_s=0.04,
        gathered_step_s=0.04,
        other_s=0,
        outage=(0, 0),
        urgent_at=math.inf,
        newcomer_at=math.inf,
        retry_after_at=None,
        is_spread=True,
        queues=[
            Queue(
                name=f"w{weight}",
                weight=weight,
                slots=10,
                tenants=5,
                shape=shape,
                calls_per_job=calls,
                **plain,
            )
            for weight, (shape, calls) in zip((1, 3, 10), shapes, strict=True)
        ],
    )


def _crowd(mix: Mix, rng: random.Random) -> None:
    """Give the first queue many short jobs, whose calls keep its slots busy for much of the time."""
    queue, period = mix.queues[0], mix.rate.period_s
    mix.rate = Quota(allowed=10, period_s=period)
    mix.is_crowded, mix.is_spread, mix.keys = True, rng.random() < 0.5, 1
    mix.step_s, mix.gathered_step_s = rng.choice([0.02, 0.1]), 0.5
    queue.slots, queue.connections = rng.choice([2, 2, 3]), None
    queue.shape, queue.calls_per_job = rng.choice(
        [("single", None), ("loop", 8), ("gather", 8), ("gather", 8)]
    )
    queue.standing = rng.choice([0, queue.standing])
    if rng.random() < 0.7:
        del mix.queues[1:]
