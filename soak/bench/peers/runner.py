"""Run the selected scenarios and save every result as it arrives."""

from __future__ import annotations

import os
import platform
import re
import statistics
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import date
from pathlib import Path

import psutil
import psycopg

from soak.bench.peers import servers
from soak.bench.peers.deployment import Testbed
from soak.bench.peers.environments import install, output, versions
from soak.bench.peers.measurements import Metrics
from soak.bench.peers.results import Results
from soak.bench.peers.scenarios import SCENARIOS, Scenario, schedule
from soak.bench.peers.systems import BELAY, CELERY, JOURNAL, RAW_SQL, System
from soak.bench.site import ROOT


def run(
    names: Sequence[str], path: Path, *, python: str, postgres: int | None, runs: int, scale: float
) -> None:
    systems = {case.system.name: case.system for name in names for case in SCENARIOS[name].cases.values()}
    interpreters = {name: install(system, python) for name, system in systems.items()}
    output(python, "-m", "compileall", "-q", ROOT / "django_belay", ROOT / "soak")
    results, order = Results.load(path), schedule(names, runs)
    not_started = Counter(name for name, _ in order)
    with servers.postgres(postgres) as port, tempfile.TemporaryDirectory(prefix="belay-bench-") as directory:
        testbed = Testbed(port, Path(directory), interpreters)
        setup, start = _describe_machine(testbed), time.monotonic()
        for number, (name, label) in enumerate(order, 1):
            scenario = SCENARIOS[name]
            if name in not_started:
                size = {"Runs": str(min(runs, scenario.max_runs or runs)), "Scale": f"{scale:g}"}
                packages = _describe_systems(testbed, [case.system for case in scenario.cases.values()])
                results.begin(name, setup | size | packages, not_started.pop(name))
            for metrics in _measure(testbed, scenario, label, scale):
                results.add(name, label, metrics)
                results.save(path)
                minutes, seconds = divmod(int(time.monotonic() - start), 60)
                progress = f"[{number}/{len(order)} {minutes}:{seconds:02}]"
                print(f"{progress} {name}, {label}: {_describe_metrics(metrics)}", flush=True)
            results.mark_measured(name)
            results.save(path)


def _measure(testbed: Testbed, scenario: Scenario, label: str, scale: float) -> Iterator[Metrics]:
    case = scenario.cases[label]
    try:
        with testbed.deploy(replace(case, backlog=round(case.backlog * scale))) as deployment:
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
    return ", ".join(f"{name} {value:,.0f}" for name, value in metrics.items() if not name.endswith("_pss"))


def _describe_machine(testbed: Testbed) -> dict[str, str]:
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    memory = psutil.virtual_memory().total / 2**30
    filesystem = output("df", "--output=fstype", testbed.directory).split()[-1]
    with psycopg.connect(testbed.dsn()) as connection:
        major, minor = divmod(connection.info.server_version, 10_000)
    modified = output("git", "-C", ROOT, "status", "--porcelain", "django_belay", "soak/*.py")
    return {
        "Date": date.today().isoformat(),
        "Commit": output("git", "-C", ROOT, "rev-parse", "--short", "HEAD")
        + (", modified" if modified else ""),
        "Machine": f"{model[1] if model else platform.machine()}, {os.cpu_count()} cores, {memory:.0f} GiB, "
        f"{platform.system()}, {filesystem}",
        "Python": output(testbed.interpreters[BELAY.name], "-V").split()[-1],
        "PostgreSQL": f"{major}.{minor}",
    }


def _describe_systems(testbed: Testbed, systems: Sequence[System]) -> dict[str, str]:
    described = {
        system.name: versions(system, testbed.interpreters[system.name])
        for system in systems
        if system not in (JOURNAL, RAW_SQL)
    }
    if CELERY in systems:
        described["Redis"] = output("redis-server", "--version").partition("v=")[2].split()[0]
    return described
