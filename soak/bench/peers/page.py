"""Fill in the template of the performance page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from string import Template

from soak.bench.peers import chart, measurements, sizing, targets
from soak.bench.peers.deployment import Case
from soak.bench.peers.drivers import probe
from soak.bench.peers.results import Results, Summary, format_number
from soak.bench.peers.scenarios import PROCESSES, RETENTION_S, SCENARIOS
from soak.bench.peers.servers import MAX_CONNECTIONS
from soak.bench.peers.systems import ASYNCPG, BELAY, DBOS_POLL_S, JOURNAL, PSYCOPG, RAW_SQL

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
        targets=_table(_targets(results)),
        pgqueuer=_table(_pgqueuer(results)),
        steps=_table(_comparison(results, targets.STEPS)),
        orm=_table(_comparison(results, targets.ORM)),
        backends=_table(_backends(results)),
        backlogs=_table(_backlogs(results)),
        sustained=_table(_sustained(results)),
        scaling=_table(_scaling(results, "scaling")),
        scaling_io=_table(_scaling(results, "scaling-io")),
        sizing="\n".join(f"- {line}" for line in sizing.advice(results)),
        setup=_table(_setup(results)),
        backlog=f"{Case.backlog:,}",
        batch=probe.BATCH,
        step_count=probe.STEPS,
        io_wait=f"{1000 * probe.IO_WAIT_S:g}",
        warm_up=measurements.WARM_UP_S,
        drain_seconds=f"{measurements.DRAIN_S:g}",
        enqueue_seconds=f"{measurements.ENQUEUE_S:g}",
        warm_up_calls=probe.WARM_UP_CALLS,
        latency_jobs=measurements.LATENCY_JOBS,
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
    items = "".join(f"    - {line}\n" for line in lines)
    return f'\n!!! warning "Incomplete results"\n\n{items}' if lines else ""


def _targets(results: Results) -> Iterator[list[Cell]]:
    yield ["Workload", "Target", "Measured", "Result"]
    for target in targets.evaluate(results):
        yield [
            target.title,
            f"At {'most' if target.is_maximum else 'least'} {target.limit:g} {target.unit}",
            None if target.measured is None else f"{target.measured:.2f}",
            target.status if target.status == "Met" else f"**{target.status}**",
        ]


def _pgqueuer(results: Results) -> Iterator[list[Cell]]:
    systems = (BELAY, ASYNCPG, PSYCOPG, RAW_SQL)
    yield ["Workload", *(system.name for system in systems)]
    for row in targets.WITH_PGQUEUER:
        yield [f"{row.title} ({row.unit})", *(row.summary(results, system) for system in systems)]


def _comparison(results: Results, comparison: targets.Comparison) -> Iterator[list[Cell]]:
    yield ["System", comparison.unit.capitalize(), "PSS of all processes (MiB)"]
    for system in comparison.systems:
        memory = results.summary(comparison.scenario, system.name, "total_pss")
        yield [system.name, comparison.summary(results, system), memory.value if memory else None]


def _backends(results: Results) -> Iterator[list[Cell]]:
    yield ["Storage", "Concurrency", "Jobs/s", "Worker process RSS", "PSS", "Supervisor RSS", "PSS"]
    metrics = ("rate", "worker_rss", "worker_pss", "supervisor_rss", "supervisor_pss")
    for concurrency in (10, 100):
        for storage, system in (("PostgreSQL", BELAY), ("Journal", JOURNAL)):
            rate, *memory = (results.summary(f"drain-{concurrency}", system.name, name) for name in metrics)
            yield [storage, concurrency, rate, *(size.value if size else None for size in memory)]


def _backlogs(results: Results) -> Iterator[list[Cell]]:
    yield ["Ready jobs", "Jobs/s"]
    for name in ("drain-100", "backlog"):
        backlog = SCENARIOS[name].cases[BELAY.name].backlog
        yield [backlog, results.summary(name, BELAY.name)]


def _sustained(results: Results) -> Iterator[Sequence[Cell]]:
    columns = {
        "minute": "Minute",
        "rate": "Jobs/s",
        "table_mib": "Table and indexes (MiB)",
        "pruned": "Rows pruned so far",
        "autovacuums": "Autovacuums so far",
        "worker_rss": "Worker process RSS (MiB)",
    }
    yield list(columns.values())
    yield from zip(*(results.values("sustained", BELAY.name, metric) for metric in columns), strict=True)


def _scaling(results: Results, scenario: str) -> Iterator[list[Cell]]:
    yield ["Worker processes", "Jobs/s", "Connections", "PSS of all processes (MiB)"]
    for count in map(str, PROCESSES):
        yield [
            count,
            *(results.summary(scenario, count, name) for name in ("rate", "connections", "total_pss")),
        ]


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
