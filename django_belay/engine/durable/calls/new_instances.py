"""Restore the fields that steps set on the model instances that a job has created.

A later run loads a saved instance again, but creates a new one without whatever its steps did::

    team = Team(name="Red")
    save(team)      # The record has the key, the slug and the time of creation.
    publish(team)   # The record has the status, or a later save() would overwrite it.

A run therefore follows an instance from the first step that receives it unsaved. Each call records the fields that it
changed, and a replay sets them without a query. A secret, large or unknown value is omitted, and becomes a deferred
field, which Django loads from the row on access. If neither is possible, the job gets a warning.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import sync_to_async

from django_belay._compat.cpython import find_running_loop
from django_belay.contract.encryption import decrypt, encrypt, is_encrypted
from django_belay.engine.durable.history import model_fields
from django_belay.engine.durable.history.arguments import SCALARS, Argument
from django_belay.engine.durable.history.fingerprints import describe, fingerprint, is_model
from django_belay.engine.durable.history.model_fields import ADDING, DATABASE, get_names
from django_belay.exceptions import InvalidInput
from django_belay.records.instance_fields import (
    OMITTED,
    InstanceFields,
    Ranges,
    decode_ranges,
    encode_ranges,
    has_omitted,
)
from django_belay.records.step_history import Header

if TYPE_CHECKING:
    from django_belay.engine.durable.attempt import Attempt

#: How much a record holds of each key, and of all other fields together. Every resume reads the whole history.
MAX_KEY_BYTES: Final = 65_536
MAX_FIELD_BYTES: Final = 16_384
#: The record of a call whose changes could not be stored.
LOST: Final = ""
_CURE: Final = "Create and save the instance in one step, and return its primary key."


@dataclass(slots=True)
class Followed:
    """What a run knows about a new instance.

    Attributes:
        is_restored: Whether a replay has changed it.
        replaced_key: The generated key that it had before it got that of an earlier run.
        omitted: The step that set each field which a replay has not restored, while there is no row to load it from.
    """

    identity: str
    is_restored: bool = False
    replaced_key: object = None
    omitted: dict[str, str] = field(default_factory=dict)


def select_instances(attempt: Attempt, values: Iterable[Any]) -> dict[str, Argument]:
    """Examine those of a step's unchecked values that are new instances.

    Lists are not searched, because each of a thousand steps may close over the same one.
    """
    django, followed = attempt.services.hooks.django_values, attempt.calls.followed
    instances = filter(is_model, values) if django else ()
    selected = [one for one in instances if django.is_unsaved(one) or one._state in followed]
    return {"(unchecked)": Argument(selected, django)} if selected else {}


def find_new_instances(attempt: Attempt, step: str, arguments: Mapping[str, Argument]) -> NewInstances | None:
    """Return the unsaved and the followed instances that the arguments hold, directly or through foreign keys."""
    found = {}
    for _, argument in sorted(arguments.items()):
        pending = list(argument.instances)
        for instance in pending:  # The list grows during the loop.
            is_new = argument.django.is_unsaved(instance) or instance._state in attempt.calls.followed
            if is_new and id(instance) not in found:
                found[id(instance)] = instance
                pending += (related for _, related in model_fields.list_related(instance))
    return NewInstances(attempt, step, arguments, list(found.values())) if found else None


class NewInstances:
    """The new instances in the arguments of one call.

    Attributes:
        deferred: Each instance whose omitted fields a replay has left to Django, and their names.
    """

    def __init__(
        self, attempt: Attempt, step: str, arguments: Mapping[str, Argument], instances: list[Any]
    ) -> None:
        self._attempt, self._step, self._arguments, self._instances = attempt, step, arguments, instances
        self._django = next(iter(arguments.values())).django
        known = attempt.calls.followed
        self._followed = [known.get(one._state) or Followed(self._identify(one)) for one in instances]
        self._record = InstanceFields(
            models=fingerprint(",".join(one._meta.model_name for one in instances)),
            data=fingerprint(";".join(one.identity for one in self._followed)),
        )
        self.deferred: list[tuple[Any, list[str]]] = []
        self.has_changes = False
        self._before: list[dict[str, Any]] = []
        self.has_restored = any(one.is_restored for one in self._followed)
        if self.has_restored:
            self._replace_foreign_keys()

    def _identify(self, instance: Any) -> str:
        """Describe an unsaved instance in a way that doesn't depend on generated keys."""
        values: dict[str, object] = {}
        with suppress(Exception):  # A value such as an array cannot be compared with its default.
            values = self._django.read_given_fields(instance)
        for relation, related in model_fields.list_related(instance):
            followed = self._attempt.calls.followed.get(related._state)
            if followed or self._django.is_unsaved(related):
                values[relation.attname] = followed and fingerprint(followed.identity)
        return ",".join(sorted(f"{name}={describe(value)}" for name, value in values.items()))

    def _follow(self) -> None:
        for instance, followed in zip(self._instances, self._followed, strict=True):
            self._attempt.calls.followed[instance._state] = followed

    def start(self) -> object:
        """Note the fields before the step's first attempt in this run. Return the record of the unfinished call."""
        if not self._before:
            self._follow()
            self._warn_of_omitted()
            self._before = [self._read(instance) for instance in self._instances]
            keys = defaultdict(list)
            for index, instance in enumerate(self._instances):
                names = get_names(instance._meta)
                for name in (names.keys & names.generated) - names.masked if instance._state.adding else ():
                    keys[name].append((index, vars(instance).get(name)))
            self._record.keys = {name: _encode_keys(values) or [] for name, values in keys.items()}
        return self._dump()

    def _read(self, instance: Any) -> dict[str, Any]:
        """Return the fields in a form that shows a change in place, as to a ``JSONField`` or a file."""
        values = model_fields.read_fields(instance)
        for name, value in values.items():
            if type(value) not in SCALARS:
                is_data = issubclass(type(value), (dict, list))
                values[name] = describe(value) if is_data else self._django.unwrap_file(value)
        return values

    def finish(self) -> object:
        """Return the record of a call whose function has returned or raised."""
        columns: defaultdict[str, list[tuple[int, object]]] = defaultdict(list)
        changed, secret = set(), set()
        for index, instance, name, value, has_changed in self._list_changes():
            columns[name].append((index, value))
            if has_changed:
                changed.add(name)
            if model_fields.is_secret(instance, name, value):
                secret.add(name)
        self.has_changes = bool(columns)
        keys = {ADDING, DATABASE}.union(*(get_names(one._meta).keys for one in self._instances))
        record, room = self._record, min(MAX_FIELD_BYTES, self._attempt.services.options.max_step_bytes // 4)
        record.changes, record.unchanged = {}, {}
        for name, values in columns.items():
            if name in secret:
                ranges = None
            else:
                ranges = _encode_keys(values) if name in keys else encode_ranges(values, room)
            if ranges is None and name not in keys:
                ranges = encode_ranges(((index, OMITTED) for index, _ in values), MAX_FIELD_BYTES)
                if name not in changed and name not in secret:
                    record.unchanged[name] = self._hash(name, ranges or [])
            if ranges is None:
                record.changes = {}
                return LOST
            record.changes[name] = ranges
            room -= 0 if name in keys else len(ascii(ranges))
        stored = {name for name, ranges in record.changes.items() if not has_omitted(ranges)}
        restored = dict.fromkeys(map(id, self._instances), stored)
        for argument in self._arguments.values():
            argument.restored_fields = restored
        return self._dump()

    def _list_changes(self) -> Iterator[tuple[int, Any, str, object, bool]]:
        """Yield the fields that have changed, and the generated defaults that the step has inserted."""
        for index, (instance, before) in enumerate(zip(self._instances, self._before, strict=True)):
            names, loaded = get_names(instance._meta), vars(instance)
            is_inserted = before[ADDING] and not instance._state.adding
            for name, value in self._read(instance).items():
                old = before[name]
                is_same = value is old or (type(value) is type(old) and type(old) in SCALARS and value == old)
                if not is_same or (is_inserted and name in names.generated and name not in names.keys):
                    yield (
                        index,
                        instance,
                        name,
                        self._django.unwrap_file(loaded.get(name, value)),
                        not is_same,
                    )

    def _hash(self, name: str, ranges: Ranges) -> str:
        return fingerprint([vars(self._instances[index]).get(name) for index, _ in decode_ranges(ranges)])

    def _dump(self) -> object:
        text = self._record.dumps()
        if is_encrypted(self._attempt.job.input):
            return encrypt(text.encode(), self._attempt.services.options.encryption_keys)
        return text

    def _load(self, stored: Any) -> InstanceFields | None:
        if not is_encrypted(stored):
            return InstanceFields.loads(stored) if stored else None
        try:
            return InstanceFields.loads(decrypt(stored, self._attempt.services.options.encryption_keys))
        except InvalidInput:  # The key has been retired.
            return None

    def restore_generated_keys(self, header: Header) -> bool:
        """Give the instances the keys that they had in the recorded call. Return false if anything else differs."""
        record = self._load(header.instances)
        if record is None or not record.keys:
            return False
        if (record.models, record.data) != (self._record.models, self._record.data):
            return False
        is_finished = header.call in self._attempt.calls.history.steps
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
                followed = self._attempt.calls.followed.get(related._state)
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
        record = self._load(header.instances)
        if record is None:
            self._warn(self._step, "could not record their keys and fields")
        elif self._matches(record):
            self._set_keys(record)
            self._set_fields(record)
            if self._attempt.run.definition.is_async and not find_running_loop():
                self._load_deferred()
        elif record.changes:
            self._warn(self._step, "a later run passed other instances, or passed them in another order")

    def _matches(self, record: InstanceFields) -> bool:
        """Return whether each instance is certain to get its own values. A list may have been made from a set."""
        is_one_per_model = len(set(map(type, self._instances))) == len(self._instances)
        return record.models == self._record.models and (is_one_per_model or record.data == self._record.data)

    def _set_fields(self, record: InstanceFields) -> None:
        for name, ranges in record.changes.items():
            if name in record.unchanged and record.unchanged[name] == self._hash(name, ranges):
                continue
            for index, value in decode_ranges(ranges):
                followed = self._followed[index]
                followed.is_restored = True
                if value is OMITTED:
                    followed.omitted[name] = self._step
                else:
                    followed.omitted.pop(name, None)
                    model_fields.set_field(self._instances[index], name, value)
        for instance, followed in zip(self._instances, self._followed, strict=True):
            if followed.omitted and not self._django.is_unsaved(instance):
                for name in followed.omitted:
                    vars(instance).pop(name, None)
                self.deferred.append((instance, list(followed.omitted)))
                followed.omitted.clear()
        model_fields.update_related(self._instances, set(record.changes))

    async def load_deferred(self) -> None:
        """Finish a ``restore()`` that ran in an event loop."""
        if self.deferred:
            await sync_to_async(self._load_deferred)()

    def _load_deferred(self) -> None:
        """Load the deferred fields for async code, where Django cannot do that on access."""
        model_fields.load_fields(self.deferred)
        self.deferred = []

    def _warn_of_omitted(self) -> None:
        for name, step in sorted({item for followed in self._followed for item in followed.omitted.items()}):
            self._warn(step, f"could not record the field {name!r}, which has no row to be loaded from")

    def _warn(self, step: str, reason: str) -> None:
        problem = f"Step {step!r} changed new model instances, but {reason}. A replay has lost the change."
        self._attempt.calls.steps.divergences.warn(problem, _CURE)


def _encode_keys(values: list[tuple[int, object]]) -> Ranges | None:
    ranges = encode_ranges(values, MAX_KEY_BYTES)
    return None if ranges is None or has_omitted(ranges) else ranges
