"""Choose a worker process's core for ``--cpu-affinity``.

Workers in separate containers cannot agree on cores, but they all see the host's load. Each process therefore starts
on a random core, and leaves it if other processes use it while another core has more idle time.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from django_belay.engine.loop import Loop
from django_belay.engine.telemetry import worker_log
from django_belay.utils import cores

#: The checks are at random intervals, so that two processes on one core don't keep moving together.
INTERVAL_S = (0.1, 0.4)
#: Measure again for this long before a move, because the other process may have just moved.
CONFIRM_S = 0.05
#: The share of a core that other processes may use before this one looks for another.
MAX_FOREIGN_SHARE = 0.25
#: By how much the idle share of that core must be higher.
MIN_GAIN = 0.15
#: A process saturates its core if the core's idle share and the process's own share are within these limits.
MAX_IDLE_SHARE = 0.15
MIN_OWN_SHARE = 0.4
#: A process that uses more cores than this has threads that compute without the GIL, and is faster unbound.
MAX_OWN_SHARE = 1.1
STAT = Path("/proc/stat")
_random = random.SystemRandom()  # A project may give every process the same seed.


def start() -> None:
    """Give this process a core, or log why it cannot have one."""
    try:
        choice = CoreChoice()
    except OSError as error:
        worker_log.warning("Ignoring --cpu-affinity: %s", error)
        return

    def check_later() -> None:
        time.sleep(_random.uniform(*INTERVAL_S))
        choice.check()

    os.register_at_fork(after_in_child=cores.unbind)
    Loop("core", check_later).start()


class CoreChoice:
    """Binds this process to one of its allowed cores. Raises ``OSError`` if the system does not support that."""

    def __init__(self) -> None:
        if not hasattr(os, "sched_setaffinity"):
            raise OSError("It needs Linux.")
        allowed = os.sched_getaffinity(0)
        self._start_sample()
        if not allowed <= self._idle_s.keys():
            raise OSError(f"{STAT} does not show the load of this process's cores.")
        self._core = _random.choice(list(allowed))
        cores.bind({self._core}, allowed)

    def check(self) -> None:
        """Move to another core if this one is crowded or no longer allowed."""
        load = self._measure()
        if load.own > MAX_OWN_SHARE:
            cores.bind(set(load.idle), set(load.idle))
            return
        is_saturated = load.saturates(self._core)
        if load.list_better_cores(self._core):
            time.sleep(CONFIRM_S)
            load = self._measure()
            self._core = _random.choice(load.list_better_cores(self._core) or [self._core])
        cores.bind({self._core}, set(load.idle), is_saturated=is_saturated)

    def _measure(self) -> Load:
        """Return the load since the previous call."""
        since, cpu_s, idle_s = self._since, self._cpu_s, self._idle_s
        self._start_sample()
        elapsed_s = self._since - since
        allowed = os.sched_getaffinity(0)  # This thread is never bound, so it follows the cpuset.
        idle = {core: (self._idle_s.get(core, 0.0) - idle_s.get(core, 0.0)) / elapsed_s for core in allowed}
        return Load(idle, own=(self._cpu_s - cpu_s) / elapsed_s)

    def _start_sample(self) -> None:
        self._since, self._cpu_s, self._idle_s = time.monotonic(), time.process_time(), read_idle_s()


@dataclass(frozen=True)
class Load:
    """The shares of a period for which each allowed core was idle, and for which this process ran."""

    idle: Mapping[int, float]
    own: float

    def list_better_cores(self, current: int) -> list[int]:
        if current not in self.idle:
            return list(self.idle)
        if 1 - self.idle[current] - self.own <= MAX_FOREIGN_SHARE:
            return []
        return [core for core, idle in self.idle.items() if idle >= self.idle[current] + MIN_GAIN]

    def saturates(self, core: int) -> bool:
        return self.idle.get(core, 1.0) <= MAX_IDLE_SHARE and self.own >= MIN_OWN_SHARE


def read_idle_s() -> dict[int, float]:
    """Return each core's total idle time. A sandbox may leave cores out, or report only zeros."""
    idle_s = {}
    for line in STAT.read_text().splitlines()[1:]:
        if line.startswith("cpu"):
            name, _user, _nice, _system, idle, iowait, *_ = line.split()
            if ticks := int(idle) + int(iowait):
                idle_s[int(name.removeprefix("cpu"))] = ticks / os.sysconf("SC_CLK_TCK")
    return idle_s
