"""The comparisons with peers, and the performance targets."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from soak.bench.peers.results import PERCENTILES, Results, Summary
from soak.bench.peers.systems import (
    ASYNCPG,
    BELAY,
    CELERY,
    DBOS,
    JOURNAL,
    PROCRASTINATE,
    PSYCOPG,
    TASKS_DB,
    System,
)

MAX_WORKER_MIB = 60


@dataclass(frozen=True)
class Comparison:
    title: str
    scenario: str
    ratio: float | None  # The target, relative to each baseline.
    metric: str = "rate"
    unit: str = "jobs/s"
    baselines: tuple[System, ...] = (ASYNCPG,)
    others: tuple[System, ...] = (PSYCOPG,)
    peer_scenario: str | None = None

    @property
    def lower_is_better(self) -> bool:
        return self.metric in PERCENTILES

    @property
    def systems(self) -> tuple[System, ...]:
        return (BELAY, *self.baselines, *self.others)

    def summary(self, results: Results, system: System) -> Summary | None:
        scenario = self.scenario if system is BELAY else self.peer_scenario or self.scenario
        return results.summary(scenario, system.name, self.metric)


WITH_PGQUEUER = (
    Comparison("Drain, concurrency 10", "drain-10", 1),
    Comparison("Drain, concurrency 100", "drain-100", 1.1),
    Comparison("Drain, 2 processes, concurrency 100", "drain-2x100", 1),
    Comparison("Async jobs, concurrency 100", "async", 1.1, peer_scenario="drain-100"),
    Comparison("Single enqueue", "enqueue", 1, "single"),
    Comparison("Bulk enqueue", "enqueue", 1, "bulk"),
    Comparison("Idle start latency, p50", "latency", 1, "p50", "ms"),
    Comparison("Idle start latency, p99", "latency", None, "p99", "ms"),
)
STEPS = Comparison("Steps, concurrency 10", "steps", 8, unit="steps/s", baselines=(DBOS,), others=())
ORM = Comparison("ORM jobs", "orm", 2, baselines=(CELERY, PROCRASTINATE, TASKS_DB), others=())
COMPARISONS = (*WITH_PGQUEUER, STEPS, ORM)


@dataclass(frozen=True)
class Target:
    title: str
    measured: float | None
    limit: float
    unit: str
    is_maximum: bool = False

    @property
    def status(self) -> str:
        if self.measured is None:
            return "Not measured"
        is_met = self.measured <= self.limit if self.is_maximum else self.measured >= self.limit
        return "Met" if is_met else "Missed"


def ratio(summary: Summary | None, baseline: Summary | None) -> float | None:
    return summary.value / baseline.value if summary and baseline else None


def evaluate(results: Results) -> Iterator[Target]:
    for row in COMPARISONS:
        if row.ratio is not None:
            for peer in row.baselines:
                measured = ratio(row.summary(results, BELAY), row.summary(results, peer))
                yield Target(row.title, measured, row.ratio, f"× {peer.name}", row.lower_is_better)
    p99, p50 = (results.summary("latency", BELAY.name, metric) for metric in ("p99", "p50"))
    yield Target("Idle start latency, p99", ratio(p99, p50), 2, "× p50", is_maximum=True)
    for concurrency in (10, 100):
        journal, postgres = (results.summary(f"drain-{concurrency}", s.name) for s in (JOURNAL, BELAY))
        yield Target(
            f"Journal, concurrency {concurrency}", ratio(journal, postgres), 1, "× PostgreSQL storage"
        )
    for concurrency in (10, 100):
        for kind in ("RSS", "PSS"):
            memory = results.summary(f"drain-{concurrency}", BELAY.name, f"worker_{kind.lower()}")
            title = f"Worker process {kind}, concurrency {concurrency}"
            yield Target(title, memory.value if memory else None, MAX_WORKER_MIB, "MiB", is_maximum=True)
