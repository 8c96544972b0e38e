"""Set the fields of new model instances as a recorded call did, without overwriting newer data.

A field is restored only while it has the value that it had before the original call::

    create(order)
    order.refresh_from_db()   # A replay finds "paid", which a webhook has saved since.
    request_payment(order)    # This changed "new" to "pending", so a replay leaves "paid" alone.

The record has a hash of that value, unless it is a secret or a generated default, the hashes are too large, or release
1.2 wrote it. Without a hash, the field is restored unless the job has replaced its value with that of the row.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

from django_belay.engine.durable.arguments import change_tracking, model_fields
from django_belay.engine.durable.arguments.fingerprints import fingerprint
from django_belay.engine.durable.arguments.model_fields import hash_field, read_field
from django_belay.engine.durable.arguments.object_hashes import DjangoValues
from django_belay.engine.legacy import change_tracking as legacy
from django_belay.records.instance_fields import OMITTED, InstanceFields, Ranges, decode_ranges


@dataclass(slots=True)
class Followed:
    """What a run knows about a new instance.

    Attributes:
        known: The value that the job created each field with, or that a replay gave it, as ``read_field()`` returns it.
        is_restored: Whether a replay has changed it.
        replaced_key: The generated key that it had before it got that of an earlier run.
        omitted: The step that set each field which a replay has not restored, while there is no row to load it from.
        saves: How often steps have saved it.
        saved: If it may track its changes, each field as ``read_saved()`` found it when the latest step started, or as
            that step saved it.
    """

    identity: str
    known: dict[str, Any] = field(default_factory=dict)
    is_restored: bool = False
    replaced_key: object = None
    omitted: dict[str, str] = field(default_factory=dict)
    saves: int = 0
    saved: dict[str, Any] = field(default_factory=dict)

    def note_save(self, instance: Any, fields: Collection[str] | None) -> None:
        self.saves += 1
        for name in self.saved:
            if fields is None or name in fields or name.removesuffix("_id") in fields:
                self.saved[name] = vars(instance).get(name)


def hash_column(instances: list[Any], name: str, ranges: Ranges) -> str:
    """Return a hash of a field's values in the instances that the ranges cover."""
    return fingerprint([vars(instances[index]).get(name) for index, _ in decode_ranges(ranges)])


class Restoration:
    """Applies one call's record. ``start()`` makes no query, so async code needs a thread only for the rest."""

    def __init__(
        self, record: InstanceFields, instances: list[Any], followed: list[Followed], django: DjangoValues
    ) -> None:
        self._record, self._instances, self._followed, self._django = record, instances, followed, django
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
        if name in followed.omitted or model_fields.is_key(instance, name):  # Neither can be newer.
            self._set(index, name, value)
        elif before and current is not OMITTED:
            if before == hash_field(instance, name, current):
                self._set(index, name, value)
        elif had_row and (before or self._is_replaced(index, name, current)):
            self._to_compare[index][name] = value, before
        else:
            self._set(index, name, value)

    def _is_replaced(self, index: int, name: str, value: object) -> bool:
        """Return whether the job has assigned or refreshed a field."""
        instance, known = self._instances[index], self._followed[index].known.get(name, OMITTED)
        return value is not OMITTED and hash_field(instance, name, known) != hash_field(instance, name, value)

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
            for name, (_, before) in list(self._to_compare[index].items()):
                stored = self._hash(row, name)  # With a hash, the field is deferred, so this is its value.
                if (stored != before) if before else (stored == self._hash(instance, name)):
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
