"""Take orders through ten deployments, with kills, overlapping workers and two bad releases."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from django.core.management import call_command

from soak.bench.site import add_postgres_option, bench_site, journal_site
from soak.deployments.bank import Bank, serve
from soak.deployments.releases import RELEASES

if TYPE_CHECKING:
    from soak.deployments.scenario import Scenario

SETTINGS = "soak.deployments.settings"
#: Each deployment has three batches of orders.
BATCHES = 3 * (len(RELEASES) - 1)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m soak.deployments",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--storage", choices=["postgres", "journal"], default="postgres", help="the storage backend")
    add("--orders", type=int, default=300, help=f"the number of orders, a multiple of {BATCHES} up to 300")
    add("--no-freeze", action="store_true", help="set STRICT_REPLAY to True, so that the test fails")
    add("--keep", action="store_true", help="keep the workers' log")
    add_postgres_option(parser)
    args = parser.parse_args()
    if args.orders % BATCHES or not 0 < args.orders <= 300:
        parser.error(f"--orders must be a multiple of {BATCHES} up to 300")
    return args


def run(args: argparse.Namespace, bank: Bank, stack: ExitStack) -> Scenario:
    directory = Path(tempfile.mkdtemp(prefix="belay-deployments-"))
    if args.keep:
        print(f"Logs: {directory}")
    else:
        stack.callback(shutil.rmtree, directory)
    os.environ["SOAK_BANK_PORT"] = str(stack.enter_context(serve(bank)))
    os.environ["SOAK_NO_FREEZE"] = "1" if args.no_freeze else ""
    if args.storage == "journal":
        stack.enter_context(journal_site(directory, 1, SETTINGS))
        call_command("migrate", verbosity=0)
    else:
        name = f"belay_soak_deployments_{os.getpid()}"
        stack.enter_context(bench_site(name, {}, force=args.postgres, settings=SETTINGS))
    from soak.deployments.scenario import Scenario

    scenario = Scenario(bank, directory, stack, batch=args.orders // BATCHES)
    scenario.run()
    return scenario


def run_checks(bank: Bank, scenario: Scenario) -> dict[str, tuple[bool, str]]:
    total = len(scenario.orders)
    charges, refunds = Counter(bank.list_orders("charge")), bank.list_orders("refund")
    once = sum(count == 1 for count in charges.values())
    states = Counter(handle.refresh().state for handle in scenario.orders)
    rejected = [release for release, is_accepted in scenario.verdicts.items() if not is_accepted]
    bad = [number for number, release in enumerate(RELEASES) if release.is_bad]
    moved = bank.count_moved_charges()
    return {
        "charges": (
            once == total,
            f"{once} of {total} orders were charged once, in {len(bank.log)} requests",
        ),
        "refunds": (not refunds, f"{len(refunds)} refunds"),
        "jobs": (states["succeeded"] == total, str(dict(states))),
        # A rollback is rejected too if jobs have recorded steps that only the bad release makes.
        "release-check": (
            set(bad) <= set(rejected) <= {*bad, *(number + 1 for number in bad)},
            f"rejected releases {rejected}",
        ),
        "faults": (
            bool(moved and scenario.frozen),
            f"{moved} charges moved, {len(scenario.frozen)} jobs froze, "
            f"and {scenario.moved} needed the previous release",
        ),
    }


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
