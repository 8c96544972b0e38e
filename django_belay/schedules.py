"""Manage schedules, which enqueue jobs at the times given by a cron expression or an interval.

A schedule stored with ``put()`` overrides one of the same name in ``BELAY["CRONS"]``. Workers apply changes
without a restart. Each scheduled time, called a slot, enqueues one job however many workers are running.

An unknown schedule name raises ``InvalidCron``. Each function has an async variant with an ``a`` prefix.
"""

import difflib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from functools import cached_property, partial
from itertools import islice
from typing import Any, Literal

from django_belay import conf
from django_belay._api import enqueue
from django_belay._api.async_wrappers import make_async
from django_belay._api.cron_job import (
    HostedSchedule,
    assign_schema,
    build_job,
    encode_options,
    external_schedule_error,
    get_meta,
    get_settings_schedules,
    is_external,
    split_details,
    to_pause_row,
    to_stored,
)
from django_belay._api.timezones import MUST_BE_AWARE, require_zone, to_aware
from django_belay.contract.encryption import decrypt_if_needed, is_encrypted
from django_belay.contract.job import JSON
from django_belay.contract.json_value import dumps, json_text, loads
from django_belay.contract.validation import check_name
from django_belay.db import storage_for_client
from django_belay.deferred import JoiningDeferred
from django_belay.engine.clock import Clock
from django_belay.engine.enqueueing.identity import is_undecided, require_decision
from django_belay.engine.supervisor.scheduler import (
    Scheduler,
    date_edit,
    keep_storable,
    merge_entries,
    record_edit,
    track_first_runs,
)
from django_belay.exceptions import BelayError, InvalidCron
from django_belay.handles import JobHandle
from django_belay.jobs import JobFunction
from django_belay.parsing import clean
from django_belay.parsing.cron import (
    CATCH_UP,
    CatchUp,
    find_zone,
    get_timetable,
    parse_schedule,
    to_expression,
)
from django_belay.parsing.cron.legacy import to_stored_expression
from django_belay.records.reserved import INPUT_ZONES_KEY
from django_belay.records.tenancy import get_schema
from django_belay.registry import registry
from django_belay.storage.base import CronRow, Inserted, Storage

__all__ = [
    "Schedule",
    "acheck",
    "adelete",
    "aget",
    "alist",
    "anext_runs",
    "apause",
    "aput",
    "aresume",
    "arun_now",
    "check",
    "delete",
    "get",
    "list",
    "next_runs",
    "pause",
    "put",
    "resume",
    "run_now",
]

MAX_NEXT_RUNS = 1_000
#: The stored names that an unknown name is compared with, to suggest one.
MAX_COMPARED_NAMES = 100

Origin = Literal["settings", "row", "row over settings"]


@dataclass(slots=True, kw_only=True, frozen=True)
class Schedule:
    """A schedule's configuration and status. See ``put()`` for the attributes that it sets.

    Attributes:
        expression: The expression. If schedulers disagree about its days, it is in a form that states them.
        input: The job's input. In a stored schedule, it is encrypted if the job's inputs are.
        options: Overrides of the job's options, such as ``queue``.
        origin: Whether the schedule is defined in the settings, in a stored row, or in both. A pause
            does not change it.
        updated_at: When the stored row last changed, or ``None`` if there is no row. An edit that keeps the
            schedule's timing is dated before any run that is still due.
        last_slot: The latest slot that a worker has handled, even if a unique key prevented its job.
        last_run: The slot of the last job that the schedule enqueued, or the time of a later ``run_now()``.
        next_run: The next slot, or ``None`` if the schedule is paused or invalid.
        problem: The error message if the schedule is invalid.
        is_registered: Whether this project defines a job function for ``kind``.
        is_external: Whether another SDK stored the schedule for an unregistered kind. Only that SDK enqueues
            its jobs. You can pause, resume or delete it, but not change or run it.
        scheduler: The framework whose scheduler fires the schedule, such as "Celery".
        has_expression: Whether ``expression`` gives the times. Otherwise it only describes them, and
            ``next_run`` is an estimate or ``None``.
        schema: The tenant's schema in which the jobs run, or ``None`` for the public schema.
    """

    name: str
    expression: str
    kind: str
    input: JSON = field(repr=False)
    options: JSON
    timezone: str
    catch_up: str
    paused: bool
    origin: Origin
    updated_at: datetime | None
    last_slot: datetime | None
    next_run: datetime | None
    problem: str | None
    is_registered: bool
    is_external: bool = False
    scheduler: str | None = None
    has_expression: bool = True
    schema: str | None = None
    last_run: datetime | None = None


def get(name: str) -> Schedule:
    """Return the schedule with the given name."""
    return _Schedules.read([name]).get(name)


def next_runs(name: str, *, count: int = 5, after: datetime | None = None) -> Sequence[datetime]:
    """Return a schedule's next run times in UTC, even if it is paused.

    Args:
        name: The schedule's name.
        count: The number of times to return, at most 1,000.
        after: Return only times later than this. Defaults to now.
    """
    if type(count) is not int or not 0 <= count <= MAX_NEXT_RUNS:
        raise InvalidCron(f"count must be an integer from 0 to {MAX_NEXT_RUNS:,}, got {count!r:.60}.")
    if after is not None and (after := to_aware(after)) is None:
        raise InvalidCron(f"'after' {MUST_BE_AWARE}")
    entry = _Schedules.read([name]).find(name)
    if isinstance(entry, HostedSchedule) and not entry.has_expression:
        raise InvalidCron(f"The times of schedule {name!r:.80} are decided by {entry.scheduler}'s scheduler.")
    slots = parse_schedule(entry.expression, entry.timezone).after(after or _now())
    return tuple(islice(slots, count))


def put(
    name: str,
    expression: str | timedelta,
    kind: str | JobFunction[..., Any],
    input: Mapping[str, Any] | None = None,
    *,
    timezone: str | None = None,
    schema: str | None = None,
    catch_up: CatchUp | None = None,
    paused: bool | None = None,
    **options: Any,
) -> Schedule:
    """Create or update a schedule and return it. An unchanged schedule is not written again.

    On PostgreSQL, the write is part of the current transaction.

    Args:
        name: The schedule's unique name.
        expression: A five-field cron expression, an alias such as ``@daily``, or an interval, given as a
            ``timedelta`` or as in ``@every 90s``.
        kind: The job function to enqueue, or its kind.
        input: The job's arguments, as Python values for a job function or as JSON for a kind.
        timezone: The name of the expression's time zone. Defaults to the time zone that ``BELAY["CRONS"]``
            sets for this schedule, or UTC. Unless ``TIME_ZONE`` is UTC, an expression with a fixed hour or
            day needs one.
        schema: With django-tenants, the schema in which the jobs run. A new schedule needs one unless you create
            it in the public schema, and an existing one keeps its own.
        catch_up: Which missed slots to enqueue: ``"latest"`` (the default), ``"all"`` or ``"none"``.
        paused: Whether the schedule is paused. ``None`` keeps the current value.
        **options: The job's ``queue``, ``priority``, ``max_attempts``, ``partition_key``, ``meta`` or
            ``unique``. A unique key must be a string, on its own or in a ``Unique``.

    Raises:
        InvalidCron: The name, expression, time zone or an option is invalid, or the schedule is external.
        UnknownKind: The kind is not registered.
        InvalidInput: The input does not match the job's signature or cannot be stored.
        PayloadTooLarge: The input exceeds ``MAX_INPUT_BYTES``.
    """
    row = _build_row(name, expression, kind, input, timezone, schema, catch_up, paused, options)
    entries = _Schedules.read([name])
    existing, before = entries.rows.get(name), entries.merged.get(name)
    if existing is None or _comparable(existing) != _comparable(row):
        storage, now = _storage(), _now()
        track_first_runs(storage, now)  # The first worker may start after the schedule's first slot.
        if before is not None and not isinstance(before, HostedSchedule):  # Its framework fires its slots.
            after = merge_entries(entries.settings, [row])[name]
            row = replace(row, updated_at=date_edit(storage, before, after, now))
        storage.put_cron(row, now=now)
    return get(name)


def check(
    name: str,
    expression: str | timedelta,
    kind: str | JobFunction[..., Any],
    input: Mapping[str, Any] | None = None,
    *,
    timezone: str | None = None,
    schema: str | None = None,
    catch_up: CatchUp | None = None,
    paused: bool | None = None,
    **options: Any,
) -> Schedule:
    """Validate the arguments as ``put()`` does, and return the schedule without storing it."""
    row = _build_row(name, expression, kind, input, timezone, schema, catch_up, paused, options)
    entries = _Schedules.read([name])
    return _Schedules(entries.settings, {**entries.rows, name: row}).get(name)


def pause(name: str) -> Schedule:
    """Pause a schedule and return it. Slots that pass while it is paused are never enqueued.

    A schedule from the settings keeps following them.
    """
    return _set_paused(name, paused=True)


def resume(name: str) -> Schedule:
    """Resume a paused schedule from its next slot, and return it."""
    return _set_paused(name, paused=False)


def delete(name: str) -> None:
    """Delete a stored schedule. A schedule of the same name in the settings takes effect again.

    A paused schedule stays paused. The last slot is remembered, so recreating the schedule does not repeat it.

    Raises:
        InvalidCron: The schedule does not exist, or exists only in the settings.
    """
    entries = _Schedules.read([name])
    entry, restored = entries.find(name), entries.settings.get(name)
    if entries.get_origin(name) == "settings":
        setting = 'BELAY["CRONS"]' if name in conf.get().crons else "the settings"
        raise InvalidCron(
            f"Schedule {name!r:.80} is defined in {setting}. Remove it there, or pause it instead."
        )
    if restored is not None and entry.paused and not restored.paused:
        _storage().put_cron(to_pause_row(restored, paused=True), now=_now())
        return
    _storage().delete_cron(name)
    if restored is not None:
        record_edit(_storage(), restored, _now())


def run_now(name: str) -> JobHandle:
    """Enqueue a schedule's job in the current transaction and return its handle.

    This also works while the schedule is paused, and does not affect its regular runs.

    Raises:
        EnqueueError: The schedule does not exist, is external, or has invalid options or input.
    """
    now = _now()
    entry = _Schedules.read([name]).find(name)
    _reject_external(entry)
    if isinstance(entry, HostedSchedule) and entry.input is None:
        raise InvalidCron(
            entry.problem or f"Only {entry.scheduler}'s scheduler can build this schedule's job."
        )
    job = replace(build_job(entry, now), cron_name=name)

    def after_insert(inserted: Sequence[Inserted]) -> None:
        if not inserted[0].duplicate:
            _record_run(name, now)
        enqueue.send_job_enqueued([job], inserted)

    return JobHandle.of_insertion(enqueue.insert_many([job], now, then=after_insert))


def _record_run(name: str, now: datetime) -> None:
    """Record a run after the caller's commit, because a lock on the record would hold up the regular runs."""
    client = storage_for_client()
    session, record = client.session, partial(client.storage.record_cron_run, name, now=now)
    deferred = JoiningDeferred(record, "recording the run of a schedule")
    if session.connection.in_atomic_block and session.is_in_callers_transaction():
        deferred.schedule(session.connection.alias)
    else:
        deferred.run()


def find_names(search: str = "") -> Sequence[str]:
    """Return the sorted names of the schedules that have each word of ``search`` in their name or kind."""
    words = clean(search).casefold().split()
    texts = {name: f"{name} {entry.kind}".casefold() for name, entry in _Schedules.read().merged.items()}
    return sorted(name for name, text in texts.items() if all(word in text for word in words))


def get_many(names: Iterable[str]) -> Sequence[Schedule]:
    """Return those of the named schedules that exist."""
    names = keep_storable(names)
    entries = _Schedules.read(names)
    return entries.describe([name for name in names if name in entries.merged])


def make_scheduler(storage: Storage, *, clock: Clock | None = None, fires_hosted: bool = True) -> Scheduler:
    """Return a scheduler for the schedules in the settings and in ``storage``.

    ``fires_hosted`` includes the crontabs and intervals in Celery's ``beat_schedule``, which workers leave to
    Celery's own scheduler.
    """
    settings = get_settings_schedules()
    for name, entry in settings.items():
        if isinstance(entry, HostedSchedule) and not (fires_hosted and entry.is_storable):
            settings[name] = replace(entry, paused=True)  # A stored copy still inherits its time zone.
    return Scheduler(
        storage=storage,
        clock=clock or conf.clock(),
        build=build_job,
        is_external=is_external,
        settings=settings,
        interval_s=conf.get().cron_interval_s,
    )


@dataclass(frozen=True)
class _Schedules:
    settings: Mapping[str, CronRow]
    rows: Mapping[str, CronRow]

    @classmethod
    def read(cls, names: Sequence[str] | None = None) -> _Schedules:
        """Read all schedules, or only the named ones."""
        names = None if names is None else keep_storable(names)
        settings = get_settings_schedules(names, reads_database=True)
        rows = _storage().list_crons() if names is None else _storage().find_crons(names)
        return cls(settings, {row.name: row for row in rows})

    @cached_property
    def merged(self) -> dict[str, CronRow]:
        return merge_entries(self.settings, self.rows.values())

    def find(self, name: str) -> CronRow:
        if name in self.merged:
            return self.merged[name]
        known = {*get_settings_schedules(), *_storage().list_cron_names(limit=MAX_COMPARED_NAMES)}
        matches = difflib.get_close_matches(name, known, n=3) if isinstance(name, str) else []
        suggestions = " or ".join(map(repr, matches))
        hint = f"Did you mean {suggestions}?" if matches else "Run 'belay_cron list' to see all schedules."
        raise InvalidCron(f"Unknown schedule {name!r:.80}. {hint}")

    def get(self, name: str) -> Schedule:
        return self.describe([self.find(name).name])[0]

    def describe(self, names: Sequence[str]) -> Sequence[Schedule]:
        storage, now, storable = _storage(), _now(), keep_storable(names)
        last_slots = storage.last_cron_slots(storable)
        records = storage.list_cron_records(storable)
        described = []
        for name in names:
            last_slot, (recorded_slot, last_run) = last_slots.get(name), records.get(name, (None, None))
            if last_slot is not None and (recorded_slot is None or recorded_slot < last_slot):
                last_run = max(last_slot, last_run or last_slot)  # Another SDK has fired the slot.
            described.append(self._describe(self.merged[name], last_slot, last_run, now))
        return tuple(described)

    def _describe(
        self, entry: CronRow, last_slot: datetime | None, last_run: datetime | None, now: datetime
    ) -> Schedule:
        problem, next_run = _evaluate(entry, now)
        entry, _ = split_details(entry)
        origin = self.get_origin(entry.name)
        hosted = entry if isinstance(entry, HostedSchedule) else None
        return Schedule(
            name=entry.name,
            expression=entry.expression,
            kind=entry.kind,
            input=entry.input,
            options=entry.opts if problem or origin != "settings" else encode_options(entry),
            timezone=entry.timezone or "UTC",
            catch_up=entry.catch_up or "latest",
            paused=entry.paused,
            origin=origin,
            updated_at=entry.updated_at,
            last_slot=last_slot,
            last_run=last_run,
            next_run=next_run,
            problem=problem,
            is_registered=entry.kind in registry,
            is_external=is_external(entry),
            scheduler=hosted.scheduler if hosted else None,
            has_expression=hosted is None or hosted.has_expression,
            schema=get_schema(get_meta(entry)),
        )

    def get_origin(self, name: str) -> Origin:
        if name not in self.settings:
            return "row"
        return "settings" if name not in self.rows or self.rows[name].is_pause_row else "row over settings"


def _reject_external(entry: CronRow | None) -> None:
    if entry is not None and is_external(entry):
        raise external_schedule_error(entry.name)


def _evaluate(entry: CronRow, now: datetime) -> tuple[str | None, datetime | None]:
    """Return a schedule's error message and its next slot. Either can be ``None``."""
    if isinstance(entry, HostedSchedule) and (entry.problem or not entry.has_expression):
        return entry.problem, None if entry.paused or entry.problem else entry.next_run
    try:
        timetable = get_timetable(entry.expression, entry.timezone)
        if not (is_external(entry) or isinstance(entry, HostedSchedule)):
            build_job(entry, now)
    except BelayError as error:
        # Another SDK may accept an expression that this one does not.
        return None if is_external(entry) else str(error), None
    except Exception as error:  # A job's key callable failed. The other schedules must still be listed.
        return f"{type(error).__name__}: {error}", None
    return None, None if entry.paused else timetable.around(now)[1]


def _build_row(
    name: str,
    expression: str | timedelta,
    kind: str | JobFunction[..., Any],
    input: Mapping[str, Any] | None,
    timezone: str | None,
    schema: str | None,
    catch_up: CatchUp | None,
    paused: bool | None,
    options: dict[str, Any],
) -> CronRow:
    """Validate the arguments of ``put()`` and return the row to store."""
    check_name("Schedule name", name, InvalidCron)
    expression = to_expression(expression)
    parse_schedule(expression, timezone)
    if catch_up is not None and catch_up not in CATCH_UP:
        raise InvalidCron(f"catch_up must be one of {', '.join(map(repr, CATCH_UP))}, got {catch_up!r:.40}.")
    entries = _Schedules.read([name])
    existing, configured = entries.merged.get(name), entries.settings.get(name)
    _reject_external(existing)
    require_zone(expression, timezone or (configured.timezone if configured else None))
    if paused is None:
        paused = existing is not None and existing.paused
    stored = entries.rows.get(name)
    row = CronRow(
        name=name,
        expression=to_stored_expression(expression, stored=stored.expression if stored else None),
        kind=_resolve_kind(kind),
        input=_json_input(kind, input),
        opts=options,
        paused=bool(paused),
        timezone=None if timezone is None else str(find_zone(timezone)),
        catch_up=catch_up,
    )
    row = assign_schema(row, schema, existing)
    if is_undecided(conf.get()):
        require_decision([build_job(row, _now())], conf.get())
    if not isinstance(kind, str):
        return to_stored(row, kind.definition.codec.find_zones((), input or {}))
    # JSON has no zones, so an edit that leaves the input as it is keeps them.
    return to_stored(row, _read_zones(existing) if existing and existing.input == row.input else None)


def _read_zones(row: CronRow) -> JSON:
    return decrypt_if_needed(split_details(row)[1].get(INPUT_ZONES_KEY), conf.get().encryption_keys)


def _resolve_kind(kind: str | JobFunction[..., Any]) -> str:
    if isinstance(kind, str):
        return registry.get(kind).kind
    if not isinstance(kind, JobFunction):
        raise InvalidCron(f"kind must be a job function or a string, got {kind!r:.60}.")
    if kind.options != kind.definition.options:
        raise InvalidCron(f"Cannot schedule {kind.kind}.using(). Pass the options to the schedule instead.")
    return kind.kind


def _json_input(kind: str | JobFunction[..., Any], input: Mapping[str, Any] | None) -> dict[str, Any]:
    arguments = {} if input is None else enqueue.check_mapping(input)
    if isinstance(kind, str):
        return dict(arguments)
    limits = conf.get()
    return kind.definition.codec.encode(
        (), arguments, max_depth=limits.max_depth, max_bytes=limits.max_input_bytes
    )


def _comparable(row: CronRow) -> CronRow:
    """Normalize a row so that equivalent schedules compare equal.

    The input is decrypted because encryption produces different bytes each time. An input encrypted with
    an older key is left as is, so that it compares unequal and is rewritten with the current key.
    """
    value, options = row.input, row.opts
    if is_encrypted(value):
        with suppress(BelayError):
            arguments = decrypt_if_needed(value, conf.get().encryption_keys[:1])
            value, options = [dumps(arguments).decode(), _read_zones(row)], split_details(row)[0].opts
    return replace(row, input=_as_json(value), opts=_as_json(options), updated_at=None)


def _as_json(value: JSON) -> JSON:
    """Return a value as it would be read back from a JSON column."""
    return loads(json_text(value).encode())


def _set_paused(name: str, *, paused: bool) -> Schedule:
    entries = _Schedules.read([name])
    entry = entries.find(name)
    if entry.paused == paused:
        return get(name)
    storage, now = _storage(), _now()
    if name in entries.rows and not entries.rows[name].is_pause_row:
        change = storage.pause_cron if paused else storage.resume_cron
        if not change(entry.name, now=now):
            raise InvalidCron(f"Schedule {entry.name!r:.80} was deleted while it was being updated.")
    elif (configured := entries.settings.get(name)) is None:
        raise InvalidCron(f"Schedule {name!r:.80} is no longer in the settings. Delete it.")
    elif configured.paused != paused:
        storage.put_cron(to_pause_row(configured, paused=paused), now=now)
    else:
        record_edit(storage, configured, now)  # First, so that no worker catches up on the pause.
        storage.delete_cron(name)
    return get(name)


def _storage() -> Storage:
    return storage_for_client().storage


def _now() -> datetime:
    return conf.clock().now()


# Defined last because it shadows the builtin.
def list() -> Sequence[Schedule]:
    """Return all schedules, including invalid ones, ordered by name."""
    entries = _Schedules.read()
    return entries.describe(sorted(entries.merged))


acheck = make_async(check)
adelete = make_async(delete)
aget = make_async(get)
alist = make_async(list)
anext_runs = make_async(next_runs)
apause = make_async(pause)
aput = make_async(put)
aresume = make_async(resume)
arun_now = make_async(run_now)
