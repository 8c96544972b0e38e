"""The text output of ``belay_jobs show``."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from django_belay import approvals, client
from django_belay._api.extension_jobs import find_extension, format_attempts
from django_belay._api.timezones import to_project_time
from django_belay.contract.error_entry import OMITTED, format_error_entry
from django_belay.contract.job import Event
from django_belay.contract.job import Job as JobRow
from django_belay.contract.money import format_amount, to_dollars
from django_belay.contract.names import is_reserved, job_scope
from django_belay.db import storage_for_client
from django_belay.explanation.errors import get_errors, get_last_error
from django_belay.explanation.facts import MAX_LISTED, JobFacts
from django_belay.explanation.states import get_display_state, get_urgency, with_display_state
from django_belay.explanation.status import StatusSummary
from django_belay.explanation.style import Style
from django_belay.explanation.suggestions import Suggestion, list_sendable_signals, suggest, suggest_limit
from django_belay.explanation.times import get_now
from django_belay.failures import stored_jobs
from django_belay.handles import StepRecord
from django_belay.management.log_report import format_log
from django_belay.management.output import dump, format_table, job_as_json, printable, summarize_task
from django_belay.models import Job
from django_belay.records.erasure import ERASED
from django_belay.records.fork import list_points
from django_belay.records.messages import get_first_id, has_continued
from django_belay.records.reserved import DIVERGED, STATE_SIGNAL
from django_belay.records.shared_compensations import list_undone
from django_belay.records.step_history import read_divergences, split_report

PROGRAM: Final = "python manage.py"

#: The purpose and the arguments of each suggestion that only needs the job's ID.
_COMMANDS: Final = {
    "retry": ("Run it again. Finished steps are not repeated.", "belay_jobs retry {id}"),
    "retry_force": (
        "Continue it, if the results of its earlier steps still hold.",
        "belay_jobs retry {id} --force",
    ),
    "dismiss": ("Dismiss the failure.", "belay_jobs dismiss {id}"),
    "run_now": ("Run it now.", "belay_jobs reschedule {id} --at now"),
    "unfreeze": ("Resume it.", "belay_jobs unfreeze {id}"),
    "cancel": ("Cancel it.", "belay_jobs cancel {id}"),
    "cancel_tree": ("Cancel it and its child jobs.", "belay_jobs cancel {id} --tree"),
}


def format_report(row: JobRow, steps: Sequence[StepRecord], events: Sequence[Event]) -> Iterator[str]:
    """Yield the lines that describe a job, escaped for a terminal."""
    facts = JobFacts(job=_to_model(row, has_steps=bool(steps)), now=get_now(), with_payloads=True)
    yield printable(f"Job {row.id} ({row.kind}): {facts.job.display_state}")
    yield from map(printable, StatusSummary(facts, Style()).get_messages())
    sections = {
        "Next": _format_commands(facts, row),
        "Details": _format_fields([*_list_details(facts), *_list_payloads(row)]),
        "Errors": _format_errors(facts),
        "Steps": _format_steps(steps),
        "Events": _format_events(row, events),
        "Log": format_log(row),
    }
    for title, section in sections.items():
        if lines := [f"  {printable(line)}".rstrip() for line in section]:
            yield from ("", f"{title}:", *lines)


def _to_model(row: JobRow, *, has_steps: bool) -> Any:
    """Return a row as ``JobFacts`` needs it. The journal's index may have an older version of the row, or none."""
    jobs = stored_jobs()
    names = [column.attname for column in Job._meta.concrete_fields]
    values = [getattr(row, name) for name in names]
    job: Any = Job.from_db(
        jobs.db, names, [to_project_time(v) if isinstance(v, datetime) else v for v in values]
    )
    same_state = with_display_state(jobs.filter(pk=row.id, state=row.state))
    job.display_state = same_state.values_list("display_state", flat=True).first() or row.state
    job.has_steps = has_steps
    job.is_erased = row.input == ERASED
    job.is_continuation = get_first_id(row) != row.id
    job.has_continued = has_continued(row)
    return job


def _format_commands(facts: JobFacts, row: JobRow) -> Iterator[str]:
    """Yield a shell comment and a command for each thing to do next."""
    for suggestion in suggest(facts):
        for purpose, arguments in _list_commands(suggestion, facts, row):
            yield f"# {purpose}"
            yield f"{PROGRAM} {arguments}"


def _list_commands(suggestion: Suggestion, facts: JobFacts, row: JobRow) -> Iterator[tuple[str, str]]:
    name, job = suggestion
    match name:
        case "signal":
            for signal in list_sendable_signals(facts)[:MAX_LISTED]:
                purpose = "Send the signal. Add its payload as JSON, if it has one."
                yield purpose, f"belay_signal send {job.pk} {shlex.quote(signal)}"
        case "review_approval":
            for request in approvals.pending(job.pk)[:MAX_LISTED]:
                options = f'{job.pk} --request {shlex.quote(request.id)} --by "$(whoami)"'
                if request.form_name:
                    yield (
                        "List the form's fields, to set them with --field.",
                        f"belay_approvals list {job.pk}",
                    )
                yield f"Approve {request.id}.", f"belay_approvals approve {options}"
                yield f"Reject {request.id}.", f"belay_approvals reject {options}"
        case "open_children":
            unsuccessful = stored_jobs().children_of(job.pk).filter(state__in=("failed", "cancelled"))
            # Failed jobs come first, because their failure may have cancelled the others.
            for pk, state in unsuccessful.order_by("-state", "pk").values_list("pk", "state")[:3]:
                yield f"Show a {state} child job.", f"belay_jobs show {pk}"
        case "open_workflow":
            yield (
                "List the jobs of its workflow.",
                f"belay_jobs list --workflow {shlex.quote(str(job.workflow_id))}",
            )
        case "retry_budget":
            yield (
                f"Retry job {job.pk} with a higher budget.",
                f"belay_jobs retry {job.pk} {_format_new_budget(job)}",
            )
        case "fork":
            yield _describe_fork(facts, row)
        case _:
            purpose, arguments = _COMMANDS[name]
            yield purpose, arguments.format(id=job.pk)


def _format_new_budget(job: Job) -> str:
    flags = []
    if job.budget_usd_micros is not None:
        micros = suggest_limit(job.budget_usd_micros, job.spent_usd_micros)
        flags.append(f"--budget-usd {format_amount(to_dollars(micros))}")
    if job.budget_tokens is not None:
        flags.append(f"--budget-tokens {suggest_limit(job.budget_tokens, job.spent_tokens)}")
    return " ".join(flags)


def _describe_fork(facts: JobFacts, row: JobRow) -> tuple[str, str]:
    """Return the purpose and the command of a fork, with STEP if no fork point is known."""
    steps, command = client.get_steps(row.id), f"belay_jobs fork {row.id} --from-step"
    if list_undone(steps) and (points := list_points(row, steps)):
        first = min(points, key=points.__getitem__)
        return "Run a copy from the beginning.", f"{command} {shlex.quote(first)}"
    if facts.handled and facts.handled.fork_point:
        return (
            "Run a copy that repeats the failed work.",
            f"{command} {shlex.quote(facts.handled.fork_point)}",
        )
    return "Run a copy. Replace STEP with the first step that must run again.", f"{command} STEP"


def _list_details(facts: JobFacts) -> Iterator[tuple[str, object]]:
    """Yield the label and the value of each field. An empty value is not shown."""
    job, counts = facts.job, facts.children.counts
    yield "Queue", job.queue
    yield "Priority", job.priority
    yield "Attempts", format_attempts(job.kind, job.attempt, job.max_attempts)
    if job.spent_usd_micros or job.budget_usd_micros is not None:
        amounts = (job.spent_usd_micros, job.budget_usd_micros)
        yield "Cost", " of ".join(f"${format_amount(to_dollars(one))}" for one in amounts if one is not None)
    if job.spent_tokens or job.budget_tokens is not None:
        yield (
            "Tokens",
            " of ".join(str(one) for one in (job.spent_tokens, job.budget_tokens) if one is not None),
        )
    yield "Enqueued", Style().timestamp(job.inserted_at, facts.now)
    yield "Parent", job.parent_id
    yield "Child jobs", ", ".join(f"{counts[state]} {state}" for state in sorted(counts, key=get_urgency))
    yield "Workflow", job.workflow_id
    yield "Name in workflow", job.wf_name
    for member in facts.dependencies.pending:
        yield "Waiting for", f"job {member.pk} ({member.wf_name}): {get_display_state(member)}"
    yield "Waiting for", facts.turn_holder_id and f"job {facts.turn_holder_id}"
    yield "Schedule", job.cron_name
    yield "Unique key", None if is_reserved(job.unique_key or "") else job.unique_key
    yield "Partition", job.partition_key


def _list_payloads(row: JobRow) -> Iterator[tuple[str, object]]:
    storage, scopes = storage_for_client().storage, [job_scope(row.id)]
    job = summarize_task(job_as_json(row))
    yield "Input", dump(job["input"])
    yield "Meta", row.meta
    if published := storage.find_signal(scopes, STATE_SIGNAL):
        yield "Published", dump(published.payload)
    if row.result is not None:
        yield "Result", dump(job["result"])
    if diverged := storage.find_signal(scopes, DIVERGED):
        for is_warning, text in map(split_report, read_divergences(diverged.payload)):
            yield "Warning" if is_warning else "Divergence", text


def _format_fields(fields: Iterable[tuple[str, object]]) -> list[str]:
    shown = [(label, printable(value)) for label, value in fields if value]
    width = max(len(label) for label, _ in shown)
    return [f"{label:<{width}}  {text}" for label, text in shown]


def _format_errors(facts: JobFacts) -> Iterator[str]:
    """Yield a table of the errors, and the traceback of the last one unless the job has recovered from it."""
    rows = [
        (entry.get("attempt"), entry.get("at"), _describe_error(entry)) for entry in get_errors(facts.job)
    ]
    if rows:
        yield from format_table(("attempt", "at", "error"), rows)
    if trace := (facts.step_error or get_last_error(facts.job)).get("traceback"):
        yield from ("", *str(trace).rstrip().split("\n"))


def _describe_error(entry: dict[str, Any]) -> str:
    if OMITTED in entry:
        return f"({entry[OMITTED]} omitted)"
    parts = (format_error_entry(entry), entry.get("detail"), entry.get("reason"))
    return ": ".join(str(part) for part in parts if part) or dump(entry)


def _format_steps(steps: Sequence[StepRecord]) -> list[str]:
    rows = [
        (
            step.seq,
            step.name,
            f"${format_amount(step.usd)}" if step.usd else None,
            step.tokens or None,
            step.value,
        )
        for step in steps
    ]
    return format_table(("seq", "name", "cost", "tokens", "value"), rows) if rows else []


def _format_events(row: JobRow, events: Sequence[Event]) -> list[str]:
    extension = find_extension(row.kind)
    rows = [
        (
            event.seq,
            event.inserted_at,
            (extension and extension.describe_event(event.payload)) or event.payload,
        )
        for event in events
    ]
    return format_table(("seq", "at", "payload"), rows) if rows else []
