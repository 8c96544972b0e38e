"""Pydantic models as job arguments, step values and results."""

import subprocess
import sys
import traceback
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, TypeVar

import pydantic
import pytest
from pydantic import BaseModel, Field, HttpUrl, RootModel, SecretStr, computed_field, create_model
from pydantic.alias_generators import to_camel

from django_belay.contract import envelope
from django_belay.contract.json_value import loads
from django_belay.exceptions import InvalidInput
from django_belay.inputs import InputCodec

T = TypeVar("T")
SECRET = "hunter2"
DAY = date(2026, 1, 2)


class Pet(BaseModel):
    name: str


class Dog(Pet):
    breed: str


class Line(BaseModel, alias_generator=to_camel, extra="forbid", strict=True):
    unit_price: Decimal
    sold_on: tuple[date, ...] = (DAY,)

    @computed_field
    def double(self) -> Decimal:
        return self.unit_price * 2


class CustomInit(BaseModel):
    key: int = Field(alias="_id")

    def __init__(self, **data):
        super().__init__(**data)


class OptionalCustomInit(CustomInit):
    key: int = Field(0, alias="_id")


class Page(BaseModel, Generic[T]):
    items: list[T]


class Tree(BaseModel, extra="allow"):
    children: list[Tree] = []
    note: str | None = None


@dataclass
class Owner:
    pet: Pet


@pydantic.dataclasses.dataclass
class Link:
    url: HttpUrl
    next: Link | None = None


@pydantic.dataclasses.dataclass
class Renamed:
    key: int = Field(alias="id")


@pydantic.dataclasses.dataclass
class Delay:
    length: timedelta
    code: Annotated[str, Field(max_length=2)] = ""


def holding(annotation, value, field=...):
    return create_model("Holder", field=(annotation, field))(field=value)


def codec_for(annotation):
    def function(value: annotation): ...

    return InputCodec.for_function(function)


def round_trip(annotation, value):
    codec = codec_for(annotation)
    return codec.decode(loads(codec.encode_json([value])[1]))["value"]


@pytest.mark.parametrize(
    "value",
    [
        Line(unitPrice=Decimal("9.90")),
        CustomInit(_id=1),
        OptionalCustomInit(_id=1),
        RootModel[list[date]]([DAY]),
        Page[Pet](items=[Pet(name="a")]),
        Tree(children=[Tree(colour="red")]),
        Owner(Pet(name="a")),
        Link("https://example.com/", Link("https://example.org/")),
        Renamed(id=1),
        holding(dict[int, set[date]], {1: {DAY}}),
        holding(datetime, datetime(2026, 1, 1, tzinfo=UTC)),
        holding(pydantic.Json[list[int]], "[1]"),
        holding(int, 1, Field(1, exclude=True)),
        holding(Annotated[SecretStr, pydantic.PlainSerializer(lambda s: s.get_secret_value())], SECRET),
    ],
    ids=lambda value: type(value).__name__,
)
def test_model_round_trips_as_argument_and_result(value):
    assert round_trip(type(value), value) == value
    assert codec_for(type(value)).decode({"value": loads(envelope.encode(value))}) == {"value": value}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[Pet | Dog | None], [Dog(name="a", breed="b"), Pet(name="c"), None]),
        (dict[str, Pet | dict], {"a": Pet(name="a"), "b": {"name": "b", "age": 1}}),
        (RootModel[list[int]] | str, RootModel[list[int]]([1])),
        (Page[Pet], Page(items=[Pet(name="a")])),
    ],
)
def test_models_in_other_types(annotation, value):
    assert round_trip(annotation, value) == value


def test_unset_optional_fields_stay_unset():
    restored = round_trip(Tree, Tree(children=[Tree(), Tree(note=None)]))
    assert ["note" in child.model_fields_set for child in restored.children] == [False, True]


def test_sets_are_stored_in_a_stable_order():
    value = holding(dict[int, set[str]], {1: set("abcdefgh")})
    assert codec_for(type(value)).encode([value]) == {"value": {"field": {"1": list("abcdefgh")}}}


def test_pydantic_dataclass_is_stored_like_a_standard_one():
    value, stored = Delay(timedelta(days=400)), {"length": "P400DT0H0M0S", "code": ""}
    assert codec_for(Delay).encode([value])["value"] == loads(envelope.encode(value)) == stored


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (holding(list[SecretStr], [SECRET]), "masked"),
        (holding(SecretStr, SECRET, Field(max_length=8)), "masked"),
        (holding(str, SECRET, Field(exclude=True)), "excluded"),
        (holding(str, SECRET, Field("", exclude=True)), "excluded"),
        (holding(Pet, Dog(name="a", breed=SECRET)), "this Dog"),
        (holding(Any, float("nan")), "NaN"),
    ],
)
def test_data_loss_is_rejected(value, message):
    with pytest.raises(InvalidInput, match=rf"input\.value\.field.*{message}"):
        round_trip(type(value), value)
    with pytest.raises(envelope.EnvelopeError, match=rf"value\.field.*{message}"):
        envelope.encode(value)


def test_subclass_argument_is_rejected():
    with pytest.raises(InvalidInput, match="expected Pet, got Dog"):
        round_trip(Pet, Dog(name="a", breed="b"))


@pytest.mark.parametrize(
    ("value", "stored"),
    [(holding(Any, DAY), {"field": "2026-01-02"}), (Pet.model_construct(name=1), {"name": 1})],
)
def test_only_typed_values_must_be_restorable(value, stored):
    assert loads(envelope.encode(value)) == stored
    with pytest.raises(InvalidInput):
        codec_for(type(value)).encode([value])


@pytest.mark.parametrize(
    ("cls", "stored"),
    [
        (Line, {"unit_price": SECRET}),
        (Delay, {"length": "P1D", "code": SECRET}),
        (RootModel[Annotated[str, pydantic.AfterValidator(lambda text: int(text))]], SECRET),
        (RootModel[Annotated[str, pydantic.AfterValidator(lambda text: {}[text])]], SECRET),
    ],
)
def test_errors_omit_values(cls, stored):
    with pytest.raises(InvalidInput) as caught:
        codec_for(cls).decode({"value": stored})
    assert SECRET not in "".join(traceback.format_exception(caught.value))


def test_forbidden_field_is_reported_as_an_unknown_name():
    with pytest.raises(InvalidInput) as caught:
        codec_for(Line).decode({"value": {"unit_price": "1", "added": 1}})
    assert caught.value.has_unknown_name


@pytest.mark.merge
def test_pydantic_is_not_imported_for_other_types():
    code = """
import sys
from django_belay import Chunk, job
from django_belay.contract import envelope

@job(kind="a")
def a(value: list[Chunk]): ...

a.definition.codec.encode([[Chunk()]])
envelope.encode(Chunk())
assert not any(name.startswith("pydantic") for name in sys.modules)
"""
    subprocess.run([sys.executable, "-c", code], check=True)
