"""The text output of ``belay_jobs show``."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any

from django_belay import conf
from django_belay._api.extension_jobs import find_extension, format_attempts
from django_belay._api.privacy import mask_keys
from django_belay.contract.error_entry import OMITTED, format_error_entry
from django_belay.contract.job import Event
from django_belay.contract.job import Job as JobRow
from django_belay.contract.money import format_amount, to_dollars
from django_belay.contract.names import is_reserved, job_scope
from django_belay.contract.state import format_state
from django_belay.db import storage_for_client
from django_belay.explanation.advice import Advice
from django_belay.explanation.errors import get_errors, get_last_error, reveal_errors
from django_belay.explanation.facts import JobFacts
from django_belay.explanation.retention import describe_retention
from django_belay.explanation.states import get_display_state, get_urgency
from django_belay.explanation.status import StatusSummary
from django_belay.explanation.style import Style
from django_belay.handles import StepRecord
from django_belay.management.log_report import format_log
from django_belay.management.next_commands import format_repeats, list_commands
from django_belay.management.output import dump, format_table, job_as_json, printable, summarize_task
from django_belay.records.encrypted_data import reveal_value
from django_belay.records.reports import decode_reports
from django_belay.records.reserved import DIVERGED, STATE_SIGNAL, get_visible_meta
from django_belay.records.tags import get_tags, select_values

#: The most characters of an error in the summary. The table of errors has the whole text.
MAX_SUMMARY = 300


def format_report(row: JobRow, steps: Sequence[StepRecord], events: Sequence[Event]) -> Iterator[str]:
    """Yield the lines that describe a job, escaped for a terminal."""
    facts = JobFacts.of_row(row, has_steps=bool(steps), with_payloads=True)
    reveal_errors(facts.job)
    status = StatusSummary(facts, Style())
    yield printable(f"Job {row.id} ({row.kind}): {format_state(facts.job.display_state)}")
    messages = status.get_messages()
    if error := facts.step_error or get_last_error(facts.job):
        messages.insert(1, f"Last error: {_summarize_error(error)}")
    yield from map(printable, messages)
    sections = {
        "Next": _format_commands(status.advice, facts),
        "Details": _format_fields([*_list_details(facts), *_list_payloads(row)]),
        "Errors": _format_errors(facts),
        "Steps": _format_steps(steps),
        "Events": _format_events(row, events),
        "Log": format_log(row),
    }
    for title, section in sections.items():
        if lines := [f"  {printable(line)}".rstrip() for line in section]:
            yield from ("", f"{title}:", *lines)


def _format_commands(advice: Advice, facts: JobFacts) -> Iterator[str]:
    """Yield shell comments and a command for each thing to do next. One that cannot work yet is commented out."""
    if advice.needs_change:
        yield "# Deploy the change first. These commands apply afterwards."
    if advice.is_choice:
        yield "# Choose one. The job's records don't show which is right."
    for purpose, command, repeats, warnings in list_commands(advice, facts):
        yield from (f"# {line}" for line in (purpose, *warnings, *format_repeats(repeats)))
        yield f"# {command}" if advice.needs_change else command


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
    yield "Deadline", facts.deadline and Style().timestamp(facts.deadline, facts.now)
    yield "Parent", job.parent_id
    yield (
        "Child jobs",
        ", ".join(f"{counts[state]} {format_state(state)}" for state in sorted(counts, key=get_urgency)),
    )
    yield "Workflow", job.workflow_id
    yield "Name in workflow", job.wf_name
    for member in facts.pending_dependencies:
        yield "Waiting for", f"job {member.pk} ({member.wf_name}): {format_state(get_display_state(member))}"
    yield "Waiting for", facts.turn_holder_id and f"job {facts.turn_holder_id}"
    yield "Schedule", job.cron_name
    keys = mask_keys(job, with_payloads=True)
    yield "Unique key", None if is_reserved(job.unique_key or "") else keys["unique_key"]
    yield "Partition", keys["partition_key"]
    yield "Retention", describe_retention(job.kind, job.state, job.meta)


def _list_payloads(row: JobRow) -> Iterator[tuple[str, object]]:
    storage, scopes = storage_for_client().storage, [job_scope(row.id)]
    job, keys = summarize_task(job_as_json(row)), conf.get().encryption_keys
    yield "Input", dump(job["input"])
    yield "Meta", get_visible_meta(row.meta)
    yield "Tags", ", ".join(sorted(select_values(get_tags(row.meta))))
    if published := storage.find_signal(scopes, STATE_SIGNAL):
        yield "Published", dump(reveal_value(published.payload, keys))
    if row.result is not None:
        yield "Result", dump(reveal_value(job["result"], keys))
    if diverged := storage.find_signal(scopes, DIVERGED):
        for report in decode_reports(diverged.payload):
            yield "Warning" if report.is_warning else "Divergence", report.text


def _format_fields(fields: Iterable[tuple[str, object]]) -> list[str]:
    shown = [(label, printable(value)) for label, value in fields if value]
    width = max(len(label) for label, _ in shown)
    return [f"{label:<{width}}  {text}" for label, text in shown]


def _format_errors(facts: JobFacts) -> Iterator[str]:
    """Yield a table of the errors, and the traceback of the last one unless the job has recovered from it.

    Consecutive equal errors share a row, which has the time of the last.
    """
    rows = []
    for text, equal_entries in groupby(get_errors(facts.job), _describe_error):
        *earlier, last = equal_entries
        attempts = f"{earlier[0].get('attempt')}-{last.get('attempt')}" if earlier else last.get("attempt")
        rows.append((attempts, last.get("at"), f"({len(earlier) + 1} times) {text}" if earlier else text))
    if rows:
        yield from format_table(("attempt", "at", "error"), rows)
    if trace := (facts.step_error or get_last_error(facts.job)).get("traceback"):
        yield from ("", *str(trace).rstrip().split("\n"))


def _summarize_error(entry: dict[str, Any]) -> str:
    text = _describe_error(entry).partition("\n")[0]
    return text if len(text) <= MAX_SUMMARY else f"{text[:MAX_SUMMARY]}..."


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
