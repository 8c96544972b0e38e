"""Set the fields of new model instances as a recorded call did, without overwriting newer data.

A field holds newer data if the job has refreshed it, and someone else has changed the row::

    create(order)
    order.refresh_from_db()   # A replay finds "paid", which a webhook has saved since.
    request_payment(order)    # This changed "new" to "pending", so a replay leaves "paid" alone.

A field is restored if it has the value that it had before the original call. The record has a hash of that value, unless
it is a secret or a generated default, the hashes are too large, or release 1.2 wrote it. Otherwise the row decides: the
field is restored only if the row has a value that the job gave it (see ``given_values.py``).
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from django_belay.engine.durable.arguments import change_tracking, model_fields
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.arguments.legacy import change_tracking as legacy
from django_belay.engine.durable.arguments.model_fields import hash_field, hash_stored, read_field
from django_belay.engine.hooks import DjangoValues
from django_belay.records.instance_fields import OMITTED, InstanceFields, Ranges, decode_ranges


@dataclass(slots=True, weakref_slot=True)
class Followed:
    """What a run knows about a new instance.

    Attributes:
        origin: The first call that received it, and its number in that call.
        known: The value that the job created each field with, or that a replay gave it, as ``read_field()`` returns it.
        last: The value at the end of the latest call, of each field that a step has set since the instance had a row.
        newer: The hash of the value that a replay has kept in each field that holds newer data.
        calls: The number of running calls that have received it.
        is_restored: Whether a replay has changed it.
        replaced_key: The generated key that it had before it got that of an earlier run.
        omitted: The step that set each field which a replay has not restored, while there is no row to load it from.
        saves: How often steps have saved it.
        baseline: If it may track its changes, each field as ``read_saved()`` found it when the latest step started, or
            as that step saved it.
    """

    identity: str
    origin: tuple[str, int]
    known: dict[str, Any] = field(default_factory=dict)
    last: dict[str, Any] = field(default_factory=dict)
    newer: dict[str, str] = field(default_factory=dict)
    calls: int = 0
    is_restored: bool = False
    replaced_key: object = None
    omitted: dict[str, str] = field(default_factory=dict)
    saves: int = 0
    baseline: dict[str, Any] = field(default_factory=dict)

    def note_save(self, instance: Any, fields: Collection[str] | None) -> None:
        self.saves += 1
        for name in self.baseline:
            if model_fields.is_among(name, fields):
                self.baseline[name] = vars(instance).get(name)


def hash_column(instances: list[Any], name: str, ranges: Ranges) -> str:
    """Return a hash of a field's values in the instances that the ranges cover."""
    return fingerprint([vars(instances[index]).get(name) for index, _ in decode_ranges(ranges)])


class Restoration:
    """Applies one call's record. ``start()`` makes no query, so async code needs a thread only for the rest.

    Args:
        is_given: Called with an instance's index, a field's name, the recorded value and the row, if that has another
            value. It returns whether the job gave the row's value later.
    """

    def __init__(
        self,
        record: InstanceFields,
        instances: list[Any],
        followed: list[Followed],
        django: DjangoValues,
        is_given: Callable[[int, str, object, Any], bool],
    ) -> None:
        self._record, self._instances, self._is_given = record, instances, is_given
        attributes: dict[int, Any] = dict(decode_ranges(record.attributes or []))
        self._plans = [
            _Plan(
                one, followed[index], django, None if record.attributes is None else attributes.get(index, [])
            )
            for index, one in enumerate(instances)
        ]
        self._needs_row: dict[int, _Plan] = {}  # By index.

    def start(self, step: str, *, is_async: bool) -> bool:
        """Restore what the record has. Return whether the other two methods must be called."""
        record = self._record
        for name, ranges in record.changes.items():
            unchanged = record.unchanged.get(name)
            if unchanged and unchanged == hash_column(self._instances, name, ranges):
                continue
            hashes = dict(decode_ranges(record.before.get(name, [])))
            for index, value in decode_ranges(ranges):
                if self._plans[index].restore(step, name, value, hashes.get(index)):
                    self._needs_row[index] = self._plans[index]
        for index, plan in enumerate(self._plans):
            if plan.defer_omitted(is_async=is_async):
                self._needs_row[index] = plan
        model_fields.update_related(self._instances, set(record.changes))
        return bool(self._needs_row) or any(plan.to_reset or plan.former for plan in self._plans)

    def load(self) -> None:
        """Restore the fields that depend on the rows."""
        indexes = {id(plan.instance): index for index, plan in self._needs_row.items()}
        for instance, row in model_fields.load_rows(plan.instance for plan in self._needs_row.values()):
            index = indexes[id(instance)]
            self._plans[index].read_row(row, partial(self._is_given, index))
        for plan in self._needs_row.values():
            for name, (value, _) in plan.to_compare.items():
                plan.set(name, value)
        model_fields.update_related(self._instances, set(self._record.changes))

    def reset_attributes(self) -> None:
        """Update the attributes that track changes, once the fields are complete."""
        for plan in self._plans:
            plan.reset_attributes()


class _Plan:
    """The work that one instance needs.

    Attributes:
        to_reset: The attributes that track its changes, or ``None`` if the record is too old to list them.
        to_compare: The recorded value and the former one's hash, of each field that may hold newer data.
        to_load: The omitted fields that Django can't be left to load.
        former: The values that restoring has replaced, as far as the attributes depend on them.
    """

    def __init__(
        self, instance: Any, followed: Followed, django: DjangoValues, to_reset: list[str] | None
    ) -> None:
        self.instance, self._followed, self._django = instance, followed, django
        self._had_row = model_fields.has_row(instance)
        self.to_reset = to_reset
        self.to_compare: dict[str, tuple[object, object]] = {}
        self.to_load: list[str] = []
        self.former: dict[str, object] = {}

    def restore(self, step: str, name: str, value: object, before: object) -> bool:
        """Give a field its recorded value, or return true if the row must be read first."""
        instance, followed = self.instance, self._followed
        followed.is_restored = True
        if value is OMITTED:
            followed.omitted[name] = step
            return False
        current = read_field(instance, name, self._django)
        # An unsaved instance with a related one may have been refreshed too. Only its hash can show that.
        may_have_row = self._had_row or (before and instance.pk is not None and instance._state.db)
        needs_no_check = name in followed.omitted or model_fields.is_key(instance, name) or not may_have_row
        if needs_no_check or self._is_as_before(name, current, before):
            self.set(name, value)
        elif followed.newer.get(name) != hash_field(instance, name, current):
            self.to_compare[name] = value, before
        return name in self.to_compare

    def _is_as_before(self, name: str, current: object, before: object) -> bool:
        """Return whether a field is as the original call found it, as far as that shows without reading the row."""
        if not before:
            return current is OMITTED or self._is_known(name, current)
        if current is not OMITTED and before == hash_field(self.instance, name, current):
            return True
        # A field with auto_now can have another value in each run.
        return name in model_fields.get_names(self.instance._meta).automatic and self._is_known(name, current)

    def _is_known(self, name: str, value: object) -> bool:
        """Return whether a field has this value from the job's creation of the instance, or from a replayed step."""
        instance, known = self.instance, self._followed.known
        return name in known and hash_field(instance, name, known[name]) == hash_field(instance, name, value)

    def set(self, name: str, value: object) -> None:
        instance, followed = self.instance, self._followed
        is_unknown = self.to_reset is None and self._django.customizes_loading(instance)
        if is_unknown or name in (self.to_reset or ()):
            former = vars(instance).get(name, value)
            if fingerprint(former) != fingerprint(value):
                self.former[name] = former
        model_fields.set_field(instance, name, value)
        followed.known[name] = read_field(instance, name, self._django)
        if self._had_row and not model_fields.is_key(instance, name):
            followed.last[name] = followed.known[name]
        followed.omitted.pop(name, None)

    def defer_omitted(self, *, is_async: bool) -> bool:
        """Leave the omitted fields for Django to load on access, or return true if the row must be read for them."""
        instance, omitted = self.instance, self._followed.omitted
        if not omitted or self._django.is_unsaved(instance):
            return False
        deferrable = [name for name in omitted if self._django.is_deferrable(instance, name)]
        for name in deferrable:
            vars(instance).pop(name, None)
        if is_async or len(deferrable) < len(omitted) or self._django.customizes_loading(instance):
            self.to_load = list(omitted)
        omitted.clear()
        return bool(self.to_load)

    def read_row(self, row: Any, is_given: Callable[[str, object, Any], bool]) -> None:
        """Load the omitted fields, and give up those that hold newer data."""
        for name in self.to_load:
            self.set(name, self._django.unwrap_file(vars(row)[name]))
        for name, (value, before) in list(self.to_compare.items()):
            if self._may_be_newer(row, name, value, before) and not is_given(name, value, row):
                source = self.instance if name in vars(self.instance) else row
                self._followed.newer[name] = hash_field(source, name, read_field(source, name, self._django))
                del self.to_compare[name]

    def _may_be_newer(self, row: Any, name: str, value: object, before: object) -> bool:
        django = self._django
        current, stored = read_field(self.instance, name, django), read_field(row, name, django)
        stored_hash = hash_field(row, name, stored)
        if stored_hash == before:
            return False
        if hash_stored(row, name, stored, django) == hash_stored(row, name, value, django):
            return False
        if current is OMITTED or stored_hash == hash_field(row, name, current):
            return True
        # The job's code has assigned the field, but it may have computed the value from newer data.
        return bool(before) and not any(self._is_known(name, one) for one in (current, stored))

    def reset_attributes(self) -> None:
        if self._django.is_unsaved(self.instance):
            return
        names, former = self.to_reset, self.former
        if former and names is None:
            names, former = legacy.list_reset(self.instance, former, self._django), {}
        if names:
            change_tracking.reset(self.instance, names, former, self._django)
