"""Fill in the template of the performance page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from string import Template

from soak.bench.peers import chart, comparisons, measurements, sizing
from soak.bench.peers.deployment import DISTANCE_MS, DISTANT, PERSISTENT, Case
from soak.bench.peers.drivers import probe
from soak.bench.peers.results import Results, Summary, format_number
from soak.bench.peers.scenarios import RETENTION_S, SCENARIOS
from soak.bench.peers.servers import MAX_CONNECTIONS
from soak.bench.peers.systems import ASYNCPG, BELAY, CELERY, DBOS, DBOS_POLL_S, JOURNAL, PSYCOPG, RAW_SQL

MISSING = "–"
Cell = Summary | float | str | None
SHAPES = ("drain-10", "small-flows", "children", "global", "rate", "tenants", "steps", "paid", "messages", "io", "noisy-10k", "orm", "aorm")  # fmt: skip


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
        drains=_table(_drains(results)),
        clients=_table(_clients(results)),
        shapes=_table(_shapes(results, "")),
        distant_shapes=_table(_shapes(results, DISTANT)),
        empty_slots=_table(_empty_slots(results)),
        long_jobs=_table(_long_jobs(results)),
        snapshot=_table(_snapshot(results)),
        orm=_table(_orm(results)),
        memory=_table(_memory(results)),
        sustained=_table(_sustained(results)),
        scaling=_table(_scaling(results, "scaling")),
        scaling_io=_table(_scaling(results, "scaling-io")),
        sizing="\n".join(f"- {line}" for line in sizing.advice(results)),
        setup=_table(_setup(results)),
        backlog=f"{Case.backlog:,}",
        batch=probe.BATCH,
        step_count=probe.STEPS,
        io_wait=f"{1000 * probe.IO_WAIT_S:g}",
        short_wait=f"{1000 * probe.SHORT_WAIT_S:g}",
        children=probe.CHILDREN,
        tenants=f"{probe.TENANTS:,}",
        quiet_tenants=f"{probe.QUIET_TENANTS:,}",
        tenant_limit=probe.TENANT_LIMIT,
        distance=DISTANCE_MS,
        snapshot_backlog=f"{SCENARIOS['snapshot'].cases[BELAY.name].backlog:,}",
        snapshot_seconds=measurements.SNAPSHOT_S,
        snapshot_window=measurements.SNAPSHOT_WINDOW_S,
        drain_seconds=f"{measurements.DRAIN_S:g}",
        enqueue_seconds=f"{measurements.ENQUEUE_S:g}",
        warm_up_calls=probe.WARM_UP_CALLS,
        latency_jobs=measurements.LATENCY_JOBS,
        **{
            f"{name}_items": f"{items} and {items * measurements.LONG_JOB_FACTOR}"
            for name, items in measurements.SHORT_JOB_ITEMS.items()
        },
        short_repeats=measurements.SHORT_JOB_REPEATS,
        chat_pause=f"{1000 * probe.CHAT_PAUSE_S:g}",
        answer_size=f"{probe.ANSWER_BYTES / 1000:g}",
        poll_sleep=f"{1000 * probe.POLL_SLEEP_S:g}",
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
    if len({(s["setup"]["Commit"], s["setup"]["Machine"]) for s in results.scenarios.values()}) > 1:
        lines.append("The scenarios were measured on [different commits or machines](#machine-and-versions).")
    items = "".join(f"    - {line}\n" for line in lines)
    return f'\n!!! warning "Incomplete results"\n\n{items}' if lines else ""


def _drains(results: Results) -> Iterator[list[Cell]]:
    yield ["System", *(column.title for column in comparisons.DRAINS)]
    for system in (BELAY, JOURNAL, ASYNCPG, PSYCOPG, CELERY, DBOS, RAW_SQL):
        yield [system.name, *(results.summary(column.scenario, system.name) for column in comparisons.DRAINS)]


def _clients(results: Results) -> Iterator[list[Cell]]:
    systems = (BELAY, ASYNCPG, PSYCOPG, RAW_SQL)
    yield ["Workload", *(system.name for system in systems)]
    for row in comparisons.CLIENTS:
        yield [f"{row.title} ({row.unit})", *(row.summary(results, system) for system in systems)]


def _rate_and_share(results: Results, scenario: str, label: str) -> str:
    share = results.summary(scenario, label, "percent")
    return _format(results.summary(scenario, label)) + (f" **{share.value:.0f}%**" if share else "")


def _shapes(results: Results, variant: str) -> Iterator[list[Cell]]:
    ours = (BELAY,) if variant else (BELAY, JOURNAL)
    yield ["Workload", *(system.name for system in ours), "Peers"]
    for name in SHAPES:
        if name in ("drain-10", "orm") and not variant:
            continue  # These rates have their own tables.
        # A peer is listed if it runs the workload at both distances.
        peers = [case.system for case in SCENARIOS[name].cases.values() if case.is_distant][1:]
        yield [
            f"`{name}`",
            *(_rate_and_share(results, name, system.name + variant) for system in ours),
            "<br>".join(
                f"{peer.name}: {_rate_and_share(results, name, peer.name + variant)}" for peer in peers
            ),
        ]


def _empty_slots(results: Results) -> Iterator[list[Cell]]:
    yield ["System", "Empty slot per job (ms)"]
    for label, case in SCENARIOS["io"].cases.items():
        if rate := results.summary("io", label):
            rates = (rate.value, rate.high, rate.low)  # The highest rate has the lowest time.
            times = (1000 * case.concurrency / each - 1000 * probe.SHORT_WAIT_S for each in rates)
            yield [label, Summary(*times)]
        else:
            yield [label, None]


def _ratio(dividend: Summary | None, divisor: Summary | None) -> str | None:
    return f"{dividend.value / divisor.value:.2f}" if dividend and divisor else None


def _long_jobs(results: Results) -> Iterator[list[Cell]]:
    yield ["Workload", "System", "Short (ms)", "Long (ms)", "Long / short", "Short / DBOS", "Long / DBOS"]
    for name in measurements.SHORT_JOB_ITEMS:
        for label, case in SCENARIOS[name].cases.items():
            short, long, peer_short, peer_long = (
                results.summary(name, system, metric)
                for system in (label, DBOS.name + DISTANT * case.is_distant)
                for metric in ("short", "long")
            )
            ratios = _ratio(long, short), _ratio(short, peer_short), _ratio(long, peer_long)
            yield [f"`{name}`", label, short, long, *ratios]


def _snapshot(results: Results) -> Iterator[list[Cell]]:
    yield ["System", "Jobs/s"]
    for label in SCENARIOS["snapshot"].cases:
        yield [label, _rate_and_share(results, "snapshot", label)]


def _orm(results: Results) -> Iterator[list[Cell]]:
    yield [
        "System",
        "Persistent connections (jobs/s)",
        "Default settings (jobs/s)",
        "PSS of all processes (MiB)",
    ]
    for system in (BELAY, JOURNAL, *comparisons.ORM.peers):
        memory = results.summary("orm", system.name, "total_pss")
        rates = (results.summary("orm", system.name + variant) for variant in (PERSISTENT, ""))
        yield [system.name, *rates, memory.value if memory else None]


def _memory(results: Results) -> Iterator[list[Cell]]:
    yield ["Storage", "Concurrency", "Worker process RSS", "PSS", "Supervisor RSS", "PSS"]
    metrics = ("worker_rss", "worker_pss", "supervisor_rss", "supervisor_pss")
    for concurrency in (10, 100):
        for storage, system in (("PostgreSQL", BELAY), ("Journal", JOURNAL)):
            memory = (results.summary(f"drain-{concurrency}", system.name, name) for name in metrics)
            yield [storage, concurrency, *(size.value if size else None for size in memory)]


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
    for count in SCENARIOS[scenario].cases:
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
