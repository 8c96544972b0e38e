"""Tests for workflow graph validation and ordering (§8.3, §8.6)."""

from __future__ import annotations

import pytest

from django_belay.contract.settlement import Member
from django_belay.contract.workflow_graph import check_ignore, retriable, topological_order
from django_belay.exceptions import InvalidWorkflow


def test_dependencies_come_first_and_ties_keep_input_order() -> None:
    assert topological_order({"c": ["b"], "x": [], "b": ["a"], "a": []}) == ["x", "a", "b", "c"]


def test_a_dependency_named_twice_counts_once() -> None:
    assert topological_order({"a": [], "b": ["a", "a"]}) == ["a", "b"]


@pytest.mark.parametrize(
    ("deps", "message"),
    [
        ({"a": ["a"]}, "a → a"),
        ({"a": ["c"], "b": ["a"], "c": ["b"], "d": []}, "a → c → b → a"),
        ({"start": [], "x": ["start", "z"], "y": ["x"], "z": ["y"], "after": ["z"]}, "x → z → y → x"),
    ],
)
def test_error_lists_cycle(deps: dict[str, list[str]], message: str) -> None:
    with pytest.raises(InvalidWorkflow, match=message):
        topological_order(deps)


def test_long_cycle_is_truncated() -> None:
    ring = {str(n): [str((n + 1) % 1000)] for n in range(1000)}
    with pytest.raises(InvalidWorkflow, match="… 981 more"):
        topological_order(ring)


def test_unknown_dependency_suggests_closest_name() -> None:
    with pytest.raises(InvalidWorkflow, match=r"'b' depends on 'ferch'.*Did you mean 'fetch'"):
        topological_order({"fetch": [], "b": ["ferch"]})


def test_chain_longer_than_the_recursion_limit_is_sorted() -> None:
    deps = {str(n): [str(n - 1)] if n else [] for n in reversed(range(8000))}
    assert topological_order(deps) == list(reversed(deps))


def test_ignore_is_validated_and_normalized() -> None:
    assert check_ignore("a", ["cancelled", "failed", "failed"]) == ("failed", "cancelled")
    assert check_ignore("a", "failed") == ("failed",)
    with pytest.raises(InvalidWorkflow, match=r"'a' cannot ignore 'succeeded'\. Use 'failed' or 'cancelled'"):
        check_ignore("a", ["succeeded"])


def test_retry_omits_jobs_that_would_be_cancelled_again() -> None:
    members = [
        Member(job_id=1, name="failed", state="failed"),
        Member(job_id=2, name="doomed", state="cancelled", deps=("failed",)),
        Member(job_id=3, name="stopped", state="cancelled"),
        Member(job_id=4, name="behind", state="cancelled", deps=("stopped", "doomed")),
        Member(job_id=5, name="last", state="cancelled", deps=("doomed",)),
    ]
    assert retriable(members[::-1], {1, 2, 4, 5}) == [1, 2, 5]
    everything = retriable(members, {1, 2, 3, 4, 5})
    assert everything.index(2) < everything.index(5)
    assert everything.index(3) < everything.index(4)


def test_cyclic_workflow_is_retried_in_id_order() -> None:
    members = [
        Member(job_id=2, name="b", state="cancelled", deps=("a",)),
        Member(job_id=1, name="a", state="cancelled", deps=("b",)),
    ]
    assert retriable(members, {1, 2}) == [1, 2]
