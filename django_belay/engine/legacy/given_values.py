"""Find the values that later steps gave to a new model instance, if their records don't list them.

The records of 1.2 and 1.3 number the instances of each call, but don't say which instance of another call that is.
Their calls' arguments do.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable
from typing import NamedTuple

from django_belay.engine.durable.arguments.model_fields import hash_recorded
from django_belay.records.instance_fields import OMITTED, InstanceFields, decode_ranges
from django_belay.records.step_history import Header


class _Change(NamedTuple):
    position: int
    before: object
    after: str


class Place(NamedTuple):
    """Where an instance is among those of a call. The first two fields are those of ``InstanceFields``."""

    models: str
    data: str
    number: int


class EarlierValues:
    def __init__(self) -> None:
        self._changes: defaultdict[Hashable, list[_Change]] = defaultdict(list)
        self._latest: dict[tuple[str, str], int] = {}

    def add(self, position: int, header: Header, record: InstanceFields) -> None:
        holders = set(header.arguments.values()) if header.arguments else {None}  # A ctx.step() has none.
        for name, ranges in record.changes.items():
            column = [(index, value) for index, value in decode_ranges(ranges) if value is not OMITTED]
            before = dict(decode_ranges(record.before.get(name, [])))
            for index, value in column:
                change = _Change(position, before.get(index), hash_recorded(value))
                self._latest[name, change.after] = position
                for holder in holders:
                    self._changes[name, holder, Place(record.models, record.data, index)].append(change)
                    if len(column) == 1:
                        self._changes[name, holder].append(change)

    def is_given(
        self, position: int, name: str, value: object, stored: str, holders: Iterable[tuple[Hashable, ...]]
    ) -> bool | None:
        """Return whether a field got the hash ``stored`` after the record at ``position`` set it to ``value``.

        The result is ``None`` if a later step gave that value to an instance that may or may not be this one.

        Args:
            holders: The ways in which a call may hold the instance. Each is the fingerprint of an argument, followed
                by a ``Place`` unless the argument is the instance itself.
        """
        changes = (change for holder in holders for change in self._changes.get((name, *holder), ()))
        later = sorted(
            (change for change in changes if change.position > position), key=lambda one: one.position
        )
        given = {hash_recorded(value)}
        for change in later:
            if change.before is None or change.before in given:  # Otherwise it may have replaced newer data.
                given.add(change.after)
        if any(change.after == stored for change in later):
            return stored in given
        return None if self._latest.get((name, stored), -1) > position else False
