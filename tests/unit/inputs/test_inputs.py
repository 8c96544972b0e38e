"""Tests for validating, encoding and decoding job arguments."""

from __future__ import annotations

import dataclasses
import enum
import functools
import json
import uuid
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from types import MappingProxyType
from typing import TYPE_CHECKING, Annotated, Any, Literal, NewType, NotRequired, TypedDict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.exceptions import ConfigurationError, InvalidInput
from django_belay.inputs import InputCodec

if TYPE_CHECKING:
    from nowhere import Context, Result  # type: ignore[import-not-found]


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Shape(enum.Enum):
    SQUARE = (1, 1)
    ROUND = 2


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Right(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Line:
    sku: str
    quantity: int = 1
    price: Decimal | None = None


@dataclasses.dataclass(frozen=True)
class Order:
    id: uuid.UUID
    lines: list[Line]
    parent: Order | None = None
    total: int = dataclasses.field(init=False, default=0)


class Address(TypedDict):
    city: str
    since: NotRequired[date]


UserId = NewType("UserId", int)
ID = uuid.UUID(int=7)


def codec(annotation: Any) -> InputCodec:
    def job(ctx: Context, value) -> Result:  # type: ignore[no-untyped-def]
        raise AssertionError

    job.__annotations__["value"] = annotation
    return InputCodec.for_function(job)


def stored(encoded: Any) -> Any:
    return json.loads(json.dumps(encoded))


def round_trip(annotation: Any, value: Any) -> Any:
    input_codec = codec(annotation)
    encoded = input_codec.encode((value,))
    decoded = input_codec.decode(stored(encoded))["value"]
    assert decoded == value
    assert type(decoded) is type(value)
    return encoded["value"]


@pytest.mark.parametrize(
    ("annotation", "value", "encoded"),
    [
        (int, 5, 5),
        (str, "x", "x"),
        (bool, True, True),
        (float, 1.5, 1.5),
        (None, None, None),
        (datetime, datetime(2026, 7, 21, 9, 30, 0, 1, tzinfo=UTC), "2026-07-21T09:30:00.000001+00:00"),
        (datetime, datetime(2026, 7, 21, tzinfo=timezone(timedelta(hours=-3))), "2026-07-21T00:00:00-03:00"),
        (datetime, datetime(2026, 7, 21, 9, 30), "2026-07-21T09:30:00"),
        (date, date(2026, 7, 21), "2026-07-21"),
        (time, time(9, 30, tzinfo=UTC), "09:30:00+00:00"),
        (timedelta, timedelta(days=-1, microseconds=1), "-P0DT23H59M59.999999S"),
        (uuid.UUID, ID, str(ID)),
        (Decimal, Decimal("1.20"), "1.20"),
        (Decimal, Decimal("-1E+30"), "-1E+30"),
        (Colour, Colour.RED, "red"),
        (Shape, Shape.SQUARE, "SQUARE"),
        (Level, Level.HIGH, 2),
        (Right, Right.READ | Right.WRITE, 3),
        (Line, Line("a", 2, Decimal("1.0")), {"sku": "a", "quantity": 2, "price": "1.0"}),
        (
            Order,
            Order(ID, [Line("a")], Order(ID, [])),
            {
                "id": str(ID),
                "lines": [{"sku": "a", "quantity": 1, "price": None}],
                "parent": {"id": str(ID), "lines": [], "parent": None},
            },
        ),
        (list, [1, "a", None], [1, "a", None]),
        (list[date], [date(2026, 1, 1)], ["2026-01-01"]),
        (Sequence[int], [1], [1]),
        (tuple[int, str], (1, "a"), [1, "a"]),
        (tuple[int, ...], (1, 2), [1, 2]),
        (tuple[()], (), []),
        (tuple, (1, "a"), [1, "a"]),
        (set[int], {3, 1}, [1, 3]),
        (frozenset[uuid.UUID], frozenset({ID}), [str(ID)]),
        (dict, {"a": [1]}, {"a": [1]}),
        (dict[str, date], {"a": date(2026, 1, 1)}, {"a": "2026-01-01"}),
        (dict[int, bool], {-3: True}, {"-3": True}),
        (dict[date, int], {date(2026, 1, 1): 1}, {"2026-01-01": 1}),
        (dict[Level, int], {Level.LOW: 1}, {"1": 1}),
        (Mapping[str, int], {"a": 1}, {"a": 1}),
        (Address, {"city": "Brno", "since": date(2026, 1, 1)}, {"city": "Brno", "since": "2026-01-01"}),
        (Address, {"city": "Brno"}, {"city": "Brno"}),
        (date | None, None, None),
        (date | None, date(2026, 1, 1), "2026-01-01"),
        (int | float, 1, 1),
        (int | float, 1.0, 1.0),
        (bool | int, 1, 1),
        (date | str, date(2026, 1, 1), "2026-01-01"),
        (str | date, date(2026, 1, 1), "2026-01-01"),
        (date | str, "soon", "soon"),
        (date | datetime, date(2026, 1, 1), "2026-01-01"),
        (date | datetime, datetime(2026, 1, 1), "2026-01-01T00:00:00"),
        (Colour | Level | str, Level.LOW, 1),
        (Line | Order, Line("a"), {"sku": "a", "quantity": 1, "price": None}),
        (list[int] | dict[str, int] | None, {"a": 1}, {"a": 1}),
        (Literal["a", 1, True, None], True, True),
        (Literal["a", 1, True], 1, 1),
        (Literal[Colour.RED], Colour.RED, "red"),
        (Annotated[int, "a note"], 1, 1),
        (UserId, 1, 1),
        (Any, {"a": [1, None]}, {"a": [1, None]}),
        (object, [1], [1]),
    ],
)
def test_typed_argument_round_trip(annotation: Any, value: Any, encoded: Any) -> None:
    assert round_trip(annotation, value) == encoded


@pytest.mark.parametrize(
    ("abstract", "mutable", "value", "decoded"),
    [
        (Sequence[int], abc.MutableSequence[int], (2, 1), [2, 1]),
        (abc.Collection[int], list[int], (2, 1), [2, 1]),
        (abc.Iterable[int], list[int], (2, 1), [2, 1]),
        (abc.Set[int], abc.MutableSet[int], frozenset({1}), {1}),
        (Mapping[int, int], abc.MutableMapping[int, int], MappingProxyType({1: 2}), {1: 2}),
    ],
)
def test_abstract_collection_accepts_a_read_only_value(
    abstract: Any, mutable: Any, value: Any, decoded: Any
) -> None:
    found = codec(abstract).decode(stored(codec(abstract).encode((value,))))["value"]
    assert (found, type(found)) == (decoded, type(decoded))
    with pytest.raises(InvalidInput, match=f"got {type(value).__name__}"):
        codec(mutable).encode((value,))


@pytest.mark.parametrize(
    ("annotation", "value", "path", "message"),
    [
        (int, True, "input.value", "expected int, got bool"),
        (int, 1.0, "input.value", "expected int, got float"),
        (int, 2**64, "input.value", "must fit in 64 bits"),
        (float, True, "input.value", "expected float, got bool"),
        (float, float("nan"), "input.value", "NaN cannot be stored"),
        (float, 2**53 + 1, "input.value", "cannot represent exactly"),
        (float, 10**400, "input.value", "too large"),
        (str, 1, "input.value", "expected str, got int"),
        (str, "a\0", "input.value", "NUL"),
        (str, "\ud800", "input.value", "surrogate"),
        (date, datetime(2026, 1, 1), "input.value", "expected date, got datetime"),
        (datetime, date(2026, 1, 1), "input.value", "expected datetime, got date"),
        (uuid.UUID, str(ID), "input.value", "expected UUID, got str"),
        (Decimal, 1, "input.value", "expected Decimal, got int"),
        (Colour, "red", "input.value", "expected Colour, got str"),
        (Line, {"sku": "a"}, "input.value", "expected Line, got dict"),
        (
            Order,
            Order(ID, [Line("a"), Line("b", "2")]),
            "input.value.lines[1].quantity",
            "expected int, got str",
        ),  # type: ignore[arg-type]
        (list[int], [1, "x"], "input.value[1]", "expected int, got str"),
        (list[int], (1,), "input.value", r"expected list\[int\], got tuple"),
        (tuple[int, str], (1,), "input.value", "length 1"),
        (tuple[int, str], (1, 2), "input.value[1]", "expected str, got int"),
        (set[int], frozenset(), "input.value", "got frozenset"),
        (dict[str, int], {"a b": "x"}, 'input.value["a b"]', "expected int, got str"),
        (dict[int, int], {"a": 1}, "input.value.a", "invalid dict key"),
        (Address, {"since": date(2026, 1, 1), "zip": 1}, "input.value", "missing city; unexpected zip"),
        (int | str, 1.5, "input.value", r"expected int \| str, got float"),
        (date | str, "2026-01-01", "input.value", "read back as another type"),
        (Level | int, 1, "input.value", "read back as another type"),
        (Literal["a", 1], True, "input.value", "expected one of 'a', 1, got bool"),
        (Any, {"a": [date(2026, 1, 1)]}, "input.value.a[0]", "type date is not JSON serializable"),
        (None, 0, "input.value", "expected None, got int"),
    ],
)
def test_invalid_argument_is_rejected_with_path(annotation: Any, value: Any, path: str, message: str) -> None:
    with pytest.raises(InvalidInput, match=message) as caught:
        codec(annotation).encode((value,))
    assert caught.value.path == path


@pytest.mark.parametrize(
    ("annotation", "encoded", "path", "message"),
    [
        (int, "1", "input.value", "expected int, got str"),
        (int, 1.0, "input.value", "expected int, got float"),
        (datetime, "2026-01-01", "input.value", "not a valid datetime"),
        (datetime, 5, "input.value", "expected datetime as a string, got int"),
        (date, "2026-13-01", "input.value", "not a valid date"),
        (timedelta, "5 s", "input.value", "not a valid timedelta"),
        (uuid.UUID, "x", "input.value", "not a valid UUID"),
        (Decimal, "1_0", "input.value", "not a valid Decimal"),
        (Colour, "green", "input.value", r"expected Colour \('red', 'blue'\)"),
        (Colour, [], "input.value", "got list"),
        (Level, True, "input.value", "got bool"),
        (Right, 8, "input.value", "not a valid Right value"),
        (Line, {"quantity": 1}, "input.value", "missing sku"),
        (Line, {"sku": "a", "old": 1}, "input.value", "unexpected old"),
        (Line, {"sku": 1}, "input.value.sku", "got int"),
        (list[int], {}, "input.value", "got dict"),
        (set[Any], [[]], "input.value", "not hashable"),
        (dict[int, int], {"1.5": 1}, 'input.value["1.5"]', "invalid dict key"),
        (date | int, "x", "input.value", r"expected date \| int, got str"),
    ],
)
def test_invalid_stored_value_is_rejected(annotation: Any, encoded: Any, path: str, message: str) -> None:
    with pytest.raises(InvalidInput, match=message) as caught:
        codec(annotation).decode({"value": encoded})
    assert caught.value.path == path


def test_floats_that_jsonb_returns_as_integers_are_restored() -> None:
    assert repr(codec(float).decode({"value": 10**300})["value"]) == "1e+300"
    half = enum.Enum("half", {"BIG": 1e16})
    assert codec(half).decode({"value": 10**16})["value"] is half.BIG  # type: ignore[attr-defined]


def send(ctx: Context, order_id: int, note: str = "", *, day: date | None = None) -> Result:
    raise AssertionError


SEND = InputCodec.for_function(send)


def test_positional_and_keyword_arguments_are_bound() -> None:
    assert SEND.encode((1,), {"day": date(2026, 1, 1)}) == {"order_id": 1, "day": "2026-01-01"}
    assert SEND.encode((), {"order_id": 1}) == {"order_id": 1}
    assert SEND.takes_context
    assert SEND.parameters == ("order_id", "note", "day")
    assert SEND.required == {"order_id"}


def test_encode_json_returns_matching_object_and_bytes() -> None:
    members, data = SEND.encode_json((1, "ů"))
    assert json.loads(data) == members == {"order_id": 1, "note": "ů"}


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        (
            (),
            {},
            r"missing order_id; send\(\) takes order_id: int, note: str \(optional\), day: date \| None",
        ),
        ((), {"order": 1}, "missing order_id; unexpected order;"),
        ((1,), {"b": 1, "a": 1}, "unexpected a, b;"),
        ((1,), {"order_id": 1}, "multiple values for order_id"),
        ((1, "x", None), {}, "expected at most 2, got 3"),
        ((), {"order_id": 1, 5: 1}, "unexpected '5'"),
        ((), {"order_id": 1, "\x1b[31m": 1}, r"unexpected '\\x1b\[31m'"),
    ],
)
def test_missing_and_unexpected_arguments_are_named(args: Any, kwargs: Any, message: str) -> None:
    with pytest.raises(InvalidInput, match=message):
        SEND.encode(args, kwargs)


@pytest.mark.parametrize("function", [lambda context, order_id: None, lambda order_id, ctx: None])
def test_misdeclared_context_parameter_gets_hint(function: Any) -> None:
    with pytest.raises(InvalidInput, match="name the first parameter 'ctx'"):
        InputCodec.for_function(function).encode((), {"order_id": 1})


def test_bulk_input_error_includes_index() -> None:
    with pytest.raises(InvalidInput, match=r"^inputs\[17\]\.note: expected str, got int"):
        SEND.encode((), {"order_id": 1, "note": 2}, path="inputs[17]")


def test_defaults_are_not_stored() -> None:
    assert SEND.decode(SEND.encode((1,))) == {"order_id": 1}


def test_incompatible_stored_input_is_rejected() -> None:
    with pytest.raises(InvalidInput, match="missing order_id; unexpected id;"):
        SEND.decode({"id": 1})
    with pytest.raises(InvalidInput, match="expected a JSON object of job arguments, got list"):
        SEND.decode([])  # type: ignore[arg-type]


def test_a_job_may_have_no_context_and_no_arguments() -> None:
    def job() -> None: ...

    assert InputCodec.for_function(job).encode() == {}
    assert not InputCodec.for_function(job).takes_context
    with pytest.raises(InvalidInput, match="takes no arguments"):
        InputCodec.for_function(job).decode({"a": 1})


def test_extra_arguments_go_to_var_keyword() -> None:
    def job(ctx: Context, a: int, **rest: date) -> None: ...

    input_codec = InputCodec.for_function(job)
    encoded = input_codec.encode((1,), {"b": date(2026, 1, 1)})
    assert encoded == {"a": 1, "b": "2026-01-01"}
    assert input_codec.decode(encoded) == {"a": 1, "b": date(2026, 1, 1)}
    with pytest.raises(InvalidInput, match=r"input\.b: expected date, got int"):
        input_codec.encode((1,), {"b": 1})
    with pytest.raises(InvalidInput, match="missing a"):
        input_codec.decode({"b": "2026-01-01"})


def test_encryption_marker_is_rejected() -> None:
    def job(ctx: Context, **rest: Any) -> None: ...

    with pytest.raises(InvalidInput, match=r"\$enc"):
        InputCodec.for_function(job).encode((), {"$enc": "x"})


def test_circular_reference_is_rejected() -> None:
    lines: list[Any] = []
    order = Order(ID, lines)
    lines.append(lines)
    with pytest.raises(InvalidInput, match="expected Line, got list"):
        codec(Order).encode((order,))
    looped = Order(ID, [])
    object.__setattr__(looped, "parent", looped)
    with pytest.raises(InvalidInput, match="contains itself"):
        codec(Order).encode((looped,))
    with pytest.raises(InvalidInput, match="contains itself"):
        codec(Any).encode((lines,))


def test_depth_limit() -> None:
    assert codec(Any).encode(([[]],), max_depth=3)
    with pytest.raises(InvalidInput, match="nesting depth of 2"):
        codec(Any).encode(([[]],), max_depth=2)


def test_post_init_error_is_reported() -> None:
    @dataclasses.dataclass
    class Positive:
        value: int

        def __post_init__(self) -> None:
            if self.value < 0:
                raise KeyError(self.value)

    with pytest.raises(InvalidInput, match="creating Positive from the stored fields raised KeyError"):
        codec(Positive).decode({"value": {"value": -1}})


def test_dataclass_subclass_is_rejected() -> None:
    class Special(Line): ...

    with pytest.raises(InvalidInput, match="expected Line, got Special"):
        codec(Line).encode((Special("a"),))


@dataclasses.dataclass
class Bad:
    number: complex


@dataclasses.dataclass
class Unknown:
    thing: Missing  # type: ignore[name-defined]  # noqa: F821


def test_annotations_are_resolved_at_first_use() -> None:
    def job(ctx: Context, value: Late) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    input_codec = InputCodec.for_function(job)
    globals()["Late"] = int
    try:
        assert input_codec.encode((1,)) == {"value": 1}
    finally:
        del globals()["Late"]


@pytest.mark.parametrize(
    ("annotation", "message"),
    [
        (
            "Missing",
            "'value' of .*: the annotation 'Missing' cannot be resolved: name 'Missing' is not defined",
        ),
        ("1 +", "cannot be resolved"),
        (bytes, "'value' of .*: bytes is not a supported type"),
        (list[Bad], "Bad.number: complex is not a supported type"),
        (Unknown, "an annotation of Unknown cannot be resolved"),
        (dict[bool, int], "keys of type bool"),
        (Callable[[], int], "not a supported type"),
    ],
)
def test_invalid_annotation_is_reported(annotation: Any, message: str) -> None:
    input_codec = codec(annotation)
    for use in (
        input_codec.compile,
        lambda: input_codec.encode((1,)),
        lambda: input_codec.decode({"value": 1}),
    ):
        with pytest.raises(ConfigurationError, match=message):
            use()


def test_var_positional_and_positional_only_parameters_are_rejected() -> None:
    def star(ctx: Context, *args: int) -> None: ...
    def positional(ctx: Context, a: int, /) -> None: ...

    for function in (star, positional):
        with pytest.raises(ConfigurationError, match="cannot be passed by keyword"):
            InputCodec.for_function(function)


def test_wrapped_functions_and_callables_work() -> None:
    @functools.wraps(send)
    def wrapped(*args: Any, **kwargs: Any) -> Any: ...

    class Job:
        def __call__(self, ctx: Context, day: date) -> None: ...

    assert InputCodec.for_function(wrapped).encode((1,)) == {"order_id": 1}
    assert InputCodec.for_function(functools.partial(send, note="x")).encode((1,)) == {"order_id": 1}
    assert InputCodec.for_function(Job()).encode((date(2026, 1, 1),)) == {"day": "2026-01-01"}


def test_messages_do_not_show_values() -> None:
    secret = "hunter2"
    for annotation in (int, date, Colour, Literal["a"], date | int, uuid.UUID, list[int]):
        with pytest.raises(InvalidInput) as caught:
            codec(annotation).encode((secret,))
        assert secret not in str(caught.value)
        with pytest.raises(InvalidInput) as caught:
            codec(annotation).decode({"value": secret})
        assert secret not in str(caught.value)


TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"))


@given(
    st.tuples(
        st.datetimes(timezones=st.none() | st.just(UTC) | st.just(timezone(timedelta(hours=5, minutes=30)))),
        st.timedeltas(),
        st.decimals(allow_nan=False),
        st.floats(allow_nan=False, allow_infinity=False) | st.integers(-(2**53), 2**53),
        st.dictionaries(st.integers(-(2**63), 2**63), st.times()),
        st.sets(st.dates()),
        TEXT | st.dates() | st.integers(-5, 5) | st.none(),
    )
)
def test_arbitrary_arguments_round_trip_unless_ambiguous(values: tuple[Any, ...]) -> None:
    annotations = (datetime, timedelta, Decimal, float, dict[int, time], set[date])
    for annotation, value in zip(annotations, values, strict=False):
        input_codec = codec(annotation)
        assert input_codec.decode(stored(input_codec.encode((value,)))) == {"value": value}
    union = codec(date | int | str | None)
    try:
        encoded = union.encode((values[-1],))
    except InvalidInput as caught:
        assert "read back as another type" in str(caught)  # noqa: PT017 - only some examples raise
    else:
        assert union.decode(stored(encoded)) == {"value": values[-1]}
