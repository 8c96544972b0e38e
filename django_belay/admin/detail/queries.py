"""What a page reads of a job's journal: a bounded part, in a number of queries that does not grow with it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from django.contrib.admin.models import LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.db.models import (
    BinaryField,
    Case,
    Count,
    F,
    Min,
    Q,
    Sum,
    TextField,
    Value,
    When,
)
from django.db.models.functions import Cast, Length

from django_belay.admin.history import entries_since
from django_belay.admin.payload import MAX_BYTES
from django_belay.contract.names import read_scopes
from django_belay.contract.state import INCOMPLETE
from django_belay.fields import StoredJSONField
from django_belay.models import Event, Job, Signal, Step

#: Steps of one page.
STEPS: Final = 100
#: Events shown between them; a page of events alone has twice as many.
EVENTS: Final = 100
SIGNALS: Final = 50
CHILDREN: Final = 20
ACTIONS: Final = 50

#: Bytes of an engine's own value: the ids of 50,000 children.
MAX_RESERVED: Final = 524_288

#: States of children and members, what an operator wants to see first.
ATTENTION: Final = ("failed", "running", "awaiting", "paused", "held", "ready", "cancelled", "succeeded")


def attention_first() -> Case:
    """Orders jobs by how much they ask for a look."""
    ranks = [When(state=state, then=Value(rank)) for rank, state in enumerate(ATTENTION)]
    return Case(*ranks, default=Value(-1))


@dataclass(frozen=True, slots=True, kw_only=True)
class Children:
    """A job's children: all of them counted, a few by themselves."""

    counts: dict[str, int] = field(default_factory=dict)
    spent_usd_micros: int = 0
    first_at: datetime | None = None
    some: Sequence[Job] = ()

    @property
    def total(self) -> int:
        return sum(self.counts.values())

    @property
    def open(self) -> int:
        return sum(count for state, count in self.counts.items() if state in INCOMPLETE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Excerpt:
    """A page of steps, and whatever else happened in their time.

    Attributes:
        steps: Rows with ``size`` and, where it may be shown and is short, ``shown``: the value.
        before: The step before them, ``None`` at the journal's beginning.
        back: How many pages there are after this one.
        total: Steps of the whole journal.
        events: The newest of that time; ``older_events`` says whether there are more.
    """

    steps: Sequence[dict[str, Any]] = ()
    before: dict[str, Any] | None = None
    back: int = 0
    total: int = 0
    events: Sequence[dict[str, Any]] = ()
    older_events: bool = False
    signals: Sequence[dict[str, Any]] = ()
    actions: Sequence[LogEntry] = ()
    children: Children = field(default_factory=Children)

    @property
    def since(self) -> datetime | None:
        """Where this page's time begins; ``None`` with the job itself."""
        return None if self.before is None else self.before["inserted_at"]

    @property
    def until(self) -> datetime | None:
        """Where it ends; ``None`` with the present."""
        return self.steps[-1]["inserted_at"] if self.back and self.steps else None

    def covers(self, instant: datetime | None) -> bool:
        """Whether something of that instant belongs on this page."""
        if instant is None:
            return self.until is None
        return (self.since is None or instant > self.since) and (self.until is None or instant <= self.until)


def read_excerpt(job: Job, *, back: int, with_payloads: bool) -> Excerpt:
    """The page of a job's journal that has ``back`` later ones."""
    total = Step.objects.filter(job_id=job.pk).count()
    back = min(back, max(0, (total - 1) // STEPS))
    found = list(_steps(job.pk, with_payloads)[back * STEPS : (back + 1) * STEPS + 1])
    page = Excerpt(
        steps=found[:STEPS][::-1],
        before=found[STEPS] if len(found) > STEPS else None,
        back=back,
        total=total,
    )
    events = list(_between(_events(job.pk, with_payloads), page)[: EVENTS + 1])
    return Excerpt(
        steps=page.steps,
        before=page.before,
        back=back,
        total=total,
        events=events[:EVENTS][::-1],
        older_events=len(events) > EVENTS,
        signals=_signals(job, with_payloads),
        actions=_actions(job),
        children=read_children(job.pk),
    )


def read_events(job_id: int, *, before: int | None, with_payloads: bool) -> Sequence[dict[str, Any]]:
    """Events below a number, newest last; one more than a page has where there are more."""
    found = _events(job_id, with_payloads)
    if before is not None:
        found = found.filter(seq__lt=before)
    return list(found[: 2 * EVENTS + 1])[::-1]


def read_children(job_id: int) -> Children:
    """How a job's children stand."""
    groups = list(
        Job.objects.children_of(job_id)
        .order_by()
        .values("state")
        .annotate(count=Count("pk"), spent=Sum("spent_usd_micros"), first_at=Min("inserted_at"))
    )
    if not groups:
        return Children()
    some = (
        Job.objects.children_of(job_id)
        .only("id", "kind", "state", "unique_key", "inserted_at", "finished_at")
        .order_by(attention_first(), "id")[:CHILDREN]
    )
    return Children(
        counts={group["state"]: group["count"] for group in groups},
        spent_usd_micros=sum(group["spent"] or 0 for group in groups),
        first_at=min(group["first_at"] for group in groups),
        some=list(some),
    )


def _steps(job_id: int, with_payloads: bool) -> Any:
    """Newest first; the engine's own values are read in any case: its instants and ids are no payload."""
    allowed = Q(size__lte=MAX_RESERVED, name__startswith="$")
    if with_payloads:
        allowed |= Q(size__lte=MAX_BYTES)
    shown = Case(When(allowed, then=F("value")), default=None, output_field=BinaryField())
    return (
        Step.objects.filter(job_id=job_id)
        .order_by("-seq", "-name")
        .annotate(size=Length("value"))
        .annotate(shown=shown)
        .values("seq", "name", "usd_micros", "tokens", "inserted_at", "size", "shown")
    )


def _events(job_id: int, with_payloads: bool) -> Any:
    """Newest first."""
    found = Event.objects.filter(job_id=job_id).order_by("-seq")
    return _with_payload(found, with_payloads).values("seq", "inserted_at", "size", "shown")


def _between(events: Any, page: Excerpt) -> Any:
    if page.until is not None:
        events = events.filter(inserted_at__lte=page.until)
    return events if page.since is None else events.filter(inserted_at__gt=page.since)


def _signals(job: Job, with_payloads: bool) -> Sequence[dict[str, Any]]:
    """The newest payload of each name that the job can read."""
    scopes = read_scopes(job.pk, job.workflow_id, job.await_scope)
    found = _with_payload(Signal.objects.filter(scope__in=scopes), with_payloads)
    return list(
        found.order_by("-inserted_at").values("scope", "name", "inserted_at", "size", "shown")[:SIGNALS]
    )


def _with_payload(rows: Any, allowed: bool) -> Any:
    """``size``, and ``shown`` where the payload is short; both empty for who may not see it."""
    if not allowed:
        nothing = Value(None, output_field=StoredJSONField())
        return rows.annotate(size=Value(0), shown=nothing)
    size = Length(Cast("payload", TextField()))
    shown = Case(When(size__lte=MAX_BYTES, then=F("payload")), default=None, output_field=StoredJSONField())
    return rows.annotate(size=size).annotate(shown=shown)


def _actions(job: Job) -> Sequence[LogEntry]:
    """What operators did to it from the desk."""
    entries = LogEntry.objects.filter(content_type=get_content_type_for_model(job), object_id=str(job.pk))
    found = entries_since(entries, job.inserted_at).select_related("user")
    return list(found.order_by("-action_time")[:ACTIONS])
