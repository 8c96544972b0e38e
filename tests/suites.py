"""The test suites. Each needs its own pytest process, because their settings differ."""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import time

from tests import affected

#: The pytest arguments of each suite.
SUITES = {
    "quick": "",
    # These tests often wait for processes and timers, so they can outnumber the cores.
    "slow": "-m 'slow and not process' -n 3",
    # Hand these out one at a time, so that no process is left with several long ones.
    "processes": "-m process -n 3 --dist load --maxschedchunk 1",
    "journal": """--belay-storage=journal tests/integration tests/admin -n 3
        --ignore=tests/integration/repository
        --ignore=tests/integration/testing/test_embedded_postgres.py
        --ignore=tests/integration/commands/test_migrate.py""",
    "ownerless": "--belay-storage=journal --belay-owner=off tests/integration/api -n 3",
    "older": """--belay-project=older --belay-storage=journal -n 3
        tests/admin tests/integration/api tests/integration/commands tests/older
        --ignore=tests/integration/commands/test_migrate.py""",
    "polling": """--belay-wakeups=off
        tests/integration/api/test_streams.py
        tests/integration/api/test_waits.py
        tests/integration/worker/test_tasks_backend.py
        tests/integration/worker/test_waits.py
        tests/integration/worker/test_workflows.py""",
    "projects": "tests/projects -n 3",
    # Each group is one target of the scenarios, with its own worker.
    "celery": "tests/celery -n 3 --dist loadgroup",
    "browser": "tests/browser",
    "platforms": "tests/platforms -n 3",
}
NO_TESTS_SELECTED = 5


def parse(arguments: list[str]) -> tuple[argparse.Namespace, list[str]]:
    """Split the command line into the runner's options and pytest's arguments."""
    parser = argparse.ArgumentParser(
        prog="python3 -m tests",
        description="Run the quick tests, or the given test paths. Other arguments are passed to pytest.",
        allow_abbrev=False,
    )
    parser.add_argument("--all", action="store_true", help="run every suite")
    parser.add_argument("--suite", action="append", choices=SUITES, default=[], help="run this suite")
    parser.add_argument("--skip", action="append", choices=SUITES, default=[], help="leave out this suite")
    parser.add_argument(
        "--affected", metavar="COMMIT", help="run the slower suites that the changes since this commit affect"
    )
    options, pytest_arguments = parser.parse_known_args(arguments)
    selected = SUITES if options.all else options.suite or ["quick"]
    options.modules = []
    if options.affected:
        if options.all or options.suite:
            parser.error("--affected cannot be combined with --all or --suite")
        try:
            changed = affected.list_changed_files(options.affected)
        except subprocess.CalledProcessError:
            parser.error(f"cannot list the changes since {options.affected!r}")
        selected = [name for name in SUITES if any(affected.affects(path, name) for path in changed)]
        options.modules = [path for path in changed if affected.is_test_module(path) and os.path.exists(path)]
    options.suites = [name for name in selected if name not in options.skip]
    if not options.suites and not options.affected:
        parser.error("all selected suites are skipped")
    return options, pytest_arguments


def command(suite: str, arguments: list[str]) -> list[str]:
    """Return the command that runs a suite. Later options override earlier ones."""
    parallel = ["-n", "auto", "--maxprocesses", "4", "--dist", "worksteal"]
    serial = ["-n", "0"] if "--pdb" in arguments else []
    return [sys.executable, "-m", "pytest", *parallel, *shlex.split(SUITES[suite]), *serial, *arguments]


def list_runs(options: argparse.Namespace, arguments: list[str]) -> dict[str, list[str]]:
    """Return the name and the command of each run of pytest."""
    runs = {suite: command(suite, arguments) for suite in options.suites}
    for path in options.modules:
        runs[path] = [sys.executable, "-m", "pytest", path, *arguments]
        if path.startswith("tests/older/"):
            runs[path].append("--belay-project=older")
        if path.startswith("tests/projects/"):  # Tests that share a project must not depend on each other.
            runs[f"{path}, reversed"] = [*runs[path], "--reverse"]
    return runs


def main(arguments: list[str]) -> int:
    runs = list_runs(*parse(arguments))
    if not runs:
        print("The changes affect none of the slower suites.")
        return 0
    # The tests start hundreds of interpreters, which should not each compile the package again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if len(runs) == 1:
        os.execv(sys.executable, *runs.values())
    print("Running:", *runs, sep="\n  ")
    summary, codes = [], set()
    for name, run in runs.items():
        print(f"\n=== {name}", flush=True)
        start = time.monotonic()
        code = subprocess.call(run)
        codes.add(code)
        result = {0: "passed", NO_TESTS_SELECTED: "no tests selected"}.get(code, "FAILED")
        summary.append(f"{name}: {result} ({time.monotonic() - start:.0f} s)")
    print("", *summary, sep="\n")
    return 0 if codes - {NO_TESTS_SELECTED} == {0} else 1
