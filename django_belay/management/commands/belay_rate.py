import json
from typing import Any

from django.core.management.base import CommandParser
from django.db import DatabaseError

from django_belay import conf
from django_belay._api.caps import get_cap
from django_belay._api.step_rates import check_name, lift_pause
from django_belay.conf import tenants
from django_belay.contract.money import format_amount, to_dollars
from django_belay.engine.endings.outcomes import PAUSED_RATES
from django_belay.exceptions import StorageError
from django_belay.failures import stored_jobs
from django_belay.inspection.waiting import wait_for_index
from django_belay.management import arguments, output
from django_belay.problems.caps import list_usage, parse_period
from django_belay.problems.step_rates import read_usage
from django_belay.queries.last_error import LastError
from django_belay.queries.retrying import current_errors
from django_belay.records.quotas import Quota


class Command(output.PrintingCommand):
    help = "Controls the rate limits of steps, and shows the usage of caps."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        lift = actions.add_parser(
            "lift", help="Resume a rate limit that RetryAfter has paused, for all keys."
        )
        lift.add_argument("name", type=arguments.name, metavar="NAME", help="The limit's name in RATES.")
        output.add_dry_run(lift)
        output.add_format(lift)
        usage = actions.add_parser("usage", help="List what each key of a cap has used in one period.")
        usage.add_argument("name", type=arguments.name, metavar="NAME", help="The cap's name in RATES.")
        usage.add_argument("--key", help="List only this key.")
        usage.add_argument(
            "--on",
            default="",
            metavar="DATE",
            help="A day (2030-01-31) or month (2030-01). Defaults to today.",
        )
        output.add_format(usage)

    def _usage(self, options: dict[str, Any]) -> None:
        cap = get_cap(options["name"])
        period = parse_period(cap, options["on"])
        is_current = period == parse_period(cap, "")  # Earlier amounts are not stored.
        rows = [
            {
                **({"schema": one.schema or tenants.get_public_schema()} if tenants.has_schemas() else {}),
                "key": one.key if cap.per_key else None,
                "period": period,
                "usd": format_amount(to_dollars(one.usd_micros)),
                "tokens": one.tokens,
                "allowed": _format_allowed(cap.for_key(one.allowed)) if is_current else None,
            }
            for one in list_usage(options["name"], period)
            if options["key"] in (None, one.key)
        ]
        if rows or self.format != "text":
            columns = list(rows[0]) if rows else []
            self.write_items("usage", rows, as_json=dict, columns=columns, row=lambda row: list(row.values()))
        else:
            self.stdout.write(f"No usage in {period}.")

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
        data: dict[str, Any] = {"rate": name, "what": status, "keys": keys}
        if job_ids := self._find_delayed_jobs(name):
            data["delayed_jobs"] = job_ids
            text += f"\n{_describe_delayed_jobs(job_ids)}"
        self.write(text, data)

    def _find_delayed_jobs(self, name: str) -> list[int]:
        """Return the IDs of the jobs that paused a limit and are still waiting for their own retry."""
        try:
            wait_for_index()
            jobs = stored_jobs().retrying().annotate(rates=LastError(current_errors(), part=PAUSED_RATES))
            rows = list(jobs.exclude(rates="").order_by("pk").values_list("pk", "rates"))
        except (StorageError, DatabaseError) as error:  # The pause has been lifted nevertheless.
            self.stderr.write(f"Could not look for jobs that wait out their own delay: {error}")
            return []
        return [job_id for job_id, rates in rows if name in json.loads(rates)]


def _format_allowed(cap: Quota) -> str | int:
    return format_amount(to_dollars(cap.allowed)) if cap.unit == "usd" else cap.allowed


def _describe_delayed_jobs(job_ids: list[int]) -> str:
    command = f"belay_jobs reschedule {' '.join(map(str, job_ids))} --at now"
    if len(job_ids) == 1:
        return f"1 job that raised RetryAfter still waits out its own delay. To run it now: {command}"
    return f"{len(job_ids):,} jobs that raised RetryAfter still wait out their own delays. To run them now: {command}"
