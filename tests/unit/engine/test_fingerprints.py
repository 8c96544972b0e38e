"""Tests for the fingerprints of step arguments."""

from __future__ import annotations

from dataclasses import field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal, localcontext
from http import HTTPStatus
from pathlib import Path
from unittest.mock import MagicMock
from uuid import UUID, uuid4

import pydantic
import pytest
from django.contrib.auth.models import Group, User
from django.utils.functional import SimpleLazyObject

from django_belay.engine.durable.arguments.fingerprints import fingerprint

Order = make_dataclass("Order", ["id"])

DISTINCT = [
    None, True, 1, -1, 10**5000, 1.5, float("nan"), float("inf"), "1", "é\ud800", b"1", [], {}, set(), [1, 2],
    [2, 1], ["a", "b"], ["a,b"], {"a", "b", 3}, {"a": 1, 2: None}, Decimal("9.90"), UUID(int=1), Path("a"),
    date(2020, 1, 2), datetime(2020, 1, 2), datetime(2020, 1, 2, tzinfo=UTC), time(3), timedelta(1),
    HTTPStatus.GONE, Order(1), Order(2), User(pk=1), User(pk=2), Group(pk=1), object(),
]  # fmt: skip


def test_stored_fingerprints_never_change():
    assert fingerprint({}) == "44136fa355b3678a"
    assert fingerprint({"values": DISTINCT}) == "9b063e5d96746f71"


def test_different_data():
    assert len({fingerprint({"a": value}) for value in DISTINCT}) == len(DISTINCT)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ((1, 2.0), [1, 2]),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({0, 8}, frozenset([8, 0])),
        (Decimal("9.90"), Decimal("9.9")),
        (datetime.fromisoformat("2020-01-02T01:00+01:00"), datetime(2020, 1, 2, tzinfo=UTC)),
        (User(pk=1, username="a"), User(pk=1, username="b")),
    ],
)
def test_equal_data(first, second):
    assert fingerprint({"a": first}) == fingerprint({"a": second})


def test_decimal_context_is_ignored():
    expected = fingerprint(Decimal(123450))
    with localcontext(prec=2, capitals=0):
        assert fingerprint(Decimal(123450)) == expected


def test_new_dataclass_fields_with_defaults():
    new = make_dataclass(
        "New",
        [
            "id",
            ("note", str, ""),
            ("tags", list, field(default_factory=list)),
        ],
    )
    assert fingerprint(new(1)) == fingerprint(Order(1))
    assert len({fingerprint(value) for value in (new(1), new(1, note="a"), new(1, tags=["a"]))}) == 3


def test_new_pydantic_fields_with_defaults():

    class New(pydantic.BaseModel, extra="allow"):
        id: int
        note: str = ""

    assert fingerprint(New(id=1)) == fingerprint(New(id=1, note="")) == fingerprint(Order(1))
    assert len({fingerprint(value) for value in (New(id=1), New(id=1, note="a"), New(id=1, extra=1))}) == 3


def test_generated_defaults_are_compared():
    item = make_dataclass("Item", [("key", UUID, field(default_factory=uuid4))])
    assert fingerprint(item()) != fingerprint(item())


def test_other_objects_are_not_evaluated():
    generator = (number for number in [1])
    mock = MagicMock(spec=dict)
    for value in (
        generator,
        mock,
        SimpleLazyObject(pytest.fail),
        User.objects.all(),
        User,
        Order,
        KeyError(1),
    ):
        assert fingerprint({"a": [value, 1]}) == fingerprint({"a": [object(), 1]})
    assert (list(generator), mock.mock_calls) == ([1], [])


def test_cyclic_or_deep_argument_does_not_hide_the_others():
    nodes = [[] for _ in range(30)]
    for node in nodes:
        node += nodes
    deep = []
    for _ in range(2000):
        deep = [deep]
    for value in (nodes, deep):
        assert fingerprint({"a": value, "b": 1}) == fingerprint({"a": object(), "b": 1})
