"""The journal's RPC calls keep their format, so that processes of different releases can share a journal."""

import json

import pytest

from tests.compat import rpc_samples
from tests.compat.samples import describe_value, without_new_fields
from tests.compat.scenario import SINCE_1_1

pytestmark = pytest.mark.parametrize("release", SINCE_1_1, ids=lambda path: path.name)


def read_samples(release, kind):
    """Yield the name, the current meaning and the released meaning of each "argument" or "result"."""
    types = rpc_samples.list_types()
    for name, samples in json.loads((release / "rpc_samples.json").read_text()).items():
        if name.startswith(kind):
            _, codec = types[name]
            for text, meaning in samples.items():
                value = codec.from_json(json.loads(text))
                assert json.dumps(codec.to_json(value)) == text, name
                yield name, describe_value(value), meaning


def test_operations_keep_their_names_arguments_and_resend_rules(release):
    released = json.loads((release / "rpc_operations.json").read_text())
    current = rpc_samples.describe_operations()
    assert {name: current.get(name) for name in released} == released


def test_arguments_gain_only_optional_fields(release):
    for name, current, released in read_samples(release, "argument"):
        assert without_new_fields(current, released) == released, name


def test_results_gain_no_fields(release):
    for name, current, released in read_samples(release, "result"):
        assert current == released, f"A released client cannot read this {name}. Add an operation instead."
