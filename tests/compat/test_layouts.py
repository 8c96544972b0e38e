"""Stored values keep their meaning when their classes change."""

import json
from dataclasses import dataclass, field, is_dataclass
from typing import get_args, get_type_hints

import pytest

from django_belay.storage.journal.rpc.codec import DecodeError, build_codec
from django_belay.storage.journal.store import responses
from django_belay.storage.journal.store.layouts import ENCODED_FIELDS, get_layout
from tests.compat import samples
from tests.compat.scenario import SINCE_OUTBOX

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("release", SINCE_OUTBOX, ids=lambda path: path.name)
def test_released_values_are_read_and_written_unchanged(release):
    for text, (kind, meaning) in json.loads((release / "samples.json").read_text()).items():
        value = samples.decode(kind, json.loads(text))
        assert samples.without_new_fields(samples.describe_value(value), meaning) == meaning
        assert json.dumps(samples.encode(kind, value)) == text
        # Responses are stored without validation, so check them against their current types.
        codec = build_codec(type(value), where="test")
        assert codec.from_json(codec.to_json(value)) == value


def find_classes(hint):
    inner_hints = get_args(hint)
    if is_dataclass(hint):
        yield hint
        inner_hints = map(get_type_hints(hint).get, get_layout(hint).names)
    for inner in inner_hints:
        yield from find_classes(inner)


def test_every_stored_field_has_a_position():
    roots = [*samples.TYPES["row"], *samples.TYPES["response"]]
    classes = {cls for root in roots for cls in find_classes(root)}
    assert sorted(cls.__name__ for cls in classes) == sorted(ENCODED_FIELDS)
    for cls in classes:
        listed = ENCODED_FIELDS[cls.__name__].replace("+", " ").split()
        assert listed == list(get_layout(cls).names), 'Append new fields to ENCODED_FIELDS, after a "+".'


def test_current_values_can_be_recorded():
    assert {kind for kind, _ in samples.describe().values()} == {"row", "response"}


@pytest.fixture
def parcel(monkeypatch):
    """A stored class whose fields were reordered and added to."""

    @dataclass
    class Parcel:
        unlisted: int = 5
        weight: int = 0
        tags: list[str] = field(default_factory=list)
        name: str = ""

    monkeypatch.setitem(ENCODED_FIELDS, "Parcel", "name weight + tags")
    monkeypatch.setitem(responses._RECORDS, "Parcel", Parcel)
    monkeypatch.setitem(responses._STORED_NAMES, Parcel, "Parcel")
    return Parcel


@pytest.mark.parametrize("trusted", [False, True])
@pytest.mark.parametrize(
    ("values", "data"),
    [
        ({"name": "tea", "weight": 2}, ["tea", 2]),
        ({}, ["", 0]),
        ({"tags": ["a"]}, ["", 0, ["a"]]),
        ({"unlisted": 6}, ["", 0, [], 6]),
    ],
)
def test_added_fields_are_stored_only_when_used(parcel, values, data, trusted):
    value, codec = parcel(**values), build_codec(parcel, where="test", trusted=trusted)
    assert codec.to_json(value) == responses.pack(value)["is"] == data
    assert codec.from_json(list(data)) == responses.unpack({"of": "Parcel", "is": data}) == value


@pytest.mark.parametrize("data", [None, ["tea"], ["tea", 2, "a"], ["tea", 2, [], 5, "from a newer release"]])
def test_damaged_or_newer_value_is_rejected(parcel, data):
    with pytest.raises(DecodeError, match="Parcel"):
        build_codec(parcel, where="test").from_json(data)


def test_added_field_needs_a_default(monkeypatch):
    @dataclass
    class Parcel:
        name: str
        weight: int

    monkeypatch.setitem(ENCODED_FIELDS, "Parcel", "name + weight")
    with pytest.raises(TypeError, match=r"Parcel\.weight needs a default"):
        build_codec(Parcel, where="test")
