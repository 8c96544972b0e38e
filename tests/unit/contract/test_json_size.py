"""Measuring a value changes nothing but the handling of very large ones."""

from __future__ import annotations

from collections import OrderedDict
from http import HTTPStatus

import pytest
from django.utils.safestring import SafeString
from hypothesis import given
from hypothesis import strategies as st

from django_belay.contract import json_size
from django_belay.contract.json_size import to_bounded_jsonb
from django_belay.contract.json_value import to_jsonb
from django_belay.exceptions import InvalidInput, PayloadTooLarge

TEXT = st.text('a"\\\0é', max_size=3)
VALUES = st.recursive(
    TEXT
    | st.integers()
    | st.floats()
    | st.uuids()
    | st.sampled_from([None, True, 2**64, "\ud800", HTTPStatus.OK, SafeString("a"), float("nan"), {1: 2}]),
    lambda items: st.lists(items) | st.tuples(items) | st.dictionaries(TEXT, items),
    max_leaves=6,
)


@given(VALUES, st.integers(1, 5))
def test_input_within_its_limit_is_treated_like_any_value(item, max_depth):
    value, options = {"": item}, {"path": "input", "max_depth": max_depth}
    try:
        expected = to_jsonb(value, **options)
    except InvalidInput:
        with pytest.raises(InvalidInput):
            to_bounded_jsonb(value, max_bytes=1, **options)
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_size, "_EXACT_BYTES", 0)
        assert repr(to_bounded_jsonb(value, max_bytes=len(expected[1]), **options)) == repr(expected)


@pytest.mark.parametrize(
    "wrap", [str, SafeString, list, lambda text: {text: 1}, lambda text: (OrderedDict(a=[text]),)]
)
def test_large_input_is_not_serialized(wrap):
    with pytest.raises(PayloadTooLarge, match="input is at least 5,000,0"):
        to_bounded_jsonb({"a": wrap("x" * 5_000_000)}, path="input", max_depth=32, max_bytes=100)


def test_cycle_is_not_reported_as_too_large():
    parent = {}
    parent["children"] = [{"parent": parent} for _ in range(10)]
    with pytest.raises(InvalidInput, match="contains itself"):
        to_bounded_jsonb(parent, path="input", max_depth=32, max_bytes=100)
