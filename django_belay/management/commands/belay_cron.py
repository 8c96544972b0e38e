from collections.abc import Callable
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import Any, TypeAlias

from django.core.management.base import CommandError, CommandParser

from django_belay import schedules
from django_belay._api.cron_job import external_schedule_error
from django_belay.exceptions import BelayError
from django_belay.handles import JobHandle
from django_belay.management import arguments, job_options, output
from django_belay.parsing import clean
from django_belay.parsing.cron import CATCH_UP, find_zone
from django_belay.schedules import Schedule

Change: TypeAlias = Callable[[str], object]
#: Returns the reason to skip a schedule, or None to change it.
Skip: TypeAlias = Callable[[Schedule], str | None]

COLUMNS = ("name", "expression", "time zone", "kind", "catch up", "source", "last run", "next run", "problem")

# A stable value of the JSON output. The text output explains it instead.
_SETTINGS_ONLY = 'stands in BELAY["CRONS"] alone; remove it there, or pause it'


class Command(output.PrintingCommand):
    help = "Lists, creates, updates, pauses, resumes, deletes and runs cron schedules."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        output.add_format(actions.add_parser("list", help="List all schedules."))
        _add_put_arguments(actions.add_parser("put", help="Create or update a schedule."))
        for name, text in (
            ("pause", "Stop schedules from enqueueing jobs."),
            ("resume", "Resume paused schedules. Runs missed during the pause are skipped."),
            ("delete", 'Delete stored schedules. An entry of the same name in BELAY["CRONS"] applies again.'),
            ("run", "Enqueue each schedule's job now, without affecting its regular runs."),
        ):
            subparser = actions.add_parser(name, help=text)
            subparser.add_argument("names", nargs="+", metavar="NAME", help="The names of the schedules.")
            output.add_dry_run(subparser)
            output.add_format(subparser)
        next_parser = actions.add_parser("next", help="Show a schedule's upcoming run times.")
        next_parser.add_argument("name", metavar="NAME", help="The name of the schedule.")
        next_parser.add_argument(
            "--limit",
            type=arguments.positive_int,
            default=5,
            help="The number of runs to show. Defaults to 5.",
        )
        output.add_format(next_parser)

    def _list(self, options: dict[str, Any]) -> None:
        self.write_items("schedules", schedules.list(), as_json=_as_json, columns=COLUMNS, row=_row)

    def _next(self, options: dict[str, Any]) -> None:
        schedule = schedules.get(options["name"] if _exists(options["name"]) else clean(options["name"]))
        slots = schedules.next_runs(schedule.name, count=options["limit"])
        if self.format == "json":
            data = {"name": schedule.name, "paused": schedule.paused, "timezone": schedule.timezone}
            self.stdout.write(output.dump({**data, "next": slots}))
            return
        if schedule.paused and self.format == "text":
            self.stdout.write(f"Schedule {schedule.name!r} is paused. If resumed, it will run at:")
        for slot in slots:
            self.write(_format_run(slot, schedule), {"next": slot, "timezone": schedule.timezone})

    def _put(self, options: dict[str, Any]) -> None:
        put = schedules.check if options["dry_run"] else schedules.put
        schedule = put(
            options["name"],
            options["expression"],
            options["kind"],
            job_options.get_input(options),
            timezone=options["timezone"],
            schema=options["schema"],
            catch_up=options["catch_up"],
            paused=options["paused"],
            **job_options.get_job_options(self.stderr, options),
        )
        status = "would be saved" if options["dry_run"] else "saved"
        text = f"Schedule {schedule.name!r} {status}. Next run: {_format_next_run(schedule)}"
        self.write(text, {"dry_run": options["dry_run"], "schedule": _as_json(schedule)})

    def _pause(self, options: dict[str, Any]) -> None:
        self._change(options, schedules.pause, skip=lambda cron: "paused already" if cron.paused else None)

    def _resume(self, options: dict[str, Any]) -> None:
        self._change(options, schedules.resume, skip=lambda cron: None if cron.paused else "not paused")

    def _delete(self, options: dict[str, Any]) -> None:
        self._change(options, schedules.delete, skip=_skip_if_settings_only)

    def _run(self, options: dict[str, Any]) -> None:
        self._change(options, schedules.run_now, skip=_fail_if_external)

    def _change(self, options: dict[str, Any], change: Change, *, skip: Skip) -> None:
        names = arguments.get_names("NAME", options["names"], _exists)
        changes = (_apply_change(name, change, skip, dry_run=options["dry_run"]) for name in names)
        results = self.write_results("schedules", changes, options["action"], is_plan=options["dry_run"])
        failed = [result for result in results if result.has_failed]
        if failed:
            raise CommandError(
                output.printable("; ".join(f"{result.name}: {result.reason}" for result in failed))
            )


@dataclass(slots=True, kw_only=True, frozen=True)
class _Result:
    """The result of an action on one schedule."""

    name: str
    status: str
    reason: str | None = None
    job_id: int | None = None
    has_failed: bool = False

    def as_json(self) -> dict[str, Any]:
        job = {} if self.job_id is None else {"job_id": self.job_id}
        return {"name": self.name, "what": self.status, "reason": self.reason, **job}

    def as_text(self, action: str) -> str:
        detail = f": {self.reason}" if self.reason else f": job {self.job_id}" if self.job_id else ""
        if self.reason == _SETTINGS_ONLY:
            detail = ": defined only in the settings. Remove it there, or pause it."
        return output.printable(f"Schedule {self.name}: {action} {self.status}{detail}")


def _apply_change(name: str, change: Change, skip: Skip, *, dry_run: bool) -> _Result:
    try:
        reason = skip(schedules.get(name))
        if reason is not None:
            return _Result(name=name, status="skipped", reason=reason)
        if dry_run:
            return _Result(name=name, status="would be done")
        result = change(name)
    except BelayError as error:
        return _Result(name=name, status="skipped", reason=str(error), has_failed=True)
    if not isinstance(result, JobHandle):
        return _Result(name=name, status="done")
    if result.duplicate:
        return _Result(
            name=name, status="skipped", reason=f"job {result.id} already exists", job_id=result.id
        )
    return _Result(name=name, status="done", job_id=result.id)


def _exists(name: str) -> bool:
    return bool(schedules.get_many([name]))


def _fail_if_external(schedule: Schedule) -> None:
    if schedule.is_external:
        raise external_schedule_error(schedule.name)


def _skip_if_settings_only(schedule: Schedule) -> str | None:
    return _SETTINGS_ONLY if schedule.origin == "settings" else None


def _add_put_arguments(parser: CommandParser) -> None:
    parser.add_argument("name", type=arguments.name, metavar="NAME", help="The name of the schedule.")
    parser.add_argument(
        "expression",
        type=arguments.name,
        metavar="EXPRESSION",
        help='A five-field cron expression, an alias such as @daily, or an interval such as "@every 90s".',
    )
    parser.add_argument("kind", type=arguments.name, metavar="KIND", help="The kind of the job to enqueue.")
    parser.add_argument(
        "--timezone",
        metavar="ZONE",
        help='A time zone such as Europe/Berlin. Defaults to the schedule\'s zone in BELAY["CRONS"], or UTC. '
        "Unless TIME_ZONE is UTC, an expression with a fixed hour or day needs one.",
    )
    parser.add_argument("--schema", help="With django-tenants, the schema in which the jobs run.")
    parser.add_argument("--catch-up", choices=CATCH_UP, help="Which missed runs to enqueue after downtime.")
    state = parser.add_mutually_exclusive_group()
    state.add_argument("--paused", action="store_const", const=True, help="Also pause the schedule.")
    state.add_argument(
        "--active", dest="paused", action="store_const", const=False, help="Also resume the schedule."
    )
    job_options.add_job_options(parser)
    parser.add_argument(
        "--partition-key", type=arguments.name, help="The partition key to store with the job."
    )
    output.add_dry_run(parser)
    output.add_format(parser)


def _as_json(schedule: Schedule) -> dict[str, Any]:
    """Return the schedule's fields, except its input, which may be sensitive."""
    return {name: value for name, value in asdict(schedule).items() if name != "input"}


def _row(schedule: Schedule) -> tuple[object, ...]:
    return (
        schedule.name, schedule.expression, schedule.timezone, schedule.kind, schedule.catch_up,
        "another SDK" if schedule.is_external else schedule.scheduler or schedule.origin.replace("row", "runtime"),
        schedule.last_run, _format_next_run(schedule), schedule.problem,
    )  # fmt: skip


def _format_next_run(schedule: Schedule) -> str:
    if schedule.paused:
        return "paused"
    return "-" if schedule.next_run is None else _format_run(schedule.next_run, schedule)


def _format_run(slot: datetime, schedule: Schedule) -> str:
    """Format a run in UTC, followed by its day and time in the schedule's time zone."""
    local = slot.astimezone(find_zone(schedule.timezone))
    return f"{output.printable(slot)} ({local:%a %H:%M} {output.printable(schedule.timezone)})"
