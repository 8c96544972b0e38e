"""Set the fields of new model instances as a recorded call did, without overwriting newer data.

A field holds newer data if the job has refreshed it, and someone else has changed the row::

    create(order)
    order.refresh_from_db()   # A replay finds "paid", which a webhook has saved since.
    request_payment(order)    # This changed "new" to "pending", so a replay leaves "paid" alone.

So a field is restored unless it has the row's value. Even then, it is restored if that is the value that it had before
the original call, or one that the job gave it afterwards (see ``given_values.py``). The record has a hash of the former
value, unless it is a secret or a generated default, the hashes are too large, or release 1.2 wrote it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

from django_belay.engine.durable.arguments import change_tracking, model_fields
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.arguments.model_fields import hash_field, read_field
from django_belay.engine.durable.arguments.object_hashes import DjangoValues
from django_belay.engine.legacy import change_tracking as legacy
from django_belay.records.instance_fields import OMITTED, FieldKey, InstanceFields, Ranges, decode_ranges


@dataclass(slots=True)
class Followed:
    """What a run knows about a new instance.

    Attributes:
        origin: The first call that received it, and its number in that call.
        known: The value that the job created each field with, or that a replay gave it, as ``read_field()`` returns it.
        last: The value at the end of the latest call, of each field that a step has set.
        newer: The hash of the value that a replay has kept in each field that holds newer data.
        is_restored: Whether a replay has changed it.
        replaced_key: The generated key that it had before it got that of an earlier run.
        omitted: The step that set each field which a replay has not restored, while there is no row to load it from.
        saves: How often steps have saved it.
        saved: If it may track its changes, each field as ``read_saved()`` found it when the latest step started, or as
            that step saved it.
    """

    identity: str
    origin: tuple[str, int]
    known: dict[str, Any] = field(default_factory=dict)
    last: dict[str, Any] = field(default_factory=dict)
    newer: dict[str, str] = field(default_factory=dict)
    is_restored: bool = False
    replaced_key: object = None
    omitted: dict[str, str] = field(default_factory=dict)
    saves: int = 0
    saved: dict[str, Any] = field(default_factory=dict)

    def note_save(self, instance: Any, fields: Collection[str] | None) -> None:
        self.saves += 1
        for name in self.saved:
            if _is_among(name, fields):
                self.saved[name] = vars(instance).get(name)

    def hash_given(self, instance: Any, values: dict[str, Any]) -> dict[FieldKey, str]:
        """Hash the values of fields that a step has set. A field that has held newer data keeps following the row."""
        return {
            (*self.origin, name): hash_field(instance, name, value)
            for name, value in values.items()
            if not (name in self.newer or value is OMITTED or model_fields.is_secret(instance, name, value))
        }

    def hash_saved(
        self, instance: Any, fields: Collection[str] | None, django: DjangoValues
    ) -> dict[FieldKey, str]:
        """Note a save by a step or by the job's code, and hash the values that it has given."""
        for name in model_fields.get_names(instance._meta).automatic:
            if _is_among(name, fields):
                self.known[name] = read_field(instance, name, django)
        values = {name: read_field(instance, name, django) for name in self.last if _is_among(name, fields)}
        changed = {
            name: one for name, one in values.items() if not model_fields.is_equal(one, self.last[name])
        }
        return self.hash_given(instance, changed)


def _is_among(name: str, fields: Collection[str] | None) -> bool:
    return fields is None or name in fields or name.removesuffix("_id") in fields


def hash_column(instances: list[Any], name: str, ranges: Ranges) -> str:
    """Return a hash of a field's values in the instances that the ranges cover."""
    return fingerprint([vars(instances[index]).get(name) for index, _ in decode_ranges(ranges)])


class Restoration:
    """Applies one call's record. ``start()`` makes no query, so async code needs a thread only for the rest.

    Args:
        is_newer: Called with an instance's index, a field's name, the recorded value and the hash of the row's value.
    """

    def __init__(
        self,
        record: InstanceFields,
        instances: list[Any],
        followed: list[Followed],
        django: DjangoValues,
        is_newer: Callable[[int, str, object, str], bool],
    ) -> None:
        self._record, self._instances, self._followed, self._django = record, instances, followed, django
        self._is_newer = is_newer
        # The work that start() leaves, by the index of the instance.
        self._to_compare: defaultdict[int, dict[str, tuple[object, object]]] = defaultdict(dict)
        self._to_load: dict[int, list[str]] = {}
        self._to_reset: dict[int, Any] = dict(decode_ranges(record.attributes or []))
        self._former: defaultdict[int, dict[str, object]] = defaultdict(dict)

    def start(self, step: str, *, is_async: bool) -> bool:
        """Restore what the record has. Return whether the other two methods must be called."""
        record, had_row = self._record, list(map(model_fields.has_row, self._instances))
        for name, ranges in record.changes.items():
            unchanged = record.unchanged.get(name)
            if unchanged and unchanged == hash_column(self._instances, name, ranges):
                continue
            hashes = dict(decode_ranges(record.before.get(name, [])))
            for index, value in decode_ranges(ranges):
                self._followed[index].is_restored = True
                if value is OMITTED:
                    self._followed[index].omitted[name] = step
                else:
                    self._restore(index, name, value, hashes.get(index), had_row=had_row[index])
        for index, instance in enumerate(self._instances):
            if self._followed[index].omitted and not self._django.is_unsaved(instance):
                self._defer_omitted(index, is_async=is_async)
        model_fields.update_related(self._instances, set(record.changes))
        return bool(self._to_compare or self._to_load or self._to_reset or self._former)

    def _restore(self, index: int, name: str, value: object, before: object, *, had_row: bool) -> None:
        instance, followed = self._instances[index], self._followed[index]
        current = read_field(instance, name, self._django)
        # An unsaved instance with a related one may have been refreshed too. Only its hash can show that.
        may_have_row = had_row or (before and instance.pk is not None and instance._state.db)
        if name in followed.omitted or model_fields.is_key(instance, name) or not may_have_row:
            is_own = True
        elif current is OMITTED:
            is_own = not before
        else:
            hashed = hash_field(instance, name, current)
            is_own = hashed == before or hashed == hash_field(
                instance, name, followed.known.get(name, OMITTED)
            )
            if not is_own and hashed == followed.newer.get(name):
                return
        if is_own:
            self._set(index, name, value)
        else:
            self._to_compare[index][name] = value, before

    def _hash(self, instance: Any, name: str) -> str:
        return hash_field(instance, name, read_field(instance, name, self._django))

    def _set(self, index: int, name: str, value: object) -> None:
        instance, followed = self._instances[index], self._followed[index]
        is_unknown = self._record.attributes is None and self._django.customizes_loading(instance)
        if is_unknown or name in self._to_reset.get(index, ()):
            former = vars(instance).get(name, value)
            if fingerprint(former) != fingerprint(value):
                self._former[index][name] = former
        model_fields.set_field(instance, name, value)
        followed.known[name] = read_field(instance, name, self._django)
        if not model_fields.is_key(instance, name):
            followed.last[name] = followed.known[name]
        followed.omitted.pop(name, None)

    def _defer_omitted(self, index: int, *, is_async: bool) -> None:
        """Leave the omitted fields for Django to load on access, or else to ``load()``."""
        instance, omitted = self._instances[index], self._followed[index].omitted
        deferrable = [name for name in omitted if self._django.is_deferrable(instance, name)]
        for name in deferrable:
            vars(instance).pop(name, None)
        if is_async or len(deferrable) < len(omitted) or self._django.customizes_loading(instance):
            self._to_load[index] = list(omitted)
        omitted.clear()

    def load(self) -> None:
        """Restore the fields that depend on the rows."""
        wanted = {id(self._instances[index]): index for index in (*self._to_compare, *self._to_load)}
        for instance, row in model_fields.load_rows(self._instances[index] for index in wanted.values()):
            index = wanted[id(instance)]
            for name in self._to_load.get(index, ()):
                self._set(index, name, self._django.unwrap_file(vars(row)[name]))
            for name, (value, before) in list(self._to_compare[index].items()):
                stored = self._hash(row, name)
                is_from_row = name not in vars(instance) or stored == self._hash(instance, name)
                is_known = stored in (before, model_fields.hash_recorded(value))
                if is_from_row and not is_known and self._is_newer(index, name, value, stored):
                    self._followed[index].newer[name] = stored
                    del self._to_compare[index][name]
        for index, values in self._to_compare.items():
            for name, (value, _) in values.items():
                self._set(index, name, value)
        model_fields.update_related(self._instances, set(self._record.changes))

    def reset_attributes(self) -> None:
        """Update the attributes that track changes, once the fields are complete."""
        for index, instance in enumerate(self._instances):
            if self._django.is_unsaved(instance):
                continue
            names, former = self._to_reset.get(index), self._former.get(index, {})
            if former and self._record.attributes is None:
                names, former = legacy.list_reset(instance, former, self._django), {}
            if names:
                change_tracking.reset(instance, names, former, self._django)
