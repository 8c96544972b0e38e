"""Find the values that later steps gave to a new model instance, if their records don't list them.

The records of 1.2 and 1.3 number the instances of each call, but don't say which instance of another call that is.
Their calls' arguments do. A later record is treated in the same way if its list was too large to store.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import NamedTuple

from django_belay.records.instance_fields import OMITTED, InstanceFields, decode_ranges
from django_belay.records.step_history import Header


class Place(NamedTuple):
    """How a record refers to an instance.

    Attributes:
        holder: The fingerprint of the argument that holds it. A ``ctx.step()`` has none.
        models: As in ``InstanceFields``.
        data: As in ``InstanceFields``.
        number: Its number among the call's instances.
    """

    holder: str | None
    models: str
    data: str
    number: int


class _Change(NamedTuple):
    position: float
    before: object
    after: object


class EarlierValues:
    """The changes in such records, by field. A position is that of a record in the step history."""

    def __init__(self) -> None:
        self._by_place: defaultdict[tuple[str, Place], list[_Change]] = defaultdict(list)
        self._by_holder: defaultdict[tuple[str, str | None], list[_Change]] = defaultdict(list)

    def add(self, position: float, header: Header, record: InstanceFields) -> None:
        holders: Iterable[str | None] = set(header.arguments.values()) if header.arguments else [None]
        for name, ranges in record.changes.items():
            before = dict(decode_ranges(record.before.get(name, [])))
            for index, value in decode_ranges(ranges):
                change = _Change(position, before.get(index), value)
                for holder in holders if value is not OMITTED else ():
                    self._by_place[name, Place(holder, record.models, record.data, index)].append(change)
                    self._by_holder[name, holder].append(change)

    def list_given(
        self,
        position: float,
        name: str,
        value: object,
        places: Iterable[Place],
        hashes: Callable[[object], set[str]],
    ) -> list[tuple[float, object]]:
        """Return the later values of a field that the record at ``position`` set to ``value``, with their positions."""
        changes = (change for place in set(places) for change in self._by_place.get((name, place), ()))
        known, given = hashes(value), []
        for change in sorted(changes, key=lambda one: one.position):
            # A value that replaced newer data doesn't count.
            if change.position > position and (change.before is None or change.before in known):
                known |= hashes(change.after)
                given.append((change.position, change.after))
        return given

    def list_doubtful(self, position: float, name: str, holder: str, places: Iterable[Place]) -> list[object]:
        """Return the later values that calls with this argument gave to one of several instances."""
        placed = {id(change) for place in places for change in self._by_place.get((name, place), ())}
        changes = self._by_holder.get((name, holder), ())
        return [change.after for change in changes if change.position > position and id(change) not in placed]
