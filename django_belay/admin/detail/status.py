"""The summary of a job: why it is in its current state, its main fields and its raw columns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.extension_jobs import find_extension
from django_belay._api.formatting import format_number
from django_belay.admin import handled_errors
from django_belay.admin.error_display import MISMATCHES, get_last_error, has_error, is_backing_off
from django_belay.admin.formatting import (
    format_cost,
    format_dollars,
    format_elapsed,
    format_relative,
    format_time,
    format_timestamp,
    format_tokens,
    is_infinite,
    state_badge,
)
from django_belay.admin.payload import format_name, sanitize
from django_belay.admin.timers import is_due_at
from django_belay.admin.urls import JobUrls
from django_belay.contract.names import CHILDREN_SIGNAL, is_reserved, job_scope, sleep_step
from django_belay.contract.outcome import ANY_SIGNAL
from django_belay.contract.state import INCOMPLETE, STATES
from django_belay.exceptions import BelayError
from django_belay.models import Job, Step
from django_belay.records import reserved
from django_belay.records.cleanup import COMPENSATING, Cancellation
from django_belay.records.debounce import current_key, is_debounced, is_next, next_key
from django_belay.records.fork import failed_steps
from django_belay.records.reserved import MESSAGE_SIGNAL, RETRY

from .queries import (
    PAYLOADS,
    ChildSummary,
    HistoryPage,
    count_states,
    get_running_storage,
    get_urgency,
    read_most_urgent,
)

#: For a job with more dependencies than this, the whole workflow is counted instead of looking up each name.
MAX_NAME_LOOKUPS: Final = 200
MAX_LISTED: Final = 20

#: Maximum number of items shown for an array column. A batch's completion job depends on all of its jobs.
MAX_ARRAY_ITEMS: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Dependencies:
    """The status of a held job's dependencies.

    Attributes:
        pending: Dependencies that have not succeeded, most urgent first.
        missing: Names of dependencies that no longer exist. They keep the job held indefinitely.
    """

    counts: Mapping[str, int] = field(default_factory=dict)
    pending: Sequence[Job] = ()
    missing: Sequence[str] = ()


def read_dependencies(job: Job) -> Dependencies:
    """Load the status of a held job's dependencies in a fixed number of queries."""
    if job.state != "held" or not job.workflow_id or not job.wf_deps:
        return Dependencies()
    members = Job.objects.in_workflow(job.workflow_id).exclude(pk=job.pk)
    by_name = len(job.wf_deps) <= MAX_NAME_LOOKUPS
    if by_name:
        members = members.filter(wf_name__in=job.wf_deps)
    counts = count_states(members)
    unmet = members.exclude(state="succeeded")
    pending = read_most_urgent(unmet, ("id", "kind", "state", "wf_name"), MAX_LISTED)
    missing: list[str] = []
    if by_name:
        existing = set(members.values_list("wf_name", flat=True))
        missing = [name for name in job.wf_deps if name not in existing]
    return Dependencies(counts=counts, pending=pending, missing=missing)


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusSummary:
    """A builder for the status messages on the job detail page, with one method per state.

    ``obstacle`` describes the pause or limit of the queue that holds the job back, if any.
    """

    job: Job
    history: HistoryPage
    now: datetime
    obstacle: str = ""
    dependencies: Dependencies = field(default_factory=Dependencies)

    def get_messages(self) -> list[str]:
        """Return the status messages, most important first."""
        if self.job.state not in STATES:
            return [_("Unknown state. It may have been set by another SDK.")]
        sentences = list(getattr(self, f"_{self.job.state}")())
        sentences[1:1] = filter(None, (self._describe_step(), self.obstacle))
        if self.history.handled and self.job.state in ("failed", "cancelled"):
            sentences += [handled_errors.explain(self.history.handled), handled_errors.describe_retry_hint()]
        elif self.history.markers and self.job.state in ("failed", "cancelled"):
            sentences.append(_("Its work may have been undone, so it can be forked but not retried."))
        elif has_error(self.job, *MISMATCHES):
            sentences.append(
                _(
                    "If the code has changed, revert the change before the next attempt. "
                    "A fork repeats the chosen step and every later one."
                )
            )
        if getattr(self.job, "is_erased", False):
            sentences.append(_("The payload was erased, so the job cannot run again."))
        return sentences

    def _describe_step(self) -> str:
        """Name the step that is running or that failed, or else the last step that finished."""
        error, is_under_way = get_last_error(self.job), self.job.state in ("ready", "running")
        names = (row["name"] for row in reversed(self.history.steps) if not self.history.back)
        if name := self.history.running_step:
            text = _("It is in step {name}.")
        elif error and (name := next(reversed(failed_steps(self.job)), None)):  # type: ignore[arg-type]
            text = _("The error was raised in step {name}.")
        elif has_error(self.job, *MISMATCHES):
            return ""  # The replay stopped at an earlier step, which the error names.
        elif (error or is_under_way) and (name := next((one for one in names if not is_reserved(one)), None)):
            text = _("The last step that finished is {name}.")
        else:
            return ""
        return format_html(text, name=format_name(name))

    def _ready(self) -> Iterator[str]:
        due = self.job.ready_at or self.job.inserted_at
        if due > self.now:
            yield self._describe_delay(due)
        elif self.obstacle:
            yield format_html(_("Due since {when}."), when=format_timestamp(due, self.now))
        else:
            text = _("Due since {when}. Waiting for a worker on queue {queue}.")
            yield format_html(text, when=format_timestamp(due, self.now), queue=format_name(self.job.queue))
        if is_debounced(self.job.unique_key) and self.job.started_at is None:
            yield _("The job is debounced. Another call replaces its arguments and can postpone it.")

    def _describe_delay(self, due: datetime) -> str:
        """Explain whether a job that is not yet due is backing off, sleeping, scheduled or snoozed."""
        when = format_timestamp(due, self.now)
        for row in self.history.steps:
            name = row["name"]
            if name.startswith(RETRY) and is_due_at(row, due):
                step = format_name(name.removeprefix(RETRY).rpartition(":")[0])
                return format_html(_("Waiting until {when} to retry step {name}."), name=step, when=when)
        if is_backing_off(self.job):
            text = _("Attempt {number} failed. The next attempt is scheduled for {when}.")
            return format_html(text, number=self.job.attempt, when=when)
        newest = self.history.steps[-1]["name"] if self.history.steps and not self.history.back else ""
        if newest.startswith(sleep_step("")):
            return format_html(_("Sleeping until {when}."), when=when)
        if self.job.started_at is None:
            return format_html(_("Scheduled for {when}."), when=when)
        return format_html(_("Snoozed until {when}."), when=when)

    def _awaiting(self) -> Iterator[str]:
        job, until = self.job, self.job.ready_at
        if job.await_name == CHILDREN_SIGNAL:
            children = self.history.children
            text = ngettext(
                "Waiting for {pending} of {total} child job.", "Waiting for {pending} of {total} child jobs.",
                children.total,
            )  # fmt: skip
            yield format_html(
                text, pending=format_number(children.pending), total=format_number(children.total)
            )
            return
        if job.await_name in (ANY_SIGNAL, MESSAGE_SIGNAL):
            yield format_html(_("Waiting for {things}."), things=self._describe_awaited())
            if until is not None and not is_infinite(until):
                yield format_html(_("Next deadline: {when}."), when=format_timestamp(until, self.now))
            return
        name = format_name(job.await_name or "?")
        is_approval = job.await_name in self.history.approvals
        if until is None or is_infinite(until):
            text = (
                _("Waiting for approval {name} with no timeout.")
                if is_approval
                else _("Waiting for signal {name} with no timeout.")
            )
            yield format_html(text, name=name)
        elif until > self.now:
            text = (
                _("Waiting for approval {name} until {when}.")
                if is_approval
                else _("Waiting for signal {name} until {when}.")
            )
            yield format_html(text, name=name, when=format_timestamp(until, self.now))
        else:
            text = _("The wait for signal {name} timed out at {when}. The job is due to resume.")
            yield format_html(text, name=name, when=format_timestamp(until, self.now))
        if job.await_scope and job.await_scope != job_scope(job.pk):
            yield format_html(_("Signal scope: {scope}."), scope=format_name(job.await_scope))

    def _describe_awaited(self) -> SafeString:
        """List the signals, approvals, messages and child jobs, any of which resumes the job."""
        names, approvals = self.history.awaited or ["?"], self.history.approvals
        reserved = {MESSAGE_SIGNAL: _("a message"), CHILDREN_SIGNAL: _("its child jobs")}
        things = [
            reserved.get(name)
            or format_html(
                _("approval {name}") if name in approvals else _("signal {name}"), name=format_name(name)
            )
            for name in names[:MAX_LISTED]
        ]
        if len(names) > MAX_LISTED:
            things.append("…")
        return format_html_join(" " + _("or") + " ", "{}", ((thing,) for thing in things))

    def _held(self) -> Iterator[str]:
        if is_next(self.job.unique_key):
            yield _("The job is debounced. It will start after the current run has finished.")
            return
        if self.job.workflow_id is None:
            yield _("The job is serial. It will start after the earlier jobs with its key have finished.")
            return
        dependencies = self.dependencies
        if dependencies.missing:
            names = ", ".join(sanitize(name) for name in dependencies.missing[:MAX_LISTED])
            text = _("This job cannot start because these dependencies no longer exist: {names}.")
            yield format_html(text, names=names)
        remaining = sum(count for state, count in dependencies.counts.items() if state in INCOMPLETE)
        if remaining or not dependencies.missing:
            text = ngettext(
                "Waiting for {count} dependency to finish.",
                "Waiting for {count} dependencies to finish.",
                remaining,
            )
            yield format_html(text, count=format_number(remaining))

    def _paused(self) -> Iterator[str]:
        yield _("Frozen by an operator. Unfreeze the job to resume it.")
        if self.job.await_name:
            text = _("Once unfrozen, it will wait for {things}.")
            yield format_html(text, things=self._describe_awaited())

    def _running(self) -> Iterator[str]:
        job = self.job
        worker = format_name((job.leased_by or "?").partition(":")[0])
        if job.lease_until is not None and job.lease_until > self.now:
            text = _("Attempt {number} is running on {worker}.")
            yield format_html(text, number=job.attempt, worker=worker)
        else:
            when = "?" if job.lease_until is None else format_timestamp(job.lease_until, self.now)
            text = _(
                "The lease held by worker {worker} expired at {when}. Any running worker will reclaim the job."
            )
            yield format_html(text, worker=worker, when=when)
        if job.cancel_requested:
            yield _(
                "Cancellation requested. The job will stop at its next step, unless it is interrupted first."
            )
        if last := self._last_activity():
            yield format_html(_("Last activity: {ago}."), ago=format_relative(last, self.now))

    def _last_activity(self) -> datetime | None:
        rows = [*self.history.steps[-1:], *self.history.events[-1:]]
        timestamps = [self.job.started_at, self.job.ready_at, *(row["inserted_at"] for row in rows)]
        return max((at for at in timestamps if at is not None), default=None)

    def _succeeded(self) -> Iterator[str]:
        job = self.job
        duration = format_elapsed(job, self.now)
        if job.has_continued:  # type: ignore[attr-defined]
            text = _("Continued as a new job at {when}.")
        elif not duration:
            text = _("Succeeded at {when}.")
        else:
            text = _("Succeeded at {when}, {duration} after it first started.")
        yield format_html(text, when=self._finish_time(), duration=duration)

    def _failed(self) -> Iterator[str]:
        text = ngettext(
            "Failed at {when}, after {count} attempt.",
            "Failed at {when}, after {count} attempts.",
            self.job.attempt,
        )
        yield format_html(text, when=self._finish_time(), count=self.job.attempt)
        has_attempts_left = self.job.attempt < self.job.max_attempts and not find_extension(self.job.kind)
        if has_attempts_left and "type" in get_last_error(self.job):
            yield _("The job had attempts left, but this error was final.")
        if self.job.is_dismissed:
            yield _("The failure was dismissed, so it no longer counts as a problem.")

    def _cancelled(self) -> Iterator[str]:
        yield format_html(_("Cancelled at {when}."), when=self._finish_time())

    def _finish_time(self) -> Any:
        return "?" if self.job.finished_at is None else format_timestamp(self.job.finished_at, self.now)


def _describe_cost(job: Job) -> list[str]:
    """Describe the job's dollar and token usage against its budgets, omitting those that are unused."""
    parts = []
    if job.spent_usd_micros or job.budget_usd_micros is not None:
        texts = [format_dollars(micros or 0) for micros in (job.spent_usd_micros, job.budget_usd_micros)]
        parts.append(_format_usage(job.spent_usd_micros, job.budget_usd_micros, *texts))
    if job.spent_tokens or job.budget_tokens is not None:
        texts = [
            format_tokens(count or 0) or format_number(0) for count in (job.spent_tokens, job.budget_tokens)
        ]
        parts.append(_format_usage(job.spent_tokens, job.budget_tokens, *texts))
    return parts


def _format_usage(spent: int, budget: int | None, spent_text: str, budget_text: str) -> str:
    if budget is None:
        return spent_text
    share = format_number(100 * spent / budget if budget else 100)
    return _("%(spent)s of %(budget)s (%(percent)s%%)") % {
        "spent": spent_text,
        "budget": budget_text,
        "percent": share,
    }


def get_summary(job: Job, history: HistoryPage, now: datetime, urls: JobUrls) -> list[tuple[str, str]]:
    """Return (label, value) pairs that summarize the job, omitting fields that are not set."""
    link, children = urls.link, history.children
    attempts = _("%(attempt)s of %(max)s") % {"attempt": job.attempt, "max": job.max_attempts}
    rows: list[tuple[str, str]] = [
        (_("Queue"), link(job.queue, "queue_change", job.queue)),
        # Another framework's task decides on its own retries, so its limit has no meaning to an operator.
        (_("Attempts"), str(job.attempt) if find_extension(job.kind) else attempts),
    ]
    if job.priority:
        rows.append((_("Priority"), str(job.priority)))
    if costs := _describe_cost(job):
        rows.append((_("Cost"), " · ".join(costs)))
    rows.append((_("Enqueued"), format_timestamp(job.inserted_at, now)))
    if job.parent_id is not None:
        rows.append((_("Parent"), _parent(job, urls)))
    match None if "meta" in job.get_deferred_fields() else job.meta:
        case {reserved.ORIGIN_KEY: {"job": int(origin)}}:
            rows.append((_("Forked from"), link(str(origin), "job_change", origin)))
    if cancellation := Cancellation.handled_by(job.kind, job.unique_key):
        rows.append((_("Cleanup of"), link(str(cancellation.job_id), "job_change", cancellation.job_id)))
    elif job.state != "succeeded" and job.started_at is not None:
        rows += _describe_cleanup(job, history, urls)
    if job.state in INCOMPLETE and is_debounced(job.unique_key):
        is_waiting = is_next(job.unique_key)
        other = Job.objects.filter(unique_key=(current_key if is_waiting else next_key)(job.unique_key))
        for pk in other.filter(state__in=INCOMPLETE, unique_mode="incomplete").values_list("pk", flat=True)[
            :1
        ]:
            rows.append((_("Current run") if is_waiting else _("Next run"), link(str(pk), "job_change", pk)))
    elif job.state == "held" and job.workflow_id is None and (holder_id := _find_turn_holder(job)):
        rows.append((_("Waiting for"), link(str(holder_id), "job_change", holder_id)))
    if children.total:
        rows.append((_("Child jobs"), _children(job, children, urls)))
    if job.workflow_id:
        name = format_html("{} · ", sanitize(job.wf_name)) if job.wf_name else ""
        workflow = link(job.workflow_id, "job_workflow", id=job.workflow_id)
        rows.append((_("Workflow"), format_html("{}{}", name, workflow)))
    if job.cron_name:
        schedule = link(job.cron_name, "cron_change", job.cron_name)
        rows.append((_("Schedule"), format_html("{} {}", schedule, format_time(job.cron_slot, now))))
    if job.unique_key and not is_reserved(job.unique_key):  # A child's generated key only repeats its parent.
        rows.append((_("Unique key"), sanitize(job.unique_key)))
    if job.partition_key:
        rows.append((_("Partition"), sanitize(job.partition_key)))
    return rows


def _describe_cleanup(job: Job, history: HistoryPage, urls: JobUrls) -> Iterator[tuple[str, str]]:
    """Yield the job's cleanup jobs, and its compensations by whether they have run."""
    abort, calls = Cancellation.latest(job.pk, job.errors), history.compensations
    done = None if COMPENSATING in history.markers else 0  # Only the cleanup job knows how far it got.
    cleanups = Job.objects.filter(unique_key__in=[abort.key, abort.abort_key]).only("state", "unique_key")
    for one in cleanups if job.is_finished else ():
        yield _("Cleanup job"), urls.job_link(one, str(one.pk))
        if one.unique_key == abort.abort_key:
            done = Step.objects.filter(job_id=one.pk).exclude(name__regex=r"^\$|/").count()
    label = _("Pending compensations") if job.is_finished else _("Compensations if it fails or is cancelled")
    if done is None:
        label, done = _("Compensations"), 0
    for text, names in (label, calls[done:]), (_("Completed compensations"), calls[:done]):
        counts = (f"{name} ×{count}" if count > 1 else name for name, count in Counter(names).items())
        yield from [(text, sanitize(", ".join(counts)))] if names else ()
    for job_id in history.shares_with[:MAX_LISTED]:
        yield _("Shares compensations with"), urls.link(str(job_id), "job_change", job_id)


def _find_turn_holder(job: Job) -> int | None:
    with suppress(BelayError):  # The page does not wait for the journal to have an owner.
        holder_id = get_running_storage().find_turn_holder(job.pk)
        return None if holder_id == job.pk else holder_id
    return None


def _parent(job: Job, urls: JobUrls) -> str:
    if job.parent is None:
        return format_html(_("{id} (no longer exists)"), id=job.parent_id)
    parent = urls.job_link(job.parent, f"{job.parent.kind} {job.parent_id}")
    return format_html("{} · {}", parent, urls.link(_("view job tree"), "job_tree", job.parent_id))


def _children(job: Job, children: ChildSummary, urls: JobUrls) -> str:
    text = ngettext("%(count)s child job", "%(count)s child jobs", children.total)
    tree = urls.link(text % {"count": format_number(children.total)}, "job_tree", job.pk)
    return format_html(
        "{} {} {}", tree, format_state_counts(children.counts), format_cost(children.spent_usd_micros)
    )


def format_state_counts(counts: Mapping[str, int]) -> SafeString:
    """Render the number of jobs in each state, most urgent state first."""
    states = sorted(counts, key=get_urgency)
    return format_html_join(
        " ", "{} {}", ((format_number(counts[name]), state_badge(name)) for name in states)
    )


def get_columns(job: Job) -> Iterator[tuple[str, str]]:
    """Yield the name and stored value of every column except the payloads."""
    for column in Job._meta.concrete_fields:
        if column.name not in PAYLOADS:
            value = getattr(job, column.attname)
            shown = value[:MAX_ARRAY_ITEMS] if isinstance(value, list) else value
            yield column.name, "–" if value is None else sanitize(str(shown))
