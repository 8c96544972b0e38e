"""A ``frozendict`` is stored wherever a ``dict`` is, and a ``Mapping`` annotation accepts any mapping."""

import builtins
import sys
from collections.abc import Mapping
from datetime import datetime
from decimal import Decimal
from types import MappingProxyType
from zoneinfo import ZoneInfo

import pytest

from django_belay import step
from django_belay.engine.logs.failed_arguments import describe_arguments
from django_belay.exceptions import InvalidInput, PayloadTooLarge
from django_belay.inputs import InputCodec

frozendict = getattr(builtins, "frozendict", None)
needs_3_15 = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs frozendict")
each_mapping = pytest.mark.parametrize(
    "mapping", [MappingProxyType, pytest.param(frozendict, marks=needs_3_15)]
)


@each_mapping
def test_argument_keeps_its_order_and_zones(mapping):
    def meet(times: Mapping[str, datetime] | None, last: datetime): ...

    codec = InputCodec.for_function(meet)
    rome, oslo = (datetime(2026, 1, 5, tzinfo=ZoneInfo(f"Europe/{city}")) for city in ("Rome", "Oslo"))
    args = mapping({"second": rome, "first": rome}), oslo
    found = codec.restore_zones(codec.decode(codec.encode(args)), codec.find_zones(args, {}))
    assert list(found["times"]) == ["second", "first"]
    assert [one.tzinfo for one in (*found["times"].values(), found["last"])] == [rome.tzinfo] * 2 + [
        oslo.tzinfo
    ]


@each_mapping
def test_annotated_value_of_a_step(driver, mapping):
    @step
    def load() -> Mapping[int, Decimal]:
        return mapping({1: Decimal("4.20")})

    def job(ctx):
        prices = load()
        ctx.sleep("pause", 60)
        return repr(prices)

    assert driver.deploy(job).finish() == "{1: Decimal('4.20')}"


@needs_3_15
def test_values_without_annotations(driver):
    seen = []

    @step
    def load():
        return frozendict(prices=frozendict(tea=Decimal("4.20")))

    def job(ctx):
        seen.append([load(), ctx.step("named", lambda: frozendict(pair=(1, 2)))])
        ctx.sleep("pause", 60)
        return frozendict(total=Decimal(1))

    assert driver.deploy(job).finish() == {"total": "1"}
    assert {repr(one) for one in seen} == {"[{'prices': {'tea': Decimal('4.20')}}, {'pair': [1, 2]}]"}
    assert len(seen) == 2


@needs_3_15
def test_argument_without_an_annotation_is_checked_like_a_dict():
    codec = InputCodec.for_function(lambda value: None)
    assert codec.encode([frozendict(pair=(1, 2))]) == {"value": {"pair": [1, 2]}}
    with pytest.raises(InvalidInput, match=r"input\.value\.text.*NUL"):
        codec.encode([frozendict(text="\0")])
    with pytest.raises(PayloadTooLarge):
        codec.encode([frozendict(text="x" * 5_000_000)], max_bytes=100)


@needs_3_15
def test_argument_of_a_failed_step_is_shown_and_masked():
    invocation = lambda value: None, [frozendict(token="sesame", n=1)], {}, ()
    assert describe_arguments(invocation) == "value={'token': ***, 'n': 1}"
