"""Let many tenants page through a rate-limited API during a kill and an outage, beside unrelated jobs."""

from __future__ import annotations

import argparse
import json
import os
import random
import shlex
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import asdict, fields
from pathlib import Path

from django.core.management import call_command

from soak.bench.site import add_postgres_option, bench_site, journal_site
from soak.tenants.api import Api, serve
from soak.tenants.checks import Observations, describe_metrics, run_checks
from soak.tenants.records import Options
from soak.workers import WorkerPool

SETTINGS = "soak.tenants.settings"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m soak.tenants",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--storage", choices=["postgres", "journal"], default="postgres", help="the storage backend")
    add("--importers", choices=["sync", "async", "both"], help="the kind of function that tenants run")
    add("--tenants", type=int, help="the number of busy tenants")
    add("--slots", type=int, help="the queue's limit in each worker")
    add("--rate", type=int, help="the requests that the API allows in a period")
    add("--period", type=int, help="the seconds in a period")
    add("--per-key", action="store_true", help="apply the rate to each tenant; use it with a low --rate")
    add("--unlimited", action="store_true", help="leave out the steps' rate option, so that the test fails")
    add("--phase", type=float, help="the seconds before the kill, after it, and after the outage's backoffs")
    add("--outage", type=float, help="the seconds for which the API returns 503")
    add("--lease", type=float, help="the LEASE_TTL setting")
    add("--keep", action="store_true", help="keep the logs of the API, the jobs and the workers")
    add_postgres_option(parser)
    parser.set_defaults(**asdict(Options()))
    args = parser.parse_args()
    for name in ("tenants", "slots", "rate", "period", "phase", "outage", "lease"):
        if getattr(args, name) <= 0:
            parser.error(f"--{name} must be positive")
    return args


def observe(args: argparse.Namespace, stack: ExitStack) -> Observations:
    options = Options(**{field.name: getattr(args, field.name) for field in fields(Options)})
    print(f"{args.storage}: {options}")
    directory = Path(tempfile.mkdtemp(prefix="belay-tenants-"))
    if args.keep:
        print(f"Logs: {directory}")
    else:
        stack.callback(shutil.rmtree, directory)
    api = Api(options)
    os.environ["SOAK_API_PORT"] = str(stack.enter_context(serve(api, directory)))
    os.environ["SOAK_DIRECTORY"] = str(directory)
    os.environ["SOAK_OPTIONS"] = json.dumps(asdict(options))
    if args.storage == "journal":
        stack.enter_context(journal_site(directory, options.slots, SETTINGS))
        call_command("migrate", verbosity=0)
    else:
        name = f"belay_soak_tenants_{os.getpid()}"
        stack.enter_context(bench_site(name, {}, force=args.postgres, settings=SETTINGS))
        call_command("belay_migrate", verbosity=0)  # Create the partition's index.
    from soak.tenants.scenario import WORKERS, Scenario

    command = shlex.join([sys.executable, "-m", "django", "belay_worker"])
    workers = WorkerPool(command, WORKERS, environment={}, logs=directory, rng=random.Random(), skew_s=0)
    stack.callback(workers.stop)
    return Scenario(options, api, workers, directory).run()


def main() -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the workers after a timeout too.
    with ExitStack() as stack:
        seen = observe(parse_arguments(), stack)
    results = run_checks(seen)
    print()
    for name, (passed, text) in results.items():
        print(f"{'passed' if passed else 'FAILED'} {name}: {text}")
    print("", *describe_metrics(seen), f"Load average: {os.getloadavg()[0]:.1f}", sep="\n")
    return 0 if all(passed for passed, _ in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
