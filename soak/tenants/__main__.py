"""Let many tenants page through a rate-limited API during a kill and an outage, beside unrelated jobs."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack

from soak.tenants import site
from soak.tenants.api import Api
from soak.tenants.checks import describe_metrics, run_checks
from soak.tenants.records import Options


def main() -> int:
    parser = site.make_parser("soak.tenants", __doc__)
    add = parser.add_argument
    add("--importers", choices=["sync", "async", "both"], help="the kind of function that tenants run")
    add("--per-key", action="store_true", help="apply the rate to each tenant; use it with a low --rate")
    add("--phase", type=float, help="the seconds before the kill, after it, and after the outage's backoffs")
    add("--outage", type=float, help="the seconds for which the API returns 503")
    args, options = site.parse_arguments(parser, Options())
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the workers after a timeout too.
    with ExitStack() as stack:
        api = Api(options)
        workers, directory = site.start(args, options, api, stack)
        from soak.tenants.scenario import Scenario

        seen = Scenario(options, api, workers, directory).run()
    return site.report(run_checks(seen), describe_metrics(seen))


if __name__ == "__main__":
    sys.exit(main())
