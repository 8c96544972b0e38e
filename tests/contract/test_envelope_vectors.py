"""Test the envelope decoder against the published vectors, including values encoded by Erlang."""

from __future__ import annotations

import base64
import json
import tracemalloc
import zlib
from typing import Any

import pytest

from django_belay.contract.envelope import EnvelopeError, Opaque, decode, encode
from tests.prerequisites import vectors


def load_samples(name: str) -> dict[str, dict[str, Any]]:
    return {sample["name"]: sample for sample in json.loads((vectors("envelope") / name).read_text())}


ERLANG_SAMPLES = load_samples("etf-vectors.json")
EDGE_SAMPLES = load_samples("etf-edge.json")


def get_expected_value(sample: dict[str, Any]) -> Any:
    repeat = sample.get("json_repeat")
    if repeat is None:
        return sample["json"]
    item = repeat["item"]
    return item * repeat["count"] if isinstance(item, str) else [item] * repeat["count"]


def sorted_repr(value: Any) -> str:
    """Return a representation that ignores key order but distinguishes 1, 1.0, True and -0.0."""
    if isinstance(value, dict):
        return "{" + ",".join(f"{key!r}:{sorted_repr(value[key])}" for key in sorted(value)) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(sorted_repr, value)) + "]"
    return repr(value)


@pytest.mark.parametrize("name", ERLANG_SAMPLES)
def test_decodes_erlang_value(name: str) -> None:
    sample = ERLANG_SAMPLES[name]
    data = bytes.fromhex(sample["hex"])
    value = decode(data)
    if sample["representable"]:
        assert sorted_repr(value) == sorted_repr(get_expected_value(sample))
        assert sorted_repr(decode(encode(value))) == sorted_repr(value)
    else:
        assert isinstance(value, Opaque)
        assert value.data == data


EDGE_VALUES = {
    "big_sign_2": -5,
    "big_zero_len": 0,
    "int_as_big": 5,
    "int_as_big_padded": 5,
    "list_zero_len": [],
    "list_zero_len_tail": 5,
    "list_tail_list": [1, 2],
    "bit_binary_8": "A",
    "small_atom_latin1": "café!",
    "fresh_atom": "never_seen" * 4,
}


@pytest.mark.parametrize("name", EDGE_SAMPLES)
def test_edge_case_is_decoded_or_rejected_in_bounded_memory(name: str) -> None:
    sample = EDGE_SAMPLES[name]
    data = _get_bytes(sample)
    if name in EDGE_VALUES:
        assert decode(data) == EDGE_VALUES[name]
        return
    tracemalloc.start()
    try:
        with pytest.raises(EnvelopeError):
            decode(data)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 20 * len(data) + 1_000_000


def _get_bytes(sample: dict[str, Any]) -> bytes:
    if sample["hex"] is not None:
        return bytes.fromhex(sample["hex"])
    return zlib.decompress(base64.b64decode(sample["zlib_base64"]))
