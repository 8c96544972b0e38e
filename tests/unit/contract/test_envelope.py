"""Tests for encoding and decoding step values and job results."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import pickle
import uuid
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract.envelope import (
    MAX_STEP_BYTES,
    EnvelopeError,
    Opaque,
    decode,
    decode_or_opaque,
    encode,
    is_etf,
)
from django_belay.contract.etf import Limits
from django_belay.contract.json_encoding import format_duration, parse_duration
from django_belay.exceptions import BelayError, StepTooLarge

PID = bytes.fromhex("83586400016e0000005e0000000000000000")

TEXT = st.text(st.characters(exclude_categories=["Cs"]))
VALUE = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(10**60), 10**60)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT, inner, max_size=4),
    max_leaves=12,
)


class Colour(enum.Enum):
    RED = "red"


class Shape(enum.Enum):
    SQUARE = (1, 1)


@dataclasses.dataclass
class SearchResult:
    at: datetime
    tags: set[str]
    colour: Colour = Colour.RED


@given(VALUE)
def test_round_trip(value: Any) -> None:
    data = encode(value)
    assert not is_etf(data)
    assert repr(decode(data)) == repr(value)
    assert repr(decode(memoryview(data))) == repr(value)


@pytest.mark.parametrize(
    ("value", "encoded"),
    [
        (datetime(2026, 7, 21, 9, 30, tzinfo=UTC), "2026-07-21T09:30:00+00:00"),
        (datetime(2026, 7, 21, 9, 30, tzinfo=timezone(timedelta(hours=2))), "2026-07-21T09:30:00+02:00"),
        (datetime(2026, 7, 21, 9, 30, 0, 5), "2026-07-21T09:30:00.000005"),
        (date(2026, 7, 21), "2026-07-21"),
        (time(9, 30), "09:30:00"),
        (timedelta(days=1, seconds=2), "P1DT0H0M2S"),
        (uuid.UUID(int=5), "00000000-0000-0000-0000-000000000005"),
        (Decimal("12.30"), "12.30"),
        (Colour.RED, "red"),
        (Shape.SQUARE, "SQUARE"),
        (enum.IntEnum("Level", {"LOW": 3}).LOW, 3),  # type: ignore[attr-defined]
        ({"b", "a"}, ["a", "b"]),
        ((1, (2,)), [1, [2]]),
        ("a\0b", "a\0b"),
        (10**100, 10**100),
        (
            [SearchResult(datetime(2026, 1, 1), {"x"})],
            [{"at": "2026-01-01T00:00:00", "tags": ["x"], "colour": "red"}],
        ),
    ],
)
def test_python_types_are_converted_to_json(value: Any, encoded: Any) -> None:
    assert decode(encode(value)) == encoded
    assert decode(encode({"a": [value, 10**30]})) == {"a": [encoded, 10**30]}


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a": [float("nan")]}, r"value\.a\[0\]: NaN cannot be stored"),
        ({"a": "\ud800"}, r"value\.a: the string contains a lone surrogate"),
        ({1: 2}, "keys must be strings, got int"),
        (b"x", "bytes cannot be stored.*base64"),
        (object(), "type object is not JSON serializable. Return an ID"),
        (Colour, "type EnumType is not|type EnumMeta is not"),
        (SearchResult, "type type is not"),
    ],
)
def test_unserializable_value_is_rejected(value: Any, message: str) -> None:
    with pytest.raises(EnvelopeError, match=message) as caught:
        encode(value)
    assert isinstance(caught.value, BelayError)
    assert isinstance(caught.value, ValueError)


def test_circular_reference_is_rejected() -> None:
    value: dict[str, Any] = {}
    value["self"] = value
    with pytest.raises(EnvelopeError, match="contains itself"):
        encode(value)


def test_step_size_limit() -> None:
    assert len(encode("x" * (MAX_STEP_BYTES - 2), limit=MAX_STEP_BYTES)) == MAX_STEP_BYTES
    with pytest.raises(StepTooLarge, match="1,048,577 bytes when encoded; the limit is 1,048,576"):
        encode("x" * (MAX_STEP_BYTES - 1), limit=MAX_STEP_BYTES)


def test_missing_result_decodes_to_none() -> None:
    assert decode(None) is None
    assert decode_or_opaque(None) is None


@pytest.mark.parametrize("data", [b"", b"{", b"\xff", b"nil", b"\x83", b"\x82"])
def test_malformed_data_is_rejected(data: bytes) -> None:
    with pytest.raises(EnvelopeError):
        decode(data)


class Trap:
    """An object that creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return self.path.touch, ()


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_pickle_is_rejected_without_unpickling(tmp_path: Path, protocol: int) -> None:
    data = pickle.dumps(Trap(tmp_path / "sprung"), protocol)
    with pytest.raises(EnvelopeError):
        decode(data)
    assert isinstance(decode_or_opaque(data), Opaque)
    assert not list(tmp_path.iterdir())
    pickle.loads(data)
    assert list(tmp_path.iterdir())  # Confirm that unpickling would have been detected.


def test_malformed_data_is_displayed_as_opaque() -> None:
    opaque = decode_or_opaque(b"\x83\x01")
    assert opaque == Opaque(b"\x83\x01", "refused: unknown Erlang term tag 1")
    assert str(opaque) == "<opaque, 2 bytes: refused: unknown Erlang term tag 1; 83 01>"


def test_non_json_term_decodes_to_opaque() -> None:
    value = decode(memoryview(PID))
    assert value == Opaque(PID, "a process id")
    assert str(value) == "<opaque, 18 bytes: a process id; 83 58 64 00 01 6e 00 00 00 5e 00 00 00 00 00 00 …>"
    assert value.as_json()["$opaque"]["bytes"] == 18


def test_an_opaque_value_cannot_be_changed() -> None:
    value = Opaque(PID, "a process id")
    with pytest.raises(dataclasses.FrozenInstanceError):
        value.reason = "x"  # type: ignore[misc]


def test_input_size_and_depth_are_bounded() -> None:
    with pytest.raises(EnvelopeError, match="the limit is 3"):
        decode(b'"abc"', limits=Limits(max_bytes=3))
    with pytest.raises(EnvelopeError, match="nesting depth of 2"):
        decode(b"[[[]]]", limits=Limits(max_depth=2))


@given(st.timedeltas())
def test_duration_round_trip(value: timedelta) -> None:
    assert parse_duration(format_duration(value)) == value


@pytest.mark.parametrize("value", [timedelta.min, timedelta.max, timedelta(microseconds=-1), timedelta(0)])
def test_extreme_duration_round_trip(value: timedelta) -> None:
    assert parse_duration(format_duration(value)) == value


@pytest.mark.parametrize(
    "text", ["", "P", "PT", "P1DT", "1D", "P1Y", "P1D2H", "PT1.S", "P9999999999D", "P-1D", "PT1S\n"]
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="duration"):
        parse_duration(text)


def test_other_iso_duration_formats_are_parsed() -> None:
    assert parse_duration("PT0.5S") == timedelta(milliseconds=500)
    assert parse_duration("P2D") == timedelta(days=2)
    assert parse_duration("-P0DT00H00M01.000000S") == timedelta(seconds=-1)  # as Django writes them


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_envelope_error(data: bytes) -> None:
    with contextlib.suppress(EnvelopeError):
        decode(data)
    assert decode_or_opaque(data) is not None or data.strip() == b"null"
