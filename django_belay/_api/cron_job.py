"""Validate schedules and build their jobs (§8.5). Schedules from every source are ``CronRow`` objects."""

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from django_belay import conf
from django_belay._api.enqueue import build_foreign_job, make_row_builder
from django_belay._api.options import merge_options
from django_belay.conf import tenants
from django_belay.contract.encryption import is_encrypted
from django_belay.contract.job import JSON, NewJob
from django_belay.contract.json_size import to_bounded_jsonb
from django_belay.contract.json_value import MAX_DEPTH, check_json
from django_belay.contract.validation import check_name
from django_belay.engine.enqueueing.refusals import raise_key_error
from django_belay.engine.enqueueing.rows import count_named_objects
from django_belay.exceptions import ConfigurationError, InvalidCron
from django_belay.inputs.containers import copy_value
from django_belay.inputs.order import restore_order
from django_belay.inputs.zones import Zones
from django_belay.parsing.durations import to_timedelta
from django_belay.records.arguments import encode_zones, get_details, without_details
from django_belay.records.reserved import INPUT_ORDER_KEY, INPUT_ZONES_KEY, KEYWORDS_MARKER, SCHEMA_KEY
from django_belay.records.tenancy import get_schema
from django_belay.registry import JobDefinition, JobOptions, Shared, Unique, get_key, registry
from django_belay.storage.base import CronRow, ForeignCronRow
from django_belay.storage.base.runtime import PAUSE_KEY

#: The options that every SDK accepts in ``belay_crons.opts``. All others come from the job's definition.
OPTIONS = ("queue", "priority", "max_attempts", "partition_key", "meta", "unique")


@dataclass(slots=True, kw_only=True, frozen=True)
class HostedSchedule(CronRow):
    """A schedule that an extension's scheduler fires, unless a stored row or ``CRONS`` has its name.

    Its ``input`` is ``None`` if only that scheduler can build the job.

    Attributes:
        scheduler: The extension's name.
        has_expression: Whether ``expression`` gives the times. Otherwise it only describes them.
        next_run: An estimate of the next run of a schedule without an expression.
        problem: Why the schedule does not run.
    """

    scheduler: str
    has_expression: bool
    next_run: datetime | None
    problem: str | None

    @property
    def is_storable(self) -> bool:
        """Whether a stored copy would enqueue the same jobs."""
        return self.has_expression and self.input is not None


def get_settings_schedules(
    names: Collection[str] | None = None, *, reads_database: bool = False
) -> dict[str, CronRow]:
    """Return all or the named schedules of extensions and ``BELAY["CRONS"]``, by name. ``CRONS`` takes precedence."""
    entries: dict[str, CronRow] = {}
    for extension in registry.extensions:
        entries.update(extension.get_schedules(names, reads_database=reads_database))
    crons = conf.get().crons
    for name in crons if names is None else filter(crons.__contains__, names):
        entries[name] = replace(crons[name], input=dict(crons[name].input), opts=dict(crons[name].opts))
    return entries


def to_pause_row(entry: CronRow, *, paused: bool) -> CronRow:
    """Return the row that pauses or resumes a schedule of the settings without replacing it.

    It is also a working copy, because other SDKs read it as an ordinary schedule.
    """
    row = CronRow(name=entry.name, expression=entry.expression, kind=entry.kind, input={}, opts={})
    if not isinstance(entry, HostedSchedule) or entry.is_storable:
        row = to_stored(replace(row, input=entry.input, opts=entry.opts))
    elif paused:
        row = replace(row, expression="@yearly")  # Other SDKs need a valid one.
    else:
        raise InvalidCron(f"Schedule {entry.name!r:.80} is disabled in {entry.scheduler}. Enable it there.")
    return replace(
        row, paused=paused, opts={**row.opts, "meta": {**row.opts.get("meta", {}), PAUSE_KEY: True}}
    )


def to_stored(row: CronRow, zones: Zones | None = None) -> CronRow:
    """Validate a row, convert its options to JSON and, if the job requires it, encrypt its input.

    The ``meta`` option gets the order and the zones of the input, which any SDK then copies to the jobs.
    """
    job, options = build_job(row, conf.clock().now()), encode_options(row)
    details = get_details(job.meta)
    if zones:
        details[INPUT_ZONES_KEY] = encode_zones(
            zones, conf.get().encryption_keys if is_encrypted(job.input) else None
        )
    if details:
        options["meta"] = {**options.get("meta", {}), **details}
    return replace(row, input=job.input, opts=options)


def split_details(entry: CronRow) -> tuple[CronRow, dict[str, JSON]]:
    """Return a schedule as it was given to ``to_stored()``, and what that has added to its ``meta``."""
    if not isinstance(options := _unwrap_keywords(entry.opts), dict):
        return entry, {}
    entry = replace(entry, opts={name: _unwrap_keywords(value) for name, value in options.items()})
    details = get_details(entry.opts.get("meta"))
    if not details:
        return entry, details
    input, options = copy_value(entry.input), dict(entry.opts)
    if isinstance(input, dict) and INPUT_ORDER_KEY in details:
        restore_order(input, details[INPUT_ORDER_KEY])
    if meta := without_details(options.pop("meta")):
        options["meta"] = meta
    return replace(entry, input=input, opts=options), details


def _unwrap_keywords(value: JSON) -> JSON:
    """Return the object for a keyword list, which the Elixir SDK stores as ``{"$kw": ...}``, or else the value."""
    if isinstance(value, dict) and value.keys() == {KEYWORDS_MARKER}:
        with suppress(TypeError, ValueError):
            return dict(value[KEYWORDS_MARKER])
    return value


def is_pause(row: CronRow) -> bool:
    """Return whether a stored row only pauses a schedule of the settings."""
    return row.paused and row.is_pause_row


def is_external(entry: CronRow) -> bool:
    """Return whether a schedule must be left to the SDK that wrote it.

    Only the job's code has its default queue and attempts, and knows whether to encrypt the input.
    """
    return isinstance(entry, ForeignCronRow) and entry.kind not in registry


def encode_options(entry: CronRow) -> dict[str, Any]:
    """Return a valid schedule's options as JSON. Omit nulls, which the Elixir SDK would use as values."""
    stored = {name: value for name, value in entry.opts.items() if value is not None}
    if "unique" in stored and (unique := _options(entry, registry.find(entry.kind)).unique) is not None:
        fields: dict[str, Any] = {"across": list(unique.key.across)} if isinstance(unique.key, Shared) else {}
        if unique.within is not None:
            fields["within"] = int(to_timedelta(unique.within).total_seconds())
        elif unique.scope == "always":
            fields["scope"] = unique.scope
        elif unique.replace:
            fields["replace"] = True
        stored["unique"] = {"key": get_key(unique.key), **fields} if fields else unique.key
    return dict(check_json(stored, path="options", max_depth=MAX_DEPTH))


def build_job(entry: CronRow, now: datetime) -> NewJob:
    """Build the job that a schedule enqueues, without assigning it a slot.

    An unregistered kind is assumed to belong to another SDK, and its input is used unchanged. ``META`` functions and
    keys see the schedule's schema, whichever schema the caller is in.

    Raises:
        InvalidCron: The kind or options are invalid.
        InvalidInput: The input does not match the job's signature or cannot be stored.
        PayloadTooLarge: The input exceeds ``MAX_INPUT_BYTES``.
    """
    entry, details = split_details(entry)
    # Without a description, a stored input has only the backend's order.
    with tenants.use_schema(get_schema(get_meta(entry))):
        job = _build_job(entry, now, has_order=entry.updated_at is None or INPUT_ORDER_KEY in details)
    if job.key_error and entry.updated_at is None:
        raise_key_error(job.key_error)
    job.key_error = None  # A stored schedule was accepted when it was saved.
    return replace(job, meta=details | job.meta) if details else job


def get_meta(entry: CronRow) -> dict[str, Any]:
    """Return a schedule's ``meta``, or an empty one if it is invalid."""
    meta = entry.opts.get("meta") if isinstance(entry.opts, Mapping) else None
    return dict(meta) if isinstance(meta, Mapping) else {}


def assign_schema(row: CronRow, schema: str | None, existing: CronRow | None) -> CronRow:
    """Return the row of a ``put()`` with the schema in which its jobs run, or raise ``InvalidCron``.

    The caller's schema is no default, because a migration or an operator may be in any.
    """
    if not tenants.has_schemas():
        if schema is not None:
            raise InvalidCron("A schedule can have a schema only if the project uses django-tenants.")
        return row
    public, meta, stored = tenants.get_public_schema(), get_meta(row), get_meta(existing) if existing else {}
    if schema is None and SCHEMA_KEY in meta:
        schema = get_schema(meta) or public
    if SCHEMA_KEY in stored:
        own = get_schema(stored) or public
        if schema not in (None, own):
            raise InvalidCron(
                f"Schedule {row.name!r:.80} runs in the schema {own!r}. All schemas share the names of schedules, "
                "so choose another name, or delete that schedule first."
            )
        schema = own
    elif schema is None and existing is not None:
        return row
    elif schema is None:
        schema = tenants.get_current_schema() or public
        if schema != public and schema not in meta.values():  # The project may store the schema itself.
            raise InvalidCron(
                f"A schedule that is created in a tenant's schema must name its schema: {schema!r} or {public!r}."
            )
    return replace(row, opts=tenants.add_schema(row.opts, check_name("schema", schema, InvalidCron)))


def _build_job(entry: CronRow, now: datetime, *, has_order: bool) -> NewJob:
    try:
        check_name("kind", entry.kind)
        definition = registry.find(entry.kind)
        options = _options(entry, definition)
    except ConfigurationError as error:
        raise InvalidCron(str(error)) from error
    value = entry.input
    if not isinstance(value, dict):
        raise InvalidCron(f"The schedule's input must be a JSON object, got {type(value).__name__}.")
    if definition is None:
        # Its key can't be declared as shared, so it is shared as in the other SDK's own schedules.
        return replace(build_foreign_job(entry.kind, value, options, now), own_kinds=())
    if is_encrypted(value):  # Its size was checked before it was encrypted.
        return make_row_builder(definition.kind, replace(options, encrypted=False), now=now).make(value, b"")
    definition.codec.decode(value)
    named_objects = count_named_objects(definition) if has_order else None
    rows = make_row_builder(definition.kind, options, now=now, named_objects=named_objects)
    limits = conf.get()
    return rows.make(
        *to_bounded_jsonb(value, path="input", max_depth=limits.max_depth, max_bytes=limits.max_input_bytes)
    )


def _options(entry: CronRow, definition: JobDefinition | None) -> JobOptions:
    if not isinstance(entry.opts, Mapping):
        raise InvalidCron(f"The schedule's options must be a JSON object, got {type(entry.opts).__name__}.")
    overrides = {name: value for name, value in entry.opts.items() if value is not None}
    if callable(overrides.get("partition_key")):
        raise InvalidCron("A schedule's partition_key must be a string. Set a callable in @job instead.")
    if "unique" in overrides:
        overrides["unique"] = _parse_unique(overrides["unique"], is_registered=definition is not None)
    base = JobOptions() if definition is None else definition.options
    return merge_options(base, overrides, where="Schedule", allowed=OPTIONS)


def _parse_unique(value: Any, *, is_registered: bool) -> Unique:
    if isinstance(value, Mapping):
        fields = {name: item for name, item in value.items() if item is not None}
        if not {"key"} <= fields.keys() <= {"key", "within", "scope", "replace", "across"}:
            raise InvalidCron(
                "A schedule's unique option takes 'key', and optionally 'within', 'scope', 'replace' or 'across'."
            )
        if "across" in fields:
            fields["key"] = Shared(fields["key"], across=fields.pop("across"))
        value = Unique(**fields)
    unique = value if isinstance(value, Unique) else Unique(value)
    if not isinstance(get_key(unique.key), str):
        raise InvalidCron("A schedule's unique key must be a string. Set a callable in @job instead.")
    if not is_registered and (unique != Unique(unique.key) or isinstance(unique.key, Shared)):
        # Pausing stores the schedule, and a stored object makes the Elixir SDK skip all due schedules.
        raise InvalidCron("A schedule of an unregistered kind accepts only a string as its unique option.")
    return unique


def external_schedule_error(name: str) -> InvalidCron:
    """Return the error for an attempt to change or run another SDK's schedule."""
    return InvalidCron(
        f"Schedule {name!r:.80} belongs to another SDK. Change or run it there, or delete it first."
    )
