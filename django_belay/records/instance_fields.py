"""The record of the fields that a step set on new model instances.

Instances are numbered in the order of the step's arguments. A field's values are stored as *ranges* of
``[first instance, count, value, increment]``, so the keys of a ``bulk_create()`` are just ``[[0, 1000, 501, 1]]``.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, TypeAlias
from uuid import UUID

from django_belay.utils.boundary import Real

Ranges: TypeAlias = list[list[Any]]
#: A field of an instance: the first call that received the instance, its number in that call, and the field's name.
FieldKey: TypeAlias = tuple[str, int, str]
#: The hashes of values, by the first and the last part of their ``FieldKey``.
Given: TypeAlias = dict[str, dict[str, Ranges]]

#: How much a record holds of all fields other than keys. Every resume reads the whole history.
MAX_FIELD_BYTES: Final = 16_384
#: Takes the place of a value that is not stored.
OMITTED: Final = object()
# Some parts of a record are stored in "unchanged", under no field's name.
_ADDED: Final = "+"
_GIVEN: Final = "++"
_DECODERS: Final[dict[str, Callable[[Any], object]]] = {
    "omitted": lambda _: OMITTED,
    "json": json.loads,
    "UUID": UUID,
    "Decimal": Decimal,
    "datetime": Real.datetime.fromisoformat,
    "date": Real.date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": lambda count: timedelta(microseconds=count),
}


@dataclass(kw_only=True)
class InstanceFields:
    """What a replay needs to restore the instances of one call.

    Attributes:
        models: A hash of the instances' models, in order.
        data: A hash of the data that tells the instances apart, in order.
        keys: The primary keys that a default such as ``uuid4`` gave them before the call, by field.
        changes: The values that they had afterwards, by field.
        unchanged: The hash of each omitted field that the step didn't set, but that has a callable default.
        before: The hash of the value that each of ``changes`` replaced, by field. Some may be missing.
        attributes: The names of the other attributes that the step reset, and of the fields that it then left unsaved.
            Release 1.2 did not record them.
        given: The values that the step or the job's code gave to fields that an earlier step had set. It is ``None`` if
            they are too large, or if a release before 1.4 wrote the record.
    """

    models: str = ""
    data: str = ""
    keys: dict[str, Ranges] = field(default_factory=dict)
    changes: dict[str, Ranges] = field(default_factory=dict)
    unchanged: dict[str, str] = field(default_factory=dict)
    before: dict[str, Ranges] = field(default_factory=dict)
    attributes: Ranges | None = None
    given: Given | None = None

    def dumps(self) -> str:
        fields = dict(vars(self))
        added, given = [fields.pop("before"), fields.pop("attributes")], fields.pop("given")
        if self.attributes is not None:
            fields["unchanged"] = {**self.unchanged, _ADDED: added} | (
                {} if given is None else {_GIVEN: given}
            )
        return json.dumps({key: value for key, value in fields.items() if value}, separators=(",", ":"))

    @classmethod
    def loads(cls, text: str | bytes) -> InstanceFields:
        fields = json.loads(text)
        before, attributes = fields.get("unchanged", {}).pop(_ADDED, ({}, None))
        given = fields.get("unchanged", {}).pop(_GIVEN, None)
        return cls(**fields, before=before, attributes=attributes, given=given)


def encode_given(hashes: Mapping[FieldKey, str], limit: int) -> Given | None:
    """Encode the hashes of fields' values. Return ``None`` if that takes more than about ``limit`` bytes."""
    columns = defaultdict(list)
    for (call, index, name), hashed in sorted(hashes.items()):
        columns[call, name].append((index, hashed))
    given: Given = {}
    for (call, name), column in columns.items():
        ranges = encode_ranges(column, limit)
        limit -= len(ascii([call, name, ranges]))
        if ranges is None or limit < 0:
            return None
        given.setdefault(call, {})[name] = ranges
    return given


def decode_given(given: Given) -> Iterator[tuple[FieldKey, Any]]:
    for call, columns in given.items():
        for name, ranges in columns.items():
            yield from (((call, index, name), hashed) for index, hashed in decode_ranges(ranges))


def encode_ranges(values: Iterable[tuple[int, object]], limit: int) -> Ranges | None:
    """Encode the value of each numbered instance. Return ``None`` if that takes more than about ``limit`` bytes."""
    ranges: Ranges = []
    for index, value in values:
        encoded = _encode(value)
        if not (ranges and _extend(ranges[-1], index, encoded)):
            ranges.append([index, 1, encoded, 0])
            limit -= len(ascii(ranges[-1]))
            if limit < 0:
                return None
    return ranges


def _extend(entry: list[Any], index: int, value: Any) -> bool:
    start, count, first, increment = entry
    if index != start + count or type(value) is not type(first):
        return False
    if type(value) is int and count == 1:
        entry[3] = value - first
    elif value != (first + count * increment if increment else first):
        return False
    entry[1] += 1
    return True


def decode_ranges(ranges: Ranges) -> Iterator[tuple[int, object]]:
    for start, count, first, increment in ranges:
        for offset in range(count):
            if isinstance(first, list):
                yield start + offset, _DECODERS[first[0]](first[1])
            else:
                yield start + offset, first + offset * increment if increment else first


def has_omitted(ranges: Ranges) -> bool:
    omitted = _encode(OMITTED)
    return any(entry[2] == omitted for entry in ranges)


def _encode(value: Any) -> object:
    cls = type(value)
    if value is None or issubclass(cls, (str, int, float)):
        return value
    if cls is timedelta:
        return ["timedelta", value // timedelta.resolution]
    if issubclass(cls, (dict, list)):
        try:
            text = json.dumps(value)
        except TypeError, ValueError, RecursionError:
            return _encode(OMITTED)
        if json.loads(text) == value:
            return ["json", text]
    for known in (datetime, UUID, Decimal, date, time):
        if issubclass(cls, known):
            return [known.__name__, str(value)]
    return ["omitted", None]
