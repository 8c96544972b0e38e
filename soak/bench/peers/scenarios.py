"""The workloads, and the order in which they are measured."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from soak.bench.peers.deployment import Case, Deployment
from soak.bench.peers.drivers import probe
from soak.bench.peers.measurements import Metrics, calls, drain, drain_or_send, enqueue, latency, sustained
from soak.bench.peers.systems import (
    ASYNCPG,
    BELAY,
    BRIDGE,
    CELERY,
    DBOS,
    JOURNAL,
    PROCRASTINATE,
    TASKS_DB,
    TWO_PROCESSES,
    System,
)

PROCESSES = (1, 2, 4, 8)
BRIDGE_CONCURRENCY = (2, 10)
RETENTION_S = 60
CORES = min(10, os.cpu_count() or 1)
PREFORK = {"concurrency": 1, "processes": 10}


@dataclass(frozen=True)
class Scenario:
    measure: Callable[[Deployment, float], Iterator[Metrics]]
    cases: Mapping[str, Case]
    max_runs: int | None = None


def _cases(*systems: System, **workload: Any) -> dict[str, Case]:
    return {case.label: case for case in (Case(system, **workload) for system in systems)}


def _near_and_far(*systems: System, **workload: Any) -> dict[str, Case]:
    on_servers = (system for system in systems if system is not JOURNAL)
    return _cases(*systems, **workload) | _cases(*on_servers, **workload, is_distant=True)


def _shape(backlog: int, peers: Mapping[System, int], **workload: Any) -> Scenario:
    """Return a drain on both storage backends and on some peers, each with its own backlog, at both distances."""
    cases = _near_and_far(BELAY, JOURNAL, backlog=backlog, **workload)
    for peer, size in peers.items():
        cases |= _near_and_far(peer, backlog=size, **workload, **(PREFORK if peer is CELERY else {}))
    return Scenario(drain, cases)


def _orm(**options: Any) -> dict[str, Case]:
    workload = {"job": "orm", "backlog": probe.ORM_ROWS, **options}
    return (
        _cases(BELAY, **workload)
        | _cases(TWO_PROCESSES, **workload, processes=2)
        | _cases(CELERY, **workload | PREFORK | {"backlog": 4_000})
        | _cases(TASKS_DB, **workload | {"backlog": 2_000}, concurrency=1, processes=min(10, 2 * CORES))
        | _cases(PROCRASTINATE, **workload | {"backlog": 4_000}, processes=CORES)
    )


def _typical() -> dict[str, Case]:
    workload = {"job": "typical", "backlog": 4_000, "is_persistent": True}
    return (
        _near_and_far(BELAY, **workload)
        | _near_and_far(TWO_PROCESSES, **workload, processes=2)
        | _near_and_far(BRIDGE, CELERY, **workload | PREFORK)
    )


def _bridge() -> dict[str, Case]:
    workload = {"job": "orm", "is_persistent": True}
    cases = _near_and_far(BRIDGE, CELERY, BELAY, **workload, backlog=0)
    for count in BRIDGE_CONCURRENCY:
        drains = _near_and_far(BRIDGE, CELERY, **workload, backlog=4_000, concurrency=1, processes=count)
        cases |= {f"{label}, concurrency {count}": case for label, case in drains.items()}
    return cases


_pruning = replace(BELAY, settings={"BELAY": {"RETENTION": {"succeeded": RETENTION_S}}})
# Slower workloads have smaller backlogs, which still outlast a measurement.
SCENARIOS = {
    "drain-10": _shape(Case.backlog, {ASYNCPG: Case.backlog, DBOS: 1_000, CELERY: 4_000}),
    "small-flows": _shape(8_000, {CELERY: 4_000}, job="flow"),
    "children": _shape(10_000, {DBOS: 1_000}, job="children"),
    "global": _shape(Case.backlog, {ASYNCPG: Case.backlog}, limit="global"),
    "tenants": _shape(Case.backlog, {DBOS: 2_000}, job="tenants", limit="tenant"),
    "steps": _shape(3_000, {DBOS: 500}, job="steps"),
    "orm": Scenario(drain, _orm() | _orm(is_persistent=True)),
    "typical": Scenario(drain, _typical()),
    "bridge": Scenario(drain_or_send, _bridge()),
    "calls": Scenario(calls, _near_and_far(BELAY, JOURNAL, DBOS, job="calls", backlog=0)),
    "drain-100": Scenario(drain, _cases(BELAY, ASYNCPG, concurrency=100)),
    "drain-2x100": Scenario(drain, _cases(BELAY, ASYNCPG, concurrency=100, processes=2)),
    "enqueue": Scenario(enqueue, _cases(BELAY, ASYNCPG, backlog=0)),
    "latency": Scenario(latency, _cases(BELAY, ASYNCPG, backlog=0)),
    "scaling-io": Scenario(drain, {str(count): Case(BELAY, "wait", processes=count) for count in PROCESSES}),
    "sustained": Scenario(sustained, _cases(_pruning, concurrency=100), max_runs=1),
}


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
