"""Let three tiers share a provider's calls, tokens and concurrency, while workers are killed and tenants reach caps."""

from __future__ import annotations

import signal
import sys
from contextlib import ExitStack

from soak.tenants import site
from soak.tenants.records import Options
from soak.tenants.tiers.checks import describe_metrics, run_checks
from soak.tenants.tiers.provider import Provider

DEFAULTS = Options(tenants=9, slots=16, rate=40, period=5, phase=90, lease=6)


def main() -> int:
    parser = site.make_parser("soak.tenants.tiers", __doc__)
    parser.add_argument("--phase", type=float, help="the seconds for which each quota is the tightest")
    args, options = site.parse_arguments(parser, DEFAULTS)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the workers after a timeout too.
    with ExitStack() as stack:
        provider = Provider(options)
        workers, directory = site.start(args, options, provider, stack, "soak.tenants.tiers.settings")
        from soak.tenants.tiers.scenario import Scenario

        seen = Scenario(options, provider, workers, directory).run()
    return site.report(run_checks(seen), describe_metrics(seen))


if __name__ == "__main__":
    sys.exit(main())
