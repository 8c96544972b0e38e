"""Codecs for return annotations."""

from __future__ import annotations

from decimal import Decimal

import pytest

from django_belay.exceptions import ConfigurationError
from django_belay.inputs import return_codec
from django_belay.inputs.scalars import ANY


def returning(annotation):
    def price(order): ...

    price.__annotations__ = {"order": "Undefined", "return": annotation}
    return price


def test_only_the_return_annotation_is_resolved():
    assert return_codec(returning("list[Decimal]")).decode(["9.90"]) == [Decimal("9.90")]


def test_unannotated_function_returns_any_json():
    assert return_codec(lambda: 1) is ANY


@pytest.mark.parametrize(
    ("annotation", "message"),
    [("Missing", "cannot be resolved"), ("bytes", "bytes is not a supported type for return values")],
)
def test_invalid_annotation_is_rejected(annotation, message):
    with pytest.raises(ConfigurationError, match=rf"The return type of .*price\(\): .*{message}"):
        return_codec(returning(annotation))
