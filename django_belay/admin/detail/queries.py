"""Queries for the job detail page. Their number does not grow with the job's history, and their results are bounded."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final
from urllib.parse import quote, unquote

from django.contrib.admin.models import LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.db.models import BinaryField, Case, F, Q, QuerySet, TextField, Value, When
from django.db.models.functions import Cast, Length, Substr
from django.template.defaultfilters import filesizeformat
from django.utils.translation import gettext as _

from django_belay import conf
from django_belay._api import form_data
from django_belay._api.privacy import mask_input
from django_belay._api.timezones import to_utc
from django_belay.admin.history import entries_since, prepare_entries
from django_belay.admin.payload import format_full_value
from django_belay.admin.urls import parse_digits
from django_belay.contract import envelope
from django_belay.contract.encryption import remember_keys
from django_belay.contract.envelope import Opaque
from django_belay.contract.names import read_scopes
from django_belay.explanation.facts import JobFacts, starts_with
from django_belay.explanation.old_keys import to_record
from django_belay.explanation.states import read_most_urgent
from django_belay.explanation.values import MAX_BYTES, MAX_INTERNAL_BYTES
from django_belay.fields import StoredJSONField
from django_belay.models import Event, Job, Signal, Step
from django_belay.records.compensations import DECLARED, get_step_name
from django_belay.records.encrypted_data import reveal_payload, reveal_result, reveal_step
from django_belay.records.reserved import (
    ABORT,
    ANSWER,
    AWAIT,
    HIDDEN_SIGNALS,
    HIDDEN_STEPS,
    REQUEST,
    RETRY,
    SLEEP,
    STATE_SIGNAL,
)
from django_belay.records.shared_compensations import TO_RUN, find_shared_id, list_owned
from django_belay.records.step_history import DURATION_BYTES, plain_value, without_until
from django_belay.records.tenancy import add_tenant_scopes, get_schema
from django_belay.utils.masking import MASK

#: The columns of a job that require the permission ``view_job_payload``.
PAYLOADS: Final = ("input", "meta", "result", "errors")

STEPS_PER_PAGE: Final = 20_000
EVENTS_PER_PAGE: Final = 5_000
MAX_SIGNALS: Final = 50
MAX_JOBS: Final = 1_000
MAX_LOG_ENTRIES: Final = 50


_JOB_COLUMNS: Final = (
    "id",
    "kind",
    "state",
    "inserted_at",
    "finished_at",
    "spent_usd_micros",
    "spent_tokens",
)


#: Larger values are not sent to the browser, even by the view that shows a payload in full.
MAX_FULL_BYTES: Final = 16 * 1_048_576


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryPage:
    """A page of a job's steps, with the related events, signals, admin actions and child jobs.

    Attributes:
        steps: Step rows. Only sleeps and backoffs have their value, as ``content``. ``head`` is a value's start.
        before: The step preceding this page, or ``None`` on the earliest page.
        back: The number of later pages.
        events: The latest events in this page's time range. ``older_events`` is true if there are more.
        compensations: The calls that ``ctx.on_abort()`` has stored, in the order in which they run.
        shares_with: The IDs of the original and the forks that share some of them.
        children: The most urgent of the job's children.
    """

    steps: Sequence[dict[str, Any]] = ()
    before: dict[str, Any] | None = None
    back: int = 0
    events: Sequence[dict[str, Any]] = ()
    older_events: bool = False
    signals: Sequence[dict[str, Any]] = ()
    compensations: Sequence[str] = ()
    shares_with: Sequence[int] = ()
    actions: Sequence[LogEntry] = ()
    children: Sequence[Job] = ()
    enqueued: Sequence[Job] = ()

    @property
    def since(self) -> datetime | None:
        """The start of this page's time range, or ``None`` on the earliest page."""
        return None if self.before is None else to_utc(self.before["inserted_at"])

    @property
    def until(self) -> datetime | None:
        """The end of this page's time range, or ``None`` on the latest page."""
        return to_utc(self.steps[-1]["inserted_at"]) if self.back and self.steps else None

    def covers(self, timestamp: datetime | None) -> bool:
        """Return whether ``timestamp`` is in this page's time range. ``None`` belongs to the latest page."""
        if timestamp is None:
            return self.until is None
        return (self.since is None or timestamp > self.since) and (
            self.until is None or timestamp <= self.until
        )


def read_history_page(facts: JobFacts, *, back: int, events_before: int | None) -> HistoryPage:
    """Load the page of step history that is ``back`` pages before the latest."""
    job, with_payloads = facts.job, facts.with_payloads
    rows = list(_steps(job.pk)[back * STEPS_PER_PAGE : (back + 1) * STEPS_PER_PAGE + 1])
    page = HistoryPage(
        steps=rows[:STEPS_PER_PAGE][::-1],
        before=rows[STEPS_PER_PAGE] if len(rows) > STEPS_PER_PAGE else None,
        back=back,
    )
    events = _events(job.pk, page, events_before)
    names = facts.record_names
    children = Job.objects.children_of(job.pk)
    enqueued = Job.objects.filter(pk__in=_list_ids(job.enqueued_ids))
    return replace(
        page,
        events=events[:EVENTS_PER_PAGE][::-1],
        older_events=len(events) > EVENTS_PER_PAGE,
        signals=_signals(job, with_payloads),
        compensations=_compensations(job.pk) if DECLARED in names else (),
        shares_with=sorted(set(filter(None, map(find_shared_id, names))) - {job.pk}),
        actions=_actions(job, with_payloads),
        children=read_most_urgent(children, _JOB_COLUMNS, MAX_JOBS) if facts.children.total else (),
        enqueued=read_most_urgent(enqueued, _JOB_COLUMNS, MAX_JOBS),
    )


def _compensations(job_id: int) -> list[str]:
    steps = _with_value(Step.objects.filter(job_id=job_id), starts_with((ABORT, TO_RUN))).order_by("seq")
    records = [
        to_record(*row) for row in steps.values_list("job_id", "seq", "name", "inserted_at", "content")
    ]
    return [get_step_name(call.name) for call in list_owned(records)]


def _list_ids(payload: Any) -> list[int]:
    return [pk for pk in payload[:MAX_JOBS] if type(pk) is int] if isinstance(payload, list) else []


def _with_value(steps: QuerySet[Step], allowed: Q) -> Any:
    content = Case(When(allowed, then=F("value")), default=None, output_field=BinaryField())
    return steps.annotate(size=Length("value")).annotate(content=content)


def _steps(job_id: int) -> Any:
    """Return the visible step rows, newest first."""
    steps = Step.objects.filter(job_id=job_id).exclude(starts_with(HIDDEN_STEPS)).order_by("-seq", "-name")
    rows = _with_value(steps, starts_with((SLEEP, RETRY)) & Q(size__lte=MAX_BYTES))
    head = Substr("value", 1, DURATION_BYTES, output_field=BinaryField())
    return rows.values("seq", "name", "usd_micros", "tokens", "inserted_at", "content", head=head)


def read_step_values(
    job_id: int, numbers: Sequence[int], *, with_payloads: bool
) -> dict[str, dict[str, Any]]:
    """Load the ``size`` and, if small, ``content`` of steps. Internal steps need no payload permission."""
    allowed = Q(size__lte=MAX_INTERNAL_BYTES, name__startswith="$")
    if with_payloads:
        allowed |= Q(size__lte=MAX_BYTES)
    rows = _with_value(Step.objects.filter(job_id=job_id, seq__in=numbers), allowed)
    keys = remember_keys(conf.get().encryption_keys) if with_payloads else ()
    return {
        row["name"]: {**row, "content": reveal_step(row["name"], row["content"], keys)}
        for row in rows.values("name", "size", "content")
    }


def read_event_values(
    job_id: int, numbers: Sequence[int], *, with_payloads: bool
) -> dict[int, dict[str, Any]]:
    """Load the ``size`` and, if small, ``content`` of events."""
    rows = _with_payload(Event.objects.filter(job_id=job_id, seq__in=numbers), with_payloads)
    return {row["seq"]: row for row in _reveal(rows.values("seq", "size", "content"))}


def _events(job_id: int, page: HistoryPage, before: int | None) -> list[Any]:
    bounds = {"seq__lt": before, "inserted_at__gt": page.since, "inserted_at__lte": page.until}
    events = Event.objects.filter(job_id=job_id, **{key: value for key, value in bounds.items() if value})
    return list(events.order_by("-seq").values("seq", "inserted_at")[: EVENTS_PER_PAGE + 1])


def _signals(job: Any, with_payloads: bool) -> Sequence[dict[str, Any]]:
    """Return the job's published value and the most recent signals in the scopes that it can read."""
    shared = (None, None) if job.is_erased else (job.workflow_id, job.await_scope)
    scopes = add_tenant_scopes(read_scopes(job.pk, *shared), get_schema(job.meta))
    rows = Signal.objects.filter(scope__in=scopes).exclude(name__in=HIDDEN_SIGNALS)
    rows = rows.order_by(Case(When(name=STATE_SIGNAL, then=0), default=1), "-inserted_at")
    return read_signal_rows(rows, MAX_SIGNALS, with_payloads=with_payloads)


def read_signal_rows(signals: QuerySet[Any], limit: int, *, with_payloads: bool) -> list[dict[str, Any]]:
    """Load up to ``limit`` signals with their ``size``, and their ``content`` if it is small."""
    rows = _with_payload(signals, with_payloads)
    return _reveal(rows.values("scope", "name", "inserted_at", "size", "content")[:limit])


def _reveal(rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    keys = remember_keys(conf.get().encryption_keys)
    return [{**row, "content": reveal_payload(row.get("scope"), row["content"], keys)} for row in rows]


def get_request_id(name: str) -> str:
    """Return the ID of the approval request that a step or signal with this name would belong to."""
    if name.startswith(AWAIT):
        return without_until(name).removeprefix(AWAIT).rpartition(":")[0]
    return name.removeprefix(REQUEST).removeprefix(ANSWER)


def _with_payload(rows: Any, allowed: bool) -> Any:
    """Annotate rows with the payload's ``size`` and, if small, ``content``. Hide both unless ``allowed``."""
    if not allowed:
        null = Value(None, output_field=StoredJSONField())
        return rows.annotate(size=Value(0), content=null)
    size = Length(Cast("payload", TextField()))
    content = Case(When(size__lte=MAX_BYTES, then=F("payload")), default=None, output_field=StoredJSONField())
    return rows.annotate(size=size).annotate(content=content)


def _actions(job: Job, with_payloads: bool) -> list[LogEntry]:
    """Return the job's most recent admin log entries."""
    entries = LogEntry.objects.filter(content_type=get_content_type_for_model(job), object_id=str(job.pk))
    rows = entries_since(entries, job.inserted_at).select_related("user")
    latest = list(rows.order_by("-action_time", "-pk")[:MAX_LOG_ENTRIES])
    prepare_entries(job, latest, with_payloads=with_payloads)
    return latest


def signal_key(scope: str, name: str) -> str:
    """Join a signal's scope and name into one string. The scope is quoted because both can contain spaces."""
    return f"{quote(scope, safe=':')} {name}"


def load_payload_text(job_id: int, source: str, name: str) -> str | None:
    """Return a payload as text, or ``None`` if it does not exist.

    Args:
        source: ``"step"``, ``"event"``, ``"signal"`` or the name of a job column.
        name: The step name, the event number or the :func:`signal_key`. A masked scope is the one that the job awaits.
    """
    rows, column = _locate(job_id, source, name)
    if rows is None:
        return None
    is_binary = column in ("value", "result")
    size = Length(column) if is_binary else Length(Cast(column, TextField()))
    length = rows.annotate(size=size).values_list("size", flat=True).first()
    if length is None:
        return None
    if length > MAX_FULL_BYTES:
        return _("This value is too large to display (%(size)s).") % {"size": filesizeformat(length)}
    value = rows.values_list(column, flat=True).first()
    keys = conf.get().encryption_keys
    if source == "result":
        value = reveal_result(value, keys)
    elif source == "step":
        value = envelope.decode_or_opaque(reveal_step(name, value, keys))
    elif source == "signal":
        value = reveal_payload(unquote(name.partition(" ")[0]), value, keys)
    if source == "input":
        value = mask_input(rows.values_list("kind", flat=True).first() or "", value)
    if source == "step":
        value = plain_value(name, value)
        if Step.objects.filter(job_id=job_id, name=REQUEST + get_request_id(name)).exists():
            value = form_data.to_plain(value)
    return format_full_value(value.as_json() if isinstance(value, Opaque) else value)


def _locate(job_id: int, source: str, name: str) -> tuple[QuerySet[Any] | None, str]:
    if job_id >= 2**63 or "\0" in name:
        return None, ""
    # The hidden steps include the arguments of compensations.
    if source == "step" and not name.startswith(HIDDEN_STEPS):
        return Step.objects.filter(job_id=job_id, name=name), "value"
    if source == "event" and (seq := parse_digits(name, max_digits=9)) is not None:
        return Event.objects.filter(job_id=job_id, seq=seq), "payload"
    if source == "signal":
        scope, _space, signal = name.partition(" ")
        scope = unquote(scope)
        scopes: Sequence[str] = [scope]
        if scope == MASK and (job := Job.objects.filter(pk=job_id).only("await_scope", "meta").first()):
            scopes = add_tenant_scopes(filter(None, [job.await_scope]), get_schema(job.meta))
        return Signal.objects.filter(scope__in=scopes, name=signal), "payload"
    if source in PAYLOADS:
        return Job.objects.filter(pk=job_id), source
    return None, ""
