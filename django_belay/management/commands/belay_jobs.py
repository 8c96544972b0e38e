from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields, replace
from itertools import chain, islice, product
from typing import Any, NamedTuple

from django.core.management.base import CommandError, CommandParser, OutputWrapper
from django.utils import translation

from django_belay import bulk, client, conf, failures
from django_belay._api import control, divergences
from django_belay._api.extension_jobs import format_attempts
from django_belay._api.fork import prepare_fork
from django_belay.contract.actions import ACTIONS, Action, Move, Reschedule, Retry, Unfreeze
from django_belay.contract.error_entry import format_error_entry
from django_belay.contract.money import Budget
from django_belay.contract.state import FROZEN, STATES, format_state, to_stored_state
from django_belay.db import storage_for_client
from django_belay.deferred import Deferred
from django_belay.exceptions import BelayError, JobNotFound
from django_belay.explanation.facts import JobFacts
from django_belay.explanation.final_work import describe_repeated
from django_belay.explanation.group_skips import describe_skip
from django_belay.explanation.old_keys import KEY_LIFETIME, describe_old_calls, find_old_calls
from django_belay.explanation.relatives import list_fork_warnings
from django_belay.explanation.repeats import list_repeats
from django_belay.explanation.style import Style
from django_belay.handles import JobHandle
from django_belay.inspection.waiting import wait_for_index
from django_belay.management import arguments, output
from django_belay.management.job_report import format_report
from django_belay.management.log_report import log_as_json
from django_belay.management.output import PrintingCommand
from django_belay.parsing import clean, parse_money
from django_belay.parsing.ids import parse_ids
from django_belay.queries.retrying import step_errors
from django_belay.queries.search import filter_terms, parse_terms
from django_belay.records import acceptance
from django_belay.records.encrypted_errors import decrypt_errors
from django_belay.records.messages import has_continued
from django_belay.records.retry_reasons import ANCESTOR_REASON, HANDLER_STEP_REASON
from django_belay.records.unfreezing import is_frozen_by_handler
from django_belay.registry import registry
from django_belay.storage.base import Controlled, JobFilter
from django_belay.storage.base.group_retries import narrow_skips
from django_belay.storage.base.group_skips import Skip, find_skips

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
FLAG_TYPES: dict[str, dict[str, Any]] = {
    "str": {},
    "int": {"type": arguments.integer},
    "bool": {"action": "store_true"},
}


class Command(PrintingCommand):
    help = "Lists, shows, retries, dismisses, forks, cancels, reschedules, moves, freezes, unfreezes and erases jobs."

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
        _add_budget(fork_parser, "The {unit} limit for new steps.")
        output.add_dry_run(fork_parser)
        output.add_format(fork_parser, jsonl=False)
        accept_parser = actions.add_parser(
            "accept_divergence",
            help="Show the divergence that froze a job, and let the job continue past it.",
        )
        accept_parser.add_argument("id", type=arguments.job_id, help="The ID of the job.")
        accept_parser.add_argument(
            "--no-input", "--noinput", action="store_true", help="Don't ask for confirmation."
        )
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
            output.add_format(subparser)
            _add_parameters(subparser, action)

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
        steps, events = handle.steps(), client.get_events(handle.job.id, limit=MAX_EVENTS)
        if self.format != "text":
            errors = decrypt_errors(handle.job.errors, conf.get().encryption_keys)
            job = output.job_as_json(replace(handle.job, errors=errors))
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
        job_id, flags = (
            control.resolve_id(options["id"]),
            {name: options[name] for name in ("force", "replace")},
        )
        _, kept = prepare_fork(job_id, point, budget, **flags)
        if not wait_for_index():
            arguments.warn(self.stderr, "The journal's index is behind, so warnings may be missing.")
        facts = JobFacts.of_row(control.get_row(job_id), with_payloads=True)
        with translation.override("en"):
            repeats = list_repeats(facts, client.get_steps(job_id), kept, replace=options["replace"])
            final = describe_repeated(facts, Style(), point, force=options["force"])
            warnings = [*filter(None, [final]), *list_fork_warnings(facts, Style())]
        if not (facts.job.is_finished or options["replace"]):
            warnings.append("Without --replace, both jobs do the remaining work.")
        notice = " ".join([f"The fork repeats this work: {'; '.join(repeats) or 'none'}.", *warnings])
        if options["dry_run"]:
            data = {"forked_from": options["id"], "repeats": repeats, "warnings": warnings}
            self.write(output.printable(notice), data)
            return
        if repeats or warnings:
            arguments.warn(self.stderr, notice)
        fork = client.fork(job_id, point, budget=budget, **flags)
        text = f"Forked job {options['id']} as job {fork.id}."
        self.write(text, {"id": fork.id, "forked_from": options["id"]})

    def _accept_divergence(self, options: dict[str, Any]) -> None:
        job = control.get_latest(options["id"])
        refusal = acceptance.find_refusal(job)
        if refusal:
            raise CommandError(
                f"Job {job.id} was not changed, because {refusal}. To see what else you can do, use: belay_jobs show {job.id}"
            )
        difference = acceptance.find_divergence(job) or ""
        self.stdout.write(output.printable(f"Job {job.id} ({job.kind}) diverged. {difference}"))
        self._warn_about_undone(Unfreeze(), [job.id])
        old_calls = _find_old_calls(Unfreeze(), {"ids": [job.id]}, [job.id], ())
        with translation.override("en"):
            if text := describe_old_calls(old_calls, Style()):
                arguments.warn(self.stderr, text)
        if not options["no_input"]:
            _confirm("Type 'yes' to let the job continue past this divergence: ")
        result = divergences.accept(job.id, seen=acceptance.name_record(difference))
        if isinstance(result, Controlled) and not result.done:
            raise CommandError(f"Job {job.id} was not changed, because {result.reason}.")
        self.stdout.write(f"Accepted the divergence of job {job.id}.")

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
        action = _build_action(self.stderr, options)
        ids = _list_ids(options)
        # Look first, because a worker may answer a call as soon as its job is ready.
        old_calls = _find_old_calls(action, options, ids, filters)
        self._warn_about_undone(action, ids[: options["limit"]])
        results = (
            _change_by_filter(action, options, filters)
            if any(filters)
            else _change_by_id(action, options, ids)
        )
        written = self.write_results("jobs", results, options["action"])
        self._warn_about_keys(old_calls, written)
        if any(filters):
            self._explain_skips(options["action"], written)
        if isinstance(action, Retry):
            self._warn_about_dependents([result.id for result in written if result.status == "done"])
            if any(result.status == "skipped" and result.state == "ready" for result in written):
                arguments.warn(
                    self.stderr, "To run a ready job sooner, use: belay_jobs reschedule ID --at now"
                )
        missing = [result.id for result in written if result.state is None]
        if missing:
            raise CommandError(f"No such job: {', '.join(map(str, missing))}")

    def _warn_about_undone(self, action: Action, ids: Sequence[int]) -> None:
        """Warn about the jobs that a filter would have skipped."""
        if not (ids and isinstance(action, Retry | Unfreeze)):
            return
        with suppress(BelayError), translation.override("en"):  # A warning must not stop the action.
            wait_for_index()
            for skip in failures.read_skips(storage_for_client().storage, ids).values():
                if skip.state in action.states or (skip.state == "paused" and skip.handler_step):
                    arguments.warn(self.stderr, f"Job {skip.job_id}: {describe_skip(skip, Style())}")

    def _explain_skips(self, name: str, written: Sequence[_Result]) -> None:
        """Give one command for the jobs of each handler's step. The others must be judged one by one."""
        by_step: defaultdict[str, list[str]] = defaultdict(list)
        for result in written:
            if result.reason and result.reason.startswith(HANDLER_STEP_REASON):
                by_step[result.reason].append(str(result.id))
        for reason, ids in by_step.items():
            advice = f"If that step undid nothing, use belay_jobs retry ID for each of: {' '.join(ids)}"
            arguments.warn(self.stderr, f"Each of these jobs was skipped because {reason}. {advice}")
        if any((result.reason or "").startswith(ANCESTOR_REASON) for result in written):
            text = f"If a skipped job is independent of its ancestor, use: belay_jobs {name} ID"
            arguments.warn(self.stderr, text)

    def _warn_about_keys(self, old_calls: Mapping[int, Sequence[str]], written: Sequence[_Result]) -> None:
        changed = {result.id for result in written if result.status != "skipped"}
        found = {job_id: calls for job_id, calls in old_calls.items() if job_id in changed}
        with translation.override("en"):
            if text := describe_old_calls(found, Style()):
                arguments.warn(self.stderr, text)

    def _warn_about_dependents(self, retried: list[int]) -> None:
        if ids := [str(row.id) for row in failures.find_cancelled_dependents(retried)]:
            text = (
                f"Dependent workflow jobs stay cancelled. To run them, use: belay_jobs retry {' '.join(ids)}"
            )
            arguments.warn(self.stderr, text)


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
    elif action is Reschedule:
        parser.add_argument(
            "--at",
            required=True,
            metavar="WHEN",
            help="The new time: now, a delay (90m, 2h, 7d), a date or an ISO 8601 timestamp.",
        )
    elif action is Move:
        parser.add_argument("--to-queue", metavar="QUEUE", help="The new queue.")
        parser.add_argument(
            "--to-priority", type=arguments.integer, metavar="N", help="The new priority. Lower runs first."
        )
    else:
        for field in fields(action):
            parser.add_argument(
                f"--{field.name.replace('_', '-')}",
                default=field.default,
                required=field.default is MISSING,
                help=field.metadata["help"],
                **FLAG_TYPES[str(field.type)],
            )


def _build_action(err: OutputWrapper, options: Mapping[str, Any]) -> Action:
    """Return the subcommand's action, with the parameters from the flags of ``_add_parameters()``."""
    action = SUBCOMMANDS[options["action"]]
    if action is Retry:
        return Retry.with_budget(
            _parse_budget(options),
            force=_names_one_job(options),
            after_compensations=options["after_compensations"],
        )
    if action is Reschedule:
        return Reschedule(ready_at=control.resolve_timestamp(arguments.get_timestamp("--at", options["at"])))
    if action is Move:
        queue = arguments.get_target_queue(err, "--to-queue", options["to_queue"])
        return Move(queue=queue, priority=options["to_priority"]).clean()
    return action(**{field.name: options[field.name] for field in fields(action)})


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


class _Result(NamedTuple):
    """The result of an action on one job. ``state`` is ``None`` if the job does not exist."""

    id: int
    status: str
    reason: str | None
    state: str | None

    def as_json(self) -> dict[str, Any]:
        return {"id": self.id, "what": self.status, "reason": self.reason, "state": self.state}

    def as_text(self, action: str) -> str:
        reason = f"state is {FROZEN}" if self.reason == "state is paused" else self.reason
        return f"Job {self.id}: {action} {self.status}{f': {reason}' if reason else ''}"


def _parse_ids(text: str) -> list[int] | str:
    return text if text == STDIN else parse_ids(text)


def _names_one_job(options: Mapping[str, Any]) -> bool:
    """Return whether a person has chosen one job. Several IDs, or those on standard input, are a group for a retry."""
    return STDIN not in (options["ids"] or ()) and len(_list_ids(options)) == 1


def _list_ids(options: Mapping[str, Any]) -> list[int]:
    ids: list[int] = []
    for item in options["ids"] or ():
        if item == STDIN:
            ids += arguments.read_ids()
        else:
            ids += item if isinstance(item, list) else [item]  # call_command() can pass a flat list.
    return list(dict.fromkeys(ids))


def _find_old_calls(
    action: Action, options: Mapping[str, Any], given: Sequence[int], filters: Sequence[Mapping[str, Any]]
) -> dict[int, list[str]]:
    """Return the unanswered calls with old idempotency keys that the action may repeat, by job ID."""
    if not isinstance(action, Retry | Unfreeze):
        return {}
    now, ids = conf.clock().now(), list(given)
    children = isinstance(action, Unfreeze) or options["children"]
    with suppress(BelayError):  # A warning must not stop the action.
        for criteria in () if options["ids"] else filters:
            jobs = _filter_models({"states": sorted(action.states), **criteria})[0]
            ids += jobs.filter(inserted_at__lt=now - KEY_LIFETIME).order_by().values_list("pk", flat=True)
        return find_old_calls(failures.stored_jobs(), ids, now, children=children)
    return {}


def _change_by_id(action: Action, options: Mapping[str, Any], ids: Sequence[int]) -> Iterator[_Result]:
    skips: dict[int, Skip] = {}
    if isinstance(action, Retry) and not action.force:
        storage = storage_for_client().storage
        rows = (
            storage.list_jobs(JobFilter(ids=ids, states=("failed", "cancelled")), limit=len(ids))
            if ids
            else []
        )
        skips = narrow_skips(storage, action, set(ids), find_skips(storage, rows))
    for index, job_id in enumerate(ids):
        try:
            handle = client.get(job_id)
            if options["limit"] is not None and index >= options["limit"]:
                yield _Result(job_id, "skipped", "over the --limit", handle.state)
            elif job_id in skips:
                yield _to_result(action, skips[job_id].result)
            elif options["dry_run"]:
                if options.get("children") and handle.state in action.states:
                    wait_for_index()
                    for child in chain(
                        *reversed(failures.list_generations(failures.stored_jobs(), handle.job.id))
                    ):
                        yield _Result(child.pk, "would be done", None, child.state)
                is_rerun = isinstance(action, Retry) and action.force and is_frozen_by_handler(handle.job)
                yield _preview(handle, action.states | {"paused"} if is_rerun else action.states)
            elif isinstance(action, Retry) and options["children"]:
                yield from (_to_result(action, one) for one in failures.retry_with_children(action, job_id))
            elif isinstance(result := control.apply(action, job_id), Deferred):
                yield _Result(job_id, "done after commit", None, handle.state)  # In a caller's transaction.
            else:
                yield _to_result(action, result)
        except JobNotFound:
            yield _Result(job_id, "skipped", "no such job", None)


def _change_by_filter(
    action: Action, options: Mapping[str, Any], filters: list[dict[str, Any]]
) -> Iterator[_Result]:
    filters = [{"states": sorted(action.states), **criteria} for criteria in filters]
    has_retrying = any(map(_is_retrying, filters))
    matches = _find(filters, limit=options["limit"])
    if options["state"]:
        matches = (handle for handle in matches if not has_continued(handle.job))
    states = action.states | {"ready"} if has_retrying and isinstance(action, Retry) else action.states
    if options["dry_run"]:
        for handle, skip in _pair_with_skips(action, states, matches):
            yield _preview(handle, states) if skip is None else _to_result(action, skip)
        return
    results: Iterable[Controlled] = ()
    if len(filters) == 1 and not _needs_models(filters[0]):
        results = bulk.apply(action, bulk.where(**filters[0]), limit=options["limit"])
    else:
        skips = {handle.id: skip for handle, skip in _pair_with_skips(action, states, matches)}
        yield from (_to_result(action, skip) for skip in skips.values() if skip is not None)
        ids = [job_id for job_id, skip in skips.items() if skip is None]
        if has_retrying and isinstance(action, Retry):
            results = failures.retry_now(action, ids)
        elif ids:
            results = bulk.apply(action, bulk.where(ids=ids))
    yield from (_to_result(action, result) for result in results)


def _pair_with_skips(
    action: Action, states: frozenset[str], handles: Iterator[JobHandle]
) -> Iterator[tuple[JobHandle, Controlled | None]]:
    """Yield each job of a group, with its result if the action skips it. Those that it may skip come last."""
    storage = storage_for_client().storage
    ids, skips, undecided = set[int](), dict[int, Skip](), list[JobHandle]()
    while page := list(islice(handles, PAGE)):
        rows = [one.job for one in page if isinstance(action, Retry | Unfreeze) and one.job.state in states]
        skips |= find_skips(storage, rows)
        ids.update(row.id for row in rows)
        undecided += (one for one in page if one.id in skips)
        yield from ((one, None) for one in page if one.id not in skips)
    if isinstance(action, Retry):
        skips = narrow_skips(storage, action, ids, skips)
    yield from ((one, skips[one.id].result if one.id in skips else None) for one in undecided)


def _preview(handle: JobHandle, states: frozenset[str]) -> _Result:
    if handle.state not in states:
        return _Result(handle.id, "skipped", f"state is {handle.state}", handle.state)
    return _Result(handle.id, "would be done", None, handle.state)


def _to_result(action: Action, result: Controlled) -> _Result:
    if isinstance(action, Retry):
        result = failures.report_cancelled_again(result)
    status = "requested" if result.requested else "done" if result.done else "skipped"
    return _Result(result.job_id, status, result.reason, result.state)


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
    jobs = filter_terms(failures.stored_jobs(), criteria.get("terms", ()))
    stored = {name: value for name, value in criteria.items() if name not in ("terms", "auto_frozen")}
    if "auto_frozen" in criteria:
        jobs = jobs.auto_frozen()
    if _is_retrying(criteria):
        jobs, stored["states"] = jobs.retrying(), ["ready"]
    client.check_filter(client.JobFilter(**stored))
    return jobs.filter(**{LOOKUPS.get(name, name): value for name, value in stored.items()}), stored


def _find_in_models(criteria: Mapping[str, Any], before_id: int | None, size: int) -> Iterator[JobHandle]:
    wait_for_index()
    jobs, stored = _filter_models(criteria)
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
