"""Serve a backlog of one-call jobs beside urgent ones, through a cancellation, a pause, a kill and a raised limit."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack

from soak.tenants import site
from soak.tenants.api import Api
from soak.tenants.backlog.checks import describe_metrics, run_checks
from soak.tenants.records import Options

#: The period is longer than the five seconds for which a step waits in place.
DEFAULTS = Options(rate=12, period=6, phase=26, outage=15)


def main() -> int:
    parser = site.make_parser("soak.tenants.backlog", __doc__)
    parser.add_argument("--phase", type=float, help="the seconds between events")
    parser.add_argument(
        "--pause", type=float, dest="outage", help="the seconds in the API's Retry-After header"
    )
    args, options = site.parse_arguments(parser, DEFAULTS)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the workers after a timeout too.
    with ExitStack() as stack:
        api = Api(options)
        workers, directory = site.start(args, options, api, stack)
        from soak.tenants.backlog.scenario import Scenario

        seen = Scenario(options, api, workers, directory).run()
    return site.report(run_checks(seen), describe_metrics(seen))


if __name__ == "__main__":
    sys.exit(main())
