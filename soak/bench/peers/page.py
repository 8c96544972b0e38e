"""Fill in the template of the performance page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from string import Template

from soak.bench.peers import chart, comparisons, measurements, sizing
from soak.bench.peers.deployment import DISTANCE_MS, DISTANT, PERSISTENT, Case
from soak.bench.peers.drivers import probe
from soak.bench.peers.results import Results, Summary, format_number
from soak.bench.peers.scenarios import BRIDGE_CONCURRENCY, RETENTION_S, SCENARIOS
from soak.bench.peers.servers import MAX_CONNECTIONS
from soak.bench.peers.systems import (
    ASYNCPG,
    BELAY,
    BRIDGE,
    CELERY,
    DBOS_POLL_S,
    JOURNAL,
    TWO_PROCESSES,
)

MISSING = "–"
Cell = Summary | float | str | None


def write(results: Results, directory: Path) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / "performance.md"
    path.write_text(render(results), encoding="utf-8")
    path.with_suffix(".svg").write_text(chart.render(results), encoding="utf-8")
    return path


def render(results: Results) -> str:
    template = Template(Path(__file__).with_name("page.md.in").read_text(encoding="utf-8"))
    return template.substitute(
        warnings=_warnings(results),
        workloads=_table(_workloads(results)),
        pgqueuer=_table(_pgqueuer(results)),
        orm=_table(_orm(results)),
        typical=_table(_typical(results)),
        bridge=_table(_bridge(results)),
        sizing="\n".join(f"- {line}" for line in sizing.advice(results)),
        setup=_table(_setup(results)),
        backlog=f"{Case.backlog:,}",
        batch=probe.BATCH,
        step_count=probe.STEPS,
        io_wait=f"{1000 * probe.IO_WAIT_S:g}",
        children=probe.CHILDREN,
        calls=measurements.CALLS_PER_JOB,
        tenants=f"{probe.TENANTS:,}",
        tenant_limit=probe.TENANT_LIMIT,
        distance=DISTANCE_MS,
        drain_seconds=f"{measurements.DRAIN_S:g}",
        enqueue_seconds=f"{measurements.ENQUEUE_S:g}",
        latency_jobs=measurements.LATENCY_JOBS,
        sustained_minutes=measurements.SUSTAINED_MINUTES,
        retention=RETENTION_S,
        dbos_poll=DBOS_POLL_S,
        max_connections=MAX_CONNECTIONS,
    )


def _format(cell: Cell) -> str:
    if cell is None:
        return MISSING
    if isinstance(cell, Summary):
        value, low, high = map(format_number, cell)
        return value if low == high else f"{value} ({low}–{high})"
    return cell if isinstance(cell, str) else format_number(cell)


def _table(rows: Iterable[Sequence[Cell]]) -> str:
    header, *body = (f"| {' | '.join(map(_format, row))} |" for row in rows)
    return "\n".join([header, "|---" * (header.count("|") - 1) + "|", *body])


def _warnings(results: Results) -> str:
    lines = results.problems()
    for name in SCENARIOS:
        if name not in results.scenarios:
            lines.append(f"`{name}` was not measured.")
        elif (scale := results.scenarios[name]["setup"]["Scale"]) != "1":
            lines.append(f"`{name}` used {scale} times the durations and backlogs that this page describes.")
    heading = 'warning "Incomplete results"' if lines else "note"
    if len({(s["setup"]["Commit"], s["setup"]["Machine"]) for s in results.scenarios.values()}) > 1:
        lines.append(
            "The scenarios were measured on [different commits or machines](#machine-and-versions), "
            "so compare systems only within a workload."
        )
    items = "".join(f"    - {line}\n" for line in lines)
    return f"\n!!! {heading}\n\n{items}" if lines else ""


def _pgqueuer(results: Results) -> Iterator[list[Cell]]:
    yield ["Workload", BELAY.name, ASYNCPG.name]
    for row in comparisons.WITH_PGQUEUER:
        yield [f"{row.title} ({row.unit})", *(row.summary(results, system) for system in row.systems)]


def _workloads(results: Results) -> Iterator[list[Cell]]:
    yield ["Workload", "System", "Local", f"{DISTANCE_MS} ms away"]
    for row in comparisons.WORKLOADS:
        for system in (BELAY, JOURNAL, *row.peers):
            title = f"{row.title} ({row.unit})" if system is BELAY else ""
            labels = (system.name, system.name + DISTANT)
            yield [
                title,
                system.name,
                *(results.summary(row.scenario, label, row.metric) for label in labels),
            ]


def _orm(results: Results) -> Iterator[list[Cell]]:
    yield [
        "System",
        "Persistent connections (jobs/s)",
        "Default settings (jobs/s)",
        "PSS of all processes (MiB)",
    ]
    for system in (TWO_PROCESSES, *comparisons.ORM.systems):
        memory = results.summary("orm", system.name, "total_pss")
        rates = (results.summary("orm", system.name + variant) for variant in (PERSISTENT, ""))
        yield [system.name, *rates, memory.value if memory else None]


def _typical(results: Results) -> Iterator[list[Cell]]:
    yield ["System", "Local (jobs/s)", f"{DISTANCE_MS} ms away (jobs/s)", "PSS of all processes (MiB)"]
    for system in (BELAY, TWO_PROCESSES, BRIDGE, CELERY):
        memory = results.summary("typical", system.name + PERSISTENT, "total_pss")
        rates = (
            results.summary("typical", system.name + distance + PERSISTENT) for distance in ("", DISTANT)
        )
        yield [system.name, *rates, memory.value if memory else None]


def _bridge(results: Results) -> Iterator[list[Cell]]:
    def summaries(name: str, metric: str, suffix: str = "") -> list[Cell]:
        labels = (name + distance + PERSISTENT + suffix for distance in ("", DISTANT))
        return [results.summary("bridge", label, metric) for label in labels]

    yield ["Workload", "System", "Local", f"{DISTANCE_MS} ms away"]
    for count in BRIDGE_CONCURRENCY:
        for title, system in ((f"Concurrency {count} (tasks/s)", BRIDGE), ("", CELERY)):
            yield [title, system.name, *summaries(system.name, "rate", f", concurrency {count}")]
    for title, system in (("`delay()` (ms)", BRIDGE), ("", CELERY), ("A job's `enqueue()` (ms)", BELAY)):
        yield [title, system.name, *summaries(system.name, "send_ms")]


def _setup(results: Results) -> Iterator[list[Cell]]:
    """List each item's most common value, followed by the scenarios that differ from it."""
    items: dict[str, dict[str, list[str]]] = {}
    for name, scenario in results.scenarios.items():
        for item, value in scenario["setup"].items():
            items.setdefault(item, {}).setdefault(value, []).append(f"`{name}`")
    items.pop("Scale", None)  # A scale other than 1 is shown as a warning.
    yield ["Item", "Value"]
    for item, values in items.items():
        (usual, _), *others = sorted(values.items(), key=lambda entry: -len(entry[1]))
        yield [item, "; ".join([usual, *(f"{value} for {', '.join(names)}" for value, names in others)])]
