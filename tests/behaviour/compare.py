"""Check that PostgreSQL and the journal behave alike on random sequences of storage operations.

Each sequence (a "history") runs with the same simulated clock on PostgreSQL, on a journal, and on a journal
that is reopened before each operation. Results and rows are compared after every operation. If they differ,
the command prints a minimized history and exits with status 1.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from django_belay.testing.postgres import SOURCES, find_postgres
from soak.database import fresh_database
from tests.behaviour.backends import comparison_factory
from tests.behaviour.comparison import Comparison
from tests.behaviour.histories import make_state_machine

DATABASE = "belay_compare"


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--histories", type=int, default=1000)
    parser.add_argument("--steps", type=int, default=50, help="the maximum number of operations per history")
    parser.add_argument("--seed", type=int, default=None, help="the random seed (default: a new seed)")
    parser.add_argument("--report", type=Path, default=None, help="save the report to this Markdown file")
    parser.add_argument("--no-shrink", action="store_true", help="do not minimize a failing history")
    parser.add_argument("--postgres", choices=SOURCES, default=None)
    options = parser.parse_args(argv)
    random_seed = time.time_ns() % 2**32 if options.seed is None else options.seed
    print(
        f"{options.histories} histories of at most {options.steps} operations, seed {random_seed}", flush=True
    )
    start = time.monotonic()
    operations: Counter[str] = Counter()
    difference: BaseException | None = None
    with (
        find_postgres(options.postgres) as server,
        fresh_database(server, DATABASE) as database,
        tempfile.TemporaryDirectory(prefix="belay-compare-") as root,
    ):
        with comparison_factory(database.parameters, Path(root)) as factory:

            def tear_down(world: Comparison) -> None:
                operations.update(
                    line.split()[1] if line[:1].isdigit() else line.split()[0] for line in world.log
                )
                if factory.count % 100 == 0:
                    print(f"{factory.count} histories, {time.monotonic() - start:.0f} s", flush=True)
                factory.close(world)

            machine = make_state_machine(factory.make, tear_down)
            phases = [Phase.generate] if options.no_shrink else [Phase.generate, Phase.shrink]
            run = settings(
                max_examples=options.histories,
                stateful_step_count=options.steps,
                deadline=None,
                database=None,
                report_multiple_bugs=False,
                print_blob=False,
                phases=phases,
                suppress_health_check=list(HealthCheck),
            )
            try:
                run_state_machine_as_test(seed(random_seed)(machine), settings=run)  # type: ignore[no-untyped-call]
            except Exception as error:
                difference = error
        count = factory.count
    text = _report(count, operations, random_seed, time.monotonic() - start, difference)
    print(text)
    if options.report is not None:
        options.report.write_text(text)
    if difference is not None:
        print(str(difference)[:20_000], file=sys.stderr)
        for note in getattr(difference, "__notes__", ()):
            print(note, file=sys.stderr)
    return 1 if difference is not None else 0


def _report(
    histories: int,
    operations: Counter[str],
    random_seed: int,
    elapsed_s: float,
    difference: BaseException | None,
) -> str:
    lines = [
        f"{histories} histories, {sum(operations.values()):,} operations, seed {random_seed}, {elapsed_s:.0f} s: "
        + ("the backends match" if difference is None else "the backends differ"),
        "",
        "| Operation | Count |",
        "|---|---|",
        *(f"| {name} | {count:,} |" for name, count in operations.most_common()),
        "",
    ]
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main())
