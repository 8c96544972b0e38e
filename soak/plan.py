"""The duration of a soak test and the timing of its faults."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from soak.driver.rows import Fault

#: The storage counts as unavailable if an enqueue takes longer than this.
OUTAGE_S = 1.0
#: How long a stopping worker lets its jobs run.
SHUTDOWN_GRACE_S = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of a run.

    The fields from ``wave_s`` onward are mean intervals between events. Except for ``wave_s``, an interval of
    0 disables the event.

    Attributes:
        minutes: How long to enqueue jobs and inject faults.
        outage_s: A request to the journal's site counts as an outage if it takes longer than this.
        skew_s: The maximum error of a worker's clock.
    """

    minutes: float
    workers: int = 3
    outage_s: float = OUTAGE_S
    skew_s: float = 1.0
    wave_s: float = 2.0
    feature_wave_s: float = 4.0  # jobs that use features beyond the wire contract
    kill_s: float = 6.0
    terminate_s: float = 45.0
    restart_s: float = 150.0  # server restarts (the journal owner is killed four times as often)
    cut_s: float = 60.0  # connections terminated by the server
    network_s: float = 75.0  # stalls, half-open connections, delays, resets
    failover_s: float = 100.0  # asynchronous failovers (failover only)
    power_s: float = 240.0  # simulated power failures (journal only)

    @classmethod
    def for_duration(cls, minutes: float, workers: int, load: float, feature_load: float = 1.0) -> Plan:
        """Return a plan with ``load`` times the contract's workload, and more faults if the run is short.

        The feature workload has its own factor, because its jobs sleep and soon outgrow their queue.
        """
        plan = cls(minutes=minutes, workers=workers)
        plan = replace(plan, wave_s=plan.wave_s / load, feature_wave_s=plan.feature_wave_s / feature_load)
        scale = min(1.0, max(minutes / 10, 0.2))
        rare = ("restart_s", "cut_s", "network_s", "failover_s", "power_s")
        return replace(plan, **{name: getattr(plan, name) * scale for name in rare})


@dataclass(slots=True)
class Events:
    """A random schedule of events, with a count of those that occurred and the faults of the storage."""

    rng: random.Random
    now: Callable[[], float]
    counts: dict[str, int] = field(default_factory=dict)
    faults: list[Fault] = field(default_factory=list)
    _due: dict[str, float] = field(default_factory=dict)

    def is_due(self, name: str, mean_s: float) -> bool:
        """Return whether the named event is due, and if so, schedule its next occurrence."""
        if not mean_s:
            return False
        at = self._due.get(name)
        if at is not None and self.now() < at:
            return False
        self._due[name] = self.now() + mean_s * self.rng.uniform(0.5, 1.5)
        return at is not None

    def postpone(self, seconds: float) -> None:
        """Delay the next occurrence of every event."""
        self._due = {name: at + seconds for name, at in self._due.items()}

    def record(self, label: str, times: int = 1) -> None:
        if times:
            self.counts[label] = self.counts.get(label, 0) + times

    def record_fault(self, label: str, start: float, times: int = 1, *, loses_writes: bool = False) -> None:
        """Record an event that has hit all workers from the Unix time ``start`` until now."""
        self.record(label, times)
        if times:
            self.faults.append(Fault(label, start, time.time(), loses_writes=loses_writes))
