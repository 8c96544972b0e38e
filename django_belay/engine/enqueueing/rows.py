"""Build job rows from inputs and options, for enqueue calls, child jobs and schedules (§5.1).

``RowBuilder`` turns a job's options into the columns of a ``NewJob``. It reads nothing from storage. For example::

    @job(unique=lambda order_id: f"ship-{order_id}", serial=lambda order_id: f"order-{order_id}")
    def ship(order_id: int): ...

For ``ship.enqueue(7)``, the row has the input ``{"order_id": 7}`` and the unique key ``"ship-7"``. Its ``meta`` has a
digest of ``"order-7"``, and its state is ``held`` until no earlier job has that serial key. The serial key is in
``meta`` because a job can be both serial and unique, and a child job needs the unique key for its spawn.

Each key also carries the keys that the same call had earlier. See ``former_keys.py``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, runtime_checkable

import orjson

from django_belay.contract.encryption import decrypt_if_needed, encrypt, is_encrypted
from django_belay.contract.job import JSON, NewJob
from django_belay.contract.json_size import INPUT_SETTING, MAX_META_BYTES, find_excess, to_bounded_jsonb
from django_belay.contract.json_value import (
    MAX_DEPTH,
    JsonRules,
    check_json,
    dump_jsonb,
    dumps,
    normalize_json,
)
from django_belay.contract.money import covers_descendants
from django_belay.contract.refusals import recurring
from django_belay.contract.uniqueness import window_key
from django_belay.engine.caller.current import current_job_run
from django_belay.engine.enqueueing.former_keys import keep_identity, list_versions, with_former
from django_belay.engine.enqueueing.identity import note_other_tenant
from django_belay.engine.enqueueing.keys import MAX_KEY_BYTES, CallKeys, Decode, PartitionedInput
from django_belay.engine.legacy.inputs import CopiedInput
from django_belay.engine.options import BaseSettings, MetaSource, WorkerOptions
from django_belay.exceptions import ConfigurationError, InvalidInput, PayloadTooLarge
from django_belay.inputs.containers import copy_value
from django_belay.inputs.order import describe_order
from django_belay.inputs.zones import Zones
from django_belay.parsing.durations import as_seconds, to_timedelta
from django_belay.records.arguments import encode_zones
from django_belay.records.deadlines import with_deadline
from django_belay.records.debounce import current_key, make_call
from django_belay.records.lines import SERIAL_LINE, digest_key, join_line
from django_belay.records.reserved import (
    ALL_SCHEMAS_KEY,
    INPUT_ORDER_KEY,
    INPUT_ZONES_KEY,
    RETENTION_KEY,
    SCHEMA_KEY,
    SERIAL_HOLD_KEY,
    SERIAL_KEY,
    SHARED_KEY,
    SUCCESSION_KEY,
    TAGS_KEY,
    copy_meta,
)
from django_belay.records.retention import encode_periods
from django_belay.records.tags import get_tags, inherit_tags, layer_tags
from django_belay.registry import (
    Debounce,
    JobDefinition,
    JobOptions,
    KeyOption,
    Registry,
    Serial,
    Unique,
    get_key,
    is_shared,
    registry,
)
from django_belay.storage.base import Inserted

if TYPE_CHECKING:
    from django_belay.engine.enqueueing.tags import Tagger

_OPEN_ARRAY, _OPEN_OBJECT = b"[{"


def _copy_input(value: dict[str, Any], data: bytes) -> dict[str, Any]:
    """Copy a nested input from its JSON, so that its caller can't change it before the insert."""
    for item in value.values():
        if isinstance(item, (dict, list)):
            copy: dict[str, Any] = orjson.loads(data)
            return copy if current_job_run.get() is None else CopiedInput(copy, value)
    return value


def _find_meta_excess(meta: Mapping[str, JSON]) -> int | None:
    """Return the size of a ``meta`` that is too large for a new call."""
    size = find_excess(meta, MAX_META_BYTES) or len(dumps(meta))
    return size if size > MAX_META_BYTES else None


def count_named_objects(definition: JobDefinition | None) -> int | None:
    """Return the ``named_objects`` of a kind's rows. Another framework's message keeps its own order."""
    if definition is None:
        return 1
    return None if definition.extension else definition.codec.named_objects


def add_order(job: NewJob, definition: JobDefinition | None) -> NewJob:
    """Return a row that was built without ``copy``, with the order that its input has now."""
    named_objects = count_named_objects(definition)
    if named_objects is None or is_encrypted(job.input):
        return job
    order = describe_order(orjson.loads(dump_jsonb(job.input, max_depth=MAX_DEPTH)), named_objects)
    return replace(job, meta={**job.meta, INPUT_ORDER_KEY: order}) if order else job


def _make_tagger(
    definition: JobDefinition | None, meta: Mapping[str, JSON], settings: BaseSettings, **options: Any
) -> Tagger:
    from django_belay.engine.enqueueing.tags import Tagger  # Only a project with tags loads it.

    return Tagger(definition, meta, settings, **options)


def tag_successor(
    job: NewJob, definition: JobDefinition, origin: JSON, settings: BaseSettings, own_meta: Mapping[str, JSON]
) -> NewJob:
    """Tag a row whose ``meta`` is a copy of ``origin``. Only its arguments and ``own_meta`` override that job's tags."""
    if not settings.tags:
        return job
    tags = _make_tagger(definition, job.meta, settings, own_meta=own_meta).derive(job.input)
    return replace(job, meta=inherit_tags({**job.meta, TAGS_KEY: tags}, origin))


def collect_meta(sources: Iterable[MetaSource]) -> dict[str, JSON]:
    """Call the ``BELAY["META"]`` functions and merge their results. Later functions take precedence.

    Raises:
        InvalidInput: A function did not return a JSON-serializable dictionary.
    """
    meta: dict[str, JSON] = {}
    for source in sources:
        values = source()
        if not isinstance(values, Mapping):
            raise recurring(
                InvalidInput(f"{source!r} must return a dictionary, got {type(values).__name__}", path="META")
            )
        meta.update(values)
    return dict(copy_value(check_json(meta, path="META"))) if meta else {}


@dataclass(slots=True)
class PendingInsert:
    """The rows of one insert and, once it has returned, its results."""

    jobs: Sequence[NewJob]
    inserted: Sequence[Inserted] = ()


@contextmanager
def wrap_insert(jobs: Sequence[NewJob], sources: Iterable[MetaSource]) -> Iterator[PendingInsert]:
    """Wrap an insert in the ``around_insert(pending)`` context manager of each source that has one.

    A source may replace ``pending.jobs``. The caller inserts those rows and sets ``pending.inserted``.
    """
    pending = PendingInsert(jobs)
    with ExitStack() as stack:
        for source in sources:
            around_insert = getattr(source, "around_insert", None)
            if around_insert:
                stack.enter_context(around_insert(pending))
        yield pending


class RowBuilder:
    """Builds job rows that share a kind, options and timestamp. Shared columns are computed only once.

    See ``CallKeys`` for ``decode``, and ``describe_order()`` for ``named_objects``. If that is ``None``, no order is
    stored. Pass the rows of a new call to ``check_new_keys()``.

    Attributes:
        is_constant: Whether the rows depend only on the kind, the options, the settings and their input.
    """

    def __init__(
        self,
        kind: str,
        options: JobOptions,
        limits: BaseSettings,
        meta_sources: Sequence[MetaSource],
        now: datetime,
        decode: Decode | None = None,
        registry: Registry = registry,
        *,
        named_objects: int | None = 1,
    ) -> None:
        self._named_objects = named_objects
        self._limits = limits
        self._options = options
        self._now = now

        meta = captured = collect_meta(meta_sources)
        if options.meta:  # This resolves lazy strings.
            meta = {**meta, **normalize_json(dict(options.meta), JsonRules.envelope())}
            if SCHEMA_KEY in captured:  # The option may be a copy of another job's meta.
                meta[SCHEMA_KEY] = captured[SCHEMA_KEY]
        excess = None
        if meta:
            meta = copy_meta(meta)
            excess = _find_meta_excess(meta)
        if options.retention:
            meta[RETENTION_KEY] = encode_periods(options.retention)
        budget = options.budget
        if budget and covers_descendants(budget):
            meta[SHARED_KEY] = True
        if options.unique or options.debounce or options.serial:
            meta.update(note_other_tenant(meta, captured, limits))
        if options.deadline is not None:
            meta = _count_deadline(meta, options, now)
        self._kind, self._meta, self._last_meta = kind, meta, meta
        self._tagger: Tagger | None = None
        if limits.tags:
            self._tagger = _make_tagger(registry.find(kind), meta, limits, captured=captured)
        self._shared: dict[str, Any] = {
            "priority": options.priority,
            "max_attempts": options.max_attempts or limits.max_attempts,
        }
        if excess:
            self._shared["key_error"] = f"meta: {excess}"
        if options.run_after is not None:
            self._shared["ready_at"] = _ready_at(options.run_after, now)
        if budget:
            self._shared.update(budget_usd_micros=budget.usd_micros, budget_tokens=budget.tokens)

        # If the queue is partitioned by an argument, claims read it from the stored input (§6). It must then be
        # added to an input that is encrypted or that omits a default.
        partition = limits.partitions.get(options.queue)
        self._input_partition = partition if partition and partition.column == "input" else None
        has_key = options.unique or options.debounce or options.serial or options.partition_key
        changes_input = options.encrypted or self._input_partition
        self._is_plain = not has_key and not changes_input
        has_times = options.run_after is not None or options.deadline is not None
        self.is_constant = self._is_plain and not (meta_sources or options.meta or has_times)
        if not self._is_plain:
            self._keys = CallKeys(
                kind, registry, meta, limits, encrypted=bool(options.encrypted), decode=decode
            )

    @property
    def may_call_project(self) -> bool:
        """Whether ``make()`` may call a function for a key or a tag, which can read state such as the active language."""
        return not self._is_plain or self._tagger is not None

    def make(
        self,
        value: dict[str, Any],
        data: bytes,
        *,
        path: str = "input",
        copy: bool = True,
        zones: Zones | None = None,
        **fields: Any,
    ) -> NewJob:
        """Build a row from a validated input and its JSON encoding. ``fields`` sets additional columns.

        Without ``copy``, a row that is not encrypted shares the containers in ``value``, and has no order for them yet.

        Raises:
            PayloadTooLarge: The input exceeds ``MAX_INPUT_BYTES``.
            InvalidInput: A key is invalid.
        """
        if len(data) > self._limits.max_input_bytes:
            limit = self._limits.max_input_bytes
            raise PayloadTooLarge(path, size=len(data), limit=limit, setting=INPUT_SETTING)
        # A flat input needs no copy, and searching its JSON is the quickest way to rule out nesting.
        may_be_nested = _OPEN_ARRAY in data or data.rfind(_OPEN_OBJECT) > 0
        stored = _copy_input(value, data) if may_be_nested and copy else value
        has_details = may_be_nested or zones or not self._named_objects or self._tagger
        if self._is_plain:
            meta = (
                self._build_meta(value, stored, data if copy else None, zones) if has_details else self._meta
            )
            return NewJob(self._kind, self._options.queue, stored, meta, **self._shared, **fields)

        options = self._options
        if options.encrypted:
            stored = encrypt(data, self._limits.encryption_keys)
        if self._input_partition:
            passed = value if options.encrypted else stored
            stored = self._keys.add_partition(self._input_partition, passed, stored)
        meta = self._build_meta(value, stored, data if copy else None, zones) if has_details else self._meta
        job = NewJob(self._kind, options.queue, stored, meta, **self._shared, **fields)
        job.partition_key = self._keys.evaluate("partition_key", options.partition_key, value)
        self._check_key(job, "partition_key", job.partition_key, value)
        if job.partition_key and len(job.partition_key.encode()) > MAX_KEY_BYTES:
            job.key_error = (
                f"partition_key: the key is longer than {MAX_KEY_BYTES:,} bytes; use a hash instead"
            )
        if options.unique:
            job = self._make_unique(job, options.unique, value)
        if options.debounce:
            job = self._make_debounced(job, options.debounce, value)
        if options.serial is not None:
            job = self._make_serial(job, options.serial, value)
        return job

    def _build_meta(
        self, value: dict[str, Any], stored: dict[str, Any], data: bytes | None, zones: Zones | None
    ) -> dict[str, JSON]:
        """Return the ``meta`` with the input's order, zones and tags. Equal rows share it, which speeds up a bulk insert."""
        meta, is_secret = dict(self._meta), is_encrypted(stored)
        if data is not None and self._named_objects is not None and not is_secret:
            order = describe_order(stored, self._named_objects, data.count(_OPEN_OBJECT))
            meta |= {INPUT_ORDER_KEY: order} if order else {}
        if zones:
            meta[INPUT_ZONES_KEY] = encode_zones(zones, self._limits.encryption_keys if is_secret else None)
        if self._tagger:  # The meta option may be a copy of another job's, with its tags.
            own = self._tagger.derive(value, encrypted=is_secret)
            meta[TAGS_KEY] = layer_tags(own, get_tags(meta), own)
        last = self._last_meta
        if meta != last:
            self._last_meta = last = meta
        return last

    def _get_key(self, job: NewJob, name: str, option: KeyOption | None, value: dict[str, Any]) -> str | None:
        key = self._keys.get(name, option, value)
        self._check_key(job, name, key, value)
        if key and SCHEMA_KEY in job.meta and not job.meta.get(ALL_SCHEMAS_KEY):
            job.meta = {**job.meta, ALL_SCHEMAS_KEY: is_shared(option, "schemas")}
        return key

    def _check_key(self, job: NewJob, name: str, key: str | None, value: dict[str, Any]) -> None:
        if key and not job.key_error:
            job.key_error = self._keys.describe_placeholder(name, key, value)

    # Each of these leaves the row as it is if the option's function returns None for the call.

    def _make_unique(self, job: NewJob, unique: Unique, value: dict[str, Any]) -> NewJob:
        key = self._get_key(job, "unique", unique.key, value)
        if not key:
            return job
        if get_key(unique.key) is not True and not is_shared(unique.key, "kinds"):
            job.own_kinds = self._keys.get_kinds()
        former_keys = self._keys.list_former_keys(unique.key, key, value)
        if unique.replace:  # See records/succession.py.
            job.meta = {**job.meta, SUCCESSION_KEY: {"replaces": True}}
        if unique.within is None:
            job.unique_mode = unique.scope
        else:
            job.unique_mode = "window"
            window = to_timedelta(unique.within)
            key = window_key(key, window=window, now=self._now)
            former_keys = [
                keep_identity(old, window_key(old, window=window, now=self._now)) for old in former_keys
            ]
        job.unique_key = with_former(key, {old: old for old in former_keys})
        return job

    def _make_debounced(self, job: NewJob, debounce: Debounce, value: dict[str, Any]) -> NewJob:
        """Return the row of a call of a debounced job. See ``records/debounce.py``."""
        key = self._get_key(job, "debounce", debounce.key, value)
        if not key:
            return job
        delay = as_seconds(debounce.delay) or 0
        max_delay = as_seconds(debounce.max_delay)
        if self._options.deadline is not None:
            job = replace(job, meta=_count_deadline(job.meta, self._options, self._now, delay_s=delay))

        # A former key is in use if either its next job or its current job exists.
        replacements = {}
        for old_kind, old_key in self._keys.list_former_kinds_and_keys(debounce.key, key, value):
            old_call = make_call(replace(job, kind=old_kind), old_key, delay=delay, max_delay=max_delay)
            old_unique_key = keep_identity(old_key, str(old_call.unique_key))
            replacements[old_unique_key] = old_unique_key
            replacements[keep_identity(old_key, current_key(old_unique_key))] = old_unique_key

        call = make_call(job, key, delay=delay, max_delay=max_delay)
        call.unique_key = with_former(str(call.unique_key), replacements)
        return call

    def _make_serial(self, job: NewJob, serial: Serial, value: dict[str, Any]) -> NewJob:
        """Return a row that waits in its serial key's line. See ``records/lines.py``."""
        key = self._get_key(job, "serial", serial.key, value)
        if not key:
            return job
        former_keys = self._keys.list_former_keys(serial.key, key, value)
        # A former key is in use if its line has a job.
        replacements = {
            keep_identity(old, SERIAL_LINE + digest_key(old)): digest_key(old) for old in former_keys
        }
        serial_key = with_former(digest_key(key), replacements)
        hold = {SERIAL_HOLD_KEY: True} if serial.hold else {}
        return join_line(replace(job, meta={**job.meta, SERIAL_KEY: serial_key, **hold}))


@runtime_checkable
class Spawnable(Protocol):
    """A ``@job`` function, including any options set with ``using()``."""

    @property
    def definition(self) -> JobDefinition: ...

    @property
    def options(self) -> JobOptions: ...


@runtime_checkable
class ForeignSpawnable(Protocol):
    """A kind with its options and default input, as returned by ``call_kind()``."""

    @property
    def kind(self) -> str: ...

    @property
    def input(self) -> Mapping[str, JSON]: ...

    @property
    def child_options(self) -> JobOptions: ...


ChildJob: TypeAlias = Spawnable | ForeignSpawnable | str


class ChildRowBuilder:
    """Builds the rows of the child jobs of one spawn.

    An unregistered kind is assumed to belong to another SDK, so its input is not checked against a signature.
    """

    def __init__(
        self,
        job: ChildJob,
        registry: Registry,
        options: WorkerOptions,
        *,
        now: datetime,
        encrypts: bool = False,
    ) -> None:
        self._limits: dict[str, Any] = {"max_depth": options.max_depth, "max_bytes": options.max_input_bytes}
        self.kind, self._definition, job_options = resolve_child(job, registry)
        if job_options.unique or job_options.debounce:  # The spawn needs the row's unique key.
            option = "unique" if job_options.unique else "debounce"
            raise ConfigurationError(
                f"Cannot spawn {self.kind} because child jobs cannot have their own {option} key. "
                f"Remove the option, or pass job.using({option}=None) instead."
            )
        if encrypts:
            job_options = replace(job_options, encrypted=True)
        self._defaults = job.input if isinstance(job, ForeignSpawnable) else {}
        self._rows = RowBuilder(
            self.kind,
            job_options,
            limits=options,
            meta_sources=options.meta_sources,
            now=now,
            registry=registry,
            decode=self._definition.codec.decode if self._definition else None,
            named_objects=count_named_objects(self._definition or registry.find(self.kind)),
        )

    def make(self, arguments: Mapping[str, Any], *, path: str, **fields: Any) -> NewJob:
        """Validate a child job's arguments and build its row. ``fields`` sets its unique key and parent."""
        value, data = self._encode(arguments, path)
        zones = self._definition.codec.find_zones((), arguments) if self._definition else None
        return self._rows.make(value, data, path=path, zones=zones, **fields)

    def _encode(self, arguments: Mapping[str, Any], path: str) -> tuple[dict[str, JSON], bytes]:
        if not isinstance(arguments, Mapping):
            raise recurring(
                InvalidInput(
                    f"expected a dictionary of job arguments, got {type(arguments).__name__}", path=path
                )
            )
        if self._definition is not None:
            return self._definition.codec.encode_json((), arguments, path=path, **self._limits)
        return to_bounded_jsonb({**self._defaults, **arguments}, path=path, **self._limits)


def resolve_child(job: ChildJob, registry: Registry) -> tuple[str, JobDefinition | None, JobOptions]:
    """Return a child job's kind, its definition if its arguments can be checked against one, and its options."""
    if isinstance(job, str):
        definition = registry.find(job)
        return (job, None, JobOptions()) if definition is None else (job, definition, definition.options)
    if isinstance(job, Spawnable):
        return (job.definition.kind, job.definition, job.options)
    if isinstance(job, ForeignSpawnable):
        return (job.kind, None, job.child_options)
    raise TypeError(f"job must be a @job function, a call_kind() or a kind name, got {type(job).__name__}.")


def count_times_from(now: datetime, job: NewJob, options: JobOptions) -> NewJob:
    """Return a row that was built earlier with these options, with its delay, deadline and window counted from ``now``."""
    if options.deadline is not None:
        job = replace(job, meta=_count_deadline(job.meta, options, now))
    if options.run_after is not None:
        job = replace(job, ready_at=_ready_at(options.run_after, now))
    if job.unique_key and options.unique and options.unique.within is not None:
        window = to_timedelta(options.unique.within)
        versions = list_versions(job.unique_key)
        key, *former = (
            keep_identity(one, window_key(one.rpartition("@")[0], window=window, now=now)) for one in versions
        )
        job = replace(job, unique_key=with_former(key, {old: old for old in former}))
    return job


def move_to_schema(
    schema: str, job: NewJob, options: JobOptions, limits: BaseSettings, now: datetime
) -> NewJob:
    """Return a row that was built earlier with these options, with a tenant's schema, and its tags and unique key there."""
    job = replace(job, meta={**job.meta, SCHEMA_KEY: schema})
    if limits.tags:
        own = _make_tagger(registry.find(job.kind), job.meta, limits).derive(job.input)
        job.meta[TAGS_KEY] = layer_tags(get_tags(job.meta), own)
    if not job.unique_key or not options.unique:
        return job
    input = job.input.passed if isinstance(job.input, PartitionedInput) else job.input
    decode = None if job.kind in registry else partial(decrypt_if_needed, keys=limits.encryption_keys)
    rows = RowBuilder(job.kind, JobOptions(unique=options.unique, meta=job.meta), limits, (), now, decode)
    return replace(job, unique_key=rows.make(input, b"").unique_key)


def _count_deadline(meta: JSON, options: JobOptions, now: datetime, delay_s: float = 0) -> dict[str, JSON]:
    """Return ``meta`` with the deadline of a job that is due after its ``run_after`` and its debounce's delay."""
    due_at = now + timedelta(seconds=delay_s)
    if options.run_after is not None:
        due_at = max(due_at, _ready_at(options.run_after, now))
    return with_deadline(meta, options.deadline, due_at)


def _ready_at(run_after: datetime | timedelta, now: datetime) -> datetime:
    try:
        return now + run_after if isinstance(run_after, timedelta) else run_after.astimezone(UTC)
    except OverflowError:
        raise recurring(InvalidInput(f"{run_after!r} is beyond the year 9999", path="run_after")) from None
