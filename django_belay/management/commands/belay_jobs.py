from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

from django.core.management.base import CommandError, CommandParser, OutputWrapper

from django_belay import bulk, client
from django_belay._api.control import check_move
from django_belay._retry import CANCELLED_AGAIN, find_cancelled_dependents, retry_now
from django_belay.contract.error_entry import format_error_entry
from django_belay.contract.money import Budget, format_amount
from django_belay.contract.parsing import parse_ids, parse_money
from django_belay.contract.state import INCOMPLETE, MOVABLE, RESCHEDULABLE, TERMINAL, State, source_states
from django_belay.deferred import Deferred
from django_belay.exceptions import JobNotFound
from django_belay.handles import JobHandle
from django_belay.management import arguments, job_filters, output
from django_belay.management.output import PrintingCommand
from django_belay.storage.base import Controlled, JobFilter

COLUMNS = ("id", "state", "kind", "queue", "priority", "attempt", "inserted", "ready", "last error")
MAX_EVENTS = 10_000


class Command(PrintingCommand):
    help = "Lists, shows, retries, forks, cancels, reschedules, moves, freezes, unfreezes and erases jobs."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        list_parser = actions.add_parser(
            "list", help="List jobs, newest first. JSON output includes all fields."
        )
        job_filters.add_filters(list_parser)
        list_parser.add_argument(
            "--limit",
            type=arguments.positive_int,
            default=50,
            help="The number of jobs per page. Defaults to 50.",
        )
        list_parser.add_argument(
            "--before",
            type=arguments.job_id,
            metavar="ID",
            help="Only jobs with a lower id. Use it to get the next page.",
        )
        output.add_format(list_parser)
        show_parser = actions.add_parser("show", help="Show a job with its steps and events.")
        show_parser.add_argument("id", type=arguments.job_id, help="The ID of the job.")
        output.add_format(show_parser)
        fork_parser = actions.add_parser("fork", help="Enqueue a copy of a job that keeps its first steps.")
        fork_parser.add_argument("id", type=arguments.job_id, help="The ID of the job.")
        fork_parser.add_argument(
            "--from-step",
            type=arguments.name,
            metavar="NAME",
            help="The first step or wait to run again. Defaults to where the job stopped.",
        )
        fork_parser.add_argument("--budget-usd", metavar="USD", help="The dollar limit for new steps.")
        fork_parser.add_argument(
            "--budget-tokens", type=arguments.integer, metavar="N", help="The token limit for new steps."
        )
        output.add_format(fork_parser, jsonl=False)
        for name, action in ACTIONS.items():
            subparser = actions.add_parser(name, help=action.help)
            subparser.add_argument(
                "ids",
                type=arguments.typed(parse_ids),
                nargs="*",
                metavar="ID",
                help="The IDs of the jobs. Omit them to use filters.",
            )
            job_filters.add_filters(subparser)
            subparser.add_argument(
                "--limit", type=arguments.positive_int, help="The maximum number of jobs to change."
            )
            output.add_dry_run(subparser)
            output.add_format(subparser)
            for flag, settings in action.flags.items():
                subparser.add_argument(flag, **settings)

    def handle(self, *args: Any, **options: Any) -> None:
        with output.command_errors():
            if options["action"] in ACTIONS:
                self._change(options, ACTIONS[options["action"]])
            else:
                getattr(self, f"_{options['action']}")(options)

    def _list(self, options: dict[str, Any]) -> None:
        filters = job_filters.get_filters(self.stderr, options)
        limit = min(options["limit"], client.MAX_LISTED)
        jobs = [handle.job for handle in job_filters.find(filters, limit=limit, before_id=options["before"])]
        cursor = jobs[-1].id if len(jobs) == limit else None
        output.write_items(
            self.stdout, options["format"], "jobs", jobs,
            as_json=output.job_as_json, columns=COLUMNS, row=_row, next=cursor,
        )  # fmt: skip
        if cursor is not None and options["format"] == "text":
            self.stdout.write(f"For the next page, use --before {cursor}")
        elif cursor is not None and limit < options["limit"]:
            arguments.warn(self.stderr, f"A page has at most {limit:,} jobs. For more, use --before {cursor}")

    def _show(self, options: dict[str, Any]) -> None:
        handle = client.get(options["id"])
        fields = output.job_as_json(handle.job)
        steps, events = handle.steps(), handle.events(limit=MAX_EVENTS)
        if options["format"] != "text":
            self.stdout.write(output.dump({"job": fields, "steps": steps, "events": events}))
            return
        for name, value in fields.items():
            self.stdout.write(f"{name:<18} {output.printable(value)}")
        if steps:
            self.stdout.write("\nSteps:")
            rows = [(step.seq, step.name, format_amount(step.usd), step.tokens, step.value) for step in steps]
            output.write_table(self.stdout, ("seq", "name", "usd", "tokens", "value"), rows)
        if events:
            self.stdout.write("\nEvents:")
            stream = [(event.seq, event.inserted_at, event.payload) for event in events]
            output.write_table(self.stdout, ("seq", "at", "payload"), stream)

    def _fork(self, options: dict[str, Any]) -> None:
        fork = client.fork(options["id"], options["from_step"], budget=_parse_budget(options))
        if options["format"] == "text":
            self.stdout.write(f"Forked job {options['id']} as job {fork.id}.")
        else:
            self.stdout.write(output.dump({"id": fork.id, "forked_from": options["id"]}))

    def _change(self, options: dict[str, Any], action: Action) -> None:
        filters = job_filters.get_filters(self.stderr, options)
        if options["ids"] and any(filters):
            raise CommandError("Specify either job IDs or filters, not both.")
        if not options["ids"] and not any(filters):
            raise CommandError("Specify job IDs, or filters such as --state failed --kind shop.send_receipt.")
        action.prepare(self.stderr, options)
        if options["ids"]:
            results = self._by_id(options, action)
        else:
            results = self._by_filter(options, action, filters)
        written = output.write_results(
            self.stdout,
            options["format"],
            "jobs",
            map(_report_cancelled_again, results) if options["action"] == "retry" else results,
            as_json=_Result.as_json,
            as_text=lambda result: result.as_text(options["action"]),
        )
        if options["action"] == "retry":
            self._warn_about_dependents([result.id for result in written if result.status == "done"])
        missing = [result.id for result in written if result.state is None]
        if missing:
            raise CommandError(f"No such job: {', '.join(map(str, missing))}")

    def _warn_about_dependents(self, retried: list[int]) -> None:
        if ids := [str(row.id) for row in find_cancelled_dependents(retried)]:
            text = (
                f"Dependent workflow jobs stay cancelled. To run them, use: belay_jobs retry {' '.join(ids)}"
            )
            arguments.warn(self.stderr, text)

    def _by_id(self, options: dict[str, Any], action: Action) -> Iterator[_Result]:
        # call_command() can pass a flat list.
        ids = chain.from_iterable(item if isinstance(item, list) else [item] for item in options["ids"])
        for index, job_id in enumerate(dict.fromkeys(ids)):
            try:
                handle = client.get(job_id)
            except JobNotFound:
                yield _Result(job_id, "skipped", "no such job", None)
                continue
            if options["limit"] is not None and index >= options["limit"]:
                yield _Result(job_id, "skipped", "over the --limit", handle.state)
            elif options["dry_run"]:
                yield _preview(handle, action)
            else:
                yield _apply_change(handle, lambda handle: action.apply(handle, options))

    def _by_filter(
        self, options: dict[str, Any], action: Action, filters: list[dict[str, Any]]
    ) -> Iterator[_Result]:
        filters = [{"states": sorted(action.states), **criteria} for criteria in filters]
        if options["action"] == "retry" and any(map(job_filters.is_retrying, filters)):
            action = replace(
                action,
                states=action.states | {"ready"},
                apply_bulk=lambda jobs, options: iter(retry_now(jobs.ids or (), budget=options["budget"])),
            )
        matches = job_filters.find(filters, limit=options["limit"])
        if options["dry_run"]:
            yield from (_preview(handle, action) for handle in matches)
        elif len(filters) == 1 and not job_filters.is_retrying(filters[0]):
            yield from map(_to_result, action.apply_bulk(bulk.where(**filters[0]), options))
        elif ids := [handle.id for handle in matches]:
            yield from map(_to_result, action.apply_bulk(bulk.where(ids=ids), {**options, "limit": None}))


class _Result:
    """The result of an action on one job. ``state`` is ``None`` if the job does not exist."""

    def __init__(self, job_id: int, status: str, reason: str | None, state: str | None) -> None:
        self.id, self.status, self.reason, self.state = job_id, status, reason, state

    def as_json(self) -> dict[str, Any]:
        return {"id": self.id, "what": self.status, "reason": self.reason, "state": self.state}

    def as_text(self, action: str) -> str:
        return f"Job {self.id}: {action} {self.status}{f': {self.reason}' if self.reason else ''}"


def _preview(handle: JobHandle, action: Action) -> _Result:
    if handle.state not in action.states:
        return _Result(handle.id, "skipped", f"state is {handle.state}", handle.state)
    return _Result(handle.id, "would be done", None, handle.state)


def _apply_change(
    handle: JobHandle, change: Callable[[JobHandle], Controlled | Deferred[Controlled]]
) -> _Result:
    try:
        result = change(handle)
    except JobNotFound:
        return _Result(handle.id, "skipped", "no such job", None)
    if isinstance(result, Deferred):  # the command runs inside a caller's transaction
        return _Result(handle.id, "done after commit", None, handle.state)
    return _to_result(result)


def _to_result(result: Controlled) -> _Result:
    if not result.done:
        return _Result(result.job_id, "skipped", result.reason, result.state)
    return _Result(result.job_id, "requested" if result.requested else "done", None, result.state)


def _report_cancelled_again(result: _Result) -> _Result:
    """Report a retry as skipped if the job's workflow cancelled it again immediately."""
    if (result.status, result.state) != ("done", "cancelled"):
        return result
    return _Result(result.id, "skipped", CANCELLED_AGAIN, result.state)


@dataclass(frozen=True, kw_only=True)
class Action:
    """A subcommand that changes jobs.

    Attributes:
        states: The job states that the action applies to, and the default for ``--state``.
        apply: Applies the action to one job.
        apply_bulk: Applies the action to all jobs that match a filter.
        flags: Additional arguments, as keyword arguments for ``add_argument()`` by flag.
        prepare: Parses those arguments in place, before any job is changed.
    """

    help: str
    states: frozenset[State]
    apply: Callable[[JobHandle, Any], Controlled | Deferred[Controlled]]
    apply_bulk: Callable[[JobFilter, Any], Iterator[Controlled]]
    flags: dict[str, dict[str, Any]] = field(default_factory=dict)
    prepare: Callable[[OutputWrapper, dict[str, Any]], None] = lambda err, options: None


def _prepare_retry(err: OutputWrapper, options: dict[str, Any]) -> None:
    options["budget"] = _parse_budget(options)


def _prepare_reschedule(err: OutputWrapper, options: dict[str, Any]) -> None:
    options["at"] = arguments.get_timestamp("--at", options["at"])


def _prepare_move(err: OutputWrapper, options: dict[str, Any]) -> None:
    options["to_queue"] = arguments.get_target_queue(err, "--to-queue", options["to_queue"])
    check_move(options["to_queue"], options["to_priority"])


def _parse_budget(options: dict[str, Any]) -> Budget | None:
    usd, tokens = options["budget_usd"], options["budget_tokens"]
    if usd is not None:
        usd = arguments.parse("--budget-usd", parse_money, str(usd))
    try:
        return None if usd is None and tokens is None else Budget(usd=usd, tokens=tokens)
    except ValueError as error:
        raise CommandError(f"Invalid budget: {error}") from None


ACTIONS = {
    "retry": Action(
        help="Run failed or cancelled jobs again.",
        states=source_states("retry"),
        prepare=_prepare_retry,
        apply=lambda handle, options: client.retry(handle.id, budget=options["budget"]),
        apply_bulk=lambda jobs, options: bulk.retry(jobs, budget=options["budget"], limit=options["limit"]),
        flags={
            "--budget-usd": {"metavar": "USD", "help": "The new dollar limit, including past spending."},
            "--budget-tokens": {
                "type": arguments.integer,
                "metavar": "N",
                "help": "The new token limit, including past spending.",
            },
        },
    ),
    "cancel": Action(
        help="Cancel unfinished jobs.",
        states=INCOMPLETE,
        apply=lambda handle, options: handle.cancel(options["reason"], tree=options["tree"]),
        apply_bulk=lambda jobs, options: bulk.cancel(
            jobs, reason=options["reason"], tree=options["tree"], limit=options["limit"]
        ),
        flags={
            "--reason": {"default": "", "help": "The reason to record with the cancellation."},
            "--tree": {"action": "store_true", "help": "Also cancel child jobs and their descendants."},
        },
    ),
    "reschedule": Action(
        help="Change when ready jobs run or when waiting jobs time out.",
        states=RESCHEDULABLE,
        prepare=_prepare_reschedule,
        apply=lambda handle, options: handle.reschedule(options["at"]),
        apply_bulk=lambda jobs, options: bulk.reschedule(jobs, options["at"], limit=options["limit"]),
        flags={
            "--at": {
                "required": True,
                "metavar": "WHEN",
                "help": "The new time: now, a delay (90m, 2h, 7d), a date or an ISO 8601 timestamp.",
            }
        },
    ),
    "move": Action(
        help="Change the queue or priority of jobs that are not running.",
        states=MOVABLE,
        prepare=_prepare_move,
        apply=lambda handle, options: handle.move(queue=options["to_queue"], priority=options["to_priority"]),
        apply_bulk=lambda jobs, options: bulk.move(
            jobs, queue=options["to_queue"], priority=options["to_priority"], limit=options["limit"]
        ),
        flags={
            "--to-queue": {"metavar": "QUEUE", "help": "The new queue."},
            "--to-priority": {
                "type": arguments.integer,
                "metavar": "N",
                "help": "The new priority. Lower runs first.",
            },
        },
    ),
    "freeze": Action(
        help="Keep ready and waiting jobs from running until they are unfrozen.",
        states=source_states("freeze"),
        apply=lambda handle, options: handle.freeze(),
        apply_bulk=lambda jobs, options: bulk.freeze(jobs, limit=options["limit"]),
    ),
    "unfreeze": Action(
        help="Allow frozen jobs to run again.",
        states=source_states("unfreeze"),
        apply=lambda handle, options: handle.unfreeze(),
        apply_bulk=lambda jobs, options: bulk.unfreeze(jobs, limit=options["limit"]),
    ),
    "erase": Action(
        help="Erase the input, result, step values, events and error messages of finished jobs.",
        states=TERMINAL,
        apply=lambda handle, options: handle.erase_payload(),
        apply_bulk=lambda jobs, options: bulk.erase_payload(jobs, limit=options["limit"]),
    ),
}


def _row(job: Any) -> tuple[Any, ...]:
    attempt = f"{job.attempt}/{job.max_attempts}"
    return (
        job.id, job.state, job.kind, job.queue, job.priority, attempt, job.inserted_at, job.ready_at,
        _last_error(job.errors),
    )  # fmt: skip


def _last_error(errors: Any) -> str | None:
    last = errors[-1] if isinstance(errors, list) and errors else None
    if not isinstance(last, dict):
        return None
    return (format_error_entry(last) or str(last.get("reason", "")))[:80]
