"""The comparisons with peers that the page and its chart show."""

from __future__ import annotations

from dataclasses import dataclass

from soak.bench.peers.deployment import PERSISTENT
from soak.bench.peers.results import PERCENTILES, Results, Summary
from soak.bench.peers.systems import ASYNCPG, BELAY, CELERY, DBOS, PROCRASTINATE, PSYCOPG, TASKS_DB, System


@dataclass(frozen=True)
class Comparison:
    title: str
    scenario: str
    peers: tuple[System, ...] = (ASYNCPG, PSYCOPG)
    metric: str = "rate"
    unit: str = "jobs/s"
    peer_scenario: str | None = None
    variant: str = ""  # The suffix of the cases' labels.

    @property
    def lower_is_better(self) -> bool:
        return self.metric in PERCENTILES

    @property
    def systems(self) -> tuple[System, ...]:
        return (BELAY, *self.peers)

    def summary(self, results: Results, system: System) -> Summary | None:
        scenario = self.scenario if system is BELAY else self.peer_scenario or self.scenario
        return results.summary(scenario, system.name + self.variant, self.metric)


DRAINS = (
    Comparison("Drain, concurrency 10", "drain-10"),
    Comparison("Drain, concurrency 100", "drain-100"),
    Comparison("Drain, 2 processes, concurrency 100", "drain-2x100"),
    Comparison("Async jobs, concurrency 100", "async", peer_scenario="drain-100"),
)
CLIENTS = (
    Comparison("Single enqueue", "enqueue", metric="single"),
    Comparison("Bulk enqueue", "enqueue", metric="bulk"),
    Comparison("Idle start latency, p50", "latency", metric="p50", unit="ms"),
    Comparison("Idle start latency, p99", "latency", metric="p99", unit="ms"),
)
ORM = Comparison(
    "ORM jobs, persistent connections", "orm", (CELERY, PROCRASTINATE, TASKS_DB), variant=PERSISTENT
)
CHARTED = (
    *DRAINS,
    *CLIENTS,
    Comparison("Steps", "steps", (DBOS,), unit="steps/s"),
    Comparison("Child jobs", "children", (DBOS,)),
    Comparison("Workflows of two jobs", "small-flows", (CELERY,)),
    ORM,
)
