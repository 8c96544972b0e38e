"""The timeline of steps, events, signals, errors and admin actions on the job detail page."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from django.conf import settings
from django.template.defaultfilters import filesizeformat
from django.utils import translation
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_noop, ngettext

from django_belay._api.extension_jobs import find_extension
from django_belay._api.formatting import DisplayCount, format_duration, format_number
from django_belay.admin.error_display import describe_error, get_error_message, get_errors, get_traceback
from django_belay.admin.formatting import format_cost, format_time, format_tokens, parse_timestamp
from django_belay.admin.payload import Payload, build_payload, decode, format_name, sanitize
from django_belay.admin.urls import JobUrls
from django_belay.contract.names import (
    CHILDREN_SIGNAL,
    STEER_SIGNAL,
    is_reserved,
    job_scope,
    spawn_key_prefix,
)
from django_belay.contract.settlement import DOOMED
from django_belay.models import Job
from django_belay.records.fork import failed_steps, get_point
from django_belay.records.reserved import ANSWER, CANCEL_SIGNAL, REQUEST, SPAWN, STATE_SIGNAL
from django_belay.records.step_history import unwrap

from .messages import read_replies, read_unread
from .queries import EVENTS_PER_PAGE, STEPS_PER_PAGE, HistoryPage, get_request_id, read_events, signal_key
from .step_display import NO_VALUE, StepDescription, describe_internal_step, describe_unfinished_wait

#: This many consecutive events or more are collapsed into one entry.
MIN_COLLAPSED: Final = 4
#: Shorter gaps between entries are not labeled.
MIN_GAP: Final = timedelta(minutes=1)

#: The admin log messages that the timeline recognizes.
_RETRIED: Final = (gettext_noop("Retried."), "Retried through MCP.")
_ANSWERED: Final = (
    gettext_noop("Approved request %(request)s of job %(job)s."),
    gettext_noop("Rejected request %(request)s of job %(job)s."),
)

Decode = Callable[[Any], Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineEntry:
    """An entry in the timeline.

    Attributes:
        key: An identifier that is stable across refreshes.
        at: The timestamp, or ``None`` if none was recorded.
        position: For an entry without a timestamp, the time at which to list it.
        tone: The color, one of ``good``, ``bad``, ``wait``, ``run`` and ``still``.
        details: The formatted duration and cost.
        trace: The traceback of an error.
        jobs: Links to related child jobs.
        fork_point: The call from which a fork would run this entry again.
        parts: The entries collapsed into this one.
        time: The formatted timestamp.
        gap: The formatted time since the previous entry, if at least ``MIN_GAP``.
    """

    key: str
    at: datetime | None
    position: datetime | None = None
    tone: str
    text: str
    details: Sequence[str] = ()
    payload: Payload | None = None
    trace: str = ""
    jobs: Sequence[str] = ()
    fork_point: str | None = None
    parts: Sequence[TimelineEntry] = ()
    time: str = ""
    gap: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """A builder for the timeline of one history page. Values and error messages need ``with_payloads``."""

    job: Job
    history: HistoryPage
    now: datetime
    with_payloads: bool
    urls: JobUrls

    def build(self) -> tuple[list[TimelineEntry], dict[str, Any]]:
        """Return the entries and the pagination context for a page of steps.

        The entries are in time order. One without a timestamp or position follows the previous one of its type.
        """
        streams = (
            self._start(), self._signals(), self._steps(), self._replies(), self._events(),
            self._unlinked_children(), self._errors(), self._actions(), self._finish(),
        )  # fmt: skip
        dated: list[tuple[datetime, TimelineEntry]] = []
        for stream in streams:
            last = self.history.since or self.job.inserted_at
            for entry in stream:
                last = entry.at or entry.position or last
                dated.append((last, entry))
        dated.sort(key=lambda pair: pair[0])
        return _add_times(_collapse_events(entry for _at, entry in dated), self.now), self._step_pages()

    def build_events(self, before: int) -> tuple[list[TimelineEntry], dict[str, Any]]:
        """Return the entries and the pagination context for the events-only page."""
        rows = read_events(self.job.pk, before=before or None, with_payloads=self.with_payloads)
        page = rows[-2 * EVENTS_PER_PAGE :]
        older = self.urls.job(self.job.pk, events=page[0]["seq"]) if len(rows) > len(page) else None
        pages = {"steps": self.urls.job(self.job.pk), "older_events": older}
        return _add_times(map(self._event, page), self.now), pages

    def build_unread(self) -> tuple[str, list[TimelineEntry]]:
        """Return a heading and the entries for the messages that the job has not received."""
        rows, has_more = read_unread(self.job) if self.with_payloads else ((), False)
        heading = ngettext("%(count)s unread message", "%(count)s unread messages", len(rows))
        entries = (self._signal(row, "", itemgetter("payload")) for row in rows)
        return heading % {"count": DisplayCount(len(rows), has_more=has_more)}, _add_times(entries, self.now)

    def _step_pages(self) -> dict[str, Any]:
        total, back = self.history.total, self.history.back
        last = total - back * STEPS_PER_PAGE
        return {
            "first": format_number(max(1, last - STEPS_PER_PAGE + 1)),
            "last": format_number(last),
            "total": format_number(total) if total > STEPS_PER_PAGE else None,
            "older": self.urls.job(self.job.pk, back=back + 1) if self.history.before is not None else None,
            "newer": self.urls.job(self.job.pk, back=back - 1 or None) if back else None,
        }

    def _start(self) -> Iterator[TimelineEntry]:
        job = self.job
        if self.history.covers(job.inserted_at) and self.history.before is None:
            yield TimelineEntry(key="inserted", at=job.inserted_at, tone="still", text=_("Enqueued"))
        if job.started_at is not None and self.history.covers(job.started_at):
            waited = format_duration(job.started_at - job.inserted_at)
            text = format_html(_("Started {duration} after being enqueued"), duration=waited)
            yield TimelineEntry(key="started", at=job.started_at, tone="run", text=text)

    def _finish(self) -> Iterator[TimelineEntry]:
        job = self.job
        if job.finished_at is None or self.history.back:
            return
        labels = {
            "succeeded": ("good", _("Succeeded")),
            "failed": ("bad", _("Failed permanently")),
            "cancelled": ("still", _("Cancelled")),
        }
        tone, text = labels.get(job.state, ("still", _("Finished")))
        yield TimelineEntry(key="finished", at=job.finished_at, tone=tone, text=text)

    def _errors(self) -> Iterator[TimelineEntry]:
        """Yield failed attempts and cancellations."""
        errors, failed = get_errors(self.job), failed_steps(self.job)  # type: ignore[arg-type]
        for index, (entry, (at, position)) in enumerate(zip(errors, self._date_errors(), strict=True), 1):
            if self.history.covers(position):
                yield TimelineEntry(
                    key=f"error-{index}",
                    at=at,
                    position=position,
                    tone="bad" if "error" in entry else "still",
                    text=describe_error(entry),
                    payload=get_error_message(entry) if self.with_payloads else None,
                    trace=get_traceback(entry) if self.with_payloads else "",
                    fork_point=next(reversed(failed), None) if index == len(errors) else None,
                )

    def _date_errors(self) -> list[tuple[datetime | None, datetime | None]]:
        """Return the timestamp and the position of each error.

        A cancellation has no timestamp unless it finished the job, so it is listed before the next retry. If
        that retry was not logged, the time at which the job last became due is used instead.
        """
        job, dates = self.job, list[tuple[datetime | None, datetime | None]]()
        retries = [entry.action_time for entry in self._find_logged(_RETRIED)]
        for entry in reversed(get_errors(job)):
            is_final = not dates and job.state in ("failed", "cancelled")
            position = at = parse_timestamp(entry.get("at")) or (job.finished_at if is_final else None)
            if at is None and "reason" in entry:
                limit = min((later for _at, later in dates if later is not None), default=None)
                known = retries or ([] if entry["reason"] == DOOMED else [job.ready_at or job.inserted_at])
                position = max((time for time in known if limit is None or time < limit), default=None)
            dates.append((at, position))
        return dates[::-1]

    def _find_logged(self, templates: Sequence[str], **params: object) -> list[Any]:
        """Return the admin log entries that have one of these messages, in English or the site's language."""
        with translation.override(settings.LANGUAGE_CODE):
            texts = {text % params for template in templates for text in (template, _(template))}
        return [entry for entry in self.history.actions if entry.change_message in texts]

    def _find_answers(self, ids: Iterable[str]) -> list[Any]:
        """Return the admin log entries for the answers to these approval requests."""
        if self.job.is_erased:  # type: ignore[attr-defined]
            return []  # The steps no longer say what the answers were.
        return [entry for pk in ids for entry in self._find_logged(_ANSWERED, request=pk, job=self.job.pk)]

    def _steps(self) -> Iterator[TimelineEntry]:
        """Yield the steps. A step has no duration if a wait or failure makes its start time unknown."""
        before = self.history.before
        working_since = self.job.started_at if before is None else before["inserted_at"]
        if before is not None and is_reserved(before["name"]):
            working_since = None
        failures = [position for _at, position in self._date_errors() if position is not None]
        for row in self.history.steps:
            at = row["inserted_at"]
            is_approval = get_request_id(row["name"]) in self.history.approvals
            if is_approval and not row["name"].startswith((REQUEST, ANSWER)):
                working_since = at  # The request and its answer have entries of their own.
                continue
            if is_reserved(row["name"]):
                description = describe_internal_step(row["name"], row["content"], self.now)
                if (
                    (until := description.until)
                    and (finished_at := self.job.finished_at)
                    and finished_at < until
                ):
                    description = describe_unfinished_wait(row["name"], description, self.now)
                yield self._internal_step(row, description)
                working_since = description.until if description.parks else at
                continue
            is_known = working_since and at and working_since <= at
            is_known = is_known and not any(working_since <= failure < at for failure in failures)
            yield self._step(row, at - working_since if is_known else None)
            working_since = at

    def _internal_step(self, row: dict[str, Any], description: StepDescription) -> TimelineEntry:
        url = self.urls.value(self.job.pk, "step", row["name"])
        is_shown = self.with_payloads and description.value is not NO_VALUE
        payload = build_payload(description.value, url=url) if is_shown else None
        if self.with_payloads and description.error:
            payload = get_error_message(description.error)
        logged = self._find_answers([get_request_id(row["name"])]) if row["name"].startswith(ANSWER) else ()
        return TimelineEntry(
            key=f"step-{row['seq']}-{row['name']}",
            at=row["inserted_at"],
            tone=description.tone,
            text=_attribute(logged[0], description.text) if logged else description.text,
            details=tuple(filter(None, (format_cost(row["usd_micros"]), format_tokens(row["tokens"])))),
            payload=payload,
            jobs=self._spawned(description.spawned),
            fork_point=get_point(row["name"]),
        )

    def _step(self, row: dict[str, Any], duration: timedelta | None) -> TimelineEntry:
        details = (format_duration(duration), format_cost(row["usd_micros"]), format_tokens(row["tokens"]))
        return TimelineEntry(
            key=f"step-{row['seq']}-{row['name']}",
            at=row["inserted_at"],
            tone="run",
            text=format_html(_("Step {name}"), name=format_name(row["name"])),
            details=tuple(detail for detail in details if detail),
            payload=self._payload(row, "step", row["name"], lambda data: unwrap(decode(data))),
            fork_point=row["name"],
        )

    def _events(self) -> Iterator[TimelineEntry]:
        events = self.history.events
        if self.history.older_events:
            url = self.urls.job(self.job.pk, events=events[0]["seq"])
            text = format_html('<a href="{}">{}</a>', url, _("Earlier events"))
            yield TimelineEntry(key="older-events", at=events[0]["inserted_at"], tone="still", text=text)
        yield from map(self._event, events)

    def _event(self, row: dict[str, Any]) -> TimelineEntry:
        number, at = str(row["seq"]), row["inserted_at"]
        text: str = format_html(_("Event {number}"), number=number)
        payload = self._payload(row, "event", number)
        extension = find_extension(self.job.kind)
        if extension is not None and (description := extension.describe_event(row["content"])):
            text, payload = description, None
        return TimelineEntry(key=f"event-{number}", at=at, tone="still", text=text, payload=payload)

    def _signals(self) -> Iterator[TimelineEntry]:
        hidden = {CHILDREN_SIGNAL, STATE_SIGNAL, *self.history.approvals}
        for row in self.history.signals:
            if row["name"] in hidden or not self.history.covers(row["inserted_at"]):
                continue
            name = format_name(row["name"])
            if row["name"] == CANCEL_SIGNAL:
                reason = get_error_message(row["content"]) if isinstance(row["content"], dict) else None
                yield replace(self._signal(row, _("Cancellation requested")), payload=reason)
                continue
            if row["name"] == STEER_SIGNAL:
                text: str = _("Received steering payload")
            elif row["scope"] == job_scope(self.job.pk):
                text = format_html(_("Received signal {name}"), name=name)
            else:
                template = _("Received signal {name} in scope {scope}")
                text = format_html(template, name=name, scope=sanitize(row["scope"]))
            yield self._signal(row, text)

    def _replies(self) -> Iterator[TimelineEntry]:
        for row in read_replies(self.job, self.history) if self.with_payloads else ():
            yield self._signal(row, _("Replied to a message"), itemgetter("reply"))

    def _signal(self, row: dict[str, Any], text: str, decode: Decode | None = None) -> TimelineEntry:
        return TimelineEntry(
            key=f"signal-{row['scope']}-{row['name']}",
            at=row["inserted_at"],
            tone="wait",
            text=text,
            payload=self._payload(row, "signal", signal_key(row["scope"], row["name"]), decode),
        )

    def _spawned(self, name: str | None) -> Sequence[str]:
        if name is None:
            return ()
        stem = spawn_key_prefix(self.job.pk, name) + ":"
        children = [
            child for child in self.history.children.sample if (child.unique_key or "").startswith(stem)
        ]
        return [self.urls.job_link(child, str(child.pk)) for child in children]

    def _unlinked_children(self) -> Iterator[TimelineEntry]:
        """Yield an entry for child jobs without a spawn step (from another SDK or an interrupted spawn)."""
        children = self.history.children
        stem = f"{SPAWN}{self.job.pk}:"
        unlinked = [child for child in children.sample if not (child.unique_key or "").startswith(stem)]
        if unlinked and self.history.covers(children.first_at):
            text = ngettext("Enqueued {count} child job", "Enqueued {count} child jobs", children.total)
            text = format_html(text, count=format_number(children.total))
            links = [self.urls.job_link(child, f"{sanitize(child.kind)} {child.pk}") for child in unlinked]
            yield TimelineEntry(key="children", at=children.first_at, tone="still", text=text, jobs=links)

    def _actions(self) -> Iterator[TimelineEntry]:
        """Yield the admin log entries, except those of answers, which are shown with their steps."""
        answers = self._find_answers(self.history.approvals)
        for entry in reversed(self.history.actions):
            if self.history.covers(entry.action_time) and entry not in answers:
                text = _attribute(entry, sanitize(entry.get_change_message()))
                yield TimelineEntry(key=f"action-{entry.pk}", at=entry.action_time, tone="wait", text=text)

    def _payload(
        self, row: dict[str, Any], source: str, name: str, decode: Decode | None = None
    ) -> Payload | None:
        if not self.with_payloads:
            return None
        return build_row_payload(row, self.urls.value(self.job.pk, source, name), decode)


def _attribute(entry: Any, text: str) -> str:
    """Put the name of an admin log entry's user in front of ``text``."""
    return format_html("{}: {}", format_name(entry.user.get_username()), text)


def build_row_payload(row: dict[str, Any], url: str, decode: Decode | None = None) -> Payload | None:
    """Build the payload for a row that is annotated with ``size`` and ``content``."""
    if row["size"] is None:
        return None
    if row["content"] is None:  # Too large to load with the page.
        return Payload(note=filesizeformat(row["size"]), url=url)
    return build_payload(decode(row["content"]) if decode else row["content"], url=url)


def _add_times(items: Iterable[TimelineEntry], now: datetime) -> list[TimelineEntry]:
    """Return the entries with ``time`` and ``gap`` filled in."""
    result: list[TimelineEntry] = []
    last: datetime | None = None
    for entry in items:
        gap = entry.at - last if entry.at and last else timedelta(0)
        result.append(
            replace(
                entry,
                time=format_time(entry.at, now),
                gap=format_duration(gap) if gap >= MIN_GAP else "",
                parts=_add_times(entry.parts, now),
            )
        )
        last = entry.at or last
    return result


def _collapse_events(items: Iterable[TimelineEntry]) -> Iterator[TimelineEntry]:
    """Collapse each long run of consecutive events into one entry that shows the latest event."""
    for is_event, run in groupby(items, key=lambda entry: entry.key.startswith("event-")):
        group = list(run)
        if not is_event or len(group) < MIN_COLLAPSED:
            yield from group
            continue
        last = group[-1]
        text = ngettext("{count} event", "{count} events", len(group))
        text = format_html(text, count=format_number(len(group)))
        yield replace(last, key=f"events-{group[0].key}", text=text, parts=tuple(group[:-1]))
