"""Take orders through eleven deployments, with kills, overlapping workers, outages and three bad releases."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from django.core.management import call_command

from soak.bench.site import add_postgres_option, bench_site, journal_site
from soak.deployments.bank import Bank, serve
from soak.deployments.checks import Observations, run_checks

SETTINGS = "soak.deployments.settings"
#: With fewer orders, a fault can miss them all. With more, those that wait for the bank can fill a worker.
MIN_ORDERS, MAX_ORDERS = 100, 300


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m soak.deployments",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--storage", choices=["postgres", "journal"], default="postgres", help="the storage backend")
    add("--orders", type=int, default=MAX_ORDERS, help=f"the number of orders, at least {MIN_ORDERS}")
    add("--keep", action="store_true", help="keep the logs of the workers and the commands")
    add_postgres_option(parser)
    args = parser.parse_args()
    if not MIN_ORDERS <= args.orders <= MAX_ORDERS:
        parser.error(f"--orders must be between {MIN_ORDERS} and {MAX_ORDERS}")
    return args


def run(args: argparse.Namespace, bank: Bank, stack: ExitStack) -> Observations:
    directory = Path(tempfile.mkdtemp(prefix="belay-deployments-"))
    if args.keep:
        print(f"Logs: {directory}")
    else:
        stack.callback(shutil.rmtree, directory)
    os.environ["SOAK_BANK_PORT"] = str(stack.enter_context(serve(bank)))
    if args.storage == "journal":
        stack.enter_context(journal_site(directory, 1, SETTINGS))
        call_command("migrate", verbosity=0)
    else:
        name = f"belay_soak_deployments_{os.getpid()}"
        stack.enter_context(bench_site(name, {}, force=args.postgres, settings=SETTINGS))
    from soak.deployments.scenario import Scenario

    return Scenario(bank, directory, stack, orders=args.orders).run()


def main() -> int:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the workers after a timeout too.
    bank = Bank()
    with ExitStack() as stack:
        results = run_checks(bank, run(parse_arguments(), bank, stack))
    print()
    for name, (passed, text) in results.items():
        print(f"{'passed' if passed else 'FAILED'} {name}: {text}")
    return 0 if all(passed for passed, _ in results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
