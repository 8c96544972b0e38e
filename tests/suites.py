"""The test suites. Each has its own run of pytest, because their settings or their processes differ."""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
import time

from tests.tiers import TIERS

#: The pytest arguments of each suite. The tests often wait for processes and timers, so they can outnumber the cores.
SUITES = {
    "core": "tests/unit tests/model tests/contract tests/behaviour tests/crash tests/compat -n 3",
    "postgres": "tests/integration tests/admin -n 3",
    "journal": """--belay-storage=journal tests/integration tests/admin -n 3
        --ignore=tests/integration/repository
        --ignore=tests/integration/testing/test_embedded_postgres.py
        --ignore=tests/integration/commands/test_migrate.py""",
    "projects": "tests/projects -n 3",
    # Each group is one target of the scenarios, with its own worker.
    "celery": "tests/celery -n 3 --dist loadgroup",
    "browser": "tests/browser",
    "platforms": "tests/platforms -n 3",
    "older": "--belay-project=older tests/older -n 0",
    "ownerless": """--belay-storage=journal --belay-owner=off
        tests/integration/api/test_control.py
        tests/integration/api/test_following_continuations.py
        tests/integration/api/test_handles.py
        tests/integration/api/test_streams.py""",
    "polling": "--belay-wakeups=off tests/integration/worker/test_tasks_backend.py -n 0",
}
#: These run whole, whatever the tiers of their tests.
SHORT_SUITES = ("older", "ownerless", "polling")
NO_TESTS_SELECTED = 5


def parse(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Split the command line into the suites to run, if any, and pytest's arguments."""
    parser = argparse.ArgumentParser(
        prog="python3 -m tests",
        description="Run the quick tier, or all tests of the given suites or paths. Other arguments go to pytest.",
        allow_abbrev=False,
    )
    parser.add_argument("--tier", choices=TIERS, help="run this tier, which includes those before it")
    parser.add_argument("--suite", action="append", choices=SUITES, default=[], help="run this suite")
    options, pytest_arguments = parser.parse_known_args(arguments)
    has_paths = any(os.path.exists(argument.partition("::")[0]) for argument in pytest_arguments)
    needs_every_suite = options.tier in ("merge", "release") and not options.suite and not has_paths
    tier = [f"--tier={options.tier}"] if options.tier else []
    return list(SUITES) if needs_every_suite else options.suite, [*tier, *pytest_arguments]


def command(suite: str | None, arguments: list[str]) -> list[str]:
    """Return the command that runs a suite, or only ``arguments``. Later options override earlier ones."""
    parallel = ["-n", "auto", "--maxprocesses", "4", "--dist", "worksteal"]
    serial = ["-n", "0"] if "--pdb" in arguments else []
    own = shlex.split(SUITES[suite]) if suite else []
    whole = ["--tier=release"] if suite in SHORT_SUITES else []
    return [sys.executable, "-m", "pytest", *parallel, *own, *serial, *arguments, *whole]


def main(arguments: list[str]) -> int:
    suites, arguments = parse(arguments)
    # The tests start hundreds of interpreters, which should not each compile the package again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if len(suites) < 2:
        os.execv(sys.executable, command(suites[0] if suites else None, arguments))
    summary, codes = [], set()
    for suite in suites:
        print(f"\n=== {suite}", flush=True)
        start = time.monotonic()
        code = subprocess.call(command(suite, arguments))
        codes.add(code)
        result = {0: "passed", NO_TESTS_SELECTED: "no tests selected"}.get(code, "FAILED")
        summary.append(f"{suite}: {result} ({time.monotonic() - start:.0f} s)")
    print("", *summary, sep="\n")
    return 0 if codes - {NO_TESTS_SELECTED} == {0} else 1
