"""Fencing applies each outcome at most once, even if acks are late, lost or duplicated."""

from __future__ import annotations

from typing import Any

import pytest

from django_belay.contract.fence import Fence
from tests.model.explorer import Counterexample, Exploration, explore
from tests.model.leases import OUTCOMES, Leases, World, find_violation, is_final

CONSUMING_OUTCOMES = tuple(outcome for outcome in OUTCOMES if outcome != "snoozes")


def check_model(leases: Leases) -> Exploration[World]:
    return explore(World(), leases.moves, find_violation=find_violation, is_final=is_final)


def by_attempt(fence: Fence, *, state: str, attempt: int, **_: Any) -> bool:
    return state == "running" and attempt == fence.attempt


def by_name(fence: Fence, *, state: str, leased_by: str | None, **_: Any) -> bool:
    return state == "running" and leased_by == fence.leased_by


def by_nothing(fence: Fence, **_: Any) -> bool:
    return True


def test_each_run_is_acked_at_most_once() -> None:
    result = check_model(Leases())
    print(f"{result.worlds:,} worlds, {len(result.final_worlds):,} final")
    assert result.worlds > 10_000
    assert {world.state for world in result.final_worlds} == {"ready", "succeeded", "failed", "cancelled"}


def test_attempt_number_is_sufficient_fence_without_snoozes() -> None:
    """Other SDKs use only the node name as the lease holder."""
    assert check_model(Leases(leased_by="node", outcomes=CONSUMING_OUTCOMES)).worlds > 200


@pytest.mark.parametrize(
    ("leases", "message"),
    [
        (Leases(is_held=by_nothing), "acked twice"),
        (Leases(leased_by="node", outcomes=CONSUMING_OUTCOMES, is_held=by_name), "acked the run of round 2"),
        (Leases(is_held=by_attempt), "acked the run of round 2"),
        (Leases(leased_by="node"), "acked the run of round 2"),
        (Leases(rechecks=False), "unexpired lease was reclaimed|acked twice"),
    ],
    ids=["no fence", "no attempt check", "no holder check", "same holder for all rounds", "no recheck"],
)
def test_stale_write_is_applied_without_safeguard(leases: Leases, message: str) -> None:
    with pytest.raises(Counterexample, match=message) as excinfo:
        check_model(leases)
    print(excinfo.value)
