"""The rows of the timeline on the job detail page: steps, waits, attempts, related jobs and what was sent."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from operator import itemgetter
from typing import Any, Final

from django.core.paginator import Paginator
from django.template.defaultfilters import filesizeformat
from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import gettext_noop, ngettext

from django_belay._api.extension_jobs import find_extension
from django_belay._api.formatting import DisplayCount, format_duration
from django_belay._api.privacy import mask_keys
from django_belay._api.timezones import to_utc
from django_belay.admin.detail.job_urls import JobUrls
from django_belay.admin.error_display import describe_error, get_error_message, get_traceback
from django_belay.admin.formatting import format_cost, format_time, format_tokens
from django_belay.admin.history import translate_messages
from django_belay.admin.payload import Payload, build_payload, format_name, sanitize
from django_belay.contract.doom import DOOMED
from django_belay.contract.names import CHILDREN_SIGNAL, STEER_SIGNAL, is_reserved, job_scope
from django_belay.explanation.errors import get_errors
from django_belay.explanation.facts import JobFacts
from django_belay.explanation.timers import get_until
from django_belay.explanation.times import parse_timestamp
from django_belay.explanation.values import decode
from django_belay.records.fork import failed_steps, get_point
from django_belay.records.reserved import ANSWER, CANCEL_SIGNAL, SLEEP, STATE_SIGNAL
from django_belay.records.step_history import unwrap
from django_belay.records.tenancy import to_public_scope

from .messages import read_replies, read_unread
from .queries import (
    MAX_JOBS,
    MAX_LOG_ENTRIES,
    MAX_SIGNALS,
    HistoryPage,
    get_request_id,
    read_event_values,
    read_step_values,
    signal_key,
)
from .step_display import (
    NO_VALUE,
    describe_internal_step,
    describe_series,
    describe_unfinished_sleep,
)
from .summary import format_state_counts
from .waterfall import OTHER_STEPS, Span, draw, fold, measure, trace_steps

#: The number of records on each page of an expanded row.
PARTS_PER_PAGE: Final = 25
#: Longer values are linked, so that the size of the page does not depend on them.
MAX_INLINE_TEXT: Final = 2_000

#: The admin log messages that the timeline recognizes.
_RETRIED: Final = (gettext_noop("Retried."), "Retried through MCP.")
_ANSWERED: Final = (
    gettext_noop("Approved request %(request)s of job %(job)s."),
    gettext_noop("Rejected request %(request)s of job %(job)s."),
)

#: The value of a record that was deleted while the page was being read.
_GONE: Final = {"size": None, "content": None}

Decode = Callable[[Any], Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineEntry:
    """A row of the timeline.

    Attributes:
        key: An identifier that is stable across refreshes.
        tone: The color, one of ``good``, ``bad``, ``wait``, ``run`` and ``still``, or a job's state.
        link: A link to the related job.
        trace: The traceback of an error.
        fork_point: The call from which a fork would run this entry again.
        bar: The SVG path of the row's bars.
        count: The number of records that are folded into the row, and ``url`` expands or collapses it.
        parts: One page of those records, if the row is expanded.
        pages: The number of each page, with a URL unless it is the current page or an ellipsis.
    """

    text: str
    key: str = ""
    tone: str = "still"
    link: str = ""
    payload: Payload | None = None
    reply: Payload | None = None
    trace: str = ""
    fork_point: str | None = None
    time: str = ""
    duration: str = ""
    details: Sequence[str] = ()
    bar: str = ""
    count: str = ""
    url: str = ""
    parts: Sequence[TimelineEntry] = ()
    pages: Sequence[tuple[object, str]] = ()


@dataclass(kw_only=True)
class Timeline:
    """A builder for the timeline of one history page. Values and error messages need ``facts.with_payloads``.

    ``query`` has the page's parameters. Its ``row`` and ``p`` select the records of the expanded row.
    """

    facts: JobFacts
    history: HistoryPage
    urls: JobUrls
    query: dict[str, Any]
    _values: dict[Any, dict[str, Any]] = field(default_factory=dict)  # By step name or event number.
    _replies: dict[str, dict[str, Any]] = field(default_factory=dict)
    _prompts: dict[str, str] = field(default_factory=dict)  # By request ID.

    def __post_init__(self) -> None:
        self.job, self.now, self.with_payloads = self.facts.job, self.facts.now, self.facts.with_payloads

    def build(self) -> tuple[list[TimelineEntry], dict[str, Any]]:
        """Return the rows, and the labels of the time axis with the links to other pages."""
        job, history = self.job, self.history
        start = to_utc(history.since or job.started_at or job.inserted_at)
        end = max(start, to_utc(history.until or job.finished_at or self.now))
        rows = fold(self._trace(end))
        expanded = next((row for row in rows if len(row) > 1 and _get_key(row) == self.query.get("row")), [])
        page = Paginator(expanded, PARTS_PER_PAGE).get_page(self.query.get("p"))
        self._load([*(row[-1] for row in rows if len(row) == 1 or row[0].kind == "event"), *page])

        def describe(row: list[Span]) -> TimelineEntry:
            entry = self._describe_folded(row) if len(row) > 1 else self._describe(row[0])
            usd, tokens = map(sum, zip(*map(_get_cost, row), strict=True))
            more = "+" if len(row) > 1 and self._has_more(row[0].kind) else ""
            duration = format_duration(measure(row))
            duration = duration and duration + more
            return replace(
                entry,
                duration=f"≈\xa0{duration}" if duration and any(one.is_estimate for one in row) else duration,
                details=tuple(text + more for text in (format_cost(usd), format_tokens(tokens)) if text),
                bar=draw(row, start, end),
            )

        entries = list(map(describe, rows))
        if expanded:
            index, numbers = rows.index(expanded), page.paginator.get_elided_page_range(page.number)
            links = [(n, self._url(p=n) if isinstance(n, int) and n != page.number else "") for n in numbers]
            parts, url = [describe([span]) for span in page], self._url(row=None, p=None)
            entries[index] = replace(entries[index], parts=parts, pages=links, url=url)
        back = history.back
        return entries, {
            "axis": (format_time(start, self.now), f"+{format_duration(end - start)}"),
            "has_estimates": any(entry.duration.startswith("≈") for entry in entries),
            "older": history.before and self.urls.job(job.pk, back=back + 1),
            "newer": back and self.urls.job(job.pk, back=back - 1 or None),
            "older_events": history.older_events and self._url(events=history.events[0]["seq"], p=None),
            "newer_events": "events" in self.query and self._url(events=None, p=None),
        }

    def build_unread(self) -> tuple[str, list[TimelineEntry]]:
        """Return a heading and the entries for the messages that the job has not received."""
        rows, has_more = read_unread(self.job) if self.with_payloads else ((), False)
        heading = ngettext("%(count)s unread message", "%(count)s unread messages", len(rows))
        entries = [
            TimelineEntry(
                text="",
                key=row["name"],
                time=format_time(row["inserted_at"], self.now),
                payload=self._signal_payload(row, itemgetter("payload")),
            )
            for row in rows
        ]
        return heading % {"count": DisplayCount(len(rows), has_more=has_more)}, entries

    def _url(self, **changes: Any) -> str:
        return self.urls.job(self.job.pk, **self.query | changes)

    def _trace(self, until: datetime) -> Iterator[Span]:
        """Yield a span for everything that happened in the page's time range."""
        job, history = self.job, self.history
        since = to_utc(job.started_at or job.inserted_at)
        dates = self._date_errors()
        steps, working_since = trace_steps(
            history, self.facts.approvals, since, [at for _at, at in dates if at], until
        )
        yield from steps
        others = [Span("queued", "", None, job.inserted_at, job.inserted_at, job.started_at or until)]
        began = to_utc(job.started_at)
        errors = get_errors(job)
        for index, (at, position) in enumerate(dates):
            # An attempt's start is only stored for the first. Later ones are drawn from their first record.
            since = position or since
            series = "" if "error" in errors[index] else "cancelled"
            others.append(Span("error", series, index, since, began if at else None, at))
            if index or not began or since >= began:
                began = next((span.start or span.at for span in steps if span.at > since), None)
        if job.state == "running":
            is_known = working_since and not any(at and at > working_since for _at, at in dates)
            others.append(Span("running", "", None, until, working_since if is_known else None, until))
        elif job.state == "succeeded":
            others.append(Span("succeeded", "", None, until, began, until))
        hidden = {CHILDREN_SIGNAL, STATE_SIGNAL, *self.facts.approvals}
        signals = [row for row in reversed(history.signals) if row["name"] not in hidden]
        answers = self._find_answers(self.facts.approvals)  # They are shown with their steps.
        points: list[tuple[str, Any, datetime]] = [
            *(("event", row, row["inserted_at"]) for row in history.events),
            *(("signal", row, row["inserted_at"]) for row in signals),
            *(("action", one, one.action_time) for one in reversed(history.actions) if one not in answers),
        ]
        others += (Span(kind, "", source, at or since, end=at) for kind, source, at in points)
        for kind, jobs in ("child", history.children), ("enqueued", history.enqueued):
            for one in jobs:
                at = one.inserted_at
                others.append(Span(kind, one.kind, one, at, at, one.finished_at or self.now))
        yield from (span for span in others if history.covers(span.at))

    def _load(self, spans: Sequence[Span]) -> None:
        """Load the values of the records that are shown individually."""
        numbers = {
            kind: [one.source["seq"] for one in spans if one.kind == kind] for kind in ("step", "event")
        }
        steps = read_step_values(self.job.pk, numbers["step"], with_payloads=self.with_payloads)
        events = read_event_values(self.job.pk, numbers["event"], with_payloads=self.with_payloads)
        self._values = {**steps, **events}
        self._prompts = self.facts.read_prompts(map(get_request_id, steps))
        self._replies = read_replies(self.job, list(steps.values())) if self.with_payloads else {}

    def _describe(self, span: Span) -> TimelineEntry:
        entry: TimelineEntry = getattr(self, f"_{span.kind}")(span.source)
        return replace(entry, time=format_time(span.end and span.at, self.now))

    def _describe_folded(self, row: list[Span]) -> TimelineEntry:
        kind, series, has_more = row[0].kind, row[0].series, self._has_more(row[0].kind)
        if (kind, series) == ("step", OTHER_STEPS):
            entry = TimelineEntry(text=_("Other steps"), tone="run")
        elif kind == "step":
            text, tone = describe_series(series, [span.source["name"] for span in row])
            entry = TimelineEntry(text=text, tone=tone)
        elif kind in ("child", "enqueued"):
            counts = format_state_counts(
                Counter(span.source.display_state for span in row), has_more=has_more
            )
            entry = replace(self._describe(row[0]), link=format_html("{} {}", format_name(series), counts))
        elif (kind, series) == ("error", "cancelled"):
            entry = self._describe(row[-1])
        elif kind == "event":
            entry = replace(self._describe(row[-1]), text=_("Events"))
        else:
            labels = {"error": _("Failed attempts"), "signal": _("Signals"), "action": _("Actions")}
            entry = TimelineEntry(text=labels[kind], tone="bad" if kind == "error" else "wait")
        count = str(DisplayCount(len(row), has_more=has_more))
        return replace(entry, count=count, url=self._url(row=_get_key(row), p=None))

    def _has_more(self, kind: str) -> bool:
        """Return whether the page may lack some spans of a kind, which makes their totals lower bounds."""
        history = self.history
        is_at_limit = {
            "child": self.facts.children.total > len(history.children),
            "enqueued": isinstance(self.job.enqueued_ids, list) and len(self.job.enqueued_ids) >= MAX_JOBS,
            "event": history.older_events or "events" in self.query,
            "signal": len(history.signals) >= MAX_SIGNALS,
            "action": len(history.actions) >= MAX_LOG_ENTRIES,
        }
        return bool(history.before or history.back or is_at_limit.get(kind))

    def _queued(self, _source: None) -> TimelineEntry:
        return TimelineEntry(key="queued", text=_("Queued"))

    def _running(self, _source: None) -> TimelineEntry:
        name = self.facts.running_step
        text = format_html(_("Running step {name}"), name=format_name(name)) if name else _("Running")
        return TimelineEntry(key="running", text=text, tone="run")

    def _succeeded(self, _source: None) -> TimelineEntry:
        text = _("Continued as a new job") if self.job.has_continued else _("Succeeded")
        return TimelineEntry(key="finished", text=text, tone="good")

    def _child(self, job: Any) -> TimelineEntry:
        link = self.urls.job_link(job, f"{job.kind} {job.pk}")
        return TimelineEntry(key=f"job-{job.pk}", text=_("Child job"), tone=sanitize(job.state), link=link)

    def _enqueued(self, job: Any) -> TimelineEntry:
        return replace(self._child(job), text=_("Enqueued job"))

    def _error(self, index: int) -> TimelineEntry:
        """Describe a failed attempt or a cancellation."""
        errors = get_errors(self.job)
        entry, text = errors[index], describe_error(errors[index])
        match entry:
            case {"steps": [*_outer, str(name)]}:
                text = format_html(_("{error} in step {name}"), error=text, name=format_name(name))
        return TimelineEntry(
            key=f"error-{index}",
            tone="bad" if "error" in entry else "still",
            text=text,
            payload=get_error_message(entry) if self.with_payloads else None,
            trace=get_traceback(entry) if self.with_payloads else "",
            fork_point=next(reversed(failed_steps(self.job)), None) if entry is errors[-1] else None,
        )

    def _date_errors(self) -> list[tuple[datetime | None, datetime | None]]:
        """Return the timestamp and the position of each error.

        A cancellation has no timestamp unless it finished the job, so it is listed before the next retry. If
        that retry was not logged, the time at which the job last became due is used instead.
        """
        job, dates = self.job, list[tuple[datetime | None, datetime | None]]()
        retries = [to_utc(entry.action_time) for entry in self._find_logged(_RETRIED)]
        for entry in reversed(get_errors(job)):
            is_final = not dates and job.state in ("failed", "cancelled")
            position = at = parse_timestamp(entry.get("at")) or (
                to_utc(job.finished_at) if is_final else None
            )
            if at is None and "reason" in entry:
                limit = min((later for _at, later in dates if later is not None), default=None)
                known = retries or (
                    [] if entry["reason"] == DOOMED else [to_utc(job.ready_at or job.inserted_at)]
                )
                position = max((time for time in known if limit is None or time < limit), default=None)
            dates.append((at, position))
        return dates[::-1]

    def _find_logged(self, templates: Sequence[str], **params: object) -> list[Any]:
        """Return the admin log entries that have one of these messages, in English or the site's language."""
        texts = {text % params for text in translate_messages(templates)}
        return [entry for entry in self.history.actions if entry.change_message in texts]

    def _find_answers(self, ids: Iterable[str]) -> list[Any]:
        """Return the admin log entries for the answers to these approval requests."""
        if self.job.is_erased:
            return []  # The steps no longer say what the answers were.
        return [entry for pk in ids for entry in self._find_logged(_ANSWERED, request=pk, job=self.job.pk)]

    def _step(self, row: dict[str, Any]) -> TimelineEntry:
        name = row["name"]
        entry = TimelineEntry(text="", key=f"step-{row['seq']}", tone="run", fork_point=get_point(name))
        stored, url = self._values.get(name, _GONE), self.urls.value(self.job.pk, "step", name)
        if not is_reserved(name):
            text: str = format_html(_("Step {name}"), name=format_name(name))
            return replace(
                entry, text=text, payload=self._payload(stored, url, lambda data: unwrap(decode(data)))
            )
        description = describe_internal_step(name, stored["content"], self.now, self._prompts)
        until, finished_at = get_until(row), to_utc(self.job.finished_at)
        if name.startswith(SLEEP) and until and finished_at and finished_at < until:
            description = describe_unfinished_sleep(name, until, self.now)
        payload = None
        if self.with_payloads and description.error:
            payload = get_error_message(description.error)
        elif self.with_payloads and description.value is not NO_VALUE:
            payload = _shorten(build_payload(description.value, url=url), url)
        logged = self._find_answers([get_request_id(name)]) if name.startswith(ANSWER) else ()
        text = _attribute(logged[0], description.text) if logged else description.text
        reply = (
            self._signal_payload(self._replies[name], itemgetter("reply")) if name in self._replies else None
        )
        return replace(entry, text=text, tone=description.tone, payload=payload, reply=reply)

    def _event(self, row: dict[str, Any]) -> TimelineEntry:
        number, stored = str(row["seq"]), self._values.get(row["seq"], _GONE)
        text: str = format_html(_("Event {number}"), number=number)
        payload = self._payload(stored, self.urls.value(self.job.pk, "event", number))
        extension = find_extension(self.job.kind)
        if extension is not None and (description := extension.describe_event(stored["content"])):
            text, payload = description, None
        return TimelineEntry(key=f"event-{number}", text=text, payload=payload)

    def _signal(self, row: dict[str, Any]) -> TimelineEntry:
        name, payload = format_name(row["name"]), self._signal_payload(row)
        scope = self._mask_scope(row["scope"])
        if row["name"] == CANCEL_SIGNAL:
            text: str = _("Cancellation requested")
            payload = get_error_message(row["content"]) if isinstance(row["content"], dict) else None
        elif row["name"] == STEER_SIGNAL:
            text = _("Received steering payload")
        elif row["scope"] == job_scope(self.job.pk):
            text = format_html(_("Received signal {name}"), name=name)
        else:
            text = format_html(_("Received signal {name} in scope {scope}"), name=name, scope=sanitize(scope))
        key = sanitize(f"signal-{scope}-{row['name']}")
        return TimelineEntry(key=key, tone="wait", text=text, payload=payload)

    def _mask_scope(self, scope: str) -> str:
        masked = str(mask_keys(self.job, with_payloads=self.with_payloads)["await_scope"])
        return masked if to_public_scope(scope) == self.job.await_scope != masked else scope

    def _action(self, entry: Any) -> TimelineEntry:
        text = _attribute(entry, sanitize(entry.get_change_message()))
        return TimelineEntry(key=f"action-{entry.pk}", tone="wait", text=text)

    def _signal_payload(self, row: dict[str, Any], decode: Decode | None = None) -> Payload | None:
        url = self.urls.value(self.job.pk, "signal", signal_key(self._mask_scope(row["scope"]), row["name"]))
        return self._payload(row, url, decode)

    def _payload(self, row: dict[str, Any], url: str, decode: Decode | None = None) -> Payload | None:
        payload = build_row_payload(row, url, decode) if self.with_payloads else None
        return payload and _shorten(payload, url)


def _shorten(payload: Payload, url: str) -> Payload:
    return Payload(line=payload.line, url=url) if len(payload.text) > MAX_INLINE_TEXT else payload


def _get_key(row: Sequence[Span]) -> str:
    return f"{row[0].kind}:{row[0].series}"


def _get_cost(span: Span) -> tuple[int, int]:
    if span.kind in ("child", "enqueued"):
        return span.source.spent_usd_micros or 0, span.source.spent_tokens or 0
    return (span.source["usd_micros"] or 0, span.source["tokens"] or 0) if span.kind == "step" else (0, 0)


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
