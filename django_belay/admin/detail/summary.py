"""The summary of a job: its main fields, its related jobs and its raw columns."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay._api.extension_jobs import find_extension
from django_belay._api.formatting import DisplayCount, format_dollars, format_number
from django_belay._api.privacy import mask_keys
from django_belay.admin.detail.job_urls import JobUrls
from django_belay.admin.formatting import (
    format_cost,
    format_time,
    format_timestamp,
    format_tokens,
    state_badge,
)
from django_belay.admin.payload import sanitize
from django_belay.contract.names import is_reserved
from django_belay.contract.state import INCOMPLETE
from django_belay.explanation.facts import ChildSummary, JobFacts
from django_belay.explanation.retention import describe_retention
from django_belay.explanation.states import get_urgency, with_display_state
from django_belay.explanation.waits import MAX_LISTED
from django_belay.models import Job, Step
from django_belay.records import reserved
from django_belay.records.cleanup import COMPENSATING, Cancellation, is_abort_step
from django_belay.records.debounce import current_key, is_debounced, is_next, next_key
from django_belay.records.replacement import find_original_id
from django_belay.records.tags import get_tags, select_values

from .queries import PAYLOADS, HistoryPage

#: Maximum number of items shown for an array column. A batch's completion job depends on all of its jobs.
MAX_ARRAY_ITEMS: Final = 100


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


def get_summary(facts: JobFacts, history: HistoryPage, urls: JobUrls) -> list[tuple[str, str]]:
    """Return (label, value) pairs that summarize the job, omitting fields that are not set."""
    job, now, children, link = facts.job, facts.now, facts.children, urls.link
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
    if facts.deadline:
        rows.append((_("Deadline"), format_timestamp(facts.deadline, now)))
    if job.parent_id is not None:
        rows.append((_("Parent"), _parent(job.parent_id, urls)))
    origin = None if "meta" in job.get_deferred_fields() else find_original_id(job.meta)
    if origin is not None:
        rows.append((_("Forked from"), link(str(origin), "job_change", origin)))
    if cancellation := Cancellation.handled_by(job.kind, job.unique_key):
        rows.append((_("Cleanup of"), link(str(cancellation.job_id), "job_change", cancellation.job_id)))
    elif job.state != "succeeded" and job.started_at is not None:
        rows += _describe_cleanup(facts, history, urls)
    if job.state in INCOMPLETE and is_debounced(job.unique_key):
        is_waiting = is_next(job.unique_key)
        other = Job.objects.filter(unique_key=(current_key if is_waiting else next_key)(job.unique_key))
        unfinished = other.filter(state__in=INCOMPLETE, unique_mode="incomplete")
        for pk in unfinished.values_list("pk", flat=True)[:1]:
            rows.append((_("Current run") if is_waiting else _("Next run"), link(str(pk), "job_change", pk)))
    elif holder_id := facts.turn_holder_id:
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
    keys = mask_keys(job, with_payloads=facts.with_payloads)
    if job.unique_key and not is_reserved(job.unique_key):  # A child's generated key only repeats its parent.
        rows.append((_("Unique key"), sanitize(keys["unique_key"])))
    if job.partition_key:
        rows.append((_("Partition"), sanitize(keys["partition_key"])))
    if facts.with_payloads and (tags := select_values(get_tags(job.meta))):
        searches = {name: f"{reserved.TAGS_KEY}.{name}={digest}" for name, digest in sorted(tags.items())}
        links = ((link(name, "job_changelist", q=text),) for name, text in searches.items())
        rows.append((_("Tags"), format_html_join(", ", "{}", links)))
    if retention := describe_retention(job.kind, job.state, {reserved.RETENTION_KEY: job.retention}):
        rows.append((_("Retention"), retention))
    return rows


def _describe_cleanup(facts: JobFacts, history: HistoryPage, urls: JobUrls) -> Iterator[tuple[str, str]]:
    """Yield the job's cleanup jobs, and its compensations by whether they have run."""
    job = facts.job
    calls = history.compensations
    done = None if COMPENSATING in facts.markers else 0  # Only the cleanup job knows how far it got.
    for one in facts.cleanup_jobs:
        yield _("Cleanup job"), urls.job_link(one, str(one.pk))
        if is_abort_step(str(one.unique_key)):  # The key ends as that step does.
            done = Step.objects.filter(job_id=one.pk).exclude(name__regex=r"^\$|/").count()
    label = _("Pending compensations") if job.is_finished else _("Compensations if it fails or is cancelled")
    if done is None:
        label, done = _("Compensations"), 0
    for text, names in (label, calls[done:]), (_("Completed compensations"), calls[:done]):
        counts = (f"{name} ×{count}" if count > 1 else name for name, count in Counter(names).items())
        yield from [(text, sanitize(", ".join(counts)))] if names else ()
    for job_id in history.shares_with[:MAX_LISTED]:
        yield _("Shares compensations with"), urls.link(str(job_id), "job_change", job_id)


def _parent(parent_id: int, urls: JobUrls) -> str:
    parent = with_display_state(Job.objects.filter(pk=parent_id).only("kind", "state")).first()
    if parent is None:
        return format_html(_("{id} (no longer exists)"), id=parent_id)
    link = urls.job_link(parent, f"{parent.kind} {parent.pk}")
    return format_html("{} · {}", link, urls.link(_("view job tree"), "job_tree", parent_id))


def _children(job: Job, children: ChildSummary, urls: JobUrls) -> str:
    text = ngettext("%(count)s child job", "%(count)s child jobs", children.total)
    tree = urls.link(text % {"count": format_number(children.total)}, "job_tree", job.pk)
    return format_html(
        "{} {} {}", tree, format_state_counts(children.counts), format_cost(children.spent_usd_micros)
    )


def format_state_counts(counts: Mapping[str, int], *, has_more: bool = False) -> SafeString:
    """Render the number of jobs in each display state, most urgent state first."""
    states = sorted(counts, key=get_urgency)
    return format_html_join(
        " ",
        "{} {}",
        ((str(DisplayCount(counts[name], has_more=has_more)), state_badge(name)) for name in states),
    )


def get_columns(facts: JobFacts) -> Iterator[tuple[str, str]]:
    """Yield the name and stored value of every column except the payloads."""
    keys = mask_keys(facts.job, with_payloads=facts.with_payloads)
    for column in Job._meta.concrete_fields:
        if column.name not in PAYLOADS:
            value = keys.get(column.name, getattr(facts.job, column.attname))
            shown = value
            if isinstance(value, list) and len(value) > MAX_ARRAY_ITEMS:
                more = _("and %(count)s more") % {"count": format_number(len(value) - MAX_ARRAY_ITEMS)}
                shown = f"{value[:MAX_ARRAY_ITEMS]} {more}"
            yield column.name, "–" if value is None else sanitize(str(shown))
