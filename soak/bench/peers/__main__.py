"""Compare django_belay with other job queues and generate docs/internals/performance.md."""

from __future__ import annotations

import argparse
import math
import shutil
import signal
import sys
from pathlib import Path

from soak.bench.peers import page, readme
from soak.bench.peers.environments import output
from soak.bench.peers.results import RESULTS, Results
from soak.bench.peers.runner import run
from soak.bench.peers.scenarios import SCENARIOS
from soak.bench.site import ROOT

PAGES = ROOT / "docs/internals"
IS_SUPPORTED = "import sys; print(sys.version_info >= (3, 14))"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m soak.bench.peers", description=__doc__)
    add = parser.add_argument
    add("--python", default=sys.executable, help="the interpreter for all systems, 3.14 or later")
    add("--postgres", type=int, metavar="MAJOR", help="an installed version instead of the embedded one")
    add(
        "--only",
        nargs="+",
        choices=SCENARIOS,
        default=list(SCENARIOS),
        metavar="SCENARIO",
        help="measure these scenarios, and keep the others' saved results: %(choices)s",
    )
    add(
        "--skip",
        nargs="+",
        choices=SCENARIOS,
        default=[],
        metavar="SCENARIO",
        help="keep their saved results",
    )
    add("--minutes", type=float, default=math.inf, help="make only as many runs as fit in this time")
    add("--runs", type=int, default=3, help="the number of runs (default: 3)")
    add("--scale", type=float, default=1, help="multiply durations and backlogs by this, at least 0.1")
    add("--render", action="store_true", help="only generate the page from the saved results")
    add("--results", type=Path, default=RESULTS, help="the file for the results (default: %(default)s)")
    add(
        "--output", type=Path, default=PAGES, help="write the page and chart here, and leave the README alone"
    )
    args = parser.parse_args()
    args.names = [name for name in SCENARIOS if name in args.only and name not in args.skip]
    cases = [case for name in args.names for case in SCENARIOS[name].cases.values()]
    if args.runs < 1 or args.scale < 0.1:
        parser.error("--runs must be at least 1 and --scale at least 0.1.")
    if args.render:
        if not args.results.exists():
            parser.error(f"There are no saved results in {args.results}.")
    elif not shutil.which(args.python) or output(args.python, "-c", IS_SUPPORTED) != "True":
        parser.error("The peers need Python 3.14 or later. Choose an interpreter with --python.")
    elif any(case.needs_redis for case in cases) and not shutil.which("redis-server"):
        parser.error("These scenarios need redis-server on PATH.")
    return args


def main() -> int:
    args = parse_arguments()
    if not args.render:
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            run(
                args.names,
                args.results,
                python=args.python,
                postgres=args.postgres,
                runs=args.runs,
                scale=args.scale,
                minutes=args.minutes,
            )
        except KeyboardInterrupt:
            print(f"Interrupted. The finished measurements are in {args.results}.", file=sys.stderr)
            return 130
    results = Results.load(args.results)
    print(f"Wrote {page.write(results, args.output)}")
    if args.output == PAGES:
        text = readme.render(results, readme.PATH.read_text(encoding="utf-8"))
        readme.PATH.write_text(text, encoding="utf-8")
    for problem in results.problems():
        print(f"FAILED: {problem}", file=sys.stderr)
    return 1 if results.problems() else 0


if __name__ == "__main__":
    sys.exit(main())
