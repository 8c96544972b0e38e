"""What is counted, and for how many jobs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from soak.bench.peers.deployment import Case
from soak.bench.peers.systems import ASYNCPG, BELAY, BRIDGE, CELERY, DRIVERS, System

#: The jobs that are left after the counted ones, so that no worker sees the end of the backlog.
SPARE_JOBS = 100


@dataclass(frozen=True)
class Workload:
    """A command that ticks once per job or step.

    Attributes:
        warm_up: The jobs that open connections, prepare statements and let Python specialize its code.
        jobs: The jobs that are counted. Both numbers are multiples of the sizes of claims and groups of acks.
        baseline: The workload that runs the same function in a loop.
    """

    description: str
    case: Case
    command: str
    warm_up: int
    jobs: int
    baseline: str | None = None

    def with_settings(self, settings: Mapping[str, Any]) -> Workload:
        """Return the workload with further keys in ``BELAY``, unless it is a peer's."""
        system = self.case.system
        if system.name not in (BELAY.name, BRIDGE.name):
            return self
        belay = {**settings, **system.settings.get("BELAY", {})}
        system = replace(system, settings={**system.settings, "BELAY": belay})
        return replace(self, case=replace(self.case, system=system))


def _drain(
    description: str, system: System, job: str, warm_up: int = 200, jobs: int = 200, **options: Any
) -> Workload:
    case = Case(system, job, backlog=warm_up + jobs + SPARE_JOBS, is_distant=True, **options)
    command = system.worker.format(concurrency=case.concurrency, processes=case.processes)
    return Workload(description, case, command, warm_up, jobs, baseline="loop" if job == "orm" else None)


def _repeat(description: str, system: System, function: str, job: str = "noop") -> Workload:
    case = Case(system, job, backlog=0, is_distant=True)
    return Workload(description, case, f"{DRIVERS} {system.driver} {function}", warm_up=50, jobs=100)


_WITH_LOGGERS = replace(BELAY, settings={"BENCH_LOGGERS": 1_500})
_PREFORK: dict[str, Any] = {
    "warm_up": 120,
    "jobs": 160,
    "concurrency": 1,
    "processes": 2,
    "is_persistent": True,
}
WORKLOADS = {
    "loop": _repeat("Function that reads and saves a row, in a loop", BELAY, "repeat_function", "orm"),
    "orm": _drain("That function as a job", BELAY, "orm", jobs=100),
    "task": _drain("That function as a Celery task on the bridge", BRIDGE, "orm", **_PREFORK),
    "celery-task": _drain("That function as a task on Celery with Redis", CELERY, "orm", **_PREFORK),
    "typical": _drain("Job that also reads the cache and logs a line", BELAY, "typical", jobs=100),
    "celery-typical": _drain("That job as a task on Celery with Redis", CELERY, "typical", **_PREFORK),
    "noop": _drain("No-op job", BELAY, "noop"),
    "loggers": _drain("No-op job, with 1,500 loggers", _WITH_LOGGERS, "noop"),
    "pgqueuer-noop": _drain("No-op job on PGQueuer", ASYNCPG, "noop"),
    "celery-noop": _drain("No-op task on Celery with Redis", CELERY, "noop", **_PREFORK),
    "step": _drain("Step, in a job with ten", BELAY, "steps", warm_up=60, jobs=40),
    "keyed-step": _drain("Step that records its idempotency key", BELAY, "keyed_steps", warm_up=60, jobs=40),
    "enqueue": _repeat("`enqueue()`", BELAY, "repeat_enqueue"),
    "pgqueuer-enqueue": _repeat("`enqueue()` on PGQueuer", ASYNCPG, "repeat_enqueue"),
    "delay": _repeat("`delay()` on the bridge", BRIDGE, "repeat_enqueue"),
    "celery-delay": _repeat("`delay()` on Celery with Redis", CELERY, "repeat_enqueue"),
}
