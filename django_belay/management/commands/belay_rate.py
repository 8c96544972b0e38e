from __future__ import annotations

from typing import Any

from django.core.management.base import CommandParser

from django_belay import conf
from django_belay._api.step_rates import check_name, lift_pause
from django_belay.inspection.waiting import wait_for_index
from django_belay.management import arguments, output
from django_belay.problems.step_rates import read_usage


class Command(output.PrintingCommand):
    help = "Controls the rate limits of steps."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        lift = actions.add_parser(
            "lift", help="Resume a rate limit that RetryAfter has paused, for all keys."
        )
        lift.add_argument("name", type=arguments.name, metavar="NAME", help="The limit's name in RATES.")
        output.add_dry_run(lift)
        output.add_format(lift)

    def _lift(self, options: dict[str, Any]) -> None:
        name = options["name"]
        if options["dry_run"]:
            check_name(name)
            wait_for_index()
            keys = sum(usage.paused_keys for usage in read_usage(conf.clock().now()) if usage.name == name)
        else:
            keys = lift_pause(name)
        status = "not paused" if not keys else "would be lifted" if options["dry_run"] else "lifted"
        text = f"Pause of rate limit {name!r} {status}." if keys else f"Rate limit {name!r} is not paused."
        self.write(text, {"rate": name, "what": status, "keys": keys})
