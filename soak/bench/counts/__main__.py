"""Count the instructions, system calls and round trips per job of django_belay, PGQueuer and Celery."""

from __future__ import annotations

import argparse
import json
import runpy
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

from soak.bench.counts.measure import Counts, build_clock, measure
from soak.bench.counts.workloads import WORKLOADS
from soak.bench.figures import print_header, print_row
from soak.bench.peers import servers
from soak.bench.peers.deployment import Testbed
from soak.bench.peers.environments import install, output
from soak.bench.peers.systems import ASYNCPG
from soak.bench.site import ROOT


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m soak.bench.counts", description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", metavar="WORKLOAD", help=f"any of {', '.join(WORKLOADS)} (default: all)")
    add("--source", type=Path, default=ROOT, help="the directory that has the django_belay package to count")
    add("--settings", type=json.loads, default={}, help="a JSON object of keys to change in BELAY")
    add("--runs", type=int, default=1, help="count each workload this many times")
    args = parser.parse_args()
    args.names = args.names or list(WORKLOADS)
    if unknown := [name for name in args.names if name not in WORKLOADS]:
        parser.error(f"Unknown workloads: {', '.join(unknown)}.")
    if not (args.source / "django_belay").is_dir():
        parser.error(f"There is no django_belay package in {args.source}.")
    try:
        args.settings = get_recommended_settings(args.source) | args.settings
    except (OSError, ValueError) as error:
        parser.error(str(error))
    needs_redis = any(WORKLOADS[name].case.needs_redis for name in args.names)
    if missing := [
        tool for tool in ["valgrind", "cc"] + ["redis-server"] * needs_redis if not shutil.which(tool)
    ]:
        parser.error(f"These programs must be on PATH: {', '.join(missing)}.")
    return args


def print_counts(name: str, counts: Counts, baseline: Counts | None) -> None:
    print_row(
        WORKLOADS[name].description,
        f"`{name}`",
        f"{round(counts.instructions, -3):,.0f}",
        f"{round(counts.instructions - baseline.instructions, -3):,.0f}" if baseline else "",
        f"{counts.system_calls:.1f}",
        f"{counts.round_trips:.2f}",
    )


def get_recommended_settings(source: Path) -> dict[str, Any]:
    """Return the settings that a version's README starts with. Raise ``ValueError`` for one before 1.5."""
    version = runpy.run_path(str(source / "django_belay/_version.py"))["__version__"]
    release = tuple(map(int, version.split(".")[:2]))
    if release < (1, 5):
        raise ValueError(f"Version {version} can't be counted. Use 1.5 or later.")
    return {"DEFAULTS": "1.5"} if release == (1, 5) else {}


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    baselines = [baseline for name in args.names if (baseline := WORKLOADS[name].baseline)]
    workloads = {name: WORKLOADS[name].with_settings(args.settings) for name in [*baselines, *args.names]}
    systems = [workload.case.system for workload in workloads.values()]
    interpreters = {
        system.name: install(system, sys.executable) if system is ASYNCPG else Path(sys.executable)
        for system in systems
    }
    with servers.postgres(None) as port, tempfile.TemporaryDirectory(prefix="belay-counts-") as temporary:
        # A copy can't shadow this tree's drivers, and lets the source be edited during a run.
        source = Path(temporary, "source")
        shutil.copytree(args.source / "django_belay", source / "django_belay")
        output(sys.executable, "-E", "-m", "compileall", "-q", source)
        clock = build_clock(source)
        testbed = Testbed(port, Path(temporary), interpreters, python_path=f"{source}:{ROOT}")
        print_header("Workload", "Name", "Instructions", "Queue's share", "System calls", "Round trips")
        results: dict[str | None, Counts] = {}
        for name, workload in workloads.items():
            list(testbed.build_templates([workload.case]))
            for _ in range(args.runs if name in args.names else 1):
                with testbed.deploy(workload.case) as deployment:
                    results[name] = measure(workload, deployment, clock)
                print_counts(name, results[name], results.get(workload.baseline))


if __name__ == "__main__":
    main()
