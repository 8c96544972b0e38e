import heapq
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import MISSING, Field, fields, replace
from itertools import chain, islice, product
from typing import Any

from django.core.management.base import CommandError, CommandParser, OutputWrapper
from django.utils import translation

from django_belay import client, conf, failures
from django_belay._actions import Item, Request, execute, find_dependents, plan
from django_belay._api import divergences, reach
from django_belay._api.due_times import parse_new_deadline, resolve_timestamp
from django_belay._api.extension_jobs import format_attempts
from django_belay._api.fork import describe_final_work, prepare_fork
from django_belay._api.tags import resolve_tags
from django_belay.contract.actions import (
    ACTIONS,
    Action,
    Erase,
    Move,
    NewDeadline,
    Reschedule,
    Retry,
    Unfreeze,
)
from django_belay.contract.encryption import remember_keys
from django_belay.contract.error_entry import format_error_entry
from django_belay.contract.money import Budget
from django_belay.contract.state import FROZEN, STATES, format_state, to_stored_state
from django_belay.db import storage_for_client
from django_belay.exceptions import JobNotFound
from django_belay.explanation.facts import JobFacts
from django_belay.explanation.final_work import describe_repeated
from django_belay.explanation.group_skips import describe_risk
from django_belay.explanation.relatives import list_fork_warnings
from django_belay.explanation.repeats import list_repeats
from django_belay.explanation.style import Style
from django_belay.handles import JobHandle
from django_belay.inspection.waiting import wait_for_index
from django_belay.management import arguments, job_tags, output
from django_belay.management.job_report import format_report
from django_belay.management.job_results import JobResult, describe_effects
from django_belay.management.log_report import log_as_json
from django_belay.management.output import PrintingCommand
from django_belay.parsing import clean, parse_money
from django_belay.parsing.ids import parse_ids
from django_belay.queries.retrying import step_errors
from django_belay.queries.search import filter_terms, parse_terms
from django_belay.queries.tags import iter_tagged
from django_belay.records import acceptance
from django_belay.records.encrypted_data import reveal_value
from django_belay.records.encrypted_errors import decrypt_errors
from django_belay.records.messages import has_continued
from django_belay.registry import registry
from django_belay.storage.base import Controlled

COLUMNS = ("id", "state", "kind", "queue", "priority", "attempt", "inserted", "ready", "last error")
MAX_EVENTS = 10_000
PAGE = 500
STDIN = "-"
#: Not a stored state, so only the models can select it.
RETRYING = "retrying"
#: The model lookups for the arguments of ``client.list_jobs()`` that are not field names.
LOOKUPS = {"states": "state__in", "since": "inserted_at__gte"}
SUBCOMMANDS = {action.name.removesuffix("_payload"): action for action in ACTIONS}
#: How to parse a flag, by the annotation of the action's field.
FLAG_TYPES: dict[object, dict[str, Any]] = {
    str: {},
    int: {"type": arguments.integer},
    bool: {"action": "store_true"},
}


class Command(PrintingCommand):
    help = "Lists, shows, retries, dismisses, forks, cancels, reschedules, moves, freezes, unfreezes, tags and erases jobs."

    def add_arguments(self, parser: CommandParser) -> None:
        actions = parser.add_subparsers(dest="action", required=True)
        list_parser = actions.add_parser(
            "list", help="List jobs, newest first. JSON output includes all fields."
        )
        _add_filters(list_parser)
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
        show_parser = actions.add_parser(
            "show",
            help="Show where a job is, why, and what to do next, followed by its data, errors, steps and events.",
        )
        show_parser.add_argument("id", type=arguments.job_id, help="The ID of the job.")
        output.add_format(show_parser)
        fork_parser = actions.add_parser("fork", help="Enqueue a copy of a job that keeps its first steps.")
        fork_parser.add_argument("id", type=arguments.job_id, help="The ID of the job.")
        fork_parser.add_argument(
            "--from-step",
            type=arguments.name,
            metavar="NAME",
            help="The first step or wait to run again. By default, the fork keeps the finished steps.",
        )
        fork_parser.add_argument(
            "--force",
            action="store_true",
            help="Keep steps although their compensations may have started. The fork never runs those.",
        )
        fork_parser.add_argument(
            "--replace",
            action="store_true",
            help="Cancel the original without its finally blocks, and start once the work to repeat is undone.",
        )
        fork_parser.add_argument(
            "--confirm",
            action="store_true",
            help="Fork even if that repeats final work, whose undo was withdrawn.",
        )
        _add_budget(fork_parser, "The {unit} limit for new steps.")
        output.add_dry_run(fork_parser)
        output.add_format(fork_parser, jsonl=False)
        accept_parser = actions.add_parser(
            "accept_divergence",
            help="Show the divergence that froze a job, and let the job continue past it.",
        )
        accept_parser.add_argument("id", type=arguments.job_id, help="The ID of the job.")
        _add_no_input(accept_parser)
        _add_confirm(accept_parser)
        _add_deadline(accept_parser)
        tag_parser = actions.add_parser(
            "tag",
            help='Tag the jobs that were stored before BELAY["TAGS"] was changed, and build the indexes.',
        )
        output.add_dry_run(tag_parser)
        output.add_format(tag_parser, jsonl=False)
        for name, action in SUBCOMMANDS.items():
            subparser = actions.add_parser(name, help=action.summary)
            subparser.add_argument(
                "ids",
                type=arguments.typed(_parse_ids),
                nargs="*",
                metavar="ID",
                help="The IDs of the jobs, or - to read them from standard input. Omit them to use filters.",
            )
            _add_filters(subparser)
            subparser.add_argument(
                "--limit", type=arguments.positive_int, help="The maximum number of jobs to change."
            )
            output.add_dry_run(subparser)
            _add_no_input(subparser)
            output.add_format(subparser)
            _add_parameters(subparser, action)
            if action in (Retry, Unfreeze):
                _add_deadline(subparser)

    def run(self, options: dict[str, Any]) -> None:
        if options["action"] in SUBCOMMANDS:
            self._change(options)
        else:
            super().run(options)

    def _list(self, options: dict[str, Any]) -> None:
        filters = _get_filters(self.stderr, options)
        limit = min(options["limit"], client.MAX_LISTED)
        jobs = [handle.job for handle in _find(filters, limit=limit, before_id=options["before"])]
        cursor = jobs[-1].id if len(jobs) == limit else None
        if self.format == "text" and any(map(_is_retrying, filters)):
            stored = failures.stored_jobs().filter(pk__in=[job.id for job in jobs])
            errors = dict(stored.values_list("pk", step_errors()))
            jobs = [replace(job, errors=errors.get(job.id) or job.errors) for job in jobs]
        self.write_items("jobs", jobs, as_json=output.job_as_json, columns=COLUMNS, row=_row, next=cursor)
        if cursor is not None and self.format == "text":
            self.stdout.write(f"For the next page, use --before {cursor}")
        elif cursor is not None and limit < options["limit"]:
            arguments.warn(self.stderr, f"A page has at most {limit:,} jobs. For more, use --before {cursor}")

    def _show(self, options: dict[str, Any]) -> None:
        handle = client.get(options["id"])
        steps, keys = handle.steps(), remember_keys(conf.get().encryption_keys)
        stored = storage_for_client().storage.list_events(handle.job.id, limit=MAX_EVENTS)
        events = [replace(event, payload=reveal_value(event.payload, keys)) for event in stored]
        if self.format != "text":
            errors = decrypt_errors(handle.job.errors, keys)
            job = output.job_as_json(replace(handle.job, errors=errors))
            job["result"] = reveal_value(job["result"], keys)
            self.stdout.write(
                output.dump({"job": job, "steps": steps, "events": events, **log_as_json(handle.job)})
            )
            return
        if not wait_for_index():
            arguments.warn(
                self.stderr, "The journal's index is behind, so the explanation may be incomplete."
            )
        with translation.override("en"):  # The rest of the output is not translated.
            for line in format_report(handle.job, steps, events):
                self.stdout.write(line)

    def _fork(self, options: dict[str, Any]) -> None:
        point, budget = options["from_step"], _parse_budget(options)
        job_id = client.get(options["id"]).job.id
        flags = {name: options[name] for name in ("force", "replace")}
        _, kept = prepare_fork(job_id, point, budget, **flags)
        if not wait_for_index():
            arguments.warn(self.stderr, "The journal's index is behind, so warnings may be missing.")
        facts = JobFacts.of_row(client.get_row(job_id), with_payloads=True)
        with translation.override("en"):
            repeats = list_repeats(facts, client.get_steps(job_id), kept, replace=options["replace"])
            final = describe_repeated(facts, Style(), point, force=options["force"])
            warnings = [*filter(None, [final]), *list_fork_warnings(facts, Style())]
        if not (facts.job.is_finished or options["replace"]):
            warnings.append("Without --replace, both jobs do the remaining work.")
        if not options["confirm"] and describe_final_work(job_id, (step.name for step in kept)):
            warnings.append("Without --confirm, the fork is refused.")
        notice = " ".join([f"The fork repeats this work: {'; '.join(repeats) or 'none'}.", *warnings])
        if options["dry_run"]:
            data = {"forked_from": options["id"], "repeats": repeats, "warnings": warnings}
            self.write(output.printable(notice), data)
            return
        if repeats or warnings:
            arguments.warn(self.stderr, notice)
        fork = client.fork(job_id, point, budget=budget, confirm=options["confirm"], **flags)
        text = f"Forked job {options['id']} as job {fork.id}."
        self.write(text, {"id": fork.id, "forked_from": options["id"]})

    def _accept_divergence(self, options: dict[str, Any]) -> None:
        job = client.get(options["id"]).job
        refusal = acceptance.find_refusal(job)
        if refusal:
            raise CommandError(
                f"Job {job.id} was not changed, because {refusal}. To see what else you can do, use: belay_jobs show {job.id}"
            )
        difference = acceptance.find_divergence(job) or ""
        self.stdout.write(output.printable(f"Job {job.id} ({job.kind}) diverged. {difference}"))
        deadline = _parse_deadline(options)
        [item] = plan(
            Request(Unfreeze(confirm=options["confirm"], deadline=deadline), is_group=False), [job.id]
        )
        self._warn_about_risks([item])
        if item.done and not options["no_input"]:
            _confirm("Type 'yes' to let the job continue past this divergence: ")
        result = divergences.accept(
            job.id, seen=acceptance.name_record(difference), confirm=options["confirm"], deadline=deadline
        )
        if isinstance(result, Controlled) and not result.done:
            raise CommandError(f"Job {job.id} was not changed, because {result.reason}.")
        self.stdout.write(f"Accepted the divergence of job {job.id}.")

    def _tag(self, options: dict[str, Any]) -> None:
        job_tags.tag_jobs(self, options)

    def _change(self, options: dict[str, Any]) -> None:
        filters = _get_filters(self.stderr, options)
        if options["ids"] and any(filters):
            raise CommandError("Specify either job IDs or filters, not both.")
        if not options["ids"] and not any(filters):
            raise CommandError(
                "Specify job IDs, or filters such as --state failed --kind shop.send_receipt. "
                "Use - to read IDs from standard input."
            )
        if options.get("children") and not options["ids"]:
            raise CommandError("--children requires job IDs.")
        is_whole = [*filters[0]] == ["tags"] and not options["limit"]
        if options["action"] == "erase" and is_whole:
            job_tags.erase_tagged(self, filters[0]["tags"], options)
            return
        if options.get("cancel_all"):
            raise CommandError(
                "--cancel-all requires --tag, and can't be combined with other filters or --limit."
            )
        action, name, limit = _build_action(self.stderr, options), options["action"], options["limit"]
        given = _list_ids(options)
        # Whoever pipes IDs in has not chosen each job, however few there are.
        is_group = len(given) != 1 or STDIN in options["ids"]
        tags = resolve_tags(filters[0]["tags"]) if "tags" in filters[0] else None
        request = Request(action, is_group, children=options.get("children", False), tags=tags)
        ids = _find_ids(action, filters, limit) if any(filters) else given[:limit]
        if is_group:
            items = (plan if options["dry_run"] else execute)(request, ids)
        else:
            items = self._change_one(request, given, options)
        results = chain(
            (JobResult(item, options["dry_run"]) for item in items),
            (JobResult(_skip_over_limit(job_id), False) for job_id in (given[limit:] if limit else ())),
        )
        written = [
            result.item for result in self.write_results("jobs", results, name, is_plan=options["dry_run"])
        ]
        effects = describe_effects(written)
        if effects and self.format == "text":
            self.stdout.write(f"In total, this {effects}.")
        if isinstance(action, Erase) and not written:
            arguments.warn(self.stderr, "No job matches.")
        self._advise(name, written)
        if missing := [item.job_id for item in written if item.state is None]:
            raise CommandError(f"No such job: {', '.join(map(str, missing))}")

    def _change_one(self, request: Request, ids: Sequence[int], options: Mapping[str, Any]) -> Iterator[Item]:
        """Tell the person the consequence, and ask at a terminal whether to go on."""
        items = list(plan(request, ids))
        accepted = self._warn_about_risks(items)
        if options["dry_run"] or not any(item.done for item in items):
            return iter(items)
        if accepted and not options["no_input"] and sys.stdin.isatty():
            _confirm("Type 'yes' to continue: ")
        return execute(replace(request, accepted=accepted), ids)

    def _warn_about_risks(self, items: Sequence[Item]) -> list[str]:
        """Describe the chosen job's risk if the plan changes anything, and return the codes of its risks."""
        risks = {item.job_id: item.risk for item in items if item.is_selected and item.risk}
        if any(item.done for item in items):
            with translation.override("en"):
                for job_id, risk in risks.items():
                    arguments.warn(self.stderr, f"Job {job_id}: {describe_risk(risk, Style())}")
        return [risk.code for risk in risks.values()]

    def _advise(self, name: str, items: Sequence[Item]) -> None:
        """Say how to change the jobs that were skipped or left out."""
        by_step: defaultdict[str, list[str]] = defaultdict(list)
        for item in items:
            if item.code == "handler_step":
                by_step[str(item.reason)].append(str(item.job_id))
        for reason, ids in by_step.items():
            advice = f"If that step undid nothing, use belay_jobs retry ID for each of: {' '.join(ids)}"
            arguments.warn(self.stderr, f"Each of these jobs was skipped because {reason}. {advice}")
        if any(item.risk and item.code == item.risk.code != "handler_step" for item in items):
            arguments.warn(
                self.stderr, f"To change a skipped job anyway, give only its ID: belay_jobs {name} ID"
            )
        if any(item.code == "unconfirmed" for item in items):
            arguments.warn(self.stderr, "Once you have checked with the service, add --confirm.")
        if any(item.code == "overdue" for item in items):
            arguments.warn(
                self.stderr, "To resume an overdue job, add --deadline with a new one, or with none."
            )
        if name != Retry.name:
            return
        if dependents := " ".join(str(row.id) for row in find_dependents(items)):
            text = f"Dependent workflow jobs stay cancelled. To run them, use: belay_jobs retry {dependents}"
            arguments.warn(self.stderr, text)
        if any(item.code == "wrong_state" and item.state == "ready" for item in items):
            arguments.warn(self.stderr, "To run a ready job sooner, use: belay_jobs reschedule ID --at now")


def _add_no_input(parser: CommandParser) -> None:
    parser.add_argument("--no-input", "--noinput", action="store_true", help="Don't ask before going on.")


def _add_confirm(parser: CommandParser) -> None:
    parser.add_argument("--confirm", action="store_true", help=fields(Unfreeze)[0].metadata["help"])


def _add_deadline(parser: CommandParser) -> None:
    parser.add_argument(
        "--deadline",
        metavar="WHEN",
        help="A new deadline: a delay (90m, 2h), a timestamp, or none to remove it. In a group, only overdue jobs get it.",
    )


def _parse_deadline(options: Mapping[str, Any]) -> NewDeadline | None:
    text = options["deadline"]
    return None if text is None else arguments.parse("--deadline", parse_new_deadline, str(text))


def _confirm(question: str) -> None:
    try:
        answer = input(question)
    except EOFError:
        raise CommandError("Nothing was changed. To continue without a question, use --no-input.") from None
    if clean(answer).lower() != "yes":
        raise CommandError("Nothing was changed.")


def _add_parameters(parser: CommandParser, action: type[Action]) -> None:
    """Add the flags for an action's parameters. Unless it is listed here, each field becomes a flag."""
    if action is Retry:
        _add_budget(parser, "The new {unit} limit, including past spending.")
        parser.add_argument(
            "--after-compensations",
            action="store_true",
            help="Also continue jobs whose on_abort() calls have finished. Use it only if they undid nothing.",
        )
        parser.add_argument(
            "--children", action="store_true", help="First retry the jobs' failed and cancelled child jobs."
        )
        _add_confirm(parser)
    elif action is Reschedule:
        parser.add_argument(
            "--at",
            required=True,
            metavar="WHEN",
            help="The new time: now, a delay (90m, 2h, 7d), a date or an ISO 8601 timestamp.",
        )
    elif action is Erase:
        parser.add_argument(
            "--cancel-all",
            action="store_true",
            help="With --tag, also cancel the jobs that are frozen, have undos or belong to work outside the selection.",
        )
    elif action is Move:
        parser.add_argument("--to-queue", metavar="QUEUE", help="The new queue.")
        parser.add_argument(
            "--to-priority", type=arguments.integer, metavar="N", help="The new priority. Lower runs first."
        )
    else:
        for field in _list_flags(action):
            parser.add_argument(
                f"--{field.name.replace('_', '-')}",
                default=field.default,
                required=field.default is MISSING,
                help=field.metadata["help"],
                **FLAG_TYPES[field.type],
            )


def _build_action(err: OutputWrapper, options: Mapping[str, Any]) -> Action:
    """Return the subcommand's action, with the parameters from the flags of ``_add_parameters()``."""
    action = SUBCOMMANDS[options["action"]]
    if action is Retry:
        return Retry.with_budget(
            _parse_budget(options),
            after_compensations=options["after_compensations"],
            confirm=options["confirm"],
            deadline=_parse_deadline(options),
        )
    if action is Unfreeze:
        return Unfreeze(confirm=options["confirm"], deadline=_parse_deadline(options))
    if action is Reschedule:
        return Reschedule(ready_at=resolve_timestamp(arguments.get_timestamp("--at", options["at"])))
    if action is Move:
        queue = arguments.get_target_queue(err, "--to-queue", options["to_queue"])
        return Move(queue=queue, priority=options["to_priority"]).clean()
    return action(**{field.name: options[field.name] for field in _list_flags(action)})


def _list_flags(action: type[Action]) -> list[Field[Any]]:
    return [field for field in fields(action) if "help" in field.metadata]


def _add_budget(parser: CommandParser, text: str) -> None:
    parser.add_argument("--budget-usd", metavar="USD", help=text.format(unit="dollar"))
    parser.add_argument(
        "--budget-tokens", type=arguments.integer, metavar="N", help=text.format(unit="token")
    )


def _parse_budget(options: Mapping[str, Any]) -> Budget | None:
    usd, tokens = options["budget_usd"], options["budget_tokens"]
    if usd is not None:
        usd = arguments.parse("--budget-usd", parse_money, str(usd))
    try:
        return None if usd is None and tokens is None else Budget(usd=usd, tokens=tokens)
    except ValueError as error:
        raise CommandError(f"Invalid budget: {error}") from None


def _parse_ids(text: str) -> list[int] | str:
    return text if text == STDIN else parse_ids(text)


def _list_ids(options: Mapping[str, Any]) -> list[int]:
    ids: list[int] = []
    for item in options["ids"] or ():
        if item == STDIN:
            ids += arguments.read_ids()
        else:
            ids += item if isinstance(item, list) else [item]  # call_command() can pass a flat list.
    return list(dict.fromkeys(ids))


def _skip_over_limit(job_id: int) -> Item:
    try:
        result = Controlled(job_id=job_id, state=client.get(job_id).job.state, reason="over the --limit")
    except JobNotFound:
        result = Controlled.missing(job_id)
    return Item(result=result)


def _find_ids(action: Action, filters: Sequence[Mapping[str, Any]], limit: int | None) -> Iterator[int]:
    # An unfinished job is skipped rather than omitted, so that nobody takes an erasure for complete.
    states = {} if isinstance(action, Erase) and limit is None else {"states": sorted(action.states)}
    matches = _find([{**states, **criteria} for criteria in filters], limit=None)
    # A link that has continued is always "succeeded", so only a filter by state must leave it out.
    has_states = any("states" in criteria for criteria in filters)
    return islice((one.id for one in matches if not (has_states and has_continued(one.job))), limit)


def _add_filters(parser: CommandParser) -> None:
    arguments.add_list(
        parser,
        "--state",
        choices=(*STATES, FROZEN, RETRYING),
        help="Only jobs in this state. frozen and paused are the same. retrying means ready jobs that are backing off after an error.",
    )
    arguments.add_list(parser, "--queue", help="Only jobs in this queue.")
    arguments.add_list(parser, "--kind", help="Only jobs of this kind.")
    parser.add_argument(
        "--auto-frozen",
        action="store_true",
        help="Only jobs that a worker froze, because of a mismatch with their step history or an error.",
    )
    parser.add_argument("--workflow", type=clean, metavar="ID", help="Only jobs in this workflow.")
    parser.add_argument(
        "--since",
        metavar="WHEN",
        help="Only jobs enqueued since a date or ISO 8601 timestamp, or within a duration (90m, 2h, 7d).",
    )
    parser.add_argument(
        "--search",
        metavar="TEXT",
        help="Only jobs with this text in their arguments, last error, kind or queue. "
        "name=value matches an argument or a metadata value exactly.",
    )
    parser.add_argument(
        "--tag",
        action="append",
        metavar="NAME=VALUE",
        help='Only jobs with this value for a name in BELAY["TAGS"]. Repeat it to require several, or to choose '
        "the tenant with a name in IDENTITY_META or with $schema.",
    )


def _get_filters(err: OutputWrapper, options: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the arguments of ``client.list_jobs()`` and search terms for each of some disjoint groups of jobs."""
    queues = arguments.get_filter("queue", options["queue"])
    kinds = arguments.get_filter("kind", options["kind"])
    arguments.warn_unknown_queues(err, queues)
    for kind in kinds:
        if kind not in registry and not client.list_jobs(kind=kind, limit=1):
            known = [definition.kind for definition in registry]
            arguments.warn_unknown(err, f"Unknown job kind {kind!r}.", kind, known)
    since, text = options["since"], options["search"]
    shared = {
        "workflow_id": options["workflow"],
        "tags": job_tags.parse_tags(err, options["tag"]),
        "auto_frozen": options["auto_frozen"] or None,
        "since": None if since is None else arguments.get_timestamp("--since", since, past=True),
        "terms": None if text is None else arguments.parse("--search", parse_terms, str(text)),
    }
    any_value: Sequence[str | None] = [None]
    groups = (
        {**shared, "queue": queue, "kind": kind, "states": states}
        for queue, kind, states in product(
            queues or any_value, kinds or any_value, _group_states(options["state"])
        )
    )
    return [{name: value for name, value in group.items() if value is not None} for group in groups]


def _group_states(states: Sequence[str] | None) -> list[Sequence[str] | None]:
    states = states and list(map(to_stored_state, states))
    if not states or RETRYING not in states:
        return [states]
    stored = [state for state in states if state != RETRYING]
    if "ready" in stored:
        return [stored]
    return [stored, [RETRYING]] if stored else [[RETRYING]]


def _is_retrying(criteria: Mapping[str, Any]) -> bool:
    return criteria.get("states") == [RETRYING]


def _needs_models(criteria: Mapping[str, Any]) -> bool:
    return "terms" in criteria or "auto_frozen" in criteria or _is_retrying(criteria)


def _find(
    filters: Sequence[Mapping[str, Any]], *, limit: int | None, before_id: int | None = None
) -> Iterator[JobHandle]:
    """Iterate over the jobs that match any of the filters, newest first."""
    size = min(PAGE, limit or PAGE)
    groups = (
        (_find_in_models if _needs_models(criteria) else _find_stored)(criteria, before_id, size)
        for criteria in filters
    )
    return islice(heapq.merge(*groups, key=lambda handle: -handle.id), limit)


def _find_stored(criteria: Mapping[str, Any], before_id: int | None, size: int) -> Iterator[JobHandle]:
    while page := client.list_jobs(**criteria, before_id=before_id, limit=size):
        yield from page
        if len(page) < size:
            return
        before_id = page[-1].id


def _filter_models(criteria: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Return a queryset of the matching jobs, and the criteria that ``client.list_jobs()`` takes."""
    jobs = filter_terms(reach.narrow_queryset(failures.stored_jobs()), criteria.get("terms", ()))
    stored = {name: value for name, value in criteria.items() if name not in ("terms", "auto_frozen", "tags")}
    if "auto_frozen" in criteria:
        jobs = jobs.auto_frozen()
    if _is_retrying(criteria):
        jobs, stored["states"] = jobs.retrying(), ["ready"]
    client.check_filter(client.JobFilter(**stored))
    return jobs.filter(**{LOOKUPS.get(name, name): value for name, value in stored.items()}), stored


def _find_in_models(criteria: Mapping[str, Any], before_id: int | None, size: int) -> Iterator[JobHandle]:
    wait_for_index()
    jobs, stored = _filter_models(criteria)
    if "tags" in criteria:
        for page in iter_tagged(jobs, resolve_tags(criteria["tags"]), before=before_id):
            yield from client.list_jobs(**stored, ids=page, limit=len(page))
        return
    ids = jobs.order_by("-id").values_list("id", flat=True)
    while page := list((ids if before_id is None else ids.filter(id__lt=before_id))[:size]):
        yield from client.list_jobs(**stored, ids=page, limit=size)
        before_id = page[-1]


def _row(job: Any) -> tuple[Any, ...]:
    attempt = format_attempts(job.kind, job.attempt, job.max_attempts)
    return (
        job.id, format_state(job.state), job.kind, job.queue, job.priority, attempt, job.inserted_at, job.ready_at,
        _last_error(job.errors),
    )  # fmt: skip


def _last_error(errors: Any) -> str | None:
    last = errors[-1] if isinstance(errors, list) and errors else None
    if not isinstance(last, dict):
        return None
    return (format_error_entry(last) or str(last.get("reason", "")))[:80]
