"""The descriptions of an input's order and time zones. The table of values covers the ways to create a job."""

from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, timezone
from random import Random
from zoneinfo import ZoneInfo

import orjson
import pytest
from pydantic import BaseModel

from django_belay.contract.key_order import in_jsonb_order, in_sorted_order
from django_belay.exceptions import InvalidInput
from django_belay.inputs import InputCodec
from django_belay.inputs.order import describe_order, restore_order
from tests.values.shapes import describe, make_object

BERLIN = datetime(2026, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
LAGOS = BERLIN.astimezone(ZoneInfo("Africa/Lagos"))
FIXED = BERLIN.astimezone(timezone(timedelta(hours=1)))
REPEATED = datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN.tzinfo)


@pytest.mark.parametrize("store", [in_jsonb_order, in_sorted_order])
def test_order_is_restored(store):
    for seed in range(200):
        random = Random(seed)
        data = orjson.dumps({"rows": [make_object(random), [make_object(random)] * 3], "a": {}})
        stored = store(orjson.loads(data))
        restore_order(stored, describe_order(orjson.loads(data), 1, data.count(b"{")))
        assert orjson.dumps(stored) == data


def test_description_of_equal_rows_is_short_and_has_no_keys():
    assert describe_order({"rows": [{"to": 1, "at": 2}] * 500}, 1) == "[[[0],[1,0]],[[0,1],[1,500]]]"


def test_input_without_an_order_to_see_has_no_description():
    assert describe_order({"to": [1, 2], "at": {"only": 1}}, 1) is None
    assert describe_order({"to": 1, "at": 2}, 0) is not None


@pytest.mark.parametrize("description", [None, "{", "[[[7]],[[0,1]]]", "[[[0,0]],[[0,9]]]", "[[],[[1,-1]]]"])
def test_description_of_another_input_changes_no_data(description):
    input = {"row": {"to": 1, "at": 2}, "other": {"b": 3}}
    restore_order(input, description)
    assert input == {"row": {"to": 1, "at": 2}, "other": {"b": 3}}


def test_ordered_dictionary_keeps_its_own_order():
    row = OrderedDict(a=1, b=2)
    row.move_to_end("a")
    assert InputCodec.for_function(lambda rows: None).encode_json([[row]])[1] == b'{"rows":[{"b":2,"a":1}]}'


@dataclass(frozen=True)
class Booking:
    name: str
    start: datetime


@dataclass
class Week:
    start: datetime
    end: datetime = field(init=False)

    def __post_init__(self):
        self.end = self.start + timedelta(days=7)


class Meeting(BaseModel, frozen=True):
    times: list[datetime]


def pass_through(annotation, value, zones=None):
    def function(value: annotation): ...

    codec = InputCodec.for_function(function)
    before, data = describe(value), codec.encode_json([value])[1]
    zones = zones or orjson.loads(orjson.dumps(codec.find_zones([value], {})))
    assert describe(value) == before
    return codec.restore_zones(codec.decode(orjson.loads(data)), zones)["value"]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime, BERLIN),
        (datetime | None, REPEATED),
        (datetime, REPEATED.replace(fold=1)),
        (datetime, datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN.tzinfo)),  # The clocks skip this time.
        (list[datetime], [LAGOS, FIXED, BERLIN, BERLIN.astimezone(UTC), BERLIN.replace(tzinfo=None), LAGOS]),
        (dict[datetime, tuple[int, datetime]], {BERLIN: (1, LAGOS)}),
        (Week, Week(BERLIN)),
        (Meeting, Meeting(times=[LAGOS, BERLIN])),
    ],
)
def test_zone_is_restored(annotation, value):
    assert describe(pass_through(annotation, value)) == describe(value)


def test_members_of_a_set_keep_their_own_zones():
    bookings = {Booking(f"guest {number}", (BERLIN, LAGOS, FIXED)[number % 3]) for number in range(60)}
    assert sorted(map(repr, pass_through(set[Booking], bookings))) == sorted(map(repr, bookings))


def test_instant_is_kept_if_the_rules_of_its_zone_have_changed():
    assert pass_through(datetime, FIXED, {"3600": ["Asia/Tokyo"]}).isoformat() == "2026-03-27T17:00:00+09:00"


@pytest.mark.parametrize("key", ["Europe/Atlantis", "../zones"])
def test_unknown_zone_is_an_error(key):
    with pytest.raises(InvalidInput, match="tzdata"):
        pass_through(datetime, FIXED, {"3600": [key]})
