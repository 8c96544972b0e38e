"""Start the API, the storage and the workers that the scenarios use, and report a run."""

from __future__ import annotations

import argparse
import json
import os
import random
import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path

from django.core.management import call_command

from soak.bench.site import add_postgres_option, bench_site, journal_site
from soak.owners import find_owner
from soak.tenants.api import Api, serve
from soak.tenants.records import Options
from soak.workers import WorkerPool

SETTINGS = "soak.tenants.settings"
WORKERS = 2
#: How long to wait for workers to start, and for jobs to resume or finish.
TIMEOUT_S = 180


def make_parser(command: str, description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=f"python -m {command}",
        description=description,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--storage", choices=["postgres", "journal"], default="postgres", help="the storage backend")
    add("--tenants", type=int, help="the number of busy tenants")
    add("--slots", type=int, help="the queue's limit in each worker")
    add("--rate", type=int, help="the requests that the API allows in a period")
    add("--period", type=int, help="the seconds in a period")
    add("--unlimited", action="store_true", help="leave out the steps' rate option, so that the test fails")
    add("--lease", type=float, help="the LEASE_TTL setting")
    add("--keep", action="store_true", help="keep the logs of the API, the jobs and the workers")
    add_postgres_option(parser)
    return parser


def parse_arguments(parser: argparse.ArgumentParser, defaults: Options) -> tuple[argparse.Namespace, Options]:
    parser.set_defaults(**asdict(defaults))
    args = parser.parse_args()
    for name in ("tenants", "slots", "rate", "period", "phase", "outage", "lease"):
        if getattr(args, name) <= 0:
            parser.error(f"--{name} must be positive")
    return args, Options(**{name: getattr(args, name) for name in asdict(defaults)})


def start(
    args: argparse.Namespace, options: Options, api: Api, stack: ExitStack, settings: str = SETTINGS
) -> tuple[WorkerPool, Path]:
    """Set up Django, and return the running workers and the directory of the logs."""
    print(f"{args.storage}: {options}")
    directory = Path(tempfile.mkdtemp(prefix="belay-tenants-"))
    if args.keep:
        print(f"Logs: {directory}")
    else:
        stack.callback(shutil.rmtree, directory)
    os.environ["SOAK_API_PORT"] = str(stack.enter_context(serve(api, directory)))
    os.environ["SOAK_DIRECTORY"] = str(directory)
    os.environ["SOAK_OPTIONS"] = json.dumps(asdict(options))
    if args.storage == "journal":
        stack.enter_context(journal_site(directory, options.slots, settings))
        call_command("migrate", verbosity=0)
    else:
        name = f"belay_soak_tenants_{os.getpid()}"
        stack.enter_context(bench_site(name, {}, force=args.postgres, settings=settings))
        call_command("belay_migrate", verbosity=0)  # Create the partition's index.
    command = shlex.join([sys.executable, "-m", "django", "belay_worker"])
    workers = WorkerPool(command, WORKERS, environment={}, logs=directory, rng=random.Random(), skew_s=0)
    stack.callback(workers.stop)
    deadline = time.monotonic() + TIMEOUT_S
    while not have_workers_started(0):
        workers.restart_exited()
        if workers.starts > WORKERS or time.monotonic() > deadline:
            raise RuntimeError("The workers did not start. Use --keep to save their logs.")
        time.sleep(0.2)
    return workers, directory


def have_workers_started(since: float, count: int = WORKERS) -> bool:
    from django_belay.db import storage_for_client

    return (
        sum(node.started_at.timestamp() > since for node in storage_for_client().storage.list_nodes())
        >= count
    )


def kill_worker(workers: WorkerPool, directory: Path) -> None:
    """Kill the worker that owns the journal if there is one, because its successor must keep the limit."""
    journal = directory / "belay"
    owner = find_owner(journal) if journal.exists() else None
    if owner is not None and workers.kill_group(owner):
        print("Whole worker killed, with the journal owner")
    else:
        print(workers.kill())


def report(results: dict[str, tuple[bool, str]], metrics: Iterable[str]) -> int:
    """Print the checks and the measurements, and return the exit status."""
    print()
    for name, (passed, text) in results.items():
        print(f"{'passed' if passed else 'FAILED'} {name}: {text}")
    print("", *metrics, f"Load average: {os.getloadavg()[0]:.1f}", sep="\n")
    return 0 if all(passed for passed, _ in results.values()) else 1
