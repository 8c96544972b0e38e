"""What happened to a job, one moment after the other, from a bounded part of its journal."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import groupby
from typing import Any, Final

from django.utils.html import format_html
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_belay.admin.error_display import entries, happened, said, trace
from django_belay.admin.formatting import clock_time, number, read, span, spent, tokens
from django_belay.admin.payload import Payload, decode, legible, named, payload, too_large
from django_belay.admin.urls import Address
from django_belay.contract.names import CHILDREN_SIGNAL, STEER_SIGNAL, is_reserved, job_scope, spawn_stem
from django_belay.models import Job

from .payload_view import signal_key
from .queries import Excerpt
from .step_display import NOTHING, Told, tell

#: So many events in a row, and more, are folded into one moment.
FOLDED: Final = 4
#: A silence of less needs no word.
GAP: Final = timedelta(minutes=1)

Decode = Callable[[Any], Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """An entry of the timeline.

    Attributes:
        key: Names it on the page, the same at every refresh.
        at: ``None`` where its SDK wrote no time.
        time: The same as text.
        gap: How long nothing happened before it, where that is worth a word.
        tone: Its colour: ``good``, ``bad``, ``wait``, ``run`` or ``still``.
        text: What happened.
        facts: How long it took and what it cost.
        trace: A traceback, to be unfolded.
        jobs: Links to the children that it is about.
        parts: Moments folded into this one.
    """

    key: str
    at: datetime | None
    tone: str
    text: str
    facts: Sequence[str] = ()
    payload: Payload | None = None
    trace: str = ""
    jobs: Sequence[str] = ()
    parts: Sequence[Moment] = ()
    time: str = ""
    gap: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Telling:
    """Tells the moments of an excerpt of one job's journal.

    Attributes:
        with_payloads: Whether the reader may see values and errors.
    """

    job: Job
    excerpt: Excerpt
    now: datetime
    with_payloads: bool
    address: Address

    def moments(self) -> list[Moment]:
        """In the order of time; what has no time of its own stands after what came before it."""
        streams = (
            self._beginning(), self._signals(), self._steps(), self._events(), self._loose_children(),
            self._errors(), self._actions(), self._end(),
        )  # fmt: skip
        found: list[tuple[datetime, Moment]] = []
        for stream in streams:
            last = self.excerpt.since or self.job.inserted_at
            for moment in stream:
                last = moment.at or last
                found.append((last, moment))
        found.sort(key=lambda pair: pair[0])
        return timed(_folded(moment for _at, moment in found), self.now)

    # -- the job itself ------------------------------------------------------------

    def _beginning(self) -> Iterator[Moment]:
        job = self.job
        if self.excerpt.covers(job.inserted_at) and self.excerpt.before is None:
            yield Moment(key="inserted", at=job.inserted_at, tone="still", text=_("Inserted"))
        if job.started_at is not None and self.excerpt.covers(job.started_at):
            waited = span(job.started_at - job.inserted_at)
            text = format_html(_("Claimed for the first time, {span} after it was inserted"), span=waited)
            yield Moment(key="started", at=job.started_at, tone="run", text=text)

    def _end(self) -> Iterator[Moment]:
        job = self.job
        if job.finished_at is None or self.excerpt.back:
            return
        words = {
            "succeeded": ("good", _("Succeeded")),
            "failed": ("bad", _("Failed for good")),
            "cancelled": ("still", _("Cancelled")),
        }
        tone, text = words.get(job.state, ("still", _("Ended")))
        yield Moment(key="finished", at=job.finished_at, tone=tone, text=text)

    def _errors(self) -> Iterator[Moment]:
        """Attempts that failed, and why the job was cancelled; the last may have no time but the end's."""
        found = entries(self.job)
        for place, entry in enumerate(found, 1):
            at = read(entry.get("at")) or (self.job.finished_at if place == len(found) else None)
            if self.excerpt.covers(at):
                yield Moment(
                    key=f"error-{place}",
                    at=at,
                    tone="bad" if "error" in entry else "still",
                    text=happened(entry),
                    payload=said(entry) if self.with_payloads else None,
                    trace=trace(entry) if self.with_payloads else "",
                )

    # -- its journal ---------------------------------------------------------------

    def _steps(self) -> Iterator[Moment]:
        """Steps with the time since the job was last known to work: a park and a failure end that."""
        before = self.excerpt.before
        working_since = self.job.started_at if before is None else before["inserted_at"]
        if before is not None and is_reserved(before["name"]):
            working_since = None
        failures = [at for entry in entries(self.job) if (at := read(entry.get("at"))) is not None]
        for row in self.excerpt.steps:
            at = row["inserted_at"]
            if is_reserved(row["name"]):
                told = tell(row["name"], row["shown"], self.now)
                yield self._note(row, told)
                working_since = told.until if told.parks else at
                continue
            is_known = working_since and at and working_since <= at
            if is_known and not any(working_since < failure < at for failure in failures):
                yield self._step(row, at - working_since)
            else:
                yield self._step(row, None)
            working_since = at

    def _note(self, row: dict[str, Any], told: Told) -> Moment:
        url = self.address.value(self.job.pk, "step", row["name"])
        is_shown = self.with_payloads and told.value is not NOTHING
        return Moment(
            key=f"step-{row['seq']}-{row['name']}",
            at=row["inserted_at"],
            tone=told.tone,
            text=told.text,
            payload=payload(told.value, url=url) if is_shown else None,
            jobs=self._spawned(told.spawned),
        )

    def _step(self, row: dict[str, Any], took: timedelta | None) -> Moment:
        facts = (span(took), spent(row["usd_micros"]), tokens(row["tokens"]))
        return Moment(
            key=f"step-{row['seq']}-{row['name']}",
            at=row["inserted_at"],
            tone="run",
            text=format_html(_("Step {name}"), name=named(row["name"])),
            facts=tuple(fact for fact in facts if fact),
            payload=self._stored(row, "step", row["name"], decode),
        )

    def _events(self) -> Iterator[Moment]:
        events = self.excerpt.events
        if self.excerpt.older_events:
            url = self.address.job(self.job.pk, events=events[0]["seq"])
            text = format_html('<a href="{}">{}</a>', url, _("Earlier events"))
            yield Moment(key="older-events", at=events[0]["inserted_at"], tone="still", text=text)
        yield from event_moments(self.job.pk, events, self.with_payloads, self.address)

    def _signals(self) -> Iterator[Moment]:
        for row in self.excerpt.signals:
            if row["name"] == CHILDREN_SIGNAL or not self.excerpt.covers(row["inserted_at"]):
                continue
            name = named(row["name"])
            if row["name"] == STEER_SIGNAL:
                text: str = _("Was given guidance")
            elif row["scope"] == job_scope(self.job.pk):
                text = format_html(_("The signal {name} came"), name=name)
            else:
                text = format_html(
                    _("The signal {name} came to {scope}"), name=name, scope=legible(row["scope"])
                )
            yield Moment(
                key=f"signal-{row['scope']}-{row['name']}",
                at=row["inserted_at"],
                tone="wait",
                text=text,
                payload=self._stored(row, "signal", signal_key(row["scope"], row["name"]), as_it_is),
            )

    # -- children and operators ------------------------------------------------------

    def _spawned(self, name: str | None) -> Sequence[str]:
        if name is None:
            return ()
        stem = spawn_stem(self.job.pk, name) + ":"
        found = [child for child in self.excerpt.children.some if (child.unique_key or "").startswith(stem)]
        return [self.address.job_link(child, str(child.pk)) for child in found]

    def _loose_children(self) -> Iterator[Moment]:
        """Children that no step here tells of: another SDK's, or of a spawn that was cut short."""
        children = self.excerpt.children
        stem = f"$spawn:{self.job.pk}:"
        loose = [child for child in children.some if not (child.unique_key or "").startswith(stem)]
        if loose and self.excerpt.covers(children.first_at):
            text = ngettext("{count} child was inserted", "{count} children were inserted", children.total)
            text = format_html(text, count=number(children.total))
            links = [self.address.job_link(child, f"{legible(child.kind)} {child.pk}") for child in loose]
            yield Moment(key="children", at=children.first_at, tone="still", text=text, jobs=links)

    def _actions(self) -> Iterator[Moment]:
        for entry in self.excerpt.actions:
            if self.excerpt.covers(entry.action_time):
                text = format_html(
                    "{}: {}", named(entry.user.get_username()), legible(entry.get_change_message())
                )
                yield Moment(key=f"action-{entry.pk}", at=entry.action_time, tone="wait", text=text)

    def _stored(self, row: dict[str, Any], of: str, name: str, decode: Decode) -> Payload | None:
        return stored(row, self.address.value(self.job.pk, of, name), decode) if self.with_payloads else None


def as_it_is(value: Any) -> Any:
    """Of what the database has decoded."""
    return value


def stored(row: dict[str, Any], url: str, decode: Decode) -> Payload | None:
    """The payload of a row that was read with its ``size``."""
    if row["size"] is None:
        return None
    return too_large(row["size"], url=url) if row["shown"] is None else payload(decode(row["shown"]), url=url)


def timed(moments: Iterable[Moment], now: datetime) -> list[Moment]:
    """The moments with their times as text, and how long nothing happened between them."""
    found: list[Moment] = []
    last: datetime | None = None
    for moment in moments:
        gap = moment.at - last if moment.at and last else timedelta(0)
        found.append(
            replace(
                moment,
                time=clock_time(moment.at, now),
                gap=span(gap) if gap >= GAP else "",
                parts=timed(moment.parts, now),
            )
        )
        last = moment.at or last
    return found


def event_moments(
    job_id: int, rows: Iterable[dict[str, Any]], with_payloads: bool, address: Address
) -> Iterator[Moment]:
    """Events, each a moment."""
    for row in rows:
        number = str(row["seq"])
        shown = stored(row, address.value(job_id, "event", number), as_it_is) if with_payloads else None
        text = format_html(_("Event {number}"), number=number)
        yield Moment(key=f"event-{number}", at=row["inserted_at"], tone="still", text=text, payload=shown)


def _folded(moments: Iterable[Moment]) -> Iterator[Moment]:
    """Many events in a row as one moment with the newest of them."""
    for is_event, run in groupby(moments, key=lambda moment: moment.key.startswith("event-")):
        found = list(run)
        if not is_event or len(found) < FOLDED:
            yield from found
            continue
        last = found[-1]
        text = ngettext("{count} event", "{count} events", len(found))
        text = format_html(text, count=number(len(found)))
        yield replace(last, key=f"events-{found[0].key}", text=text, parts=tuple(found[:-1]))
