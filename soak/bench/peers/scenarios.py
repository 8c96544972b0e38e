"""The workloads, and the order in which they are measured."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from soak.bench.peers.deployment import Case, Deployment
from soak.bench.peers.drivers import probe
from soak.bench.peers.measurements import Metrics, drain, enqueue, latency, sustained
from soak.bench.peers.systems import (
    ASYNCPG,
    BELAY,
    CELERY,
    DBOS,
    JOURNAL,
    PROCRASTINATE,
    PSYCOPG,
    RAW_SQL,
    TASKS_DB,
    System,
)

PROCESSES = (1, 2, 4, 8, 16)
RETENTION_S = 60
CORES = min(10, os.cpu_count() or 1)


@dataclass(frozen=True)
class Scenario:
    measure: Callable[[Deployment, float], Iterator[Metrics]]
    cases: Mapping[str, Case]
    max_runs: int | None = None


def _cases(*systems: System, **workload: Any) -> dict[str, Case]:
    return {system.name: Case(system, **workload) for system in systems}


def _scaling(**workload: Any) -> Scenario:
    cases = {str(count): Case(BELAY, processes=count, **workload) for count in PROCESSES}
    return Scenario(drain, cases, max_runs=3)


_pruning = replace(BELAY, settings={"BELAY": {"RETENTION": {"succeeded": RETENTION_S}}})
# Slower workloads have smaller backlogs, which still outlast a measurement.
SCENARIOS = {
    "drain-10": Scenario(drain, _cases(BELAY, ASYNCPG, PSYCOPG, JOURNAL, RAW_SQL)),
    "drain-100": Scenario(drain, _cases(BELAY, ASYNCPG, PSYCOPG, JOURNAL, RAW_SQL, concurrency=100)),
    "async": Scenario(drain, _cases(BELAY, job="async", concurrency=100)),
    "backlog": Scenario(drain, _cases(BELAY, concurrency=100, backlog=10 * Case.backlog)),
    "drain-2x100": Scenario(drain, _cases(BELAY, ASYNCPG, PSYCOPG, RAW_SQL, concurrency=100, processes=2)),
    "enqueue": Scenario(enqueue, _cases(BELAY, ASYNCPG, PSYCOPG, RAW_SQL, backlog=0)),
    "latency": Scenario(latency, _cases(BELAY, ASYNCPG, PSYCOPG, backlog=0)),
    "steps": Scenario(
        drain, _cases(BELAY, job="steps", backlog=3_000) | _cases(DBOS, job="steps", backlog=500)
    ),
    "orm": Scenario(
        drain,
        _cases(BELAY, job="orm", backlog=probe.ORM_ROWS)
        | _cases(CELERY, job="orm", concurrency=1, processes=10, backlog=1_500)
        | _cases(TASKS_DB, job="orm", concurrency=1, processes=min(10, 2 * CORES), backlog=1_500)
        | _cases(PROCRASTINATE, job="orm", processes=CORES, backlog=1_500),
    ),
    "scaling": _scaling(concurrency=100, backlog=2 * Case.backlog),
    "scaling-io": _scaling(job="wait"),
    "sustained": Scenario(sustained, _cases(_pruning, concurrency=100), max_runs=1),
}


def schedule(names: Sequence[str], runs: int) -> list[tuple[str, str]]:
    """Return each measurement's scenario and case. Every run starts with a different case."""
    order = []
    for run in range(runs):
        for name in names:
            if run < (SCENARIOS[name].max_runs or runs):
                labels = list(SCENARIOS[name].cases)
                first = run % len(labels)
                order += [(name, label) for label in labels[first:] + labels[:first]]
    return sorted(order, key=lambda measurement: measurement[0] == "sustained")
