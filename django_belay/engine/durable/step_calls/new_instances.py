"""Restore the fields that steps set on the model instances that a job has created.

A later run loads a saved instance again, but creates a new one without whatever its steps did::

    team = Team(name="Red")
    save(team)      # The record has the key, the slug and the time of creation.
    publish(team)   # The record has the status, or a later save() would overwrite it.

A run therefore follows an instance from the first step that receives it unsaved. Each call records the fields that it
changed, and a replay sets them, as ``restoration.py`` describes. A secret, large or unknown value is omitted, and is
loaded from the row instead. If there is no row, the job gets a warning.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final

from asgiref.sync import sync_to_async

from django_belay._compat.cpython import find_running_loop
from django_belay.engine.durable.arguments import change_tracking, model_fields
from django_belay.engine.durable.arguments.argument_changes import Argument
from django_belay.engine.durable.arguments.field_records import FieldRecords
from django_belay.engine.durable.arguments.fingerprints import (
    describe,
    fingerprint,
    fingerprint_argument,
)
from django_belay.engine.durable.arguments.given_values import GivenValues, Replayed
from django_belay.engine.durable.arguments.model_fields import ADDING, DATABASE, get_names
from django_belay.engine.durable.arguments.restoration import Followed, Restoration, hash_column
from django_belay.engine.durable.arguments.unlisted_values import Place
from django_belay.engine.durable.durable_run import DurableRun
from django_belay.records.instance_fields import (
    MAX_FIELD_BYTES,
    OMITTED,
    FieldKey,
    InstanceFields,
    Ranges,
    decode_ranges,
    encode_given,
    encode_ranges,
    has_omitted,
)
from django_belay.records.step_history import Header
from django_belay.utils.models import is_model

#: How much a record holds of each key.
MAX_KEY_BYTES: Final = 65_536
#: The record of a call whose changes could not be stored.
LOST: Final = ""
_CURE: Final = "Create and save the instance in one step, and return its primary key."


def select_instances(job_run: DurableRun, values: Iterable[Any]) -> dict[str, Argument]:
    """Examine those of a step's unchecked values that are new instances.

    Lists are not searched, because each of a thousand steps may close over the same one.
    """
    django, followed = job_run.services.hooks.django_values, job_run.calls.arguments.followed
    if django is None:
        return {}
    selected = [one for one in filter(is_model, values) if django.is_unsaved(one) or one._state in followed]
    return {"(unchecked)": Argument(selected, django)} if selected else {}


def find_new_instances(
    job_run: DurableRun, step: str, arguments: Mapping[str, Argument]
) -> NewInstances | None:
    """Return the unsaved and the followed instances that the arguments hold, directly or through foreign keys."""
    found = {}
    for _, argument in sorted(arguments.items()):
        pending = list(argument.instances)
        for instance in pending:  # The list grows during the loop.
            is_new = (
                argument.django.is_unsaved(instance) or instance._state in job_run.calls.arguments.followed
            )
            if is_new and id(instance) not in found:
                found[id(instance)] = instance
                pending += (related for _, related in model_fields.list_related(instance))
    return NewInstances(job_run, step, arguments, list(found.values())) if found else None


class NewInstances:
    """The new instances in the arguments of one call."""

    def __init__(
        self, job_run: DurableRun, step: str, arguments: Mapping[str, Argument], instances: list[Any]
    ) -> None:
        self._job_run, self._step, self._arguments, self._instances = job_run, step, arguments, instances
        self._django = next(iter(arguments.values())).django
        calls, known = job_run.calls, job_run.calls.arguments.followed
        self._records = FieldRecords(job_run.job, job_run.run, job_run.services, calls.steps)
        with calls.arguments.lock:
            self._given = calls.arguments.given = calls.arguments.given or GivenValues(
                self._records, calls.steps.divergences, self._django
            )
        self._followed = [
            known.get(one._state) or Followed(self._identify(one), (step, index))
            for index, one in enumerate(instances)
        ]
        self._record = InstanceFields(
            models=fingerprint(",".join(one._meta.model_name for one in instances)),
            data=fingerprint(";".join(one.identity for one in self._followed)),
        )
        self._unfinished: Restoration | None = None
        self._is_running = False
        self._before: list[dict[str, Any]] = []
        self._had_row: list[bool] = []
        self._saves: list[int] = []
        self._hashes: dict[FieldKey, str] = {}
        self._attributes: dict[int, change_tracking.Attributes] = {}
        self.has_restored = any(one.is_restored for one in self._followed)
        if self.has_restored:
            self._replace_foreign_keys()

    def _identify(self, instance: Any) -> str:
        """Describe an unsaved instance in a way that doesn't depend on generated keys."""
        values: dict[str, object] = {}
        with suppress(Exception):  # A value such as an array cannot be compared with its default.
            values = self._django.read_given_fields(instance)
        for relation, related in model_fields.list_related(instance):
            followed = self._job_run.calls.arguments.followed.get(related._state)
            if followed or self._django.is_unsaved(related):
                values[relation.attname] = followed and fingerprint(followed.identity)
        return ",".join(sorted(f"{name}={describe(value)}" for name, value in values.items()))

    def _follow(self) -> None:
        for instance, followed in zip(self._instances, self._followed, strict=True):
            if not (followed.known or model_fields.has_row(instance)):
                followed.known = model_fields.read_fields(instance, self._django)
            self._job_run.calls.arguments.followed[instance._state] = followed

    def start(self) -> object:
        """Note the fields before the step's first attempt in this run. Return the record of the unfinished call."""
        if not self._before:
            self._follow()
            self._warn_of_omitted()
            self._before = [model_fields.read_fields(one, self._django) for one in self._instances]
            self._had_row = list(map(model_fields.has_row, self._instances))
            self._saves = [one.saves for one in self._followed]
            keys = defaultdict(list)
            for index, instance in enumerate(self._instances):
                names = get_names(instance._meta)
                if self._django.customizes_loading(instance):
                    self._attributes[index] = change_tracking.read(instance)
                    self._followed[index].baseline = change_tracking.read_saved(
                        instance, self._attributes[index]
                    )
                for name in (names.keys & names.generated) - names.masked if instance._state.adding else ():
                    keys[name].append((index, vars(instance).get(name)))
            self._record.keys = {name: _encode_keys(values) or [] for name, values in keys.items()}
            for followed in self._followed:
                self._given.prepare_call(followed)
        self._set_running(True)
        return self._record.dumps()

    def _set_running(self, is_running: bool) -> None:
        for followed in self._followed:
            followed.calls += is_running - self._is_running
        self._is_running = is_running

    def finish(self) -> object:
        """Return the record of a call whose function has returned or raised."""
        self._set_running(False)
        columns: defaultdict[str, list[tuple[int, object]]] = defaultdict(list)
        changed, secret = set(), set()
        for index, instance, name, value, has_changed in self._list_changes():
            columns[name].append((index, value))
            if has_changed:
                changed.add(name)
            # A replay can't tell whether a secret that the step has cleared is newer, so it relies on the row.
            was_secret = model_fields.is_secret(instance, name, self._before[index][name])
            if model_fields.is_secret(instance, name, value) or (was_secret and self._has_saved(index)):
                secret.add(name)
        reset = list(self._list_reset_attributes())
        self._update_given(columns)
        keys = {ADDING, DATABASE}.union(*(get_names(one._meta).keys for one in self._instances))
        record, room = self._record, min(MAX_FIELD_BYTES, self._job_run.services.options.max_step_bytes // 4)
        record.changes, record.unchanged, record.before = {}, {}, {}
        record.attributes = encode_ranges(reset, MAX_FIELD_BYTES)
        for name, values in columns.items():
            if name in secret:
                ranges = None
            else:
                ranges = _encode_keys(values) if name in keys else encode_ranges(values, room)
            if ranges is None and name not in keys:
                ranges = encode_ranges(((index, OMITTED) for index, _ in values), MAX_FIELD_BYTES)
                if name not in changed and name not in secret:
                    record.unchanged[name] = hash_column(self._instances, name, ranges or [])
            if ranges is None:
                record.changes = {}
                return LOST
            record.changes[name] = ranges
            room -= 0 if name in keys else len(ascii(ranges))
        stored = {name for name, ranges in record.changes.items() if not has_omitted(ranges)}
        for name in sorted(stored - keys):
            ranges = encode_ranges(self._hash_former_values(name, columns[name]), room)
            if ranges:
                record.before[name] = ranges
                room -= len(ascii(ranges))
        record.given = encode_given(self._hashes, room)
        restored = dict.fromkeys(map(id, self._instances), stored)
        for argument in self._arguments.values():
            argument.restored_fields = restored
        return self._record.dumps()

    def _update_given(self, columns: Mapping[str, list[tuple[int, object]]]) -> None:
        """Note the values that the step or the job's code has given to fields that an earlier step set."""
        for instance, followed in zip(self._instances, self._followed, strict=True):
            self._hashes |= self._given.hash_changes(instance, followed, followed.last)
            followed.last = {
                name: model_fields.read_field(instance, name, self._django) for name in followed.last
            }
        for name, column in columns.items():
            for index, _ in column:
                instance = self._instances[index]
                if self._had_row[index] and not model_fields.is_key(instance, name):
                    self._followed[index].last[name] = model_fields.read_field(instance, name, self._django)
        for instance, followed in zip(self._instances, self._followed, strict=True):
            self._given.note_row(instance, followed)

    def _list_changes(self) -> Iterator[tuple[int, Any, str, object, bool]]:
        """Yield the fields that have changed, and the generated defaults that the step has inserted."""
        for index, (instance, before) in enumerate(zip(self._instances, self._before, strict=True)):
            names, loaded = get_names(instance._meta), vars(instance)
            is_inserted = before[ADDING] and not instance._state.adding
            for name, value in model_fields.read_fields(instance, self._django).items():
                is_same = model_fields.is_equal(value, before[name])
                if not is_same or (is_inserted and name in names.generated and name not in names.keys):
                    new_value = self._django.unwrap_file(loaded.get(name, value))
                    yield index, instance, name, new_value, not is_same

    def _hash_former_values(self, name: str, column: list[tuple[int, object]]) -> Iterator[tuple[int, str]]:
        """Yield the hash of each value that the step has replaced, unless it is secret or differs in each run."""
        for index, _ in column:
            instance, former = self._instances[index], self._before[index][name]
            is_generated = name in get_names(instance._meta).generated and not self._had_row[index]
            if not (is_generated or model_fields.is_secret(instance, name, former)):
                yield index, model_fields.hash_field(instance, name, former)

    def _list_reset_attributes(self) -> Iterator[tuple[int, list[str]]]:
        for index, before in self._attributes.items():
            instance, saved = self._instances[index], self._followed[index].baseline
            names = change_tracking.list_reset(instance, before, is_saved=self._has_saved(index))
            if names and self._is_reset_at_commit(instance, before):
                saved = vars(instance) | {
                    name: one for name, one in saved.items() if one is not change_tracking.CHANGED
                }
            if names:
                yield index, names + change_tracking.list_unsaved(instance, saved, names)

    def _is_reset_at_commit(self, instance: Any, before: change_tracking.Attributes) -> bool:
        """Return whether a save has yet to reset the tracker, which then forgets earlier changes to any field."""
        list_transactions = self._job_run.services.hooks.watch_transactions
        is_untouched = not change_tracking.list_reset(instance, before, is_saved=False)
        return bool(is_untouched and list_transactions and list_transactions())

    def _has_saved(self, index: int) -> bool:
        return self._followed[index].saves > self._saves[index]

    def restore_generated_keys(self, header: Header) -> bool:
        """Give the instances the keys that they had in the recorded call. Return false if anything else differs."""
        record = self._records.load(header.instances)
        if record is None or not record.keys:
            return False
        if (record.models, record.data) != (self._record.models, self._record.data):
            return False
        is_finished = header.call in self._job_run.calls.history.steps
        if is_finished and not record.changes and not any(one.identity for one in self._followed):
            return False  # The key was all that the step got, as with Order(pk=order_id).
        self._set_keys(record)
        return True

    def _set_keys(self, record: InstanceFields) -> None:
        self._follow()
        for name, ranges in record.keys.items():
            for index, key in decode_ranges(ranges):
                loaded, followed = vars(self._instances[index]), self._followed[index]
                if loaded.get(name) != key:
                    followed.replaced_key, followed.is_restored = loaded.get(name), True
                    loaded[name] = key
        if record.keys:
            self._replace_foreign_keys()

    def _replace_foreign_keys(self) -> None:
        """Update the instances that copied a generated key before it was replaced, as ``Line(order=order)`` does."""
        has_replaced = False
        for instance in self._instances:
            for relation, related in model_fields.list_related(instance):
                followed = self._job_run.calls.arguments.followed.get(related._state)
                key = vars(instance).get(relation.attname)
                if followed and key is not None and key == followed.replaced_key:
                    vars(instance)[relation.attname], has_replaced = related.pk, True
        if has_replaced:
            for argument in self._arguments.values():
                argument.update_hashes()

    def restore(self, header: Header | None) -> None:
        """Set the fields as the recorded call did, or warn that they are lost."""
        if header is None or header.instances is None:  # An earlier release made the record.
            return
        record = self._records.load(header.instances)
        if record is None:
            self._warn(self._step, "could not record their keys and fields")
        elif self._matches(record):
            self._set_keys(record)
            call = header.call or self._step
            for instance, followed in zip(self._instances, self._followed, strict=True):
                self._given.note_replay(call, instance, followed)
            is_given = partial(self._is_given, call, dict(decode_ranges(record.attributes or [])))
            restoration = Restoration(record, self._instances, self._followed, self._django, is_given)
            is_in_loop = bool(find_running_loop())
            if restoration.start(self._step, is_async=is_in_loop or self._job_run.run.definition.is_async):
                if is_in_loop:
                    self._unfinished = restoration
                else:
                    self._finish_restoring(restoration)
        elif record.changes:
            self._warn(self._step, "a later run passed other instances, or passed them in another order")

    def _is_given(
        self, call: str, attributes: Mapping[int, Any], index: int, name: str, value: object, row: Any
    ) -> bool:
        instance, followed = self._instances[index], self._followed[index]
        # An earlier release's record can refer to the instance as this call does, or have no other.
        here = self._record.models, self._record.data, index
        alone = fingerprint(instance._meta.model_name), fingerprint(followed.identity), 0
        holder, itself = self._holders.get(id(instance)), fingerprint(instance)
        places = [Place(holder, *here), Place(None, *here), Place(itself, *alone), Place(None, *alone)]
        field = Replayed(call, instance, followed, name, value, places, attributes.get(index, []))
        return self._given.is_given(field, row)

    @cached_property
    def _holders(self) -> dict[int, str]:
        """The fingerprint of the argument that holds each instance."""
        holders: dict[int, str] = {}
        for parameter, argument in self._arguments.items():
            holders |= dict.fromkeys(
                map(id, argument.instances), fingerprint_argument(parameter, argument.value)
            )
        return holders

    def _matches(self, record: InstanceFields) -> bool:
        """Return whether each instance is certain to get its own values. A list may have been made from a set."""
        is_one_per_model = len(set(map(type, self._instances))) == len(self._instances)
        return record.models == self._record.models and (is_one_per_model or record.data == self._record.data)

    async def finish_restoring(self) -> None:
        """Make the queries of a ``restore()`` that ran in an event loop."""
        restoration, self._unfinished = self._unfinished, None
        if restoration:
            await sync_to_async(self._finish_restoring)(restoration)

    def _finish_restoring(self, restoration: Restoration) -> None:
        restoration.load()
        try:
            restoration.reset_attributes()
        except Exception as error:  # The model's __init__() may need a row that has since been deleted.
            self._warn(self._step, f"updating their other attributes raised {type(error).__name__}")

    def _warn_of_omitted(self) -> None:
        for name, step in sorted({item for followed in self._followed for item in followed.omitted.items()}):
            self._warn(step, f"could not record the field {name!r}, which has no row to be loaded from")

    def _warn(self, step: str, reason: str) -> None:
        problem = f"Step {step!r} changed new model instances, but {reason}. A replay has lost the change."
        self._job_run.calls.steps.divergences.warn(problem, _CURE)


def _encode_keys(values: list[tuple[int, object]]) -> Ranges | None:
    ranges = encode_ranges(values, MAX_KEY_BYTES)
    return None if ranges is None or has_omitted(ranges) else ranges
