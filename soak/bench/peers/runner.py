"""Run the selected scenarios and save every result as it arrives."""

from __future__ import annotations

import math
import platform
import statistics
import tempfile
import time
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import date
from pathlib import Path

import psutil
import psycopg

from soak.bench.figures import describe_commit, describe_processor
from soak.bench.peers import servers
from soak.bench.peers.deployment import Case, Testbed
from soak.bench.peers.environments import install, output, versions
from soak.bench.peers.measurements import Metrics
from soak.bench.peers.results import Results, format_number
from soak.bench.peers.scenarios import SCENARIOS, Scenario, schedule
from soak.bench.peers.systems import BELAY, CELERY, JOURNAL, System
from soak.bench.site import ROOT


def run(
    names: Sequence[str],
    path: Path,
    *,
    python: str,
    postgres: int | None,
    runs: int,
    scale: float,
    minutes: float = math.inf,
) -> None:
    """Measure the scenarios in turn. Stop before a run of a scenario that would end after ``minutes``."""
    start = time.monotonic()

    def report(message: str) -> None:
        print("[{}:{:02}] {}".format(*divmod(int(time.monotonic() - start), 60), message), flush=True)

    cases = [_scaled(case, scale) for name in names for case in SCENARIOS[name].cases.values()]
    systems = {case.system.name: case.system for case in cases}
    interpreters = {name: install(system, python) for name, system in systems.items()}
    output(python, "-m", "compileall", "-q", ROOT / "django_belay", ROOT / "soak")
    results = Results.load(path)
    with servers.postgres(postgres) as port, tempfile.TemporaryDirectory(prefix="belay-bench-") as directory:
        testbed = Testbed(port, Path(directory), interpreters)
        setup = _describe_machine(testbed) | {"Scale": f"{scale:g}"}
        for done, total in testbed.build_templates(cases):
            report(f"Filled {done} of {total} backlogs")
        durations: dict[str, float] = {}
        for name, labels in schedule(names, runs):
            scenario, run_start = SCENARIOS[name], time.monotonic()
            if run_start + durations.get(name, 0) > start + 60 * minutes:
                report("There is no time for another run.")
                for skipped in (other for other in names if other not in durations):
                    report(f"{skipped} was not measured, and keeps any saved results.")
                break
            if name not in durations:
                packages = _describe_systems(testbed, [case.system for case in scenario.cases.values()])
                results.begin(name, setup | packages)
            results.begin_run(name, len(labels))
            for label in labels:
                for metrics in _measure(testbed, scenario, label, scale):
                    results.add(name, label, metrics)
                    results.save(path)
                    number = results.scenarios[name]["setup"]["Runs"]
                    report(f"Run {number} of {name}, {label}: {_describe_metrics(metrics)}")
                results.mark_measured(name)
                results.save(path)
            durations[name] = time.monotonic() - run_start


def _scaled(case: Case, scale: float) -> Case:
    return replace(case, backlog=round(case.backlog * scale))


def _measure(testbed: Testbed, scenario: Scenario, label: str, scale: float) -> Iterator[Metrics]:
    try:
        with testbed.deploy(_scaled(scenario.cases[label], scale)) as deployment:
            yield from scenario.measure(deployment, scale)
    except Exception as error:
        traceback.print_exc()
        # Other messages can contain local paths, which do not belong on the page.
        yield {"error": str(error) if isinstance(error, servers.MeasurementError) else type(error).__name__}


def _describe_metrics(metrics: Metrics) -> str:
    if "error" in metrics:
        return f"FAILED: {metrics['error']}"
    if "latencies" in metrics:
        return f"p50 {statistics.median(metrics['latencies']):.1f} ms"
    return ", ".join(f"{name} {format_number(value)}" for name, value in metrics.items())


def _describe_machine(testbed: Testbed) -> dict[str, str]:
    memory = psutil.virtual_memory().total / 2**30
    filesystem = output("df", "--output=fstype", testbed.directory).split()[-1]
    with psycopg.connect(testbed.dsn()) as connection:
        major, minor = divmod(connection.info.server_version, 10_000)
    return {
        "Date": date.today().isoformat(),
        "Commit": describe_commit(),
        "Machine": f"{describe_processor()}, {memory:.0f} GiB, {platform.system()}, {filesystem}",
        "Python": output(testbed.interpreters[BELAY.name], "-V").split()[-1],
        "PostgreSQL": f"{major}.{minor}",
    }


def _describe_systems(testbed: Testbed, systems: Sequence[System]) -> dict[str, str]:
    described = {
        system.name: versions(system, testbed.interpreters[system.name])
        for system in systems
        if system is not JOURNAL
    }
    if CELERY in systems:
        described["Redis"] = output("redis-server", "--version").partition("v=")[2].split()[0]
    return described
