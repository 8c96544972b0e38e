"""Tests for parsing and serializing queue options (§3)."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from django_belay.contract.admission import Limits, Partition, Rate
from django_belay.contract.queue_opts import QueueOpts, parse, to_json

FULL: dict[str, Any] = {
    "limit": {"min": 2, "max": 20},
    "global_limit": 40,
    "rate": {"allowed": 100, "period": 60, "resource": "llm", "estimate": 3},
    "partition": ["input", "tenant"],
}


def test_round_trip() -> None:
    parsed, findings = parse(FULL)
    assert findings == []
    assert parsed == QueueOpts(
        limit=(2, 20),
        limits=Limits(
            global_limit=40,
            rate=Rate(allowed=100, period_s=60, estimate=3, resource="llm"),
            partition=Partition(column="input", key="tenant"),
        ),
    )
    assert to_json(parsed) == FULL


def test_unset_options_are_omitted() -> None:
    assert to_json(parse({"limit": 5, "global_limit": None})[0]) == {"limit": 5}
    assert to_json(parse({})[0]) == {}


def test_periods_are_whole_seconds() -> None:
    parsed, findings = parse({"rate": {"allowed": 1, "period": timedelta(minutes=1)}})
    assert not findings
    assert to_json(parsed) == {"rate": {"allowed": 1, "period": 60, "estimate": 1}}


@pytest.mark.parametrize(
    ("opts", "path"),
    [
        (7, ()),
        ({"limits": 1}, ("limits",)),
        ({"paused": True}, ("paused",)),
        ({"limit": -1}, ("limit",)),
        ({"limit": True}, ("limit",)),
        ({"limit": 10**9}, ("limit",)),
        ({"limit": {"min": 3, "max": 2}}, ("limit", "min")),
        ({"limit": {"least": 3}}, ("limit", "least")),
        ({"global_limit": 0}, ("global_limit",)),
        ({"global_limit": 2**31}, ("global_limit",)),
        ({"rate": 5}, ("rate",)),
        ({"rate": {"allowed": 1, "period": 0.5}}, ("rate", "period")),
        ({"rate": {"allowed": 1, "period": float("nan")}}, ("rate", "period")),
        ({"rate": {"allowed": 1, "period": 60, "resource": ""}}, ("rate", "resource")),
        ({"rate": {"allowed": 1, "period": 60, "estimate": -1}}, ("rate", "estimate")),
        ({"rate": {"allowed": 1, "period": 60, "burst": 2}}, ("rate", "burst")),
        ({"rate": {"allowed": 1, "period": 60, "resource": "\ud800"}}, ("rate", "resource")),
        ({"partition": ["errors", "x"]}, ("partition",)),
        ({"partition": ["input", "a\0"]}, ("partition",)),
        ({"partition": ["input", "x\udfff"]}, ("partition",)),
        ({"partition": "input"}, ("partition",)),
        ({"partition": ["input", "x", "y"]}, ("partition",)),
    ],
)
def test_invalid_option_is_reported_with_path(opts: Any, path: tuple[str, ...]) -> None:
    _, findings = parse(opts)
    assert path in [finding.path for finding in findings]


def test_rate_that_admits_no_jobs_is_reported_and_kept() -> None:
    parsed, [finding] = parse({"rate": {"allowed": 2, "period": 60, "estimate": 3}})
    assert finding.path == ("rate", "estimate")
    assert parsed.limits.rate == Rate(allowed=2, period_s=60, estimate=3)
    assert parse({"rate": {"allowed": 0, "period": 60}})[1] == []


def test_invalid_option_does_not_affect_others() -> None:
    parsed, findings = parse({"limit": "many", "global_limit": 4, "colour": "red"})
    assert len(findings) == 2
    assert to_json(parsed) == {"global_limit": 4}


def test_stored_options_override_settings_per_key() -> None:
    base = parse({"limit": 3, "rate": {"allowed": 1, "period": 1}})[0]
    row = parse({"limit": 7, "partition": ["meta", "k"]})[0]
    assert to_json(row.over(base)) == {
        "limit": 7, "rate": {"allowed": 1, "period": 1, "estimate": 1}, "partition": ["meta", "k"],
    }  # fmt: skip
