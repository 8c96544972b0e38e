"""Programs written for a released version keep working."""

import json

import pytest

from tests.compat.scenario import RELEASES, SINCE_STEPS
from tests.compat.surface import breaking_changes, describe, describe_integrations, parameters


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_public_api_has_only_additions(release):
    released = json.loads((release / "surface.json").read_text())
    assert breaking_changes(released, describe()) == []


@pytest.mark.slow
@pytest.mark.parametrize("release", SINCE_STEPS, ids=lambda path: path.name)
def test_integrations_have_only_additions(release):
    released = json.loads((release / "integrations.json").read_text())
    assert breaking_changes(released, describe_integrations()) == []


@pytest.mark.parametrize(
    ("new", "is_breaking"),
    [
        (lambda a, b=1, d=0, *, e=0, c=2, **more: None, False),
        (lambda a=0, b=1, c=2: None, False),
        (lambda renamed, b=1, *, c=2: None, True),
        (lambda a, inserted=0, b=1, *, c=2: None, True),
        (lambda a, *, b=1, c=2: None, True),
        (lambda a, /, b=1, *, c=2: None, True),
        (lambda a, b, *, c=2: None, True),
        (lambda a, b=1, *, c=3: None, True),
        (lambda a, b=1, *, c=2, required: None, True),
        (lambda a, b=1: None, True),
        (None, True),
    ],
)
def test_comparison_detects_breaking_changes(new, is_breaking):
    released = {"f": parameters(lambda a, b=1, *, c=2: None)}
    current = {"f": parameters(new)} if new else {}
    assert bool(breaking_changes(released, {**current, "added": None})) == is_breaking
