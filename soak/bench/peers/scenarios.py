"""The workloads, and the order in which they are measured."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from soak.bench.peers.deployment import Case, Deployment
from soak.bench.peers.drivers import probe
from soak.bench.peers.measurements import (
    SHORT_JOB_ITEMS,
    Metrics,
    drain,
    enqueue,
    latency,
    long_job,
    snapshot,
    sustained,
)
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
DRAINS_BY_PROCESSES = {1: "drain-100", 2: "drain-2x100"}  # The "scaling" scenario continues this series.
RETENTION_S = 60
CORES = min(10, os.cpu_count() or 1)
PREFORK = {"concurrency": 1, "processes": 10}


@dataclass(frozen=True)
class Scenario:
    measure: Callable[[Deployment, float], Iterator[Metrics]]
    cases: Mapping[str, Case]
    max_runs: int | None = None
    baseline: str | None = None  # The scenario whose cases of the same label give this one's shares.


def _cases(*systems: System, **workload: Any) -> dict[str, Case]:
    return {case.label: case for case in (Case(system, **workload) for system in systems)}


def _near_and_far(*systems: System, **workload: Any) -> dict[str, Case]:
    on_servers = (system for system in systems if system is not JOURNAL)
    return _cases(*systems, **workload) | _cases(*on_servers, **workload, is_distant=True)


def _shape(baseline: str | None, backlog: int, peers: Mapping[System, int], **workload: Any) -> Scenario:
    """Return a drain on both storage backends and on some peers, each with its own backlog, at both distances."""
    cases = _near_and_far(BELAY, JOURNAL, backlog=backlog, **workload)
    for peer, size in peers.items():
        cases |= _near_and_far(peer, backlog=size, **workload, **(PREFORK if peer is CELERY else {}))
    return Scenario(drain, cases, baseline=baseline)


def _orm(**options: Any) -> dict[str, Case]:
    workload = {"job": "orm", "backlog": probe.ORM_ROWS, **options}
    return (
        _cases(BELAY, **workload)
        | _cases(CELERY, **workload | PREFORK | {"backlog": 4_000})
        | _cases(TASKS_DB, **workload | {"backlog": 2_000}, concurrency=1, processes=min(10, 2 * CORES))
        | _cases(PROCRASTINATE, **workload | {"backlog": 4_000}, processes=CORES)
    )


def _scaling(counts: Sequence[int], **workload: Any) -> Scenario:
    cases = {str(count): Case(BELAY, processes=count, **workload) for count in counts}
    return Scenario(drain, cases, max_runs=3)


_pruning = replace(BELAY, settings={"BELAY": {"RETENTION": {"succeeded": RETENTION_S}}})
_plain = _shape(None, Case.backlog, {ASYNCPG: Case.backlog, DBOS: 1_000, CELERY: 4_000})
# Slower workloads have smaller backlogs, which still outlast a measurement. A baseline precedes its shapes.
SCENARIOS = {
    "drain-10": Scenario(drain, _plain.cases | _cases(PSYCOPG, RAW_SQL)),
    "small-flows": _shape("drain-10", 8_000, {CELERY: 4_000}, job="flow"),
    "children": _shape("drain-10", 10_000, {DBOS: 1_000}, job="children"),
    "global": _shape("drain-10", Case.backlog, {ASYNCPG: Case.backlog}, limit="global"),
    "rate": _shape("drain-10", Case.backlog, {DBOS: 1_000}, limit="rate"),
    "tenants": _shape("drain-10", Case.backlog, {DBOS: 2_000}, job="tenants", limit="tenant"),
    "steps": _shape("drain-10", 3_000, {DBOS: 500}, job="steps"),
    "paid": _shape("steps", 3_000, {}, job="paid"),
    "messages": _shape("drain-10", 400, {DBOS: 100}, job="messages"),
    "io": _shape(None, 2_000, {DBOS: 1_000}, job="io"),
    "noisy-10k": _shape("io", 40_000, {DBOS: 12_000}, job="noisy", limit="tenant"),
    "orm": Scenario(
        drain, _shape(None, probe.ORM_ROWS, {}, job="orm").cases | _orm() | _orm(is_persistent=True)
    ),
    "aorm": _shape("orm", probe.ORM_ROWS, {}, job="aorm"),
    **{
        name: Scenario(long_job, _near_and_far(BELAY, JOURNAL, DBOS, job=name, backlog=0), max_runs=3)
        for name in SHORT_JOB_ITEMS
    },
    "drain-100": Scenario(drain, _cases(BELAY, ASYNCPG, PSYCOPG, JOURNAL, RAW_SQL, concurrency=100)),
    "async": Scenario(drain, _cases(BELAY, job="async", concurrency=100), baseline="drain-100"),
    "drain-2x100": Scenario(drain, _cases(BELAY, ASYNCPG, PSYCOPG, RAW_SQL, concurrency=100, processes=2)),
    "snapshot": Scenario(snapshot, _cases(BELAY, ASYNCPG, concurrency=100, backlog=1_000_000), max_runs=1),
    "enqueue": Scenario(enqueue, _cases(BELAY, ASYNCPG, PSYCOPG, RAW_SQL, backlog=0)),
    "latency": Scenario(latency, _cases(BELAY, ASYNCPG, PSYCOPG, backlog=0)),
    "scaling": _scaling(PROCESSES[len(DRAINS_BY_PROCESSES) :], concurrency=100, backlog=2 * Case.backlog),
    "scaling-io": _scaling(PROCESSES, job="wait"),
    "sustained": Scenario(sustained, _cases(_pruning, concurrency=100), max_runs=1),
}


def with_baselines(names: Sequence[str]) -> list[str]:
    """Return the scenarios and the baselines that they need, in the order in which they are measured."""
    needed = set(names)
    for name, scenario in reversed(SCENARIOS.items()):
        if name in needed and scenario.baseline:
            needed.add(scenario.baseline)
    return [name for name in SCENARIOS if name in needed]


def schedule(names: Sequence[str], runs: int) -> list[tuple[str, list[str]]]:
    """Return each run's scenario and cases. Every run of a scenario starts with a different case."""
    order = []
    for run in range(runs):
        for name in names:
            if run < (SCENARIOS[name].max_runs or runs):
                labels = list(SCENARIOS[name].cases)
                first = run % len(labels)
                order.append((name, labels[first:] + labels[:first]))
    return sorted(order, key=lambda run: run[0] == "sustained")
