"""A step's caller gets the standard types that the step returned, in every run and without an annotation."""

from collections import defaultdict
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.db.models import TextChoices
from django.utils.safestring import mark_safe
from django.utils.translation import gettext_lazy

from django_belay import step
from django_belay.records.step_history import read_value

VIENNA = ZoneInfo("Europe/Vienna")
Status = TextChoices("Status", "paid")


@dataclass(frozen=True)
class Line:
    price: Decimal


KEPT = {
    "decimal": Decimal("10.50"),
    "uuid": UUID(int=7),
    "date": date(2026, 1, 2),
    "time": time(9, 30),
    "timedelta": timedelta(days=-1, microseconds=5),
    "datetimes": [datetime(2026, 1, 2, tzinfo=zone) for zone in (None, UTC, VIENNA)],
    "repeated_hour": [datetime(2026, 10, 25, 2, 30, tzinfo=VIENNA, fold=fold) for fold in (0, 1)],
    "skipped_hour": datetime(2026, 3, 29, 2, 30, tzinfo=VIENNA),
    "tuple": (1, ("a", [()])),
    "sets": [{Decimal(1)}, frozenset([(1, 2)]), set()],
    "rows": [{"b": "1", "a": price} for price in (Decimal(1), Decimal(2), None, "3", Decimal(4))],
    "lookalike": {"types": "Decimal", "$call": ["list", ["Decimal", [0, 1]]]},
}
CHANGED = {
    "subclasses": (
        defaultdict(list, a=[Status.paid, mark_safe("b"), gettext_lazy("zz"), Decimal(1)]),
        {"a": ["paid", "b", "zz", Decimal(1)]},
    ),
    "dataclass": (Line(Decimal(1)), {"price": Decimal(1)}),
    "set_of_dataclasses": ({Line(Decimal(1))}, [{"price": Decimal(1)}]),
}


def watch(function, seen):
    def job(ctx):
        seen.append(repr(function()))
        ctx.sleep("pause", 1)

    return job


def test_value_keeps_its_standard_types(driver):
    pairs, seen = {name: (value, value) for name, value in KEPT.items()} | CHANGED, []

    @step
    def get(name):
        return pairs[name][0]

    driver.deploy(watch(lambda: [get(name) for name in pairs], seen)).finish()
    assert seen == [repr([expected for _, expected in pairs.values()])] * 2


@pytest.mark.parametrize("annotation", [Any, dict, dict[str, Any], dict | None])
def test_loose_annotation_keeps_them_too(driver, annotation):
    seen = []

    @step
    def get() -> annotation:
        return {"price": Decimal(10)}

    driver.deploy(watch(get, seen)).finish()
    assert seen == ["{'price': Decimal('10')}"] * 2
    assert read_value(driver.store.find_step(driver.id, "get#1")) == {"price": "10"}


def test_step_may_gain_an_annotation(driver):
    def before():
        return (Decimal(10),)

    def after() -> tuple[Decimal]:
        raise AssertionError

    seen = []
    driver.deploy(watch(step(name="get")(before), seen)).run()
    driver.deploy(watch(step(name="get")(after), seen)).finish()
    assert seen == ["(Decimal('10'),)"] * 2


def test_types_of_equal_rows_are_stored_once(driver):
    @step
    def get():
        return [(number, Decimal(number)) for number in range(1000)]

    driver.deploy(lambda: len(get())).finish()
    assert driver.store.find_step(driver.id, "get#1").value.count(b"Decimal") == 1


@pytest.mark.parametrize("cls", [set, frozenset])
def test_set_has_the_same_order_in_every_process(driver, cls):
    letters, seen = "abcdefghijklmnop", []

    @step
    def get():
        return {"letters": cls(letters)}

    @step
    def add(items, key):
        items.append(get()[key])

    def job(ctx):
        add(added := [], "letters")
        found = get()["letters"]
        assert isinstance(found, cls)
        assert found == added[0] == cls(letters)
        seen.extend(map("".join, (found, found.copy(), added[0])))
        if cls is set:
            assert [found.pop(), found.pop(), len(found)] == ["a", "b", 14]
        ctx.sleep("pause", 1)

    driver.deploy(job).finish()
    assert seen == [letters] * 6
