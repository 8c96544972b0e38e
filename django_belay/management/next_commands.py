"""Turn the advice about a job into commands, for ``belay_jobs show`` and MCP."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from django_belay import approvals
from django_belay._api.fork import prepare_fork
from django_belay._platform import processes
from django_belay.contract.money import Budget, format_amount, to_dollars
from django_belay.contract.state import format_state
from django_belay.exceptions import BelayError
from django_belay.explanation.advice import Advice, Suggestion
from django_belay.explanation.facts import JobFacts, is_over_budget
from django_belay.explanation.group_skips import find_resuming_risk
from django_belay.explanation.relatives import list_fork_warnings
from django_belay.explanation.repeats import list_repeats
from django_belay.explanation.style import Style
from django_belay.explanation.suggestions import list_sendable_signals, suggest_limit
from django_belay.explanation.waits import MAX_LISTED
from django_belay.models import Job
from django_belay.problems.frozen_jobs import format_command
from django_belay.queries.blocked_jobs import is_mismatched
from django_belay.records import acceptance
from django_belay.records.shared_budget import get_ancestors
from django_belay.utils.shell import format_argument, format_option
from django_belay.workflows._handle import find_doomed_dependents

PROGRAM: Final = "python manage.py"

#: The purpose and the arguments of each suggestion that only needs the job's ID.
_COMMANDS: Final = {
    "open_job": ("Show that job.", "belay_jobs show {id}"),
    "dismiss": ("Dismiss the failure.", "belay_jobs dismiss {id}"),
    "run_now": ("Run it now.", "belay_jobs reschedule {id} --at now"),
    "unfreeze": ("Resume it.", "belay_jobs unfreeze {id}"),
    "accept_divergence": ("Accept its divergence.", "belay_jobs accept_divergence {id}"),
    "cancel": ("Cancel it.", "belay_jobs cancel {id}"),
    "cancel_tree": ("Cancel it and its child jobs.", "belay_jobs cancel {id} --tree"),
}


_RESUMING: Final = ("belay_jobs retry", "belay_jobs unfreeze", "belay_jobs accept_divergence")


class NextCommand(NamedTuple):
    """A complete command line. ``repeats`` lists the finished work that a fork does again."""

    purpose: str
    command: str
    repeats: Sequence[str] = ()
    warnings: Sequence[str] = ()


def list_commands(advice: Advice, facts: JobFacts) -> Iterator[NextCommand]:
    for suggestion in advice.suggestions:
        prefix = f"{suggestion.condition}: " if suggestion.condition else ""
        if suggestion.name == "fork":
            yield from _list_fork(suggestion, facts, prefix)
            continue
        for purpose, arguments in _list_commands(suggestion, facts):
            if facts.is_overdue and suggestion.job.pk == facts.job.pk and arguments.startswith(_RESUMING):
                purpose += " Choose its new deadline, or none."
                arguments += " --deadline 1h"
            yield NextCommand(prefix + purpose, f"{PROGRAM} {arguments}")
        if suggestion.name == "unfreeze" and acceptance.find_refusal(suggestion.job) is None:
            accept = Suggestion("accept_divergence", suggestion.job, "If the difference is harmless")
            yield from list_commands(Advice([accept]), facts)


def _list_commands(suggestion: Suggestion, facts: JobFacts) -> Iterator[tuple[str, str]]:
    name, job = suggestion.name, suggestion.job
    match name:
        case "signal":
            for signal in list_sendable_signals(facts)[:MAX_LISTED]:
                purpose = "Send the signal. Add its payload as JSON, if it has one."
                yield purpose, f"belay_signal send {job.pk} {format_argument(signal)}"
        case "review_approval":
            for request in approvals.pending(job.pk)[:MAX_LISTED]:
                options = f"{job.pk} {format_option('--request', request.id)} --by {processes.quote_user()}"
                if request.form_name:
                    yield (
                        "List the form's fields, to set them with --field.",
                        f"belay_approvals list {job.pk}",
                    )
                yield f"Approve {request.id}.", f"belay_approvals approve {options}"
                yield f"Reject {request.id}.", f"belay_approvals reject {options}"
        case "open_children":
            children = facts.failed_descendants or facts.jobs.children_of(job.pk).incomplete().only("state")
            for child in children[:3]:
                yield f"Show a child job ({format_state(child.state)}).", f"belay_jobs show {child.pk}"
        case "open_workflow":
            yield (
                "List the jobs of its workflow.",
                f"belay_jobs list {format_option('--workflow', str(job.workflow_id))}",
            )
        case "unfreeze" if is_mismatched(job) and find_resuming_risk(facts) is None:
            yield (
                "Resume it, and the jobs of its kind that a mismatch or an error froze.",
                format_command(job.kind),
            )
            yield "Resume only this job.", f"belay_jobs unfreeze {job.pk}"
        case "retry" | "rerun" | "retry_budget" | "retry_compensated":
            yield from _list_retry(suggestion, facts)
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


def _list_retry(suggestion: Suggestion, facts: JobFacts) -> Iterator[tuple[str, str]]:
    job = suggestion.job
    doomed = find_doomed_dependents(job.workflow_id, [job.pk]) if job.workflow_id else []
    dependents = " ".join(str(row.id) for row in doomed)
    # In one command, the dependents would get its options, and a group would skip it if it has a risk.
    is_alone = suggestion.name != "retry" or is_over_budget(job) or find_resuming_risk(facts) is not None
    purpose, words = "Run it again.", [f"belay_jobs retry {job.pk}"]
    if suggestion.name == "retry_compensated":
        words.append("--after-compensations")
    if suggestion.name == "rerun":
        purpose = "Run its failed call again."
    if suggestion.with_children:
        purpose = "Run it again, with its failed and cancelled child jobs."
        words.append("--children")
    # A cleanup job that an ancestor's budget has stopped gets limits of its own.
    shared = facts.exhausted_ancestor if suggestion.name == "retry_budget" else None
    if exceeded := (job if is_over_budget(job) else shared):
        purpose = f"Retry job {job.pk} with a higher budget."
        words.append(_format_new_budget(exceeded))
    elif dependents and not is_alone:
        purpose += " Also retry the workflow jobs that were cancelled because of it."
        words.insert(1, dependents)
    yield f"{purpose} Finished steps are not repeated.", " ".join(words)
    if dependents and is_alone:
        yield (
            "Then retry the workflow jobs that were cancelled because of it.",
            f"belay_jobs retry {dependents}",
        )


def _list_fork(suggestion: Suggestion, facts: JobFacts, prefix: str) -> Iterator[NextCommand]:
    """Yield the command of a fork, unless it would be rejected."""
    job, point = facts.job, suggestion.point
    replace = not job.is_finished
    try:
        # The budget does not affect what a fork keeps, but some jobs need one.
        _, kept = prepare_fork(job.pk, point, Budget(tokens=1), force=suggestion.force, replace=replace)
    except BelayError:
        return
    words = [f"{PROGRAM} belay_jobs fork {job.pk}"]
    if point is not None:
        words.append(format_option("--from-step", point))
    if suggestion.force:
        words.append("--force")
    if replace:
        words.append("--replace")
    # A fork has no ancestors, so it needs its own limits in place of theirs.
    limited = (
        job if is_over_budget(job) else facts.jobs.filter(pk__in=get_ancestors(job)).order_by("pk").last()
    )
    if limited:
        words.append(_format_new_budget(limited))
    repeats = list_repeats(facts, facts.history, kept, replace=replace)
    purpose = f"Run a copy from {point}." if point else "Run a copy."
    yield NextCommand(prefix + purpose, " ".join(words), repeats, list_fork_warnings(facts, Style()))


def format_repeats(repeats: Sequence[str]) -> list[str]:
    return ["The fork repeats this work:", *(f"- {one}" for one in repeats)] if repeats else []
