"""A default of ``None`` makes a parameter or dataclass field optional."""
# ruff: noqa: RUF013

from dataclasses import dataclass
from datetime import date

import pytest

from django_belay.exceptions import InvalidInput
from django_belay.inputs import InputCodec


@dataclass
class Parcel:
    due: date = None


def ship(address: int = None, parcel: Parcel | None = None, copies: int = 1): ...


def test_none_round_trips():
    codec, arguments = InputCodec.for_function(ship), {"address": None, "parcel": Parcel()}
    stored = codec.encode(kwargs=arguments)
    assert stored == {"address": None, "parcel": {"due": None}}
    assert codec.decode(stored) == arguments
    assert codec.describe_arguments().count("| None") == 2


@pytest.mark.parametrize("arguments", [{"address": "7"}, {"parcel": Parcel(7)}, {"copies": None}])
def test_other_values_are_still_validated(arguments):
    with pytest.raises(InvalidInput):
        InputCodec.for_function(ship).encode(kwargs=arguments)
